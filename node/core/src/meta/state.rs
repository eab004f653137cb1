//! The data types of the replicated metadata: members, topics and partition assignments.
//!
//! Invariants: cloning a state is cheap (topics and members are shared until they change), because
//! every applied version is handed to all shards; a state with parts that this release does not
//! know is refused as a whole, not read without them (see [`Command`](crate::meta::Command)).

pub(super) mod index;

use super::settings::{DedupScope, PurgedDedupRange};
use super::{ChunkedList, ChunkedMap, TopicSettings};
use crate::defaults::{CLOCK_JUMP_MS, SQS_KEY_ALLOWANCE_BYTES};
use crate::features::Feature;
use crate::ids::{
    AttachEpoch, ClusterId, CopyId, DeathGeneration, Epoch, HandoffId, MoveId, NodeId,
    NodeIncarnation, Offset, PartitionIndex, PartitionKey, RaftIndex, RaftTerm, RecoveryId,
    ScheduleId, TopicId, TopicName, WallMs,
};
use crate::release::Release;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Whether the leader counts a member as living.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberStatus {
    /// The member sends heartbeats, or has not been silent for long enough to count as dead.
    Alive,
    /// Marked dead after missing heartbeats. The member keeps its partitions, but serves none.
    Dead,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The member's id.
    pub id: NodeId,
    /// `host:port` of the member's Cap'n Proto listener.
    pub addr: String,
    /// `host:port` of the member's bulk listener.
    pub bulk_addr: String,
    /// `host:port` of the member's admin port, empty when it has none.
    pub http_addr: String,
    /// The incarnation of the process that registered last.
    pub incarnation: NodeIncarnation,
    /// Identity of the member's data directory; a wiped disk under an old id has another one.
    pub disk: u64,
    /// Number of the member's shard executors.
    pub shards: u32,
    /// Program version.
    pub version: String,
    /// Whether the member is marked alive or dead.
    pub status: MemberStatus,
    /// How many times the member has been marked dead.
    pub deaths: DeathGeneration,
    /// Whether the member is being drained of its partitions. The flag survives the node's restart.
    pub draining: bool,
    /// Log index at which the drain flag changed last.
    #[serde(default)]
    pub draining_changed: RaftIndex,
    /// Log index of the member's latest registration.
    pub registered: RaftIndex,
    /// The member's latest earlier incarnations, newest last, at most
    /// [`PAST_NODE_INCARNATIONS_MAX`](crate::defaults::PAST_NODE_INCARNATIONS_MAX): a registration
    /// of one of them is a late one.
    #[serde(default)]
    pub past: Vec<NodeIncarnation>,
}

/// The target of a partition's running move.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveTarget {
    /// The node that is to own the partition.
    pub node: NodeId,
    /// Identity of this move.
    pub move_id: MoveId,
    /// The id of the move's handoff, once begun, which permits the source to freeze appends.
    pub handoff: Option<HandoffId>,
    /// An operator requested this move, so automatic rebalancing leaves it alone.
    pub manual: bool,
}

/// How an epoch ended, which decides where a salvage of the old copy starts (rule R9).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum EpochEndCause {
    /// The move completed: the new owner has every record up to the captured end.
    Completed {
        /// The end offset of the old owner's log when it froze.
        captured_end: Offset,
    },
    /// A forced promotion: records from the last reported high-watermark on may exist only on the
    /// old disk.
    Promoted {
        /// High-watermark that the old owner last reported.
        told_hwm: Offset,
    },
    /// A later owner was forgotten, so this copy may be the only one of its records: all that are
    /// unacked in it are dispatched again.
    Forgotten,
}

/// A past ownership epoch of a partition, whose copy the old owner has not deleted yet (rule R7).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnreclaimedEpoch {
    /// The ownership epoch that has ended.
    pub epoch: Epoch,
    /// The node that owned the partition during the epoch.
    pub owner: NodeId,
    /// How the epoch ended.
    pub end: EpochEndCause,
}

/// An old copy on the disk of a forgotten node, whose records another owner has up to some offset.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SalvagePoint {
    /// The forgotten node.
    pub node: NodeId,
    /// The copy on its disk.
    pub copy: CopyId,
    /// How that copy's epoch has ended.
    pub end: EpochEndCause,
}

