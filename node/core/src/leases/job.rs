//! One unfinished record's delivery state, and how it is saved and moved.
//!
//! Invariants: a [`JobSnapshot`] has no field for the [`LastLease`], so that every release reads
//! it. Only this file knows the marks that stand for one.

use super::{JobSnapshot, ReasonRef};
use crate::ids::{MonoMs, Nonce, Offset};

/// A snapshot without a nonce and with so many silences is of a rejected job.
const REJECTED_MARK: u8 = u8::MAX;
/// The most silences that are counted.
pub(super) const SILENCES_MAX: u8 = REJECTED_MARK - 1;
/// A postponed job's snapshot has its last nonce with this bit flipped, which no lease matches.
/// Without any nonce or delivery it would be restored as a job that waits for its producer's due
/// time.
const POSTPONED_MARK: u64 = 1 << 63;

/// What has become of a job's last lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum LastLease {
    /// There was no lease, or it was nacked or taken back.
    Settled,
    /// The lease's nonce may still settle the job, also after it has expired.
    Open,
    /// The consumer has postponed the job.
    Postponed,
    /// The consumer has rejected the job.
    Rejected,
}

/// Where a job waits that no consumer holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Queue {
    /// For the due time that its producer set. Unlike a retry, it counts towards no limit.
    Scheduled,
    /// For its next delivery.
    Waiting,
    /// For the order of delivery, which alone releases it.
    Parked,
    /// For the dead-letter topic, since it was rejected or has used up its deliveries.
    Exhausted,
}

impl Queue {
    pub(super) const ALL: [Self; 4] = [
        Self::Scheduled,
        Self::Waiting,
        Self::Parked,
        Self::Exhausted,
    ];
    /// Where a job can be whose lease has ended.
    pub(super) const RETURNED: [Self; 3] = [Self::Waiting, Self::Parked, Self::Exhausted];
}

/// What the table tells the order of delivery about a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// It was reserved, as the order has chosen.
    Reserved { is_retry: bool },
    /// It is leased without such a choice, as by an extension or a restart.
    Leased,
    /// It will not be due for a while.
    Deferred,
    /// It counts as never delivered again.
    Fresh,
}

/// A record that is reserved or leased.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Held {
    pub(super) job: Job,
    /// When the lease was granted, or `None` while the record is only reserved.
    pub(super) since: Option<MonoMs>,
}

/// The delivery state of a record that has been taken for delivery and is unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Job {
    pub(super) offset: Offset,
    /// When the job's lease expires, or when the job may be delivered again.
    pub(super) due: MonoMs,
    /// The nonce of the job's last lease.
    pub(super) nonce: Nonce,
    pub(super) last_lease: LastLease,
    pub(super) deliveries: u32,
    /// Consecutive leases that ended without an ack or a nack.
    pub(super) silences: u8,
    /// The reason that a consumer gave for the last failure.
    pub(super) reason: ReasonRef,
}

impl Job {
    /// The initial delivery state of a record that was never delivered.
    pub(super) const fn fresh(offset: Offset, due: MonoMs) -> Self {
        Self {
            offset,
            due,
            nonce: Nonce(0),
            last_lease: LastLease::Settled,
            deliveries: 0,
            silences: 0,
            reason: ReasonRef::NONE,
        }
    }

    pub(super) const fn is_rejected(&self) -> bool {
        matches!(self.last_lease, LastLease::Rejected)
    }

    /// Whether the last lease has left the job undecided: it runs, has expired or was postponed.
    pub(super) const fn is_undecided(&self) -> bool {
        matches!(self.last_lease, LastLease::Open | LastLease::Postponed)
    }

    /// A postponed job was delivered, although that is not counted.
    pub(super) const fn was_delivered(&self) -> bool {
        self.deliveries > 0 || self.is_undecided()
    }

    /// The same job, which takes no late ack any more.
    pub(super) const fn without_lease(mut self) -> Self {
        if self.is_undecided() {
            self.last_lease = LastLease::Settled;
        }
        self
    }

    /// Describes a job that waits, or is leased `since` then. A lease's reason is left out, so
    /// leases need no texts.
    pub(super) fn to_snapshot(self, since: Option<MonoMs>, now: MonoMs) -> JobSnapshot {
        let (nonce, silences) = match self.last_lease {
            LastLease::Settled => (None, self.silences),
            LastLease::Open => (Some(self.nonce), self.silences),
            LastLease::Postponed => (Some(Nonce(self.nonce.0 ^ POSTPONED_MARK)), 0),
            LastLease::Rejected => (None, REJECTED_MARK),
        };
        JobSnapshot {
            offset: self.offset,
            deliveries: self.deliveries,
            silences,
            due_in_ms: self.due.0.wrapping_sub(now.0).cast_signed(),
            nonce,
            held_ms: since.map(|since| now.since(since)),
            reason: since.map_or(self.reason, |_| ReasonRef::NONE),
        }
    }

    /// Leaves out the reason, which refers to the texts of the snapshot's update.
    pub(super) fn from_snapshot(snapshot: JobSnapshot, due: MonoMs) -> Self {
        let (last_lease, nonce, silences) = match (snapshot.nonce, snapshot.silences) {
            (None, REJECTED_MARK) => (LastLease::Rejected, Nonce(0), 0),
            (None, silences) => (LastLease::Settled, Nonce(0), silences),
            // Any other job that waits with a nonce has fallen silent.
            (Some(nonce), 0) if snapshot.held_ms.is_none() => {
                (LastLease::Postponed, Nonce(nonce.0 ^ POSTPONED_MARK), 0)
            }
            (Some(nonce), silences) => (LastLease::Open, nonce, silences.min(SILENCES_MAX)),
        };
        Self {
            offset: snapshot.offset,
            due,
            nonce,
            last_lease,
            deliveries: snapshot.deliveries,
            silences,
            reason: ReasonRef::NONE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_last_lease_is_saved_with_the_marks_that_earlier_releases_read() {
        let now = MonoMs(9);
        let flipped = Nonce(7 | 1 << 63);
        for (last_lease, since, silences, saved) in [
            (LastLease::Settled, None, 1, (None, 1)),
            (LastLease::Open, Some(now), 0, (Some(Nonce(7)), 0)),
            (LastLease::Open, None, 1, (Some(Nonce(7)), 1)),
            (LastLease::Postponed, None, 0, (Some(flipped), 0)),
            (LastLease::Rejected, None, 0, (None, 255)),
        ] {
            let job = Job {
                nonce: saved.0.map_or(Nonce(0), |_| Nonce(7)),
                last_lease,
                silences,
                ..Job::fresh(Offset(3), now)
            };
            let snapshot = job.to_snapshot(since, now);
            assert_eq!((snapshot.nonce, snapshot.silences), saved);
            assert_eq!(Job::from_snapshot(snapshot, now), job);
        }
    }
}
