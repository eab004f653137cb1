//! The metadata commands that Raft replicates, and their replies and refusals.
//!
//! Invariants: a command carries every value that its guard (its precondition) checks, so that it means the same
//! whenever it is applied.

use crate::ids::{
    AttachEpoch, ClusterId, DeathGeneration, Epoch, HandoffId, MoveId, NodeId, NodeIncarnation,
    Offset, PartitionKey, RaftIndex, TopicId, TopicName,
};
use crate::meta::{Attachment, Recovery, Setting, TopicSettings};
use crate::plural::counted;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// A change of the metadata. Encoded as JSON in the Raft log, tagged by name. A release that does not know a command,
/// or a field of one, stops before it rather than apply half of it. So a new field has a default for older logs
/// (`default`), and is left out of the log while it has that value (`skip_serializing_if`).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// A process of a node starts (or joins): its addresses and incarnation. Keeps the drain flag
    /// and the death count; marks it alive. Refused for a removed node and for another disk under
    /// a known id that owns or receives anything.
    Register {
        /// The node.
        id: NodeId,
        /// Cap'n Proto listener.
        addr: String,
        /// Bulk listener.
        bulk_addr: String,
        /// Admin port or empty.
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
    /// Marks a member dead, because the leader has had no heartbeat from it for the dead-after timeout.
    MarkDead {
        /// The node.
        id: NodeId,
        /// The incarnation that was not heard; a newer registration refuses the command.
        incarnation: NodeIncarnation,
        /// How many deaths the member had before this one; a repeated command finds one more.
        deaths: DeathGeneration,
    },
    /// Marks a dead member alive, because it sends heartbeats again.
    MarkAlive {
        /// The node.
        id: NodeId,
        /// The incarnation that answers.
        incarnation: NodeIncarnation,
        /// The member's expected death count; a stale command is refused once the member has died again.
        deaths: DeathGeneration,
    },
    /// Set or clear the drain flag.
    SetDraining {
        /// The node.
        id: NodeId,
        /// New value.
        draining: bool,
    },
    /// Remove a drained member (it owns nothing, nothing moves to it, no ended copy is on it).
    RemoveMember {
        /// The node.
        id: NodeId,
        /// The log index at which the drain began. Checks made during one drain are not valid for a later one.
        #[serde(default)]
        drain: RaftIndex,
    },
    /// Forget a dead member permanently. Its partitions restart empty on living members; records only on its disk are
    /// lost unless they are salvaged.
    ForgetMember {
        /// The node.
        id: NodeId,
        /// The member's death count when the operator accepted the loss; refused if the member has come back since.
        deaths: DeathGeneration,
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
    /// As [`Command::CreateTopic`], but avoids nodes with full disks. It is a separate command, so that an older
    /// release stops at it instead of placing the topic differently.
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
    },
    /// Make a topic and attach it, or do neither.
    CreateChild {
        /// The topic's name.
        name: TopicName,
        /// Number of partitions, 1 or more.
        partitions: u32,
        /// The topic's settings.
        settings: TopicSettings,
        /// Members that get none of the topic's partitions, unless no other can.
        full: Vec<NodeId>,
        /// The parent topic, delay and start offsets.
        attachment: Attachment,
    },
    /// Attach an existing topic to a parent as its child. No partition moves.
    AttachChild {
        /// The topic.
        child: TopicId,
        /// The parent topic, delay and start offsets.
        attachment: Attachment,
    },
    /// Detach a child topic from its parent; the child keeps its records.
    DetachChild {
        /// The topic.
        child: TopicId,
        /// The attachment that ends.
        epoch: AttachEpoch,
    },
    /// Add partitions to a topic.
    GrowTopic {
        /// The topic's id.
        topic: TopicId,
        /// The new number of partitions.
        partitions: u32,
        /// Members that get none of the new ones, unless no other can.
        full: Vec<NodeId>,
    },
    /// Change some settings of a topic. Which ones is part of the command, so that two changes at
    /// the same time do not undo each other.
    SetTopicSettings {
        /// The topic's id.
        topic: TopicId,
        /// The new values.
        settings: TopicSettings,
        /// The settings to change; other values are ignored.
        change: Vec<Setting>,
    },
    /// As [`Self::SetTopicSettings`], but a dead-letter topic that the change keeps need not exist. It is a command of
    /// its own because every node must go on refusing that in the entries of older releases.
    AlterWithoutDeadLetter {
        /// The topic's id.
        topic: TopicId,
        /// The new values.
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
        /// The partition.
        key: PartitionKey,
        /// The owner that says so.
        owner: NodeId,
        /// The owner's epoch.
        epoch: Epoch,
    },
    /// Start a move.
    SetTarget {
        /// The partition.
        key: PartitionKey,
        /// Expected owner.
        owner: NodeId,
        /// Expected epoch.
        epoch: Epoch,
        /// Expected running move, which this one replaces.
        replaces: Option<MoveId>,
        /// `applied` of the state on which this was decided: refused when the assignment changed
        /// after it, so that a repeated command cannot revive a move that was ended since.
        seen: RaftIndex,
        /// The new target.
        target: NodeId,
        /// An operator requested the move, not the planner.
        manual: bool,
    },
    /// Cancel a move, leaving the owner unchanged.
    ClearTarget {
        /// The partition.
        key: PartitionKey,
        /// The move.
        move_id: MoveId,
        /// The target cancels because its disk is full. The leader then plans the move to another node.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        no_room: bool,
    },
    /// Permit the source of a move to freeze the partition.
    BeginHandoff {
        /// The partition.
        key: PartitionKey,
        /// Expected owner.
        owner: NodeId,
        /// Expected target.
        target: NodeId,
        /// Expected move.
        move_id: MoveId,
    },
    /// Revoke the permission to freeze: the source accepts appends again once this is applied.
    CancelHandoff {
        /// The partition.
        key: PartitionKey,
        /// The handoff recorded.
        handoff_id: HandoffId,
    },
    /// The flip: make the move's target the partition's owner.
    CompleteMove {
        /// The partition.
        key: PartitionKey,
        /// Expected owner.
        owner: NodeId,
        /// Expected target, the new owner.
        target: NodeId,
        /// Expected move.
        move_id: MoveId,
        /// Expected handoff.
        handoff_id: HandoffId,
        /// Offset after the last record captured.
        captured_end: Offset,
    },
    /// Make the move's target the owner without a handoff, because the source is dead.
    ForcePromote {
        /// The partition.
        key: PartitionKey,
        /// Expected owner.
        owner: NodeId,
        /// Expected epoch.
        epoch: Epoch,
        /// Expected target, the new owner.
        target: NodeId,
        /// Expected move, in which the target reached the source.
        move_id: MoveId,
        /// The owner's death count when the promotion timeout elapsed.
        deaths: DeathGeneration,
        /// The high-watermark that the target's staged copy recovers to.
        staged_hwm: Offset,
        /// The last high-watermark that the owner reported.
        told_hwm: Offset,
    },
    /// The copy of an ended epoch is gone from its old owner's disk (and salvaged before).
    MarkReclaimed {
        /// The partition.
        key: PartitionKey,
        /// The ended epoch.
        epoch: Epoch,
        /// The epoch's old owner.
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
        /// What changes.
        change: super::users::AccessChange,
        /// The proposer's wall clock.
        at_ms: u64,
    },
    /// Create or grow a topic within a user's quota.
    WithinQuota {
        /// The user, who becomes the creator of a new topic.
        user: String,
        /// When, in ms since the Unix epoch.
        at_ms: u64,
        /// The command that creates or grows the topic.
        change: alloc::boxed::Box<Command>,
    },
    /// Create or alter a topic, and give it these attributes of a queue; or do neither.
    WithQueue {
        /// Refused unless its `changed` is that of the topic's present queue, or 0 if there is none.
        queue: alloc::boxed::Box<crate::meta::Queue>,
        /// A creation, also within a quota, or [`Self::AlterWithoutDeadLetter`].
        change: alloc::boxed::Box<Command>,
    },
    /// The leader has found that a topic has reached its quota of bytes, or is below it again.
    SetAtQuota {
        /// The topic.
        topic: TopicId,
        /// The quota that it was compared with.
        quota_bytes: u64,
        /// The topic takes no more records.
        full: bool,
    },
    /// Allow records with extras, for good. An older release stops at this entry, so it cannot strip them.
    AllowExtras,
    /// Allow compacted segments, for good. An older release stops at this entry, so it never owns one.
    AllowCompaction,
    /// Free the dedup ids of purged records.
    ForgetIds {
        /// The topic.
        topic: TopicId,
        /// What was purged of each partition.
        purged: Vec<super::ForgottenIds>,
    },
    /// Pause or resume the planner.
    SetRebalancePaused {
        /// New value.
        paused: bool,
    },
    /// Set the cluster id, once. A new leader does this first if the cluster has none.
    IdentifyCluster {
        /// The identity.
        cluster: ClusterId,
    },
    /// A lost quorum was replaced. Written into the log of the chosen survivor while it does not run.
    Recovered {
        /// The recovery's id, and the last log entry that it kept.
        recovery: Recovery,
    },
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "snake_case")]
pub enum Reply {
    /// The command took effect at this log index, or is a repeat of one that did.
    Done {
        /// The log index: for SetTarget the move id, for BeginHandoff the handoff id, for
        /// CreateTopic that of [`topic_id_at`](crate::meta::MetaState::topic_id_at).
        index: RaftIndex,
    },
    /// A precondition of the command failed; nothing changed.
    Refused {
        /// The precondition that failed.
        refusal: Refusal,
    },
}

