//! Ends leases: by a consumer's ack, nack or other request, or by expiry.
//!
//! Invariants: a lease is settled only with its own nonce. That nonce stays valid after the lease
//! has expired, until the record is reserved for somebody else. A delivery is taken off the count
//! at most once.

use super::job::SILENCES_MAX;
use super::{Held, Job, LeaseTable, OffsetRange, Standing};
use crate::ids::{MonoMs, Nonce, Offset};
use core::fmt;

/// An operation on a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Settle {
    /// The consumer has finished with the record.
    Ack,
    /// As [`Self::Ack`], but stale once the lease has expired.
    AckInTime,
    /// Deliver again after a delay.
    Nack {
        /// The delay in ms. 0 leaves it to the topic's backoff.
        delay_ms: u64,
    },
    /// Deliver again after a delay, and do not count this delivery.
    Postpone {
        /// The delay in ms.
        delay_ms: u64,
    },
    /// Reject the record: it goes to the dead-letter topic, whatever its delivery count. Without
    /// such a topic it is delivered again.
    Reject,
    /// Prolong the lease.
    Extend {
        /// The new duration, counted from now.
        visibility_ms: u64,
    },
    /// The record never reached the application. It is due again at once, the delivery does not
    /// count, and its token is returned.
    Undeliver,
    /// The record was sent, and its consumer's connection ended before it confirmed that. The first
    /// time is taken for an accident. After that the delivery counts, since the record itself may
    /// be the cause.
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

/// The nonce that a job stores while its lease does not count as a delivery. Encoding the mark in
/// the nonce saves and moves it with the lease; an older release treats such a lease as stale.
const fn uncounted(nonce: Nonce) -> Nonce {
    Nonce(!nonce.0)
}

impl LeaseTable {
    /// Whether this table can judge a lease of the record now. Otherwise the caller waits for the
    /// handover or, if the table is closed, asks the next owner.
    pub fn is_authoritative_for_offset(&self, offset: Offset) -> bool {
        !self.closed && self.uncertain_below.is_none_or(|end| offset >= end)
    }

    /// Applies an operation to a lease.
    ///
    /// # Errors
    /// [`StaleLease`] when the lease is not valid.
    ///
    /// # Panics
    /// Unless [`Self::is_authoritative_for_offset`] holds, since the answer could be wrong or the
    /// change lost.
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

        let lease = match self.held.get(&offset) {
            Some(Held { job, since }) => since.map(|since| (*job, since)),
            // The lease has expired, which already counted this delivery as unanswered.
            None if operation == Settle::Abandon => None,
            None if operation == Settle::AckInTime => None,
            // An expired lease stays valid until its record is reserved for somebody else.
            None => [&self.waiting, &self.behind, &self.exhausted]
                .into_iter()
                .find_map(|set| Some((*set.get(offset)?, now))),
        };

        let is_late = |job: &Job| operation == Settle::AckInTime && job.due <= now;
        let has_this_nonce = |job: &Job| {
            job.standing == Standing::Open && (job.nonce == nonce || job.nonce == uncounted(nonce))
        };
        let valid_lease = lease.filter(|(job, _)| has_this_nonce(job) && !is_late(job));
        let (mut job, since) = valid_lease.ok_or(StaleLease { offset })?;

        if job.nonce != nonce {
            // The consumer received the record after all, so its request decides whether the
            // delivery counts.
            job.nonce = nonce;
            job.deliveries = job.deliveries.saturating_add(1);
        }

        self.take_job(offset);
        // A record that comes back unread has not been tried again, so its last failure stands.
        if !matches!(operation, Settle::Undeliver | Settle::Extend { .. }) {
            self.forget_failure(&mut job);
        }
        self.mark_changed(OffsetRange::single_offset(offset));

        job.due = now;
        match operation {
            Settle::Ack | Settle::AckInTime => self.finish(OffsetRange::single_offset(offset)),
            Settle::Extend { visibility_ms } => {
                job.due = now.plus_ms(visibility_ms.max(1));
                self.hold(job, since);
            }
            Settle::Nack { delay_ms } => {
                job.standing = Standing::Settled;
                job.silences = 0;
                job.due = now.plus_ms(match delay_ms {
                    0 => self.policy.backoff_ms(&job),
                    _ => delay_ms,
                });
                self.wait(job);
            }
            Settle::Postpone { delay_ms } => {
                job.standing = Standing::Postponed;
                job.deliveries = job.deliveries.saturating_sub(1);
                job.due = now.plus_ms(delay_ms);
                // Like a nack, a postpone shows that the job has not killed its consumer.
                job.silences = 0;
                self.wait(job);
            }
            Settle::Reject => {
                job.standing = Standing::Rejected;
                job.silences = 0;
                self.wait(job);
            }
            Settle::Undeliver => {
                if let Some(bucket) = &mut self.bucket {
                    bucket.refund(nonce, now);
                }
                job.standing = Standing::Settled;
                job.deliveries = job.deliveries.saturating_sub(1);
                self.wait(job);
            }
            // The first lost connection is taken for an accident, so that delivery does not count.
            Settle::Abandon if job.silences == 0 => {
                job.silences = 1;
                job.deliveries = job.deliveries.saturating_sub(1);
                job.nonce = uncounted(nonce);
                self.wait(job);
            }
            Settle::Abandon => self.fall_silent(job),
        }
        Ok(())
    }

    /// Ends the leases whose time is over, and returns their number.
    pub fn expire(&mut self, now: MonoMs) -> usize {
        let mut expired = 0;
        while self.is_in_charge()
            && let Some(&(_, offset)) = self.expiry.first().filter(|(at, _)| *at <= now)
        {
            let job = self.remove_job(offset).expect("a lease has its job");
            self.fall_silent(job);
            self.mark_changed(OffsetRange::single_offset(offset));
            expired += 1;
        }
        expired
    }

    /// Schedules the retry of a job whose lease ended at `job.due` without an ack or a nack.
    fn fall_silent(&mut self, job: Job) {
        self.wait(Job {
            due: job.due.plus_ms(self.policy.backoff_ms(&job)),
            silences: job.silences.saturating_add(1).min(SILENCES_MAX),
            ..job
        });
    }
}
