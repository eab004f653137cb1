//! Records that have used up their deliveries, on their way to the dead-letter topic.
//!
//! Invariants: their reasons have a bound of their own, which retries do not use up.

use super::reasons::cut_to_limit;
use super::{Change, Job, LeaseTable, OffsetRange, Queue};
use crate::defaults::STORED_NACK_REASONS_MAX;
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;

impl LeaseTable {
    /// When the owner next has to call [`Self::reserve_for_dead_letter`].
    pub fn next_dead_letter_time(&self) -> Option<MonoMs> {
        let due = self.jobs[Queue::Exhausted].first_due_time()?;
        self.limits.is_authoritative().then_some(due)
    }

    /// Up to `max` due records that have used up their deliveries, in offset order. They stay in
    /// the table, but take no late ack any more. The caller makes them durable in the dead-letter
    /// topic, and then [skips](Self::mark_done) them.
    pub fn reserve_for_dead_letter(&mut self, now: MonoMs, max: usize) -> Vec<OffsetRange> {
        self.expire(now);
        if !self.limits.is_authoritative() {
            return Vec::new();
        }
        let mut offsets = self.jobs.revoke_exhausted_leases(now, max);
        offsets.sort_unstable();
        OffsetRange::from_sorted_offsets(offsets)
    }

    /// Whether an unfinished record has had its last delivery, so that it only waits to become a
    /// dead letter.
    pub fn is_out_of_deliveries(&self, offset: Offset) -> bool {
        let job = self.jobs.find_in(&Queue::RETURNED, offset);
        job.is_some_and(|job| self.limits.policy.is_at_delivery_limit(&job))
    }

    /// Marks a due job as exhausted instead of delivering it. Late acks are refused from now on.
    pub(super) fn mark_exhausted(&mut self, job: Job) {
        self.jobs.enqueue(job.without_lease(), Queue::Exhausted);
        self.tell_order(job.offset, Change::Deferred);
        self.jobs.mark_changed(job.offset);
    }

    /// Keeps an exhausted record's reason, and returns whether there was room. A table is restored
    /// before it has its policy, so the record may still be among the waiting ones.
    pub(super) fn store_exhausted_reason(&mut self, offset: Offset, reason: &str) -> bool {
        let queues = [Queue::Exhausted, Queue::Waiting];
        let job = self.jobs.find_in(&queues, offset);
        let reasons = &mut self.jobs.notes.exhausted_reasons;
        let is_kept = job.is_some() && reasons.len() < STORED_NACK_REASONS_MAX;
        if is_kept {
            reasons.insert(offset, cut_to_limit(reason).into());
        }
        is_kept
    }

    /// How often an exhausted record was delivered, and why that failed the last time.
    pub fn last_failure(&self, offset: Offset) -> Option<(u32, Option<&str>)> {
        let job = self.jobs[Queue::Exhausted].get(offset)?;
        Some((job.deliveries, self.reason_text(job)))
    }
}
