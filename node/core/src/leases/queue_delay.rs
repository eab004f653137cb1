//! The delay of an SQS FIFO queue, which applies to the messages that the queue holds whenever it
//! changes.
//!
//! The log says when a message was sent, and [`LeaseTable::due_time`] adds the present delay before
//! every lease. After a change the owner *reviews* the records whose noted times may be wrong. So
//! does every new owner, since saved and moved times do not say which delay they are of.
//!
//! Invariants: a message that a consumer has had is not delayed again.

use super::{Change, ClockSnapshot, END, LeaseTable, Queue};
use crate::ids::{Offset, WallMs};

impl LeaseTable {
    /// As [`super::DeliveryPolicy::due_time`], for one of this table's records.
    pub fn due_time(
        &self,
        offset: Offset,
        at: Option<WallMs>,
        sent: Option<WallMs>,
    ) -> Option<WallMs> {
        let was_delivered = || {
            let held = self.jobs.held().get(&offset);
            held.is_some_and(|held| held.job.was_delivered())
        };
        let due = self.limits.policy.due_time(at, sent);
        due.filter(|_| sent.is_none() || !was_delivered())
    }

    /// Starts rechecking all cached due times against an SQS FIFO queue's current delay.
    pub fn restart_due_time_review(&mut self) {
        self.review_from = self.limits.policy.queue_delay_ms.map(|_| Offset(0));
    }

    /// The offset at which rechecking due times continues, if a review is pending and may run now.
    pub fn due_time_review_offset(&self) -> Option<Offset> {
        self.review_from.filter(|_| self.limits.is_authoritative())
    }

    /// The next record to be read and [rescheduled](Self::reschedule): one that has a noted time,
    /// or any unfinished one from `recent` on. The records before `recent` were sent longer ago
    /// than the delay.
    pub fn next_due_time_to_review(&self, recent: Offset) -> Offset {
        let from = self.review_from.unwrap_or(END);
        let noted = [&self.jobs[Queue::Scheduled], self.jobs.fresh_due_times()];
        let noted = noted.map(|set| set.iter_from_offset(from).next());
        let noted = noted.into_iter().flatten().map(|job| job.offset);
        let unfinished = self.jobs.entries_from(from.max(recent)).next();
        let next = noted.chain(unfinished.map(|entry| entry.range().from));
        next.min().unwrap_or(END)
    }

    /// Sets the offset at which rechecking due times continues. `None` ends the review.
    pub const fn set_due_time_review_offset(&mut self, next: Option<Offset>) {
        self.review_from = next;
    }

    /// Replaces the cached due time of a record that was never delivered.
    pub fn reschedule(&mut self, offset: Offset, at: Option<WallMs>, clock: ClockSnapshot) {
        if !self.limits.is_authoritative() {
            return;
        }
        self.jobs.set_fresh_due_time(offset, None);
        let queues = [Queue::Scheduled, Queue::Waiting, Queue::Parked];
        let job = self.jobs.find_in(&queues, offset);
        if job.is_some_and(|job| !job.was_delivered()) {
            self.jobs.make_fresh(offset);
            self.tell_order(offset, Change::Fresh);
        }
        if let Some(at) = at {
            self.schedule_delayed_record(offset, at, clock);
        }
    }
}
