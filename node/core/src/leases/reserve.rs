//! Chooses the records to deliver, and grants their leases.
//!
//! The owner must read a record from the log before it can deliver the record, and other requests
//! run during that read. If the record stayed available, a second consumer could pick it too. If it
//! were leased before the read, a slow disk would shorten the lease, and a failed read would count
//! as a delivery. So delivery has two steps:
//!
//! 1. [`LeaseTable::reserve_for_delivery`] chooses offsets and hides them from other consumers.
//! 2. After the read, the caller [grants](LeaseTable::grant),
//!    [defers](LeaseTable::defer_if_not_due), [releases](LeaseTable::release_reservation) or
//!    [skips](LeaseTable::mark_done) each offset.
//!
//! The caller must take the second step even if its consumer has gone away. Reservations do not
//! expire, so a forgotten reservation would hide its record for as long as the table lives.
//!
//! A *fresh* record is a record that is still in the table's `unseen` set. A *same-key batch*
//! consists of records of one key that an SQS FIFO queue delivers together.

use super::{GrantedLease, Held, Job, LeaseTable, OffsetRange, Standing, WaitingJobs};
use crate::consumers::LeaseHolderHash;
use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::{MonoMs, Nonce, Offset};
use alloc::vec::Vec;

impl LeaseTable {
    /// Reserves up to `max` records for delivery, and returns their ranges. Those are in offset
    /// order, or in a fair topic in the order of their turns.
    ///
    /// Due retries and scheduled records are chosen first, longest overdue first. Fresh records
    /// below `hwm` fill the rest. After too many retries in a row, a new record goes first.
    ///
    /// `batch_is_empty` says that the consumer's response has no records yet, from any partition. A
    /// suspected [poison message](GrantedLease::alone) is reserved only then, and by itself.
    pub fn reserve_for_delivery(
        &mut self,
        now: MonoMs,
        hwm: Offset,
        max: usize,
        batch_is_empty: bool,
    ) -> Vec<OffsetRange> {
        // The owner's expiry timer may not have fired yet. An overdue lease would otherwise keep
        // hiding its record and counting towards `max_leases`.
        self.expire(now);
        let max = max.min(self.rate_allowance(now));

        if self.awaits_replacements(hwm) {
            return Vec::new();
        }
        self.line_up_due_jobs(now);

        let mut reserved = Vec::new();
        while reserved.len() < max
            && let Some(job) = self.choose_job(now, hwm)
        {
            // In an SQS queue, a job whose last lease has expired waits like a retry. It becomes
            // exhausted only here, when it would be delivered once too often.
            if self.policy.is_at_delivery_limit(&job) {
                self.mark_exhausted(job);
                continue;
            }

            // If a poison message crashes its consumer, every record of the same batch loses a
            // delivery and could end as a dead letter. So the suspect waits for an empty batch.
            let must_run_alone = self.policy.needs_isolated_delivery(&job);
            if must_run_alone && !(batch_is_empty && reserved.is_empty()) {
                break;
            }

            match self.lines {
                Some(_) => self.take_turn(job),
                None => self.reserve_chosen_job(job, now, hwm),
            }
            reserved.push(job.offset);
            if must_run_alone {
                return OffsetRange::from_sorted_offsets(reserved);
            }
        }

        // A fair topic's fresh records have had their turns above.
        if self.lines.is_some() {
            return OffsetRange::from_sorted_offsets(reserved);
        }
        self.fill_with_fresh(reserved, now, hwm, max)
    }

    /// The job to reserve next, of those that are chosen one by one.
    fn choose_job(&self, now: MonoMs, hwm: Offset) -> Option<Job> {
        match self.lines {
            Some(_) => self.job_in_turn(now, hwm),
            None => self.next_retry_or_new_job(now, hwm),
        }
    }

    /// Reserves a retry or a scheduled job.
    pub(super) fn reserve_waiting(&mut self, job: Job) {
        self.take_job(job.offset);
        self.insert_reservation(job);
    }

