//! Takes the steps of a small model in every order.
//!
//! What this file keeps true: every state is audited once, and the way to a broken promise is a shortest one.

use crate::check::Violation;
use crate::hash::Hash128;
use std::collections::{HashSet, VecDeque};
use std::hash::Hash;

/// The number of states, or a broken promise and the way to it.
pub type Found<Step> = Result<usize, (Violation, Vec<Step>)>;

/// A model in which every step uses up a bound, or ends something that a bounded step has begun.
pub(crate) trait Bounded: Clone + Hash {
    type Step: Copy;
    type Bound: PartialEq;

    fn steps(&self) -> Vec<Self::Step>;
    fn cost(step: Self::Step) -> Option<Self::Bound>;
    fn step(&mut self, step: Self::Step) -> Result<(), Violation>;
}

/// Explores breadth first. A bound that is not listed is 0.
pub(crate) fn search<M: Bounded>(
    firsts: impl IntoIterator<Item = M>,
    bounds: &[(M::Bound, u8)],
    audit: impl Fn(&M) -> Result<(), Violation>,
) -> Found<M::Step> {
    let all: Vec<u8> = bounds.iter().map(|(_, times)| *times).collect();
    let start = |model| (model, all.clone(), Vec::new());
    let mut open: VecDeque<_> = firsts.into_iter().map(start).collect();
    let mut known = HashSet::new();
    while let Some((model, left, way)) = open.pop_front() {
        for step in model.steps() {
            let mut left = left.clone();
            if let Some(cost) = M::cost(step) {
                match bounds.iter().position(|(bound, _)| *bound == cost) {
                    Some(at) if left[at] > 0 => left[at] -= 1,
                    _ => continue,
                }
            }
            let (mut next, way) = (model.clone(), || [&way[..], &[step]].concat());
            next.step(step).map_err(|violation| (violation, way()))?;
            if known.insert(Hash128::of(&(&next, &left))) {
                audit(&next).map_err(|violation| (violation, way()))?;
                open.push_back((next, left, way()));
            }
        }
    }
    Ok(known.len())
}
