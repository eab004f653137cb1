//! The bounds within which records with dedup ids are explored.
//!
//! What this file keeps true: a step is offered only where the node could take it.

use super::{Model, Step};
use crate::check::Violation;
use crate::mutation::Mutation;
use crate::search::{Bounded, Found, search};

/// Something that a model lets happen a number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// A producer sends a batch, for the first time or again.
    Sends,
    /// A write is refused or fails, or its answer is lost.
    Failures,
    /// The owner starts again.
    Crashes,
    /// Time passes.
    Ticks,
    /// Acked records are deleted.
    Trims,
    /// A move is completed.
    Moves,
    /// A copy is promoted by force.
    Promotions,
}

/// A model's name and its bounds.
pub type Setup = (&'static str, &'static [(Bound, u8)]);

/// The models of the suite.
pub const MODELS: &[Setup] = {
    use Bound::*;
    &[
        ("failed writes", &[(Sends, 3), (Failures, 2), (Crashes, 1)]),
        ("late arrivals", &[(Sends, 3), (Ticks, 2), (Failures, 1)]),
        ("moves", &[(Sends, 3), (Ticks, 2), (Moves, 1)]),
        ("trims", &[(Sends, 2), (Ticks, 3), (Trims, 1), (Crashes, 1)]),
        ("promotions", &[(Sends, 3), (Promotions, 1), (Moves, 1)]),
        ("late salvages", &[(Sends, 2), (Ticks, 2), (Promotions, 1)]),
    ]
};

/// A repeat alone, behind a new record, and within its batch.
const BATCHES: [&[u32]; 3] = [&[1], &[2, 1], &[2, 2]];

impl Bounded for Model {
    type Step = Step;
    type Bound = Bound;

    fn steps(&self) -> Vec<Step> {
        use Step::*;
        let mut steps = vec![Accept(1), Tick, ProduceInVain(BATCHES[1])];
        steps.extend(BATCHES.map(Produce));
        let writes = self.writing.len();
        steps.extend((0..=writes).map(Crash));
        if writes > 0 {
            steps.extend([Sync, SyncUnheard]);
            steps.extend((0..=writes).map(Fail));
        }
        let writing = self.writing.iter().map(|(call, ..)| call);
        let is_sending = writing.chain(&self.parked).any(|call| call.is_dispatched);
        // Segments stay for the window and no longer, so J5 does not hold for a repeat that waits through a trim.
        let is_waiting = !self.wal.is_empty() || !self.parked.is_empty();
        for (step, is_possible) in [
            (Dispatch, !self.wal.is_empty() && !is_sending),
            (Trim, !is_waiting),
            (Reopen, self.has_failed),
            (Freeze, !self.is_frozen),
            (Flip, self.is_frozen && writes == 0),
            (Salvage, !self.unsalvaged.is_empty()),
        ] {
            steps.extend(is_possible.then_some(step));
        }
        for staged in 0..=self.copy.hwm {
            steps.extend((0..=staged).map(|told| Promote(told, staged)));
        }
        steps
    }

    fn cost(step: Step) -> Option<Bound> {
        Some(match step {
            Step::Produce(_) | Step::Accept(_) => Bound::Sends,
            Step::ProduceInVain(_) | Step::Fail(_) | Step::SyncUnheard => Bound::Failures,
            Step::Crash(_) => Bound::Crashes,
            Step::Tick => Bound::Ticks,
            Step::Trim => Bound::Trims,
            Step::Freeze => Bound::Moves,
            Step::Promote(..) => Bound::Promotions,
            Step::Dispatch | Step::Sync | Step::Reopen | Step::Flip | Step::Salvage => return None,
        })
    }

    fn step(&mut self, step: Step) -> Result<(), Violation> {
        self.take(step)
    }
}

/// Explores a model, and returns the number of its states.
///
/// # Errors
/// A broken promise, and the shortest way to it.
pub fn explore((_, bounds): Setup, off: Option<Mutation>) -> Found<Step> {
    let first = Model {
        off,
        ..Model::default()
    };
    search([first], bounds, Model::audit)
}
