//! Tells, without reading the log, whether a consume could get anything from a partition.
//!
//! Invariants: the answer changes only with the table or the log's end, or at the time that comes
//! with it.

use super::LeaseTable;
use crate::ids::{MonoMs, Offset};

/// What a partition has for consumers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Readiness {
    /// No consume gets a record, whatever the topic's settings become.
    #[default]
    Empty,
    /// Something holds records back. A consume may still get some, or an error.
    Blocked,
    /// A record may be ready once more keys are read.
    Unindexed,
    /// Any consume gets a record, unless it is damaged or turns out not to be due.
    Ready,
}

impl LeaseTable {
    /// The partition's readiness, and when a due time or a token next changes it. The end of a
    /// lease is not foreseen: [`Self::expire`] changes the table.
    pub fn readiness(
        &self,
        hwm: Offset,
        now: impl FnOnce() -> MonoMs,
    ) -> (Readiness, Option<MonoMs>) {
        if self.bucket.is_none() {
            return self.readiness_apart_from_rate(hwm, now);
        }
        let now = now();
        match self.readiness_apart_from_rate(hwm, || now) {
            (Readiness::Ready | Readiness::Unindexed, _) if self.rate_allowance(now) == 0 => {
                (Readiness::Blocked, self.next_token_time())
            }
            unlimited => unlimited,
        }
    }

    fn readiness_apart_from_rate(
        &self,
        hwm: Offset,
        now: impl FnOnce() -> MonoMs,
    ) -> (Readiness, Option<MonoMs>) {
        if self.closed {
            return (Readiness::Empty, None);
        }
        let awaits_replacements = self.awaits_replacements(hwm);
        let is_ready = self.has_undelayed_record(hwm) && !awaits_replacements;
        // A job that falls due changes the offer of a fair partition, even if that is ready.
        if is_ready && self.lines.is_none() {
            return (Readiness::Ready, None);
        }

        let first_due_times = [&self.waiting, &self.scheduled].map(|set| set.first_due_time());
        // The clock is read only if there is a due time to compare it with.
        let now = match first_due_times {
            [None, None] => MonoMs(0),
            _ => now(),
        };

        let is_held_back = self.unseen.first_range().is_some_and(|run| run.from < hwm)
            || first_due_times.iter().flatten().any(|due| *due <= now)
            || self.behind.len() + self.exhausted.len() > 0
            // A reserved record may be given back.
            || self.reserved_count() > 0
            || self.review_from.is_some()
            || !self.is_authoritative();

        // In a fair topic, a due job may turn out to wait for its key.
        let goes_when_due = self.lines.is_none() && !awaits_replacements;
        let readiness = if is_ready || (goes_when_due && self.next_due_job(now).is_some()) {
            Readiness::Ready
        } else if self.has_keys_to_index(now, hwm) {
            Readiness::Unindexed
        } else if is_held_back {
            Readiness::Blocked
        } else {
            Readiness::Empty
        };
        let next_due = first_due_times
            .into_iter()
            .flatten()
            .filter(|due| *due > now)
            .min();
        (readiness, next_due)
    }
}