/// Why a command was refused. "Final" marks a precondition that can never hold again.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "refusal", rename_all = "snake_case")]
pub enum Refusal {
    /// The user's topics would have more partitions than the quota allows.
    OverQuota {
        /// The quota.
        quota: u32,
        /// The number of partitions that the user's topics would have.
        partitions: u64,
    },
    /// No such user.
    UnknownUser,
    /// The name is taken by another user.
    UserExists,
    /// No such member.
    UnknownMember,
    /// The member was removed from the cluster.
    MemberRemoved,
    /// The member's data directory is another one than before (wiped disk under an old id).
    OtherDisk,
    /// A newer process of the node has registered.
    OldIncarnation,
    /// An id or a name is not valid.
    BadName {
        /// Which name is invalid, and why.
        detail: String,
    },
    /// The member is not dead (or not alive), as the command wants it.
    WrongStatus,
    /// The member is draining or dead and cannot receive.
    CannotReceive,
    /// The member still owns a partition, is a move's target, or keeps an old copy.
    StillHolds,
    /// No such topic incarnation (final).
    UnknownTopic,
    /// The name is taken by a living topic.
    TopicExists,
    /// Partition count or settings out of range.
    BadSettings {
        /// What is wrong and what is allowed.
        detail: String,
    },
    /// The roles of the topics as parents and children do not allow it.
    Conflict {
        /// What is in the way and what to do.
        detail: String,
    },
    /// No member can take partitions.
    NoReceiver,
    /// The owner is another one, or has another epoch (final for that epoch).
    NotOwner {
        /// Current owner.
        owner: NodeId,
        /// Current epoch.
        epoch: Epoch,
    },
    /// Another move runs, or none (final for that move id).
    OtherMove {
        /// The move recorded now.
        current: Option<MoveId>,
    },
    /// Another handoff is recorded, or none (final for that handoff id).
    OtherHandoff {
        /// The handoff recorded now.
        current: Option<HandoffId>,
    },
    /// A handoff is recorded already.
    HandoffRecorded,
    /// The owner is dead (rule R14).
    OwnerDead,
    /// The death generation is over or not reached (final), or the owner is alive.
    OtherDeath,
    /// The target's staged copy ends below the high-watermark that the owner last reported.
    BehindTold,
    /// The target holds an old copy of the partition that is not reclaimed yet (rule R1).
    TargetHoldsOldCopy,
    /// Target and owner are the same node.
    TargetIsOwner,
    /// The target has reported too little disk space for the partition. The leader checks this before it proposes a
    /// manual move, since the metadata has no disk sizes.
    NoRoom {
        /// Bytes of the partition.
        needed: u64,
        /// Bytes that copies to the target may take, beside those on their way.
        room: u64,
    },
    /// The assignment changed after the state on which the command was decided (final).
    ChangedSince {
        /// When the assignment changed.
        changed: RaftIndex,
    },
    /// The cluster has another identity (final).
    OtherCluster,
}

