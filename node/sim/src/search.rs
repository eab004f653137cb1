//! The search of the small models, which remembers the path to every state.
//!
//! A model either names its actions and bounds them (`features`), or lists the successors of a
//! state (`states`). The world of the move may not fit into memory, and has [`crate::explore`].

mod features;
mod states;

pub use features::{Case, Found, Suite};
pub(crate) use features::{Feature, Offers, search};
pub(crate) use states::Successors;
pub use states::{explore, explore_by, explore_in};

use std::collections::VecDeque;

/// Which of the waiting states is visited next.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// The oldest, so the path to a violation is a shortest one.
    BreadthFirst,
    /// The newest, so few states wait, and a violation at the end of a run is found early.
    DepthFirst,
}

/// The index of a path's last step, or `None` for the empty path.
type PathEnd = Option<usize>;

/// The states that are yet to be visited. Of the others, only the steps to them are kept.
struct Frontier<State, Step> {
    order: Order,
    waiting: VecDeque<(State, PathEnd)>,
    /// Each step that has led somewhere new, and the path before it.
    steps: Vec<(Step, PathEnd)>,
    current: PathEnd,
}

impl<State, Step: Copy> Frontier<State, Step> {
    fn new(order: Order, firsts: impl IntoIterator<Item = State>) -> Self {
        Self {
            order,
            waiting: firsts.into_iter().map(|first| (first, None)).collect(),
            steps: Vec::new(),
            current: None,
        }
    }

    /// Takes the next state, which becomes the current one.
    fn pop(&mut self) -> Option<State> {
        let (state, path_end) = match self.order {
            Order::BreadthFirst => self.waiting.pop_front()?,
            Order::DepthFirst => self.waiting.pop_back()?,
        };

        self.current = path_end;
        Some(state)
    }

    /// Adds the state to which `step` leads from the current one.
    fn push(&mut self, step: Step, state: State) {
        self.waiting.push_back((state, Some(self.steps.len())));
        self.steps.push((step, self.current));
    }

    /// The steps from a first state to the current one.
    fn path(&self) -> Vec<Step> {
        let ends = std::iter::successors(self.current, |end| self.steps[*end].1);
        let mut path = Vec::from_iter(ends.map(|end| self.steps[end].0));
        path.reverse();
        path
    }
}
