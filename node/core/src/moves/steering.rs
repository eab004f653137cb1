//! Steering: the source of a move that does not converge sends new records to the topic's other
//! partitions, so that the uncopied tail shrinks.
//!
//! Steering lives in the source's memory and expires by the clock. No record's safety depends on
//! it.

use crate::defaults::{KEYED_WRITE_STEERING_MAX_MS, WRITE_STEERING_MAX_MS};
use crate::ids::MonoMs;
use crate::routing::Steer;

/// The diversion of new records away from a moving partition, so that its copy can catch up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct WriteSteering {
    /// Records have arrived that could be diverted to other partitions. Without any, more copy
    /// passes would only let the uncopied tail grow.
    saw_steerable: bool,
    until: Option<MonoMs>,
    keyed_until: Option<MonoMs>,
}

impl WriteSteering {
    /// Notes the arrival of a record that could be diverted: one without a key, or one from an
    /// ingress WAL.
    pub fn note_steerable_record(&mut self) {
        self.saw_steerable = true;
    }

    /// Starts diverting new records to other partitions, as the move's target requests. Repeated
    /// requests do not extend the deadlines.
    pub fn start(&mut self, now: MonoMs, steer: Steer) {
        if !self.saw_steerable {
            return;
        }
        self.until.get_or_insert(now.plus_ms(WRITE_STEERING_MAX_MS));
        if steer == Steer::All {
            self.keyed_until
                .get_or_insert(now.plus_ms(KEYED_WRITE_STEERING_MAX_MS));
        }
    }

    /// Which records are diverted from the moving partition at `now`. If the handoff is late, only
    /// keyed records stop being diverted.
    pub fn active_at(self, now: MonoMs) -> Option<Steer> {
        self.until.filter(|until| now < *until)?;
        match self.keyed_until {
            Some(until) if now < until => Some(Steer::All),
            _ => Some(Steer::Unkeyed),
        }
    }

    /// A copy with times relative to `now`, for model checks; see [`MonoMs::rebased`].
    #[must_use]
    pub fn with_times_relative_to(self, now: MonoMs) -> Self {
        Self {
            until: self.until.map(|at| at.rebased(now)),
            keyed_until: self.keyed_until.map(|at| at.rebased(now)),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steering_ends_in_time_however_often_it_is_asked_for() {
        for steer in [Steer::Unkeyed, Steer::All] {
            let mut steering = WriteSteering::default();
            steering.note_steerable_record();
            assert_eq!(steering.active_at(MonoMs(0)), None);
            for (now, expected) in [
                (0, Some(steer)),
                (KEYED_WRITE_STEERING_MAX_MS - 1, Some(steer)),
                (KEYED_WRITE_STEERING_MAX_MS, Some(Steer::Unkeyed)),
                (WRITE_STEERING_MAX_MS - 1, Some(Steer::Unkeyed)),
                (WRITE_STEERING_MAX_MS, None),
            ] {
                steering.start(MonoMs(now), steer);
                assert_eq!(steering.active_at(MonoMs(now)), expected);
            }
        }
    }
}
