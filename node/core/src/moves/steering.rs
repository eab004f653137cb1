//! Steering: the source of a move that does not converge sends fresh records to siblings, so that the tail shrinks.
//!
//! It lives in the source's memory and ends by the clock. No record's safety depends on it.

use crate::defaults::{STEER_KEYED_MS, STEER_MS};
use crate::ids::MonoMs;

/// Which records keep away from a partition. Those that name it never do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Steer {
    /// Those without a key. Dispatched ones wait in their WALs.
    Unkeyed,
    /// Those with a key too.
    All,
}

/// The steering of one catch-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Steering {
    until: Option<MonoMs>,
    keyed_until: Option<MonoMs>,
}

impl Steering {
    /// The target asks for it. Asking again extends nothing.
    pub fn ask(&mut self, now: MonoMs, steer: Steer) {
        self.until.get_or_insert(now.plus_ms(STEER_MS));
        if steer == Steer::All {
            self.keyed_until.get_or_insert(now.plus_ms(STEER_KEYED_MS));
        }
    }

    /// What is steered now. Keyed records are steered last, so all steering ends with theirs.
    #[must_use]
    pub fn at(self, now: MonoMs) -> Option<Steer> {
        self.until.filter(|until| now < *until)?;
        match self.keyed_until {
            None => Some(Steer::Unkeyed),
            Some(until) => (now < until).then_some(Steer::All),
        }
    }

    /// The same on another clock, see [`MonoMs::rebased`].
    #[must_use]
    pub fn rebased(self, now: MonoMs) -> Self {
        Self {
            until: self.until.map(|at| at.rebased(now)),
            keyed_until: self.keyed_until.map(|at| at.rebased(now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steering_ends_in_time_however_often_it_is_asked_for() {
        for (steer, ms) in [(Steer::Unkeyed, STEER_MS), (Steer::All, STEER_KEYED_MS)] {
            let mut steering = Steering::default();
            assert_eq!(steering.at(MonoMs(0)), None);
            for (now, expected) in [(0, Some(steer)), (ms - 1, Some(steer)), (ms, None)] {
                steering.ask(MonoMs(now), steer);
                assert_eq!(steering.at(MonoMs(now)), expected);
            }
        }
    }
}
