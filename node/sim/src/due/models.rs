//! The bounds within which records with a due time are explored.
//!
//! What this file keeps true: every step uses up a bound, or ends something that a bounded step has begun.

use super::{LEAP_MS, Model, Step, TICK_MS};
use crate::check::Violation;
use crate::mutation::Mutation;
use crate::search::{Bounded, Found, search};
use narad_core::defaults::LEASES_MAX;
use narad_core::leases::Settle;

/// Something that a model lets happen a number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// The third record is appended.
    Appends,
    /// A consumer asks for a record.
    Consumes,
    /// Time passes.
    Ticks,
    /// One update is saved.
    Saves,
    /// The owner starts again with a journal that is exact, old or lost.
    Restarts,
    /// The other node makes a call of the catch-up.
    Follows,
    /// A move is completed. Its handover is answered or given up.
    Flips,
    /// The other node is promoted. What it lacks may be salvaged.
    Promotions,
    /// The records go to a child.
    Children,
    /// The owner's clock is set to the other trusted time.
    Adjustments,
    /// The owner doubts its clock, and goes by the setting that it has believed.
    Doubts,
    /// It doubts its clock and knows no other setting, as after a reboot, so the time that it goes by is far ahead.
    Leaps,
    /// The same with a time that is far behind.
    Setbacks,
}

/// A model's name, its bounds, and how many ms after its time a record may come.
pub type Setup = (&'static str, &'static [(Bound, u8)], u64);

/// The models of the suite.
pub const MODELS: &[Setup] = {
    use Bound::*;
    &[
        (
            "restarts",
            &[
                (Appends, 1),
                (Consumes, 2),
                (Ticks, 2),
                (Saves, 1),
                (Restarts, 1),
            ],
            0,
        ),
        (
            "there and back",
            &[(Consumes, 2), (Ticks, 2), (Follows, 1), (Flips, 2)],
            0,
        ),
        (
            "saved moves",
            &[(Consumes, 2), (Ticks, 2), (Restarts, 1), (Flips, 1)],
            0,
        ),
        (
            "copies",
            &[
                (Appends, 1),
                (Consumes, 2),
                (Ticks, 2),
                (Follows, 1),
                (Promotions, 1),
                (Children, 1),
            ],
            0,
        ),
        (
            "adjustments",
            &[
                (Consumes, 1),
                (Ticks, 2),
                (Restarts, 1),
                (Flips, 1),
                (Adjustments, 1),
            ],
            TICK_MS,
        ),
        (
            "doubts",
            &[
                (Consumes, 1),
                (Ticks, 2),
                (Restarts, 1),
                (Flips, 1),
                (Doubts, 1),
            ],
            0,
        ),
        (
            "leaps",
            &[
                (Appends, 1),
                (Consumes, 1),
                (Restarts, 1),
                (Flips, 1),
                (Leaps, 1),
            ],
            TICK_MS,
        ),
        (
            "setbacks",
            &[
                (Appends, 1),
                (Consumes, 1),
                (Restarts, 1),
                (Flips, 1),
                (Setbacks, 1),
            ],
            TICK_MS,
        ),
    ]
};

impl Bounded for Model {
    type Step = Step;
    type Bound = Bound;

    fn steps(&self) -> Vec<Step> {
        use Step::*;
        let mut steps = vec![
            Append,
            Tick,
            Save,
            Stop,
            Crash,
            LoseJournal,
            FeedChild,
            Adjust,
        ];
        let nack = Settle::Nack { delay_ms: 0 };
        steps.extend([Some(Settle::Ack), Some(nack), None].map(Consume));
        match self.nodes[0].wrong_ms {
            Some(_) => steps.push(SetRight),
            None => steps.extend([0, LEAP_MS, -LEAP_MS].map(Doubt)),
        }
        if self.table.asking.is_some() {
            steps.extend([Ask, GiveUp]);
        } else {
            steps.extend([Follow, Flip]);
            steps.extend(self.target.is_some().then_some(Promote));
        }
        steps.extend((!self.unsalvaged.is_empty()).then_some(Salvage));
        steps
    }

    fn cost(step: Step) -> Option<Bound> {
        Some(match step {
            Step::Append => Bound::Appends,
            Step::Consume(_) => Bound::Consumes,
            Step::Tick => Bound::Ticks,
            Step::Save => Bound::Saves,
            Step::Stop | Step::Crash | Step::LoseJournal => Bound::Restarts,
            Step::Follow => Bound::Follows,
            Step::Flip => Bound::Flips,
            Step::Promote => Bound::Promotions,
            Step::FeedChild => Bound::Children,
            Step::Adjust => Bound::Adjustments,
            Step::Doubt(0) => Bound::Doubts,
            Step::Doubt(1..) => Bound::Leaps,
            Step::Doubt(_) => Bound::Setbacks,
            Step::Ask | Step::GiveUp | Step::Salvage | Step::SetRight => return None,
        })
    }

    fn step(&mut self, step: Step) -> Result<(), Violation> {
        self.take(step)
    }
}

/// Explores a model breadth first, with one lease and with the usual bound, and returns the number of its states.
///
/// # Errors
/// A broken promise, and the shortest way to it.
pub fn explore((_, bounds, late_max_ms): Setup, off: Option<Mutation>) -> Found<Step> {
    let firsts = [1, LEASES_MAX as u32].map(|max| Model::new(max, off));
    search(firsts, bounds, |model| model.audit(late_max_ms))
}