    /// Adds fresh records to the `reserved` offsets, up to a total of `max`. Returns all of the
    /// offsets as ranges, in offset order.
    pub(super) fn fill_with_fresh(
        &mut self,
        mut reserved: Vec<Offset>,
        now: MonoMs,
        hwm: Offset,
        max: usize,
    ) -> Vec<OffsetRange> {
        let mut remaining = (max - reserved.len()) as u64;
        reserved.sort_unstable();
        let mut ranges = OffsetRange::from_sorted_offsets(reserved);

        while let Some(range) = self.next_fresh(hwm, remaining) {
            self.unseen.remove(range);
            self.keys.remove_from_deliverable(range);
            for offset in (range.from.0..range.to.0).map(Offset) {
                self.insert_reservation(Job::fresh(offset, now));
            }
            self.retries_in_row = 0;
            remaining -= range.records();
            ranges.push(range);
        }

        // The caller reads each range separately, so merging adjacent ranges saves reads.
        ranges.sort_unstable();
        ranges.dedup_by(|next, range| {
            let is_adjacent = range.to == next.from;
            if is_adjacent {
                range.to = next.to;
            }
            is_adjacent
        });
        ranges
    }

    /// Leases a reserved record for `visibility_ms` from `now`.
    ///
    /// Returns `None` if the record must not be delivered after all. It is then no longer reserved.
    /// These are the reasons:
    ///
    /// - The record was marked as done during its read, or the table was closed.
    /// - The previous record of its same-key batch was not leased.
    /// - The topic's rate was lowered during the read, and no token is left.
    ///
    /// # Panics
    /// If `offset` is already leased, because the record would get two leases.
    #[must_use]
    pub fn grant(
        &mut self,
        offset: Offset,
        now: MonoMs,
        visibility_ms: u64,
    ) -> Option<GrantedLease> {
        let holder = LeaseHolderHash::from_nonce(Nonce(self.next_nonce));
        self.grant_to_holder(holder, offset, now, visibility_ms)
    }

    /// Leases a reserved record like [`Self::grant`], with a nonce that identifies the consumer.
    #[must_use]
    pub fn grant_to_holder(
        &mut self,
        holder: LeaseHolderHash,
        offset: Offset,
        now: MonoMs,
        visibility_ms: u64,
    ) -> Option<GrantedLease> {
        // A same-key batch must have no gap, or the consumer would get a key's records out of
        // order.
        if self.is_predecessor_unleased(offset) {
            self.release_reservation(offset, now);
            return None;
        }

        // The table's final update may have been sent during the read. The next owner would not
        // know of this lease, and would give the record to a second consumer.
        if self.closed {
            self.release_reservation(offset, now);
            return None;
        }

        // The reservation is gone if retention or a purge finished the record during the read.
        let held = self.held.get_mut(&offset)?;
        assert!(held.since.is_none(), "offset {offset} is not reserved");

        let lease = GrantedLease {
            nonce: holder.make_lease_nonce(self.next_nonce),
            deliveries: held.job.deliveries.saturating_add(1),
            until: now.plus_ms(visibility_ms.max(1)),
            alone: self.policy.needs_isolated_delivery(&held.job),
        };

        // The token is taken before the job changes, so that a refusal counts no delivery.
        if let Some(bucket) = &mut self.bucket
            && !bucket.spend(lease.nonce, now)
        {
            self.release_reservation(offset, now);
            return None;
        }

        self.next_nonce = self.next_nonce.wrapping_add(1);
        held.since = Some(now);
        held.job = Job {
            due: lease.until,
            nonce: lease.nonce,
            standing: Standing::Open,
            deliveries: lease.deliveries,
            ..held.job
        };

        self.expiry.insert((lease.until, offset));
        self.mark_changed(OffsetRange::single_offset(offset));
        Some(lease)
    }

