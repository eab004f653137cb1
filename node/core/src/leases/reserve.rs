//! Chooses the records to deliver, and grants their leases.
//!
//! The owner must read a record from the log before it can deliver the record, and other requests
//! run during that read. If the record stayed available, a second consumer could pick it too. If it
//! were leased before the read, a slow disk would shorten the lease, and a failed read would count
//! as a delivery. So delivery has two steps:
//!
//! 1. [`LeaseTable::reserve`] chooses offsets and hides them from other consumers.
//! 2. After the read, the caller [grants](LeaseTable::grant),
//!    [defers](LeaseTable::defer_if_not_due), [releases](LeaseTable::release_reservation) or
//!    [skips](LeaseTable::mark_done) each offset.
//!
//! The caller must take the second step even if its consumer has gone away. Reservations do not
//! expire, so a forgotten reservation would hide its record for as long as the table lives.

use super::job::LastLease;
use super::{Change, GrantedLease, Job, LeaseTable, Limits, OffsetRange, Purpose, ReserveRequest};
use crate::consumers::LeaseHolderHash;
use crate::defaults::LEASES_MAX;
use crate::ids::{MonoMs, Nonce, Offset, WallMs};
use alloc::vec::Vec;

impl LeaseTable {
    /// Reserves records for delivery, and returns their ranges in the order in which the consumer
    /// gets them.
    pub fn reserve(&mut self, mut request: ReserveRequest) -> Vec<OffsetRange> {
        if request.purpose == Purpose::SameKeyBatches && self.limits.policy.runs {
            return self.reserve_batches(request);
        }

        // The owner's expiry timer may not have fired yet. An overdue lease would otherwise keep
        // hiding its record and counting towards `max_leases`.
        self.expire(request.now);

        let mut limits = self.limits;
        if request.purpose == Purpose::Redrive {
            limits.policy.max_leases = limits.policy.max_leases.max(LEASES_MAX as u32);
            limits.policy.key_max_leases = None;
            limits.has_rate = false;
        } else {
            request.max = request.max.min(self.rate_allowance(request.now));
        }

        if self.order.awaits_replacements(self.view(), request.hwm) {
            return Vec::new();
        }
        if let Some(index) = self.order.index_mut() {
            index.prepare_to_reserve(&mut self.jobs, &limits, request.now);
        }

        let mut reserved = Vec::new();
        while reserved.len() < request.max
            && let Some(job) = self.choose_job(limits.on(&self.jobs), &request)
        {
            // In an SQS queue, a job whose last lease has expired waits like a retry. It becomes
            // exhausted only here, when it would be delivered once too often.
            if limits.policy.is_at_delivery_limit(&job) {
                self.mark_exhausted(job);
                continue;
            }

            // If a poison message crashes its consumer, every record of the same batch loses a
            // delivery and could end as a dead letter. So the suspect waits for an empty batch.
            let must_run_alone = limits.policy.needs_isolated_delivery(&job);
            if must_run_alone && !(request.batch_is_empty && reserved.is_empty()) {
                break;
            }

            self.reserve_job(job);
            self.count_retry(&job, &limits, &request);
            reserved.push(job.offset);
            if must_run_alone {
                request.max = 1;
            }
        }

        self.fill_with_fresh(reserved, &limits, &request)
    }

    /// Reserves up to `max` records for a plain consume.
    pub fn reserve_for_delivery(
        &mut self,
        now: MonoMs,
        hwm: Offset,
        max: usize,
        batch_is_empty: bool,
    ) -> Vec<OffsetRange> {
        self.reserve(ReserveRequest {
            batch_is_empty,
            ..ReserveRequest::new(now, hwm, max)
        })
    }

    /// Reserves one record at a time, and then those of its key that wait behind it.
    fn reserve_batches(&mut self, request: ReserveRequest) -> Vec<OffsetRange> {
        let ReserveRequest { now, hwm, max, .. } = request;
        let mut offsets = Vec::new();
        while offsets.len() < max {
            let is_empty = request.batch_is_empty && offsets.is_empty();
            let Some(head) = self.reserve_for_delivery(now, hwm, 1, is_empty).pop() else {
                break;
            };
            offsets.push(head.from);
            if self.runs_alone(head.from) {
                break;
            }

            let room = self.view().fresh_room().min(self.rate_allowance(now));
            let rest = ReserveRequest::new(now, hwm, room.min(max - offsets.len()));
            let order = &mut self.order;
            offsets.extend(order.reserve_followers(&mut self.jobs, &self.limits, head.from, &rest));
        }

        offsets.sort_unstable();
        OffsetRange::from_sorted_offsets(offsets)
    }

