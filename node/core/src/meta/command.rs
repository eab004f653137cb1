//! The metadata commands that Raft replicates.
//!
//! Invariants: a command carries every value that its guard (its precondition) checks, so that it
//! means the same whenever it is applied.

use crate::ids::{
    AttachEpoch, ClusterId, DeathGeneration, Epoch, HandoffId, MoveId, NodeId, NodeIncarnation,
    Offset, PartitionKey, RaftIndex, TopicId, TopicName, WallMs,
};
use crate::meta::{ChildAttachmentSpec, QuorumRecovery, Setting, TopicSettings};
use crate::release::Release;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A change of the metadata. Encoded as JSON in the Raft log, tagged by name. A release that does
/// not know a command, or a field of one, stops before it rather than apply half of it. So a new
/// field has a default for older logs (`default`), and is left out of the log while it has that
/// value (`skip_serializing_if`).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// A process of a node starts (or joins): its addresses and incarnation. Keeps the drain flag
    /// and the death count; marks it alive. Refused for a removed node and for another disk under
    /// a known id that owns or receives anything.
    Register {
        /// The id of the registering node.
        id: NodeId,
        /// The address of the node's Cap'n Proto RPC listener.
        addr: String,
        /// The address of the node's listener for bulk partition copies.
        bulk_addr: String,
        /// The address of the node's admin port; empty if it has none.
        http_addr: String,
        /// The incarnation of the node's process.
        incarnation: NodeIncarnation,
        /// Identity of the data directory.
        disk: u64,
        /// Number of shard executors.
        shards: u32,
        /// Program version.
        version: String,
    },
    /// Marks a member dead, because the leader has had no heartbeat from it for the dead-after
    /// timeout.
    MarkDead {
        /// The node to mark dead.
        id: NodeId,
        /// The id of the node's process that went silent. The command is refused if a newer process
        /// has registered.
        incarnation: NodeIncarnation,
        /// How often the member was marked dead before. A duplicate of this command finds a higher
        /// count.
        deaths: DeathGeneration,
    },
    /// Marks a dead member alive, because it sends heartbeats again.
    MarkAlive {
        /// The node to mark alive.
        id: NodeId,
        /// The id of the node's process that sends heartbeats again.
        incarnation: NodeIncarnation,
        /// The member's expected death count; a stale command is refused once the member has died
        /// again.
        deaths: DeathGeneration,
    },
    /// Start or cancel draining a node, which moves all partitions off it.
    SetDraining {
        /// The node whose drain starts or is cancelled.
        id: NodeId,
        /// Whether the node is to be drained.
        draining: bool,
    },
    /// Start or cancel draining several nodes. If one of them is refused, none changes.
    SetDrainingTogether {
        /// The nodes whose drains start or are cancelled.
        ids: Vec<NodeId>,
        /// Whether the nodes are to be drained.
        draining: bool,
    },
    /// Remove a drained member (it owns nothing, nothing moves to it, no ended copy is on it).
    RemoveMember {
        /// The node to remove.
        id: NodeId,
        /// The log index at which the drain began. Checks made during one drain are not valid for a
        /// later one.
        #[serde(default)]
        drain: RaftIndex,
    },
    /// Forget a dead member permanently. Its partitions restart empty on living members; records
    /// only on its disk are lost unless they are salvaged.
    ForgetMember {
        /// The dead node to forget.
        id: NodeId,
        /// The member's death count when the operator accepted the loss; refused if the member has
        /// come back since.
        deaths: DeathGeneration,
        /// Members that inherit none of its partitions, unless no other can.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        full: Vec<NodeId>,
        /// Whether the salvage points of its old copies are kept.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        keeps_points: bool,
    },
    /// Record who votes in the place of absent voters.
    SetLentVotes {
        /// All lent votes.
        lent: crate::voters::LentVotes,
    },
    /// Make a topic; placement is decided at apply over living, non-draining members.
    CreateTopic {
        /// The topic's name.
        name: TopicName,
        /// Number of partitions, 1 or more.
        partitions: u32,
        /// A topic whose nodes the new partitions should avoid.
        parent: Option<TopicName>,
        /// The topic's settings.
        settings: TopicSettings,
    },
    /// As [`Command::CreateTopic`], but avoids nodes with full disks. It is a separate command, so
    /// that an older release stops at it instead of placing the topic differently.
    CreateTopicAvoiding {
        /// The topic's name.
        name: TopicName,
        /// Number of partitions, 1 or more.
        partitions: u32,
        /// A topic whose nodes the new partitions should avoid.
        parent: Option<TopicName>,
        /// The topic's settings.
        settings: TopicSettings,
        /// Members that get none of the topic's partitions, unless no other can.
        full: Vec<NodeId>,
        /// Spread the partitions by topic. Only commands in old logs lack this.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        spreads: bool,
    },
    /// Atomically create a topic and attach it to a parent as its child.
    CreateChild {
        /// The topic's name.
        name: TopicName,
        /// Number of partitions, 1 or more.
        partitions: u32,
        /// The topic's settings.
        settings: TopicSettings,
        /// Members that get none of the topic's partitions, unless no other can.
        full: Vec<NodeId>,
        /// Spread the partitions by topic. Only commands in old logs lack this.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        spreads: bool,
        /// The parent topic, delay and start offsets.
        attachment: ChildAttachmentSpec,
    },
    /// Attach an existing topic to a parent as its child. No partition moves.
    AttachChild {
        /// The topic that becomes a child.
        child: TopicId,
        /// The parent topic, delay and start offsets.
        attachment: ChildAttachmentSpec,
    },
    /// Detach a child topic from its parent; the child keeps its records.
    DetachChild {
        /// The child topic to detach.
        child: TopicId,
        /// The id of the parent-child attachment to end.
        epoch: AttachEpoch,
    },
    /// Add partitions to a topic.
    GrowTopic {
        /// The topic's id.
        topic: TopicId,
        /// The new number of partitions.
        partitions: u32,
        /// Members that get none of the new partitions, unless no other can.
        full: Vec<NodeId>,
        /// Spread the partitions by topic. Only commands in old logs lack this.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        spreads: bool,
    },
    /// Change some settings of a topic. Which ones is part of the command, so that two changes at
    /// the same time do not undo each other.
    SetTopicSettings {
        /// The topic's id.
        topic: TopicId,
        /// The new values of the topic's settings.
        settings: TopicSettings,
        /// The settings to change; other values are ignored.
        change: Vec<Setting>,
    },
    /// As [`Self::SetTopicSettings`], but a dead-letter topic that the change keeps need not exist.
    /// It is a command of its own because every node must go on refusing that in the entries of
    /// older releases.
    AlterWithoutDeadLetter {
        /// The topic's id.
        topic: TopicId,
        /// The new values of the topic's settings.
        settings: TopicSettings,
        /// The settings to change; other values are ignored.
        change: Vec<Setting>,
    },
    /// Delete one incarnation of a topic.
    DeleteTopic {
        /// The topic's id.
        topic: TopicId,
    },
    /// The owner has made or opened the log of this epoch.
    MarkOpened {
        /// The partition whose log was opened.
        key: PartitionKey,
        /// The owner node that reports having opened the log.
        owner: NodeId,
        /// The owner's epoch.
        epoch: Epoch,
    },
    /// Start moving a partition to another node.
    SetTarget {
        /// The partition to move.
        key: PartitionKey,
        /// The node that must own the partition, or the command is refused.
        owner: NodeId,
        /// The ownership epoch that the partition must have, or the command is refused.
        epoch: Epoch,
        /// The id of the running move that this command expects and replaces, if any.
        replaces: Option<MoveId>,
        /// The Raft index of the metadata from which the move was planned: refused when the
        /// assignment changed after it, so that a repeated command cannot revive a move that was
        /// ended since.
        seen: RaftIndex,
        /// The node to move the partition to.
        target: NodeId,
        /// An operator requested the move, not the planner.
        manual: bool,
    },
    /// Cancel a move, leaving the owner unchanged.
    ClearTarget {
        /// The partition whose move is cancelled.
        key: PartitionKey,
        /// The id of the move to cancel.
        move_id: MoveId,
        /// The target cancels because its disk is full. The leader then plans the move to another
        /// node.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        no_room: bool,
    },
    /// Permit the source of a move to freeze the partition.
    BeginHandoff {
        /// The partition whose appends may be frozen.
        key: PartitionKey,
        /// The node that must own the partition, or the command is refused.
        owner: NodeId,
        /// The node that must be the move's target, or the command is refused.
        target: NodeId,
        /// The id that the partition's running move must have, or the command is refused.
        move_id: MoveId,
    },
    /// Revoke the permission to freeze: the source accepts appends again once this is applied.
    CancelHandoff {
        /// The partition whose handoff is cancelled.
        key: PartitionKey,
        /// The id of the handoff to cancel, which must be the current one.
        handoff_id: HandoffId,
    },
    /// Complete a move: make its target the partition's owner.
    CompleteMove {
        /// The partition that changes owner.
        key: PartitionKey,
        /// The node that must own the partition, or the command is refused.
        owner: NodeId,
        /// The new owner, which must be the move's target, or the command is refused.
        target: NodeId,
        /// The id that the partition's running move must have, or the command is refused.
        move_id: MoveId,
        /// The id that the move's current handoff must have, or the command is refused.
        handoff_id: HandoffId,
        /// The end offset of the source's log when it froze.
        captured_end: Offset,
    },
    /// Make the move's target the owner without a handoff, because the source is dead.
    ForcePromote {
        /// The partition whose dead owner is replaced.
        key: PartitionKey,
        /// The node that must own the partition, or the command is refused.
        owner: NodeId,
        /// The ownership epoch that the partition must have, or the command is refused.
        epoch: Epoch,
        /// The new owner, which must be the move's target, or the command is refused.
        target: NodeId,
        /// The id that the running move must have: that of the move in which the target reached the
        /// source.
        move_id: MoveId,
        /// The owner's death count when the promotion timeout elapsed.
        deaths: DeathGeneration,
        /// The high-watermark that the target's staged copy recovers to.
        staged_hwm: Offset,
        /// The last high-watermark that the owner reported.
        told_hwm: Offset,
    },
    /// Report that a previous owner has deleted its old copy of a partition, after any salvage of
    /// its records.
    MarkReclaimed {
        /// The partition whose old copy was deleted.
        key: PartitionKey,
        /// The ownership epoch of the deleted copy.
        epoch: Epoch,
        /// The previous owner, which held the deleted copy.
        owner: NodeId,
    },
    /// Set or lift the copy rate limit.
    SetThrottle {
        /// Bytes/s per node; `u64::MAX` is unlimited, and `None` selects the adaptive throttle.
        bytes_per_s: Option<u64>,
    },
    /// Change a user.
    ChangeAccess {
        /// The user's name.
        user: String,
        /// The change to apply to the user.
        change: super::users::AccessChange,
        /// The proposer's wall clock.
        at_ms: u64,
    },
    /// Create or grow a topic within a user's quota.
    WithinQuota {
        /// The user, who becomes the creator of a new topic.
        user: String,
        /// The time of the request, in ms since the Unix epoch.
        at_ms: u64,
        /// The command that creates or grows the topic.
        change: alloc::boxed::Box<Command>,
    },
    /// Atomically create or alter a topic and set its SQS queue attributes.
    WithQueue {
        /// The new SQS attributes. Refused unless their `changed` index equals that of the current
        /// ones (0 if none).
        queue: alloc::boxed::Box<crate::meta::SqsQueueMetadata>,
        /// The wrapped command: a topic creation, perhaps within a quota, or
        /// [`Self::AlterWithoutDeadLetter`].
        change: alloc::boxed::Box<Command>,
    },
    /// The leader has found that a topic has reached its quota of bytes, or is below it again.
    SetAtQuota {
        /// The topic whose quota status changes.
        topic: TopicId,
        /// The byte quota that the leader compared the topic's size with.
        quota_bytes: u64,
        /// Whether the topic has reached its byte quota, and so refuses new records.
        full: bool,
    },
    /// Permanently allow records with headers, due times or dedup ids. An older release stops at
    /// this entry, so it cannot strip them.
    AllowExtras,
    /// Allow compacted segments, for good. An older release stops at this entry, so it never owns
    /// one.
    AllowCompaction,
    /// Finalise an upgrade, for good. Releases before 0.20.0 stop at this entry even if it is
    /// refused, so the leader checks the members' versions before it appends it.
    Finalize {
        /// The oldest release that may run in the cluster from now on.
        release: Release,
    },
    /// Free the dedup ids of purged records.
    ForgetIds {
        /// The purged topic.
        topic: TopicId,
        /// The purged range of each partition.
        purged: Vec<super::PurgedDedupRange>,
    },
    /// Create a schedule, or replace its definition.
    SetSchedule {
        /// The topic that gets its jobs.
        topic: TopicId,
        /// Its name within the topic.
        name: String,
        /// Its timing and its job.
        definition: alloc::sync::Arc<super::ScheduleDefinition>,
        /// The proposer's clock. A new timing begins after it.
        now: WallMs,
    },
    /// Delete a schedule.
    DeleteSchedule {
        /// Its topic.
        topic: TopicId,
        /// Its name.
        name: String,
    },
    /// Pause or resume a schedule.
    PauseSchedule {
        /// Its topic.
        topic: TopicId,
        /// Its name.
        name: String,
        /// Whether it is to be paused.
        is_paused: bool,
        /// The proposer's clock. A resumed schedule begins after it.
        now: WallMs,
    },
    /// The leader claims due times of schedules. Each step has a guard of its own.
    ClaimRuns {
        /// At most one step for each schedule.
        steps: Vec<super::ClaimStep>,
    },
    /// The leader reports what has become of claims.
    CloseRuns {
        /// At most one report for each schedule.
        reports: Vec<super::RunReport>,
    },
    /// Pause or resume automatic rebalancing.
    SetRebalancePaused {
        /// Whether automatic rebalancing is paused.
        paused: bool,
    },
    /// Set the cluster id, once. A new leader does this first if the cluster has none.
    IdentifyCluster {
        /// The cluster's new id.
        cluster: ClusterId,
    },
    /// Record a recovery from a lost Raft quorum. It is written into the chosen surviving node's
    /// log while that node is stopped.
    Recovered {
        /// The recovery's id, and the last log entry that it kept.
        recovery: QuorumRecovery,
    },
}

impl Command {
    /// Whether the command is proposed again when its outcome is unknown. A produce waits for
    /// these, and a second copy changes nothing, however late it comes.
    pub const fn is_repeatable(&self) -> bool {
        matches!(self, Self::MarkOpened { .. } | Self::AllowExtras)
    }
}
