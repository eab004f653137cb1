//! Checks that a joining node's metadata comes from this cluster, and that its Raft log has not
//! diverged.
//!
//! Invariants: a Raft log is continued only by the cluster that wrote it; a log with committed
//! entries that a quorum recovery lost is never continued, because Raft would assume that both
//! sides have them; a topic known only to the lost quorum is not treated as deleted.

use super::apply::{ApplyResult, bad_settings_refusal};
use super::state::{QuorumRecovery, RaftLogPosition};
use crate::defaults::{QUORUM_RECOVERIES_MAX, TOPIC_ID_RAFT_INDEX_BITS};
use crate::ids::{ClusterId, NodeId, RaftIndex, RecoveryId, TopicId};
use crate::meta::{MetaState, Refusal};
use alloc::format;
use core::fmt;

/// Where the metadata on a node's disk comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetadataProvenance {
    /// The id of the cluster that the node's metadata belongs to, if known.
    pub cluster: Option<ClusterId>,
    /// Whether the node has a Raft log.
    pub has_log: bool,
    /// The latest quorum recovery that the node has applied.
    pub recovery: Option<RecoveryId>,
    /// The last entry that the node has applied. Later committed entries do not count: they may
    /// hold a recovery newer than `recovery`.
    pub applied: RaftLogPosition,
}

/// Why a node's metadata cannot be continued with this cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProvenanceMismatch {
    /// The metadata belongs to another cluster.
    OtherCluster {
        /// The id of the other cluster.
        theirs: ClusterId,
        /// The id of this cluster.
        ours: ClusterId,
    },
    /// The node has metadata of some cluster, but was never a member of this one.
    NeverMember,
    /// The node has metadata, but this cluster has another disk registered under its id. (An empty
    /// disk may replace a lost one.)
    OtherDisk,
    /// The node has committed entries that this cluster's log lacks, because one side went through
    /// a quorum recovery.
    Diverged,
}

impl fmt::Display for ProvenanceMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherCluster { theirs, ours } => write!(
                f,
                "it belongs to cluster {:016x}, and this is cluster {:016x}",
                theirs.0, ours.0
            ),
            Self::NeverMember => f.write_str(
                "its data directory holds the metadata of a cluster, and this cluster has never had such a \
                 member",
            ),
            Self::OtherDisk => f.write_str(
                "its data directory holds the metadata of a cluster, and this cluster knows another one under its id",
            ),
            Self::Diverged => f.write_str(
                "its metadata holds committed changes that this cluster does not have: they were lost when the \
                 quorum was replaced",
            ),
        }
    }
}

impl MetaState {
    pub(super) fn set_cluster_id(&mut self, index: RaftIndex, cluster: ClusterId) -> ApplyResult {
        if cluster == ClusterId(0) {
            return Err(bad_settings_refusal("0 is no cluster's identity"));
        }
        match self.cluster {
            Some(known) if known != cluster => Err(Refusal::OtherCluster),
            _ => {
                self.cluster = Some(cluster);
                Ok(index)
            }
        }
    }

    pub(super) fn record_quorum_recovery(
        &mut self,
        index: RaftIndex,
        recovery: QuorumRecovery,
    ) -> ApplyResult {
        if self.recoveries.iter().any(|known| known.id == recovery.id) {
            return Ok(index);
        }
        if self.recoveries.len() >= QUORUM_RECOVERIES_MAX
            || recovery.id == RecoveryId(0)
            || recovery.kept.index >= index
        {
            return Err(bad_settings_refusal(format!(
                "a quorum is replaced at most {QUORUM_RECOVERIES_MAX} times, each time by a log that was there before"
            )));
        }
        self.recoveries.push(recovery);
        Ok(index)
    }

    /// The latest recovery from a lost quorum.
    pub fn latest_quorum_recovery(&self) -> Option<RecoveryId> {
        self.recoveries.last().map(|recovery| recovery.id)
    }

    /// The id of a topic created at log `index`. Indexes are reused after a quorum recovery, so the
    /// high bits hold the number of recoveries.
    pub fn topic_id_for_raft_index(&self, index: RaftIndex) -> TopicId {
        TopicId(((self.recoveries.len() as u64) << TOPIC_ID_RAFT_INDEX_BITS) | index.0)
    }

