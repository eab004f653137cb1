//! Decides how a node starts from a restored backup of its data directory.
//!
//! The copy has forgotten votes and entries that the original confirmed, and sequences that it
//! used.
//!
//! The original may still be running, at the addresses that the copy remembers.
//!
//! Invariants: such a node accepts Raft messages only after the others have removed it from the
//! membership, and votes only after it has caught up with everything that was committed before; it
//! uses no address that only the copy names; it does not lead beside a leader of its cluster.

use crate::ids::{ClusterId, CopyId, Epoch, NodeId, NodeIncarnation};
use crate::meta::{Assignment, Member, MetaState};
use crate::reclaim::{PartitionCopyStatus, classify_partition_copy};
use alloc::sync::Arc;

/// Whether a partition on the restored disk has moved away since, and was reclaimed on the
/// original.
pub fn partition_moved_since_backup(me: &NodeId, state: &MetaState, copy: CopyId) -> bool {
    classify_partition_copy(me, state, copy, None) == PartitionCopyStatus::Stray
        && state
            .assignment(copy.key)
            .is_some_and(|now| copy.epoch < now.epoch)
}

/// The epoch under which a copy that has [`partition_moved_since_backup`] is served again: its
/// partition has come back, and no other disk has the records.
pub fn epoch_if_moved_back(me: &NodeId, state: &MetaState, copy: CopyId) -> Option<Epoch> {
    let now = state.assignment(copy.key)?;
    (now.owner == *me && missing_partition_starts_empty(now) && now.born <= copy.epoch)
        .then_some(now.epoch)
}

/// Whether a partition that the restored disk lacks begins empty: no other node can still have its
/// records.
pub fn missing_partition_starts_empty(assignment: &Assignment) -> bool {
    assignment.ended.is_empty() && assignment.target.is_none()
}

/// The identity of a cluster that is restored under a new name. Every node derives the same one
/// from its own backup.
pub fn derive_cluster_id(original: Option<ClusterId>, name: &str) -> ClusterId {
    let original = original.map_or(0, |cluster| cluster.0);
    let hash = crate::routing::stable_hash(&[&original.to_le_bytes(), name.as_bytes()].concat());
    ClusterId(hash.max(1))
}

impl Member {
    /// False from a restore of the whole cluster until the member has registered again.
    pub fn has_address(&self) -> bool {
        !self.addr.is_empty()
    }
}

impl MetaState {
    /// Whether a backup of `node` has to wait for a move, or for an old copy to be reclaimed. Those
    /// that wait for a dead node do not count, since they may wait for ever.
    pub fn moves_delay_backup_of(&self, node: &NodeId) -> bool {
        self.assignments().any(|(_, assignment)| {
            let keeps_old_copy = assignment.ended.iter().any(|ended| ended.owner == *node);
            let is_moving = assignment.target.as_ref().is_some_and(|target| {
                self.is_alive(&target.node) && (target.node == *node || assignment.owner == *node)
            });

            (keeps_old_copy || is_moving) && self.is_alive(&assignment.owner)
        })
    }

    /// Cuts restored metadata off from the original cluster, whose nodes may still run at the saved
    /// addresses. Neither nodes nor clients can reach a member until it registers again. `cluster`
    /// is the identity of the data directory.
    pub fn detach_from_original_cluster(&mut self, cluster: Option<ClusterId>) {
        self.cluster = cluster.or(self.cluster);
        for member in self.members.values_mut() {
            let member = Arc::make_mut(member);
            member.addr.clear();
            member.bulk_addr.clear();
            member.http_addr.clear();
            // No process has this incarnation, so a member that never stopped registers again too.
            member.incarnation = NodeIncarnation(0);
        }
    }
}

/// The strongest sign of life from other nodes of the cluster that a starting node has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerContact {
    /// No other node has made contact.
    #[default]
    Nothing,
    /// A voter asked for this node's vote.
    Candidate,
    /// A leader called this node, or answered at an address in its settings.
    Leader,
}

/// Whether a restored node may ask the addresses in its copy for the leader. A call to the
/// original's own address shows that the copy has taken the original's place.
pub fn may_contact_saved_peers(at_saved_address: bool, called: PeerContact) -> bool {
    at_saved_address && called != PeerContact::Nothing
}

/// What a node finds in its data directory when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataDirStartupState {
    /// The directory is a restored copy.
    pub restored: bool,
    /// The node's log names no other voter.
    pub sole_voter: bool,
    /// An operator made the node the sole voter, and it has not led since.
    pub recovered: bool,
}

/// How a starting node enters Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftStartMode {
    /// Continue with the existing Raft log.
    Resume,
    /// Start as the sole voter, with metadata detached from the original cluster.
    Detach,
    /// Rejoin with an empty log, after the leader has removed the node from Raft's membership.
    Rejoin,
    /// Refuse to start: there would be two clusters with one id.
    Refuse,
}

impl DataDirStartupState {
    /// Decides how the node enters Raft. A sole voter listens for other nodes first.
    pub const fn raft_start_mode(self, heard: PeerContact) -> RaftStartMode {
        match (self.restored, self.sole_voter, self.recovered, heard) {
            (_, true, true, PeerContact::Leader) | (true, true, true, PeerContact::Candidate) => {
                RaftStartMode::Refuse
            }
            (false, ..) => RaftStartMode::Resume,
            // A sole voter has made no Raft promises to other voters, so its restored log is safe
            // to use.
            (true, true, _, PeerContact::Nothing) => RaftStartMode::Detach,
            (true, ..) => RaftStartMode::Rejoin,
        }
    }
}

/// How far a node takes part in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RaftParticipation {
    /// The node is restored, and the others still rely on its lost Raft state, so it responds to
    /// nothing.
    Silent,
    /// The node has rejoined with an empty log. It accepts entries, but does not vote.
    Learning,
    /// The node takes full part in Raft.
    Whole,
}

impl RaftParticipation {
    /// Whether the node accepts Raft entries and snapshots.
    pub const fn accepts_entries(self) -> bool {
        !matches!(self, Self::Silent)
    }

    /// Whether the node votes and stands for election. A lagging candidate may still count a
    /// restored node as a voter.
    pub const fn may_vote(self) -> bool {
        matches!(self, Self::Whole)
    }
}
