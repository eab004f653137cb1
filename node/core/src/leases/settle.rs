//! Ends or extends leases, at a consumer's request or by expiry.
//!
//! A consumer's request can arrive late, or twice after a lost response. By then the record may be
//! leased to another consumer. If the offset alone identified a lease, a late nack would take the
//! record away from that consumer, and a repeated postpone would lower the delivery count twice. So
//! each lease has a nonce, which the request must present, and a request that ends the lease
//! invalidates the nonce.
//!
//! Neither expiry nor a lost connection invalidates the nonce. As long as the record only waits,
//! accepting a slow consumer's ack harms nobody and saves a duplicate delivery. The nonce is
//! refused once the record is reserved for another delivery or for the dead-letter topic.
//!
//! A job has two counters. `deliveries` decides when the job is exhausted. `silences` counts the
//! consecutive leases that ended without word from the consumer, which is how a poison message
//! shows. An explicit nack, postpone or reject proves that the consumer survived the job, and
//! resets `silences`.
//!
//! # Invariants
//!
//! - A lease is settled only with its own nonce (checked in `tests/model.rs`).
//! - A delivery is subtracted from the count at most once (checked in `tests/deliveries.rs`).

use super::job::{Held, LastLease, SILENCES_MAX};
use super::{Change, Job, LeaseTable, OffsetRange, Queue};
use crate::ids::{MonoMs, Nonce, Offset};
use core::fmt;

/// An operation on a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Settle {
    /// The consumer has finished with the record.
    Ack,
    /// As [`Self::Ack`], but refused once the lease has expired. SQS FIFO queues need this.
    AckInTime,
    /// Deliver again after a delay.
    Nack {
        /// The delay in ms. A delay of 0 means the topic's backoff.
        delay_ms: u64,
    },
    /// Deliver again after a delay, and do not count this delivery.
    Postpone {
        /// The delay in ms.
        delay_ms: u64,
    },
    /// Send the record to the dead-letter topic, whatever its delivery count. The caller refuses a
    /// reject if the topic has no dead-letter topic. The table itself would deliver the record
    /// again in that case, rather than drop it.
    Reject,
    /// Prolong the lease.
    Extend {
        /// The new duration, counted from now.
        visibility_ms: u64,
    },
    /// The record never reached the application. It is due again at once, the delivery does not
    /// count, and its token is returned to the token bucket that enforces the topic's rate.
    Undeliver,
    /// The record was sent, but the connection ended before the consumer reported its receipt. The
    /// first such loss is treated as an accident, and the delivery does not count. If the previous
    /// lease also ended silently, the delivery counts, because the record may be a poison message.
    Abandon,
}

/// The lease is not valid: it was settled, or its record has been given to somebody else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleLease {
    /// The offset of the record whose lease is stale.
    pub offset: Offset,
}

impl fmt::Display for StaleLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the lease on offset {} has ended; the record is delivered again unless it was acked",
            self.offset
        )
    }
}

impl core::error::Error for StaleLease {}

/// The nonce that a job stores after an abandoned delivery was subtracted from its count.
///
/// The consumer may have received the record and may still settle it, so the job has to remember
/// the subtraction. Inverting the nonce records that without a new field in the saved format.
const fn uncounted(nonce: Nonce) -> Nonce {
    Nonce(!nonce.0)
}

/// A current or expired lease.
struct Lease {
    job: Job,
    /// When the lease was granted. An expired lease counts from now if it is extended.
    since: MonoMs,
}

/// What [`LeaseTable::expire`] has done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expiry {
    /// The leases that have run out.
    pub lease_count: u64,
    /// It can be true without any of those, since the call also ends jobs that are replaced.
    pub has_changed: bool,
}

impl LeaseTable {
    /// Whether this table knows the current state of the record's lease. If not, the caller must
    /// wait for the handover or, if the table is closed, ask the next owner.
    pub fn is_authoritative_for_offset(&self, offset: Offset) -> bool {
        !self.limits.is_closed && self.limits.uncertain_below.is_none_or(|end| offset >= end)
    }

    /// Applies an operation to a lease.
    ///
    /// # Errors
    /// [`StaleLease`] when the lease is not valid.
    ///
    /// # Panics
    /// Unless [`Self::is_authoritative_for_offset`] holds. Before a handover, the table could
    /// refuse a valid lease. After closing, it could accept an ack that the next owner never sees.
    pub fn settle(
        &mut self,
        offset: Offset,
        nonce: Nonce,
        operation: Settle,
        now: MonoMs,
    ) -> Result<(), StaleLease> {
        assert!(
            self.is_authoritative_for_offset(offset),
            "another table may have the lease"
        );

        let Some(Lease { mut job, since }) = self.find_lease(offset, operation, now) else {
            return Err(StaleLease { offset });
        };

        // A job keeps its last nonce after a nack or a postpone, so the nonce alone would not stop
        // a repeated request.
        let nonce_matches = job.nonce == nonce || job.nonce == uncounted(nonce);
        if job.last_lease != LastLease::Open || !nonce_matches {
            return Err(StaleLease { offset });
        }

        // An overdue lease is still in `held` if `expire` has not run yet.
        if operation == Settle::AckInTime && job.due <= now {
            return Err(StaleLease { offset });
        }

        if job.nonce != nonce {
            // The lease was abandoned and its delivery subtracted, but the consumer received the
            // record after all. Restore the count, or a postpone would subtract the delivery again.
            job.nonce = nonce;
            job.deliveries = job.deliveries.saturating_add(1);
        }

        self.apply_operation(Lease { job, since }, operation, now);
        debug_assert_eq!(
            self.is_done(offset),
            matches!(operation, Settle::Ack | Settle::AckInTime),
            "only an ack finishes a record"
        );

        // A job that has come back gives way to its successor.
        self.replace_jobs(now);
        Ok(())
    }