    /// When a topic was made: after how many recoveries, and at which index.
    fn made(topic: TopicId) -> (usize, RaftIndex) {
        let recoveries = usize::try_from(topic.0 >> TOPIC_ID_RAFT_INDEX_BITS).unwrap_or(usize::MAX);
        (
            recoveries,
            RaftIndex(topic.0 & ((1 << TOPIC_ID_RAFT_INDEX_BITS) - 1)),
        )
    }

    /// Whether this state has applied the log entry that would have created this topic id. If so, a
    /// missing topic was deleted.
    pub fn has_applied_topic_creation(&self, topic: TopicId) -> bool {
        let (recoveries, index) = Self::made(topic);
        match self.recoveries.get(recoveries) {
            Some(next) => index <= next.kept.index,
            None => recoveries == self.recoveries.len() && index <= self.applied,
        }
    }

    /// Whether a topic was deleted. A missing partition does not say so: its topic may have grown
    /// since this state.
    pub fn is_topic_deleted(&self, topic: TopicId) -> bool {
        self.has_applied_topic_creation(topic) && !self.topics.contains_key(&topic)
    }

    /// Whether this topic id comes from log entries that were lost in a quorum recovery.
    pub fn was_topic_lost_in_recovery(&self, topic: TopicId) -> bool {
        let (recoveries, index) = Self::made(topic);
        let next = self.recoveries.get(recoveries);
        next.is_some_and(|next| index > next.kept.index)
    }

    /// The number of quorum recoveries up to and including `recovery`; `None` if this state does
    /// not have that recovery.
    fn known_until(&self, recovery: Option<RecoveryId>) -> Option<usize> {
        let Some(id) = recovery else {
            return Some(0);
        };
        let at = self.recoveries.iter().position(|known| known.id == id)?;
        Some(at + 1)
    }

    /// Whether node `id` joined only in log entries that a quorum recovery lost. It is then neither
    /// a member nor removed, and this cluster may take over its data. `cluster` and `recovery` come
    /// from its disk; `recovery` is the latest in its log, applied or not, and must be an earlier
    /// one of this cluster's history.
    pub fn was_join_lost_in_recovery(
        &self,
        id: &NodeId,
        cluster: Option<ClusterId>,
        recovery: Option<RecoveryId>,
    ) -> bool {
        let ours = cluster.is_some() && cluster == self.cluster;
        let met = self.members.contains_key(id) || self.removed.contains_key(id);
        let behind = |known| known < self.recoveries.len();
        ours && !met && self.known_until(recovery).is_some_and(behind)
    }

    /// Whether a log that is applied up to `applied`, with `recovery` as its latest quorum
    /// recovery, is a prefix of this state's log.
    pub fn is_continuation_of_log(
        &self,
        recovery: Option<RecoveryId>,
        applied: RaftLogPosition,
    ) -> bool {
        let Some(seen) = self.known_until(recovery) else {
            return false;
        };
        // The first recovery that the node missed truncated the log, so the node must not have
        // applied beyond that point.
        self.recoveries
            .get(seen)
            .is_none_or(|missed| applied <= missed.kept)
    }

    /// Whether the node `id` with this metadata on `disk` may rejoin this cluster. `known`: Raft's
    /// membership has it although it never registered (a founder).
    ///
    /// # Errors
    /// [`ProvenanceMismatch`].
    pub fn check_node_may_rejoin(
        &self,
        id: &NodeId,
        disk: u64,
        known: bool,
        heritage: &MetadataProvenance,
    ) -> Result<(), ProvenanceMismatch> {
        if let (Some(theirs), Some(ours)) = (heritage.cluster, self.cluster)
            && theirs != ours
        {
            return Err(ProvenanceMismatch::OtherCluster { theirs, ours });
        }
        if !heritage.has_log {
            return Ok(());
        }

        // A node whose join was lost in a quorum recovery is unknown here, yet belongs to this
        // cluster: its log decides whether it may rejoin.
        let is_same_cluster = heritage.cluster.is_some() && heritage.cluster == self.cluster;
        let was_member = known || self.members.contains_key(id) || self.removed.contains_key(id);
        if !is_same_cluster && !was_member {
            return Err(ProvenanceMismatch::NeverMember);
        }

        if self
            .members
            .get(id)
            .is_some_and(|member| member.disk != disk)
        {
            return Err(ProvenanceMismatch::OtherDisk);
        }
        if !self.is_continuation_of_log(heritage.recovery, heritage.applied) {
            return Err(ProvenanceMismatch::Diverged);
        }

        Ok(())
    }
}
