//! Takes the actions of a feature and the events of its partition in every order.
//!
//! Invariants: every state is audited once, and the path to a broken promise is a shortest one.

use super::{Frontier, Order};
use crate::bound::{Bound, Bounds};
use crate::check::{Check, Violation};
use crate::hash::Hash128;
use crate::mutation::Mutation;
use crate::partition::{Event, Partition};
use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;

/// The number of states, or a broken promise and the steps to it.
pub type Found = Result<usize, (Violation, Vec<String>)>;

/// A model's name, its bounds, and the function that explores it.
pub type Case = (&'static str, Bounds, fn(Bounds, Option<Mutation>) -> Found);

/// What is explored of one feature.
pub struct Suite {
    /// The feature's name.
    pub name: &'static str,
    /// Its models.
    pub models: &'static [Case],
    /// Its rules, each with a model that needs it, the promise that breaks without it, and words of
    /// that verdict.
    pub rules: &'static [(Mutation, &'static str, Check, &'static str)],
}

/// What a feature adds to a [`Partition`]. Every action uses up a bound, or ends something that a
/// bounded one has begun.
pub(crate) trait Feature: Clone + Hash {
    type Action: Copy + Debug;
    /// The bounds that are not counted, because the feature's other bounds limit their events.
    const UNCOUNTED: &[Bound] = &[];

    /// `None` if the model has only its own actions.
    fn partition(&self) -> Option<&Partition>;
    /// Whether the feature goes through an event that is possible for its partition.
    fn allows(&self, _: Event) -> bool {
        true
    }
    /// Passes an event to the partition, and notes what it means for the feature.
    fn undergo(&mut self, event: Event) {
        unreachable!("a model with a partition must handle {event:?}");
    }
    fn offer(&self, offers: &mut Offers<Self::Action>);
    fn act(&mut self, action: Self::Action) -> Result<(), Violation>;
    fn audit(&self) -> Result<(), Violation>;
}

#[derive(Clone, Copy, Debug)]
enum Step<Action> {
    Event(Event),
    Action(Action),
}

/// What is left of each bound. A model with more bounds than this would be too large to explore.
type Left = [u8; 8];

/// The steps that are possible in a state, each with the bounds that it leaves.
pub(crate) struct Offers<Action> {
    bounds: Bounds,
    left: Left,
    steps: Vec<(Step<Action>, Left)>,
}

impl<Action> Offers<Action> {
    /// Offers actions that use up a bound.
    pub(crate) fn add(&mut self, cost: Bound, actions: impl IntoIterator<Item = Action>) {
        for action in actions {
            self.push(Step::Action(action), &[cost], &[]);
        }
    }

    /// Offers an action that uses up no bound.
    pub(crate) fn free(&mut self, action: Action, is_possible: bool) {
        if is_possible {
            self.push(Step::Action(action), &[], &[]);
        }
    }

    fn push(&mut self, step: Step<Action>, costs: &[Bound], uncounted: &[Bound]) {
        let mut left = self.left;
        for cost in costs.iter().filter(|cost| !uncounted.contains(cost)) {
            match self.bounds.iter().position(|(bound, _)| bound == cost) {
                Some(at) if left[at] > 0 => left[at] -= 1,
                _ => return,
            }
        }
        self.steps.push((step, left));
    }
}

/// Explores all that the bounds allow.
pub(crate) fn search<F: Feature>(firsts: &[F], bounds: Bounds) -> Found {
    let mut left = Left::default();
    (0..bounds.len()).for_each(|at| left[at] = bounds[at].1);
    let mut offers = Offers {
        bounds,
        left,
        steps: Vec::new(),
    };

    let firsts = firsts.iter().map(|first| (first.clone(), left));
    let mut frontier = Frontier::new(Order::BreadthFirst, firsts);
    let mut known = HashMap::<u128, Vec<Left>>::new();

    while let Some((model, left)) = frontier.pop() {
        offers.left = left;
        model.offer(&mut offers);
        if let Some(partition) = model.partition() {
            for event in partition.events().filter(|event| model.allows(*event)) {
                offers.push(Step::Event(event), event.costs(), F::UNCOUNTED);
            }
        }

        for (step, left) in offers.steps.drain(..) {
            let with_path = |violation| {
                let path = frontier.path().into_iter().chain([step]);
                (
                    violation,
                    Vec::from_iter(path.map(|step| format!("{step:?}"))),
                )
            };

            let mut next = model.clone();
            match step {
                Step::Event(event) => next.undergo(event),
                Step::Action(action) => next.act(action).map_err(with_path)?,
            }

            let visits = known.entry(Hash128::of(&next)).or_default();
            if visits.is_empty() {
                next.audit().map_err(with_path)?;
            }

            // An earlier visit with as much left of every bound reaches all that this one would.
            let covers = |had: &Left| had.iter().zip(left).all(|(had, has)| *had >= has);
            if !visits.iter().any(covers) {
                visits.push(left);
                frontier.push(step, (next, left));
            }
        }
    }

    Ok(known.len())
}
