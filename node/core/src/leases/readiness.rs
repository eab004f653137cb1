//! Tells, without reading the log, whether a consume could get anything from a partition.
//!
//! Invariants: the answer changes only with the table or the log's end, or at the time that comes
//! with it.

use super::{LeaseTable, Queue, ReserveRequest};
use crate::ids::{MonoMs, Offset};
use crate::turns::Offer;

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

    /// Whether consumes choose among the topic's partitions by their [offers](Self::offer).
    pub fn makes_offers(&self) -> bool {
        self.order.takes_turns()
    }

    /// What a fair topic's partition tells consumes, if it has this readiness.
    pub fn offer(&self, readiness: Readiness, now: MonoMs, hwm: Offset) -> Option<Offer> {
        let is_ready = readiness == Readiness::Ready;
        let has_offer = is_ready || readiness == Readiness::Unindexed;
        let index = self.order.index().filter(|_| has_offer)?;
        index.offer(self.view(), is_ready, now, hwm)
    }

    fn readiness_apart_from_rate(
        &self,
        hwm: Offset,
        now: impl FnOnce() -> MonoMs,
    ) -> (Readiness, Option<MonoMs>) {
        if self.limits.is_closed {
            return (Readiness::Empty, None);
        }
        let may_deliver = !self.order.awaits_replacements(self.view(), hwm);
        if may_deliver && self.order.next_fresh(self.view(), hwm, 1).is_some() {
            return (Readiness::Ready, None);
        }

        let first_due_times =
            [Queue::Waiting, Queue::Scheduled].map(|it| self.jobs[it].first_due_time());
        // The clock is read only if there is a due time to compare it with.
        let now = match first_due_times {
            [None, None] => MonoMs(0),
            _ => now(),
        };

        let is_held_back = self.jobs.first_fresh().is_some_and(|first| first < hwm)
            || first_due_times.iter().flatten().any(|due| *due <= now)
            || self.jobs[Queue::Parked].len() + self.jobs[Queue::Exhausted].len() > 0
            // A reserved record may be given back.
            || self.jobs.reserved_count() > 0
            || self.review_from.is_some()
            || !self.limits.is_authoritative();

        let request = ReserveRequest::new(now, hwm, 1);
        let readiness = if may_deliver && self.order.next_job(self.view(), &request).is_some() {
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