/// A partition's replicated state: its owner, epoch and running move.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    /// The node that serves the partition.
    pub owner: NodeId,
    /// Number of the partition's ownership changes, from 1.
    pub epoch: Epoch,
    /// The move that runs, if any.
    pub target: Option<MoveTarget>,
    /// The owner has said that it opened this epoch's log. While false and the epoch is `born`
    /// there may be no log on its disk; once true a missing one is never replaced by an empty one.
    pub opened: bool,
    /// The partition's copies that previous owners have yet to delete, oldest first.
    pub ended: Vec<UnreclaimedEpoch>,
    /// Log index at which owner, target or handoff changed last.
    #[serde(default)]
    pub changed: RaftIndex,
    /// The epoch whose log began empty: 1, or the one in which the partition began anew after its
    /// owner was given up. Every later epoch began with a copy.
    #[serde(default = "Assignment::first_epoch")]
    pub born: Epoch,
}

impl Assignment {
    /// The epoch in which a partition of a new topic begins.
    pub const fn first_epoch() -> Epoch {
        Epoch(1)
    }
}

/// A topic's metadata. A topic that is deleted and created again is a new one, with another id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topic {
    /// The topic's id, which is never reused.
    pub id: TopicId,
    /// The topic's name.
    pub name: TopicName,
    /// A topic whose nodes this topic avoids where balance allows. Records are copied from it only
    /// if it lists this topic as a child.
    pub parent: Option<TopicName>,
    /// The topics that the topic feeds, in the order of their attachment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub children: Vec<Arc<AttachedChildTopic>>,
    /// The topic's settings.
    pub settings: TopicSettings,
    /// The topic's SQS attributes and redrives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<Arc<super::SqsQueueMetadata>>,
    /// The dedup ids that purges have freed, sorted by partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forgotten_ids: Option<Arc<Vec<PurgedDedupRange>>>,
    /// Assignments by partition index.
    pub partitions: ChunkedList<Assignment>,
}

/// Whether the metadata says that an epoch of a partition has, or had, a log: then a missing one is
/// never replaced by an empty one.
pub fn partition_log_was_created(assignment: &Assignment) -> bool {
    assignment.opened || assignment.epoch > assignment.born
}

/// The numbers of partitions that a node owns, receives, sends or keeps old copies of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodePartitionCounts {
    /// The number of partitions that the node owns.
    pub owned: usize,
    /// The number of partitions that are moving to the node.
    pub inbound: usize,
    /// The number of the node's partitions that are moving away.
    pub outbound: usize,
    /// The number of old partition copies that the node has yet to delete.
    pub ended: usize,
}

impl NodePartitionCounts {
    /// Whether the node has no owned partition, inbound move or old copy.
    pub const fn is_empty(&self) -> bool {
        self.owned == 0 && self.inbound == 0 && self.ended == 0
    }
}

/// Everything that Raft replicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaState {
    /// Log index of the last command applied.
    pub applied: RaftIndex,
    /// Members by id.
    pub members: BTreeMap<NodeId, Arc<Member>>,
    /// Topics by id.
    pub topics: ChunkedMap<TopicId, Arc<Topic>>,
    /// Topic ids by topic name.
    pub names: ChunkedMap<TopicName, TopicId>,
    /// Nodes that were removed, with the log index; one that comes back is told so.
    pub removed: BTreeMap<NodeId, RaftIndex>,
    /// The removed nodes that were forgotten while dead. Their records are salvaged if they come
    /// back.
    #[serde(default)]
    pub forgotten: BTreeSet<NodeId>,
    /// Where the salvage of forgotten nodes' old copies begins, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub salvage_points: Arc<Vec<SalvagePoint>>,
    /// Who votes in the place of absent voters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lent_votes: crate::voters::LentVotes,
    /// Copy rate limit of a node, bytes/s; the largest number is unlimited, `None` adapts to the
    /// node's produce latency.
    pub throttle_bytes_per_s: Option<u64>,
    /// Whether automatic rebalancing is paused, so that it starts no moves.
    pub rebalance_paused: bool,
    /// Which cluster this is; `None` in one that was founded before clusters had identities, until
    /// its leader gives it one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// The cluster's recoveries from a lost Raft quorum, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recoveries: Vec<QuorumRecovery>,
    /// Users and the creators of topics.
    #[serde(
        default,
        skip_serializing_if = "super::users::AccessControlState::is_empty"
    )]
    pub access: Arc<super::users::AccessControlState>,
    /// Topics that hold as many bytes as their quota allows.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub at_quota: BTreeSet<TopicId>,
    /// Records may have headers, due times or dedup ids, so every member must support that format.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub allows_extras: bool,
    /// Segments may be compacted, so every member must support that format.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub allows_compaction: bool,
    /// The log has commands that spread their partitions, so every member must know that rule.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub spreads_partitions: bool,
    /// The release of the latest finalisation; see [`Self::oldest_allowed_release`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_release: Option<Release>,
    /// The schedules of all topics. They are kept apart from the topics, so that a run changes no
    /// topic.
    #[serde(default, skip_serializing_if = "ChunkedMap::is_empty")]
    pub schedules: ChunkedMap<ScheduleId, Arc<super::Schedule>>,
    /// Answers questions about all topics; see [`Self::update_index`].
    #[serde(skip)]
    pub index: super::TopicIndex,
}