    pub(super) fn runs_alone(&self, offset: Offset) -> bool {
        let held = self.jobs.held().get(&offset);
        held.is_some_and(|held| self.limits.policy.needs_isolated_delivery(&held.job))
    }

    /// Reserves a job that the order has chosen.
    pub(super) fn reserve_job(&mut self, job: Job) {
        let is_retry = job.was_delivered();
        self.jobs.reserve(job);
        self.tell_order(job.offset, Change::Reserved { is_retry });
    }

    /// Adds fresh records to the `reserved` offsets, up to the request's total. Returns all of the
    /// offsets as ranges.
    pub(super) fn fill_with_fresh(
        &mut self,
        reserved: Vec<Offset>,
        limits: &Limits,
        request: &ReserveRequest,
    ) -> Vec<OffsetRange> {
        let ReserveRequest { now, hwm, max, .. } = *request;
        let mut left = (max - reserved.len()) as u64;
        let mut ranges = OffsetRange::from_sorted_offsets(reserved);

        while left > 0
            && let Some(range) = self.order.next_fresh(limits.on(&self.jobs), hwm, left)
        {
            self.jobs.reserve_fresh(range, now);
            self.order.note(range, Change::Reserved { is_retry: false });
            self.retries_in_row = 0;
            left -= range.records();
            ranges.push(range);
        }

        self.order.arrange(&mut ranges);
        ranges
    }

    /// Whether a job could be delivered, but for this [ceiling](ReserveRequest::turn_ceiling).
    pub fn is_above_ceiling(&self, turn_ceiling: Option<u32>, hwm: Offset) -> bool {
        let mut request = ReserveRequest::new(MonoMs(0), hwm, 1);
        let has_job =
            turn_ceiling.is_some() && self.order.next_job(self.view(), &request).is_some();
        request.turn_ceiling = turn_ceiling;
        has_job && self.order.next_job(self.view(), &request).is_none()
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
        self.grant_to_holder(holder, offset, now, visibility_ms, false)
    }

    /// Leases a reserved record like [`Self::grant`], with a nonce that identifies the consumer. A
    /// redrive takes no token of the topic's rate.
    #[must_use]
    pub fn grant_to_holder(
        &mut self,
        holder: LeaseHolderHash,
        offset: Offset,
        now: MonoMs,
        visibility_ms: u64,
        is_redrive: bool,
    ) -> Option<GrantedLease> {
        // A same-key batch must have no gap, or the consumer would get a key's records out of
        // order. The previous record may have been deferred, unreadable or too large.
        let follower = self.order.follower(offset);
        let is_leased = |offset| self.jobs.is_leased(offset);
        let follows_gap = follower.is_some_and(|it| !it.predecessor.is_some_and(is_leased));

        // The table's final update may have been sent during the read. The next owner would not
        // know of this lease, and would give the record to a second consumer.
        if follows_gap || self.limits.is_closed {
            self.release_reservation(offset, now);
            return None;
        }

        // The token is taken before the job changes, so that a refusal counts no delivery.
        let nonce = holder.make_lease_nonce(self.next_nonce);
        let bucket = self.bucket.as_mut().filter(|_| !is_redrive);
        let mut lease = None;
        self.jobs.grant(offset, now, |job| {
            if bucket.is_some_and(|bucket| !bucket.spend(nonce, now)) {
                return None;
            }

            let lease = lease.insert(GrantedLease {
                nonce,
                deliveries: job.deliveries.saturating_add(1),
                until: now.plus_ms(visibility_ms.max(1)),
                alone: self.limits.policy.needs_isolated_delivery(&job),
            });
            Some(Job {
                due: lease.until,
                nonce,
                last_lease: LastLease::Open,
                deliveries: lease.deliveries,
                ..job
            })
        });

        match lease {
            Some(_) => self.next_nonce = self.next_nonce.wrapping_add(1),
            None => self.release_reservation(offset, now),
        }
        lease
    }

    /// Records a lease granted at `now`. Returns the time of the record's first lease, if this
    /// table granted that.
    pub fn track_first_lease_time(
        &mut self,
        offset: Offset,
        deliveries: u32,
        now: WallMs,
    ) -> Option<WallMs> {
        if deliveries == 1 {
            self.jobs.notes.first_leases.insert(offset, now);
        }
        self.jobs.notes.first_leases.get(&offset).copied()
    }

    /// Gives a reserved record back without counting a delivery. The record is due again at `at`. A
    /// record that was marked as done during its read stays done.
    pub fn release_reservation(&mut self, offset: Offset, at: MonoMs) {
        if let Some(job) = self.jobs.reservation(offset) {
            self.requeue(Job { due: at, ..job });
        }
    }
}
