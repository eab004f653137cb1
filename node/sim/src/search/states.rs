//! Explores a model that lists the successors of each state.
//!
//! Invariants: a state has the same successors, in the same order, whenever it is asked. So a step
//! is only an index, and the states of a path are computed again when it is printed.

use super::{Frontier, Order};
use std::collections::BTreeSet;
use std::fmt::Debug;

/// Collects the states that follow one state.
pub(crate) struct Successors<'a, S> {
    state: &'a S,
    all: Vec<S>,
}

impl<'a, S: Clone> Successors<'a, S> {
    pub(crate) const fn of(state: &'a S) -> Self {
        Self {
            state,
            all: Vec::new(),
        }
    }

    /// Takes a step in a copy of the state, if that step is possible.
    pub(crate) fn offer(&mut self, is_possible: bool, step: impl FnOnce(&mut S)) {
        if is_possible {
            let mut next = self.state.clone();
            step(&mut next);
            self.all.push(next);
        }
    }

    pub(crate) fn into_vec(self) -> Vec<S> {
        self.all
    }
}

/// As [`explore_by`], with each state as its own key.
pub fn explore<S: Clone + Ord + Debug>(
    first: S,
    next: impl Fn(&S) -> Vec<S>,
    broken: impl Fn(&S) -> Option<&'static str>,
) -> Result<usize, String> {
    explore_by(S::clone, first, next, broken)
}

/// As [`explore_in`], depth first, for a model whose steps cannot fail.
pub fn explore_by<S: Clone + Debug, K: Ord>(
    key: impl Fn(&S) -> K,
    first: S,
    next: impl Fn(&S) -> Vec<S>,
    broken: impl Fn(&S) -> Option<&'static str>,
) -> Result<usize, String> {
    explore_in(Order::DepthFirst, key, first, |state| match broken(state) {
        Some(message) => Err(message),
        None => Ok(next(state)),
    })
}

/// Visits every state, and returns their number. Two with the same `key` count as one. `expand`
/// checks a state and lists its successors.
///
/// # Errors
/// The first line says what is broken, and in which state. The path to it follows, a state a line.
pub fn explore_in<S: Clone + Debug, K: Ord>(
    order: Order,
    key: impl Fn(&S) -> K,
    first: S,
    expand: impl Fn(&S) -> Result<Vec<S>, &'static str>,
) -> Result<usize, String> {
    let mut seen = BTreeSet::from([key(&first)]);
    let mut frontier = Frontier::new(order, [first.clone()]);

    while let Some(state) = frontier.pop() {
        let successors = expand(&state).map_err(|message| {
            let path = replay(first.clone(), frontier.path(), &expand);
            format!("{message}: {state:?}\n{path}")
        })?;

        for (index, successor) in successors.into_iter().enumerate() {
            if seen.insert(key(&successor)) {
                frontier.push(index, successor);
            }
        }
    }

    Ok(seen.len())
}

fn replay<S: Debug>(
    mut state: S,
    path: Vec<usize>,
    expand: impl Fn(&S) -> Result<Vec<S>, &'static str>,
) -> String {
    let mut lines = vec![format!("  from {state:?}")];
    for index in path {
        let mut successors = expand(&state).expect("the search has passed this state");
        state = successors.swap_remove(index);
        lines.push(format!("  to {state:?}"));
    }

    lines.join("\n")
}