impl MetaState {
    /// The topic that has this name now.
    pub fn topic_by_name(&self, name: &TopicName) -> Option<&Arc<Topic>> {
        self.topics.get(self.names.get(name)?)
    }

    /// The assignment of a partition, if its topic exists.
    pub fn assignment(&self, key: PartitionKey) -> Option<&Assignment> {
        self.topics
            .get(&key.topic)?
            .partitions
            .get(key.partition.0 as usize)
    }

    /// Whether `node` is a member that may be given partitions: alive and not draining.
    pub fn can_receive_partitions(&self, node: &NodeId) -> bool {
        self.members
            .get(node)
            .is_some_and(|m| m.status == MemberStatus::Alive && !m.draining)
    }

    /// Whether `node` is a member that is marked alive.
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.living_member(node).is_some()
    }

    /// The member `node`, if it is marked alive.
    pub fn living_member(&self, node: &NodeId) -> Option<&Arc<Member>> {
        let member = self.members.get(node);
        member.filter(|member| member.status == MemberStatus::Alive)
    }

    /// Whether `node` is about to leave the cluster: it is being drained and neither owns nor
    /// receives a partition, or it was removed. It takes no record any more that it would have to
    /// pass on later, because it may be gone by then. While it is being drained nothing is moved to
    /// it, so this stays true until the drain is cancelled.
    pub fn is_leaving(&self, node: &NodeId) -> bool {
        match self.members.get(node) {
            Some(member) if member.draining => {
                let counts = self.partition_counts(node);
                counts.owned == 0 && counts.inbound == 0
            }
            Some(_) => false,
            None => self.removed.contains_key(node),
        }
    }

    /// Every partition with its assignment, in key order.
    pub fn assignments(&self) -> impl Iterator<Item = (PartitionKey, &Assignment)> {
        self.topics.values().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .enumerate()
                .map(|(index, assignment)| {
                    let partition = PartitionIndex(u32::try_from(index).unwrap_or(u32::MAX));
                    (
                        PartitionKey {
                            topic: topic.id,
                            partition,
                        },
                        assignment,
                    )
                })
        })
    }
}

impl MetaState {
    /// Whether every member's release supports a feature, and so does every release that a member
    /// may go back to.
    pub fn all_members_support(&self, feature: Feature) -> bool {
        let is_supported = |member: &Arc<Member>| member.release() >= feature.since();
        !self.awaits_finalization(feature) && self.members.values().all(is_supported)
    }

    /// A living member that is registered with a release too old to run beside this one, if any.
    pub fn living_member_too_old(&self) -> Option<&Arc<Member>> {
        let mut members = self.members.values();
        members.find(|member| self.is_alive(&member.id) && member.release().is_too_old())
    }

    /// The member whose process this is, if it is registered with a release that is too old.
    ///
    /// The id alone proves nothing. After a stop of the whole cluster, every member is registered
    /// with the release that it ran before.
    pub fn process_too_old(&self, id: &NodeId, process: NodeIncarnation) -> Option<&Arc<Member>> {
        let member = self.members.get(id)?;
        (member.incarnation == process && member.release().is_too_old()).then_some(member)
    }
}

impl Member {
    /// The release with which the member has last registered.
    pub fn release(&self) -> Release {
        Release::of_version(&self.version)
    }
}

impl Topic {
    /// Whether `dedup_until_done` can be turned on: not in a replacing topic or a FIFO queue.
    pub fn may_dedup_until_done(&self) -> bool {
        let is_fifo_queue = self.settings.ordered && self.sqs_queue().is_some();
        !self.settings.replace_waiting && !is_fifo_queue
    }