    /// Gives a reserved record back without counting a delivery. The record is due again at `at`. A
    /// record that was marked as done during its read stays done.
    pub fn release_reservation(&mut self, offset: Offset, at: MonoMs) {
        if let Some(Held { job, since: None }) = self.held.get(&offset).copied() {
            self.held.remove(&offset);
            self.requeue(Job { due: at, ..job });
        }
    }

    /// How many more records consumers may hold.
    pub(super) fn room(&self) -> usize {
        if self.policy.paused {
            return 0;
        }
        (self.policy.max_leases as usize).saturating_sub(self.held.len())
    }

    /// How many more records may be delivered for the first time.
    pub(super) fn fresh_room(&self) -> usize {
        // With a low `max_leases`, a retry keeps its slot while it waits. Otherwise a topic that
        // allows one lease in order to stay sequential would let a new record overtake the retry.
        let retries = if self.policy.counts_retries_as_leases() {
            self.waiting.len()
        } else {
            0
        };
        self.room().saturating_sub(retries)
    }

    /// The set of waiting jobs from which the next delivery comes, once its first job is due.
    pub(super) fn next_due_set(&self) -> Option<&WaitingJobs> {
        let has_retry = self.room() > 0 && self.waiting.len() > 0;
        let has_scheduled = self.may_release_scheduled() && self.scheduled.len() > 0;
        let set = match (has_retry, has_scheduled) {
            (false, false) => return None,
            (false, true) => &self.scheduled,
            (true, true) if self.scheduled.first_due_time() < self.waiting.first_due_time() => {
                &self.scheduled
            }
            (true, _) => &self.waiting,
        };

        // While the partition changes owners, the other node may have leased these jobs. And in an
        // ordered topic, a job whose key is not indexed yet could overtake an earlier record of
        // that key.
        if !self.is_authoritative() || self.has_unindexed_job() {
            return None;
        }
        Some(set)
    }

    /// Whether scheduled jobs may be reserved. While the wall clock is not trusted, we cannot tell
    /// whether their due times have come, so each job would be read only to be deferred again.
    pub(super) fn may_release_scheduled(&self) -> bool {
        self.fresh_room() > 0 && self.clock.is_none_or(|clock| clock.is_trusted)
    }

    /// The retry or scheduled job that is longest overdue, if the table's limits allow a delivery.
    pub(super) fn next_due_job(&self, now: MonoMs) -> Option<Job> {
        let set = self.next_due_set()?;
        if set.first_due_time()? > now {
            return None;
        }
        set.first_due_job()
    }

    /// The next never-delivered records that the table's limits allow, at most `max`.
    pub(super) fn next_fresh(&self, hwm: Offset, max: u64) -> Option<OffsetRange> {
        if self.policy.ordered {
            // Until the handover ends, we do not know which records the previous owner has
            // finished, and so which record is the first of its key.
            if !self.is_authoritative() {
                return None;
            }

            // The memory limit does not apply here. Finishing a key's first record unblocks the
            // key's other records, and the index could never shrink without that.
            let max = max.min(self.fresh_room() as u64);
            return self.keys.next_deliverable(hwm, max);
        }

        if self.closed || self.allowance.is_out_of_memory {
            return None;
        }

        // A low `max_leases` must also hold across a move. Until the handover ends, we do not know
        // how many leases the previous owner has granted.
        if self.policy.counts_retries_as_leases() && !self.is_authoritative() {
            return None;
        }

        // Every delivered record can become a retry. Without this limit, consumers that fail every
        // job would make the table grow with the whole backlog.
        let room = self
            .fresh_room()
            .min(WAITING_RECORDS_MAX.saturating_sub(self.tracked_job_count()));

        // During a handover, the previous owner may have delivered the records below this offset.
        let first_certain = self.uncertain_below.unwrap_or_default();
        let OffsetRange { from, to } = self.unseen.ranges_from(first_certain).next()?;
        let to = to.min(hwm).min(from.plus(max.min(room as u64)));
        if from >= to {
            return None;
        }
        Some(OffsetRange { from, to })
    }
}