impl Refusal {
    /// Whether a CompleteMove or ForcePromote that was refused so can never take effect any more:
    /// only then may its installed copy be rolled back. Every other answer is "unknown".
    #[must_use]
    pub const fn is_final(&self) -> bool {
        match self {
            Self::UnknownTopic
            | Self::NotOwner { .. }
            | Self::OtherMove { .. }
            | Self::OtherHandoff { .. }
            | Self::OtherDeath
            | Self::BehindTold
            | Self::ChangedSince { .. } => true,
            Self::UnknownMember
            | Self::UnknownUser
            | Self::UserExists
            | Self::OverQuota { .. }
            | Self::MemberRemoved
            | Self::OtherDisk
            | Self::OldIncarnation
            | Self::BadName { .. }
            | Self::WrongStatus
            | Self::CannotReceive
            | Self::StillHolds
            | Self::TopicExists
            | Self::BadSettings { .. }
            | Self::Conflict { .. }
            | Self::NoReceiver
            | Self::HandoffRecorded
            | Self::OwnerDead
            | Self::TargetHoldsOldCopy
            | Self::TargetIsOwner
            | Self::OtherCluster
            | Self::NoRoom { .. } => false,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OverQuota { quota, partitions } => write!(f, "the user's topics would have {}, and the quota is {quota}", counted(partitions, "partition", "partitions")),
            Self::UnknownUser => f.write_str("there is no such user"),
            Self::UserExists => f.write_str("a user of this name exists"),
            Self::UnknownMember => f.write_str("no such member; see `narad cluster members`"),
            Self::MemberRemoved => f.write_str(
                "the member was removed from the cluster; join with a new id and an empty data directory",
            ),
            Self::OtherDisk => f.write_str(
                "the cluster knows another data directory under this id and still needs what is on \
                 it; start the node on its old directory, or join with a new id",
            ),
            Self::OldIncarnation => {
                f.write_str("a newer process of the node has registered; stop this one or restart it")
            }
            Self::BadName { detail } | Self::BadSettings { detail } | Self::Conflict { detail } => {
                f.write_str(detail)
            }
            Self::WrongStatus => {
                f.write_str("the member is not in the state that this needs; see `narad cluster members`")
            }
            Self::CannotReceive => f.write_str(
                "the target is dead or draining; choose another, or cancel its decommission",
            ),
            Self::StillHolds => f.write_str(
                "the member still owns, receives or keeps partitions; wait until they have moved away",
            ),
            Self::UnknownTopic => f.write_str("no such topic; see `narad topic list`"),
            Self::TopicExists => f.write_str("a topic of this name exists; choose another name"),
            Self::NoReceiver => f.write_str(
                "no living member takes partitions; start a node or cancel a decommission",
            ),
            Self::NotOwner { owner, epoch } => {
                write!(f, "the partition is owned by {owner} in epoch {epoch}; ask that node")
            }
            Self::OtherMove { current: None } => f.write_str("the partition is not being moved"),
            Self::OtherMove { current: Some(id) } => {
                write!(f, "another move ({id}) of the partition runs; cancel it first")
            }
            Self::OtherHandoff { current: None } => f.write_str("no handoff is recorded"),
            Self::OtherHandoff { current: Some(id) } => write!(f, "another handoff ({id}) is recorded"),
            Self::HandoffRecorded => {
                f.write_str("the partition is being handed over now; try again in a moment")
            }
            Self::OwnerDead => f.write_str(
                "the owner is marked dead and its data is on its disk alone; start it again first",
            ),
            Self::OtherDeath => f.write_str("the owner is alive, or has died again since"),
            Self::BehindTold => {
                f.write_str("the copy lacks records that the owner had shown; wait for the owner")
            }
            Self::TargetHoldsOldCopy => f.write_str(
                "the target still keeps an older copy of the partition; wait until it is reclaimed",
            ),
            Self::TargetIsOwner => f.write_str("the target owns the partition already"),
            Self::NoRoom { needed, room } => write!(
                f,
                "the partition has {needed} bytes, and the target has room for {room}; free some \
                 there, or choose another"
            ),
            Self::ChangedSince { changed } => {
                write!(f, "the partition changed at {changed}; look again and decide anew")
            }
            Self::OtherCluster => f.write_str("the cluster has an identity already"),
        }
    }
}