    /// The partitions whose assignments differ between two versions of a topic, in order. `None`
    /// stands for a topic that does not exist.
    pub(super) fn changed_partitions(
        old: Option<&Self>,
        new: Option<&Self>,
    ) -> Vec<PartitionIndex> {
        let index = |at: usize| PartitionIndex(u32::try_from(at).unwrap_or(u32::MAX));

        match (old, new) {
            (Some(old), Some(new)) => new
                .partitions
                .indexes_not_shared_with(&old.partitions)
                .filter(|at| new.partitions.get(*at) != old.partitions.get(*at))
                .map(index)
                .collect(),
            (Some(only), None) | (None, Some(only)) => {
                (0..only.partitions.len()).map(index).collect()
            }
            (None, None) => Vec::new(),
        }
    }

    /// The lease duration for a consumer's request; a request for 0 gets the topic's visibility
    /// timeout.
    pub fn effective_lease_ms(&self, asked_ms: u32) -> u64 {
        match asked_ms {
            0 => self.settings.visibility_ms,
            named => named.into(),
        }
    }

    /// Whether the topic only passes records to its children. Without a child, records wait as in
    /// any topic.
    pub fn only_feeds_children(&self) -> bool {
        self.settings.feed_only && !self.children.is_empty()
    }
}

/// The parameters for attaching a child topic to a parent.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChildAttachmentSpec {
    /// The topic that feeds the child.
    pub parent: TopicId,
    /// The delay before each record is copied to the child topic; 0 for none.
    pub delay_ms: u64,
    /// When the attachment was asked for.
    pub at: WallMs,
    /// Epoch and high-watermark of each partition, where its owner answered. They are asked for
    /// before the command is proposed, so it does not matter when an owner applies it. Empty: the
    /// child gets all that the parent holds.
    pub tails: Vec<Option<(Epoch, Offset)>>,
}

/// A topic that is attached to a parent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachedChildTopic {
    /// The child topic's id.
    pub topic: TopicId,
    /// The id of this parent-child attachment.
    pub epoch: AttachEpoch,
    /// The delay before each record is copied to the child topic; 0 for none.
    pub delay_ms: u64,
    /// When the child was attached.
    pub attached: WallMs,
    /// The child's start offset in each partition of the parent; see [`Self::start_offset`].
    pub begins: Vec<Option<Offset>>,
}

impl AttachedChildTopic {
    /// The child's start offset in a partition of the parent; `None` if that partition's owner did
    /// not respond at the attach.
    pub fn start_offset(&self, partition: PartitionIndex) -> Option<Offset> {
        self.begins
            .get(partition.0 as usize)
            .copied()
            .unwrap_or(Some(Offset(0)))
    }

    /// The time before which stored records need not be copied to the child, allowing for clock
    /// skew.
    pub fn earliest_record_time(&self) -> WallMs {
        if self.begins.is_empty() {
            WallMs(0)
        } else {
            WallMs(self.attached.0.saturating_sub(CLOCK_JUMP_MS))
        }
    }
}

/// Position in the log, in the order in which Raft compares logs.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RaftLogPosition {
    /// Term of the entry.
    pub term: RaftTerm,
    /// The entry's index.
    pub index: RaftIndex,
}

/// A recovery from the loss of the Raft quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuorumRecovery {
    /// The recovery's id.
    pub id: RecoveryId,
    /// The last Raft log entry that the recovery kept.
    pub kept: RaftLogPosition,
}

impl Topic {
    /// The topic's SQS attributes, if it was created or changed through the SQS API.
    pub fn sqs_queue(&self) -> Option<&super::SqsQueueMetadata> {
        self.queue.as_deref().filter(|queue| !queue.only_redrives)
    }

    /// Which of the topic's records are duplicates of each other.
    pub fn dedup_scope(&self) -> DedupScope {
        self.queue
            .as_ref()
            .map(|queue| queue.dedup)
            .unwrap_or_default()
    }

    /// The dedup ids of a partition that a purge has freed.
    pub fn purged_dedup_range(&self, partition: PartitionIndex) -> Option<PurgedDedupRange> {
        let all = self.forgotten_ids.as_ref()?;
        let at = all.binary_search_by_key(&partition, |range| range.partition);
        at.ok().map(|at| all[at])
    }

    /// The bytes of a record that [`TopicSettings::max_record_bytes`] limits.
    pub fn record_size_for_limit(&self, key_bytes: usize, value_bytes: usize) -> usize {
        match self.sqs_queue().is_some() && key_bytes <= SQS_KEY_ALLOWANCE_BYTES {
            true => value_bytes,
            false => key_bytes + value_bytes,
        }
    }
}