    /// Finds the job whose current or expired lease `operation` may act on. The caller still has to
    /// check the nonce.
    fn find_lease(&self, offset: Offset, operation: Settle, now: MonoMs) -> Option<Lease> {
        if let Some(&Held { job, since }) = self.jobs.held().get(&offset) {
            // A reserved job still has its previous nonce, but it is being read for another
            // delivery. It has no `since`, and so no lease to settle.
            return Some(Lease { job, since: since? });
        }

        // The lease has ended, which is too late for `AckInTime`. It is also too late for
        // `Abandon`, which would count a second silence for the same lease.
        if matches!(operation, Settle::Abandon | Settle::AckInTime) {
            return None;
        }

        let job = self.jobs.find_in(&Queue::RETURNED, offset)?;
        Some(Lease { job, since: now })
    }

    /// Moves the job of a valid lease to its next state.
    fn apply_operation(&mut self, lease: Lease, operation: Settle, now: MonoMs) {
        let Lease { mut job, since } = lease;
        if matches!(operation, Settle::Ack | Settle::AckInTime) {
            return self.mark_done(OffsetRange::single_offset(job.offset));
        }

        // Drop the previous failure's reason, or a dead letter could show the reason of the wrong
        // delivery. An undeliver or an extend completes no attempt, so the reason stays.
        if !matches!(operation, Settle::Undeliver | Settle::Extend { .. }) {
            self.jobs.notes.forget_failure(&mut job);
        }
        self.jobs.mark_changed(job.offset);
        job.due = now;

        match operation {
            Settle::Ack | Settle::AckInTime => unreachable!("an acked job has ended"),
            Settle::Extend { visibility_ms } => {
                job.due = now.plus_ms(visibility_ms.max(1));
                self.jobs.lease(job, since);
                self.tell_order(job.offset, Change::Leased);
            }
            Settle::Nack { delay_ms } => {
                job.last_lease = LastLease::Settled;
                job.silences = 0;
                let delay_ms = match delay_ms {
                    0 => self.limits.policy.backoff_ms(&job),
                    _ => delay_ms,
                };
                self.requeue_after(job, delay_ms);
            }
            Settle::Postpone { delay_ms } => {
                job.last_lease = LastLease::Postponed;
                job.deliveries = job.deliveries.saturating_sub(1);
                job.silences = 0;
                self.requeue_after(job, delay_ms);
            }
            Settle::Reject => {
                job.last_lease = LastLease::Rejected;
                job.silences = 0;
                self.requeue(job);
            }
            Settle::Undeliver => {
                // No job was started. Without the refund, a worker that returns surplus records
                // would use up the topic's rate.
                if let Some(bucket) = &mut self.bucket {
                    bucket.refund(job.nonce, now);
                }
                job.last_lease = LastLease::Settled;
                job.deliveries = job.deliveries.saturating_sub(1);
                self.requeue(job);
            }
            // Only the first lost connection is free, or a record that breaks every connection
            // would never be exhausted. The lease stays open, since the record may have arrived.
            Settle::Abandon if job.silences == 0 => {
                job.silences = 1;
                job.deliveries = job.deliveries.saturating_sub(1);
                job.nonce = uncounted(job.nonce);
                self.requeue(job);
            }
            Settle::Abandon => self.retry_unsettled(job),
        }
    }

    /// Ends the leases whose time is over, and returns their number.
    pub fn expire(&mut self, now: MonoMs) -> Expiry {
        // While the partition changes owners, the other node may have accepted an extend or an ack
        // for a lease that looks overdue here.
        if !self.limits.is_authoritative() {
            return Expiry::default();
        }

        let mut lease_count = 0;
        while let Some(&(expires_at, offset)) = self.jobs.expiries().first()
            && expires_at <= now
        {
            let mut job = self.jobs.held()[&offset].job;
            self.jobs.notes.forget_failure(&mut job);
            self.retry_unsettled(job);
            self.jobs.mark_changed(offset);
            lease_count += 1;
        }

        let has_replaced = self.replace_jobs(now);
        Expiry {
            lease_count,
            has_changed: lease_count > 0 || has_replaced,
        }
    }

    /// Schedules the retry of a job whose lease ended at `job.due` without word from its consumer.
    /// The backoff counts from that time, so noticing an expiry late does not add to the delay.
    fn retry_unsettled(&mut self, job: Job) {
        let silences = job.silences.saturating_add(1).min(SILENCES_MAX);
        self.requeue_after(Job { silences, ..job }, self.limits.policy.backoff_ms(&job));
    }

    /// Requeues a job that is due `delay_ms` after the time that it has.
    fn requeue_after(&mut self, job: Job, delay_ms: u64) {
        if delay_ms > 0 {
            self.tell_order(job.offset, Change::Deferred);
        }

        let due = job.due.plus_ms(delay_ms);
        self.requeue(Job { due, ..job });
    }
}
