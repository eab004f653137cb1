//! The bounds within which an ordered topic is explored.
//!
//! What this file keeps true: a step is offered only where the node could take it.

use super::{KEYS, Model, Step, TICK_MS};
use crate::check::Violation;
use crate::disk::Record;
use crate::mutation::Mutation;
use crate::search::{Bounded, Found, search};
use narad_core::defaults::LEASES_MAX;
use narad_core::leases::{Policy, Settle};

/// Something that a model lets happen a number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// One of the last records is produced. The others are there from the start.
    Produces,
    /// A consumer asks for records.
    Consumes,
    /// Time passes: leases expire, and retries and the delayed record become due.
    Ticks,
    /// One update is saved.
    Saves,
    /// The owner starts again with a journal that is exact, old or lost.
    Restarts,
    /// The other node makes a call of the catch-up.
    Follows,
    /// A move is frozen and completed. Its handover is answered or given up.
    Moves,
    /// The other node is promoted. What it lacks may be salvaged.
    Promotions,
}

/// A model's name, its bounds, the deliveries after which a record is a dead letter, and the record that is delayed.
pub type Setup = (&'static str, &'static [(Bound, u8)], u32, Option<Record>);

/// The models of the suite.
pub const MODELS: &[Setup] = {
    use Bound::*;
    const RESTARTS: &[(Bound, u8)] = &[(Consumes, 3), (Ticks, 1), (Saves, 1), (Restarts, 1)];
    const SAVED_MOVES: &[(Bound, u8)] = &[(Consumes, 2), (Ticks, 1), (Restarts, 1), (Moves, 1)];
    &[
        ("restarts", RESTARTS, 2, None),
        ("dead letters", RESTARTS, 1, None),
        ("a delayed head", RESTARTS, 2, Some(2)),
        ("a delay behind its key", SAVED_MOVES, 2, Some(3)),
        ("moved dead letters", SAVED_MOVES, 1, None),
        (
            "freezes",
            &[(Produces, 2), (Consumes, 2), (Moves, 1)],
            2,
            None,
        ),
        (
            "there and back",
            &[(Consumes, 2), (Follows, 1), (Moves, 2)],
            2,
            None,
        ),
        (
            "promotions",
            &[(Produces, 2), (Consumes, 2), (Follows, 2), (Promotions, 1)],
            2,
            Some(1),
        ),
    ]
};

impl Bounded for Model {
    type Step = Step;
    type Bound = Bound;

    fn steps(&self) -> Vec<Step> {
        use Step::*;
        let mut steps = vec![Produce, Tick, Save, Stop, Crash, LoseJournal];
        let nack = Settle::Nack { delay_ms: TICK_MS };
        steps.extend([Some(Settle::Ack), Some(nack), None].map(Consume));
        let (table, is_asking) = (&self.table.leases, self.table.asking.is_some());
        let settled = (0..self.leases.len()).filter(|at| table.may_settle(self.leases[*at].offset));
        steps.extend(settled.map(Ack));
        for (step, is_possible) in [
            (Dispatch, !self.wal.is_empty() && !self.is_frozen),
            (DeadLetters, table.next_spent().is_some()),
            (Ask, is_asking),
            (GiveUp, is_asking),
            (Follow, !is_asking),
            (Freeze, !is_asking && !self.is_frozen),
            (Flip, !is_asking && self.is_frozen),
            (Promote, !is_asking && self.target.is_some()),
            (Salvage, !self.unsalvaged.is_empty() && !self.is_frozen),
        ] {
            steps.extend(is_possible.then_some(step));
        }
        steps
    }

    fn cost(step: Step) -> Option<Bound> {
        use Step::*;
        Some(match step {
            Produce => Bound::Produces,
            Consume(_) => Bound::Consumes,
            Tick => Bound::Ticks,
            Save => Bound::Saves,
            Stop | Crash | LoseJournal => Bound::Restarts,
            Follow => Bound::Follows,
            Freeze => Bound::Moves,
            Promote => Bound::Promotions,
            Dispatch | Ack(_) | DeadLetters | Flip | Ask | GiveUp | Salvage => return None,
        })
    }

    fn step(&mut self, step: Step) -> Result<(), Violation> {
        self.take(step)
    }
}

/// Explores a model with single records, with batches, with runs of a key and with one lease, and returns the number of its states.
///
/// # Errors
/// A broken promise, and the shortest way to it.
pub fn explore((_, bounds, deliveries, delayed): Setup, off: Option<Mutation>) -> Found<Step> {
    let produces = bounds.iter().find(|(bound, _)| *bound == Bound::Produces);
    let later = produces.map_or(0, |(_, times)| usize::from(*times));
    let firsts = [
        (LEASES_MAX, 1, false),
        (LEASES_MAX, 3, false),
        (LEASES_MAX, 2, true),
        (1, 1, false),
    ]
    .map(|(max_leases, batch, runs)| {
        let policy = Policy {
            max_leases: max_leases as u32,
            max_deliveries: Some(deliveries),
            ordered: true,
            runs,
            ..Policy::default()
        };
        let mut model = Model::new(policy, batch, delayed, off);
        (later..KEYS.len()).for_each(|_| model.produce().expect("nothing is frozen"));
        model
    });
    search(firsts, bounds, Model::audit)
}
