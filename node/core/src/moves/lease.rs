//! The write lease, which stops the source of a move from appending when it is cut off.
//!
//! If the source stays dead, the target is promoted without the source's consent. But a source that
//! seems dead may only be cut off from the leader, and still be reachable by producers. It would go
//! on confirming records that the new owner does not have. The owner of a moving partition may
//! therefore append only while it holds a lease, which the leader renews in each heartbeat
//! response. The lease is shorter than the silence after which a node is marked dead. It is
//! unrelated to a consumer's lease on a record.
//!
//! ```text
//!  heartbeat      response arrives       entry N is                send time +
//!  is sent        with commit index N    applied here              lease length
//!  ----+---------------+--------------------+--------------------------+------> time
//!                      |<---- pending ----->|<---- allows appends ---->|
//! ```
//!
//! The lease is timed from when the heartbeat was sent, so a delayed response cannot extend it. A
//! renewal takes effect only after this node has applied the leader's commit index, because those
//! entries may have given the partition away. Otherwise a source that returns after a promotion
//! would combine a new lease with old metadata, and append to a partition that it has lost.

use crate::ids::{MonoMs, RaftIndex};

/// A node's write lease. One lease covers all moving partitions of the node.
#[derive(Clone, Debug, Default, Hash)]
pub struct MoveWriteLease {
    /// The Raft index up to which this node has applied the metadata.
    applied: RaftIndex,
    /// The latest expiry among the renewals that have taken effect.
    until: MonoMs,
    pending: Option<PendingRenewal>,
}

/// A renewal that takes effect once this node has applied `commit_index`.
#[derive(Clone, Copy, Debug, Hash)]
struct PendingRenewal {
    commit_index: RaftIndex,
    until: MonoMs,
}

impl MoveWriteLease {
    /// Creates an expired lease.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a heartbeat response that grants a lease. `until` is the heartbeat's send time plus
    /// the length of the lease, and `commit_index` is the leader's commit index in the response.
    pub fn record_renewal(&mut self, until: MonoMs, commit_index: RaftIndex) {
        if commit_index <= self.applied {
            // Responses can arrive out of order, and a late response must not shorten the lease.
            self.until = self.until.max(until);
            return;
        }

        // Keep the renewal that will take effect first. If each response replaced the pending
        // renewal, a node that always lags by one heartbeat would never get a lease. Dropping a
        // renewal is safe, because the lease can then only expire earlier.
        if let Some(pending) = self.pending
            && pending.commit_index < commit_index
        {
            return;
        }
        self.pending = Some(PendingRenewal {
            commit_index,
            until,
        });
    }

    /// Records that the metadata up to `index` is applied here. The shards must already be able to
    /// see that metadata, or they could use the renewed lease with an outdated assignment.
    pub fn record_applied_index(&mut self, index: RaftIndex) {
        self.applied = self.applied.max(index);

        if let Some(pending) = self.pending
            && pending.commit_index <= self.applied
        {
            self.until = self.until.max(pending.until);
            self.pending = None;
        }
    }

    /// The time until which the owner of a moving partition may append. Compare it with a clock
    /// that keeps running while the machine is suspended, because the leader's clock does not stop.
    pub fn valid_until(&self) -> MonoMs {
        self.until
    }

    /// A copy with times relative to `now`, for model checks; see [`MonoMs::rebased`]. An expired
    /// lease equals one that was never granted.
    pub fn with_normalized_times(&self, now: MonoMs) -> Self {
        let mut normalized = Self {
            applied: self.applied,
            until: MonoMs(0),
            pending: None,
        };

        if self.until > now {
            normalized.until = self.until.rebased(now);
        }
        if let Some(pending) = self.pending
            && pending.until > now
        {
            normalized.pending = Some(PendingRenewal {
                until: pending.until.rebased(now),
                ..pending
            });
        }
        normalized
    }
}

/// How long before the end of its lease an owner stops beginning appends, in ms.
///
/// An append that outlasts the lease cannot be confirmed. Its record is then sent elsewhere, and is
/// stored twice if the owner keeps the partition, as it does when only the leader was missing. The
/// margin is a third of what the lease has to spare beyond a heartbeat and an election.
pub const fn append_margin_ms(lease_ms: u64, heartbeat_ms: u64, election_max_ms: u64) -> u64 {
    lease_ms.saturating_sub(heartbeat_ms.saturating_add(election_max_ms)) / 3
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::defaults::{ELECTION_MAX_MS, HEARTBEAT_MS, MOVE_WRITE_LEASE_MS};

    #[test]
    fn by_default_an_append_has_a_second_to_finish() {
        let margin_ms = append_margin_ms(MOVE_WRITE_LEASE_MS, HEARTBEAT_MS, ELECTION_MAX_MS);
        assert_eq!(margin_ms, 1_000);
    }

    #[test]
    fn a_lease_with_no_time_to_spare_has_no_margin() {
        assert_eq!(append_margin_ms(2_100, 1_000, 2_000), 0);
    }

    #[test]
    fn a_lease_waits_for_its_commit_index() {
        let mut lease = MoveWriteLease::new();
        lease.record_applied_index(RaftIndex(5));
        lease.record_renewal(MonoMs(100), RaftIndex(7));
        assert_eq!(lease.valid_until(), MonoMs(0));
        lease.record_renewal(MonoMs(200), RaftIndex(9));
        lease.record_applied_index(RaftIndex(7));
        assert_eq!(lease.valid_until(), MonoMs(100));
        lease.record_renewal(MonoMs(300), RaftIndex(9));
        assert_eq!(lease.valid_until(), MonoMs(100));
        lease.record_applied_index(RaftIndex(10));
        assert_eq!(lease.valid_until(), MonoMs(300));
    }

    #[test]
    fn a_late_answer_never_shortens_a_lease() {
        let mut lease = MoveWriteLease::new();
        lease.record_renewal(MonoMs(300), RaftIndex(0));
        lease.record_renewal(MonoMs(200), RaftIndex(0));
        assert_eq!(lease.valid_until(), MonoMs(300));
    }
}
