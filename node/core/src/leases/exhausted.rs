//! Records that have used up their deliveries, on their way to the dead-letter topic.
//!
//! Invariants: failure reasons are kept only for exhausted records, so they add no memory to records that wait for a
//! retry.

use super::{Job, LeaseTable, OffsetRange};
use crate::defaults::{NACK_REASON_MAX_BYTES, STORED_NACK_REASONS_MAX};
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;

/// The failure reason of a delivery that was neither acked nor nacked.
const SILENCE: &str = "the lease ended without an ack or a nack";
/// The default failure reason of a reject.
const REJECT: &str = "rejected by its consumer";

impl LeaseTable {
    /// When the owner next has to call [`Self::reserve_for_dead_letter`].
    #[must_use]
    pub fn next_dead_letter_time(&self) -> Option<MonoMs> {
        self.exhausted
            .first_due_time()
            .filter(|_| self.is_in_charge())
    }

    /// Up to `max` due records that have used up their deliveries, in offset order. They stay in the
    /// table, but take no late ack any more. The caller makes them durable in the dead-letter topic,
    /// and then [skips](Self::mark_done) them.
    pub fn reserve_for_dead_letter(&mut self, now: MonoMs, max: usize) -> Vec<OffsetRange> {
        self.expire(now);
        if !self.is_in_charge() {
            return Vec::new();
        }
        let mut offsets = self.exhausted.invalidate_due_job_nonces(now, max);
        offsets.sort_unstable();
        OffsetRange::from_sorted_offsets(offsets)
    }

    /// Whether an unfinished record has had its last delivery, so that it only waits to become a dead letter.
    #[must_use]
    pub fn is_out_of_deliveries(&self, offset: Offset) -> bool {
        [&self.exhausted, &self.waiting, &self.behind]
            .into_iter()
            .find_map(|set| set.get(offset))
            .is_some_and(|job| self.policy.is_at_delivery_limit(job))
    }

    /// Marks a due job as exhausted instead of delivering it. Late acks are refused from now on.
    pub(super) fn mark_exhausted(&mut self, job: Job) {
        self.remove_job(job.offset);
        self.exhausted.insert(job.without_lease());
        self.mark_changed(OffsetRange::single_offset(job.offset));
    }

    /// Keeps the reason that a nack or a reject has just given, if that was the record's last delivery.
    pub fn record_failure_reason(&mut self, offset: Offset, reason: &str) {
        if self.exhausted.get(offset).is_some() {
            self.store_failure_reason(offset, reason);
        }
    }

    /// A table is restored before it has its policy, so an exhausted record may still be among the waiting ones.
    pub(super) fn store_failure_reason(&mut self, offset: Offset, reason: &str) {
        let job = self.exhausted.get(offset).or(self.waiting.get(offset));
        if job.is_some() && self.reasons.len() < STORED_NACK_REASONS_MAX {
            let reason = &reason[..reason.floor_char_boundary(NACK_REASON_MAX_BYTES)];
            self.reasons.insert(offset, reason.into());
        }
    }

    /// How often an exhausted record was delivered, and why that failed the last time.
    #[must_use]
    pub fn last_failure(&self, offset: Offset) -> Option<(u32, Option<&str>)> {
        let job = self.exhausted.get(offset)?;
        let given = self.reasons.get(&offset).map(|reason| reason.as_str());
        Some((
            job.deliveries,
            given
                .or(job.is_rejected().then_some(REJECT))
                .or((job.silences > 0).then_some(SILENCE)),
        ))
    }
}
