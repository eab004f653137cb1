//! The lease under which the owner of a moving partition appends.
//!
//! Invariants: a lease runs from the sending of the heartbeat that earned it, and counts only once
//! the commit index in the answer is applied here (rule R10). So a lagging old owner never holds a
//! fresh lease on a partition that it has lost.

use crate::ids::{MonoMs, RaftIndex};

/// The move lease of one shard, or of any other reader of the applied metadata. It covers all
/// partitions of the shard.
#[derive(Clone, Debug, Default, Hash)]
pub struct MoveWriteLease {
    applied: RaftIndex,
    until: MonoMs,
    pending: Option<(RaftIndex, MonoMs)>,
}

impl MoveWriteLease {
    /// Creates an expired lease.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a heartbeat answer that grants a lease until `until` (sending time plus lease
    /// length), with the leader's commit index. Not called for answers without a lease.
    pub fn record_renewal(&mut self, until: MonoMs, commit_index: RaftIndex) {
        if commit_index <= self.applied {
            self.until = self.until.max(until);
            return;
        }
        // One pending lease is enough. The newest replaces an older one, unless the older one needs
        // a lower index.
        match self.pending {
            Some((index, _)) if index < commit_index => {}
            _ => self.pending = Some((commit_index, until)),
        }
    }

    /// Records that metadata up to `index` is applied here and has been fed to every partition.
    pub fn record_applied_index(&mut self, index: RaftIndex) {
        self.applied = self.applied.max(index);
        if let Some((wanted, until)) = self.pending
            && wanted <= self.applied
        {
            self.until = self.until.max(until);
            self.pending = None;
        }
    }

    /// The time until which the owner of a moving partition may append. Compare it with a clock
    /// that counts suspend.
    pub fn valid_until(&self) -> MonoMs {
        self.until
    }

    /// A copy with times relative to `now`, for model checks; see [`MonoMs::rebased`]. An expired
    /// lease equals one that was never granted.
    pub fn with_normalized_times(&self, now: MonoMs) -> Self {
        let live = |until: MonoMs| until > now;
        Self {
            applied: self.applied,
            until: MonoMs(if live(self.until) {
                self.until.rebased(now).0
            } else {
                0
            }),
            pending: self
                .pending
                .filter(|(_, until)| live(*until))
                .map(|(index, until)| (index, until.rebased(now))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
