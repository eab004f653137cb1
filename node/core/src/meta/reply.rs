//! The replies to the metadata's commands, and their refusals.

use crate::ids::{Epoch, HandoffId, MoveId, NodeId, RaftIndex};
use crate::plural::count_with_noun;
use alloc::string::String;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "snake_case")]
pub enum Reply {
    /// The command took effect at this log index, or is a repeat of one that did.
    Done {
        /// The log index: for SetTarget the move id, for BeginHandoff the handoff id, for
        /// CreateTopic that of
        /// [`topic_id_for_raft_index`](crate::meta::MetaState::topic_id_for_raft_index).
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
        /// The user's partition quota.
        quota: u32,
        /// The number of partitions that the user's topics would have.
        partitions: u64,
    },
    /// No such user.
    UnknownUser,
    /// The name is taken by another user.
    UserExists,
    /// The topic has no schedule of this name.
    UnknownSchedule,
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
    /// The member's status (alive or dead) is not the one that the command requires.
    WrongStatus,
    /// The member is draining or dead and cannot receive partitions.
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
    /// The topics' existing parent-child relations do not allow the command.
    Conflict {
        /// A message that explains the conflict and how to resolve it.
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
    /// The command's move is not the partition's running move. A retry with that move id can never
    /// succeed.
    OtherMove {
        /// The id of the partition's running move, if any.
        current: Option<MoveId>,
    },
    /// The command's handoff is not the move's current one. A retry with that handoff id can never
    /// succeed.
    OtherHandoff {
        /// The id of the move's current handoff, if any.
        current: Option<HandoffId>,
    },
    /// The move has already begun a handoff.
    HandoffRecorded,
    /// The owner is dead (rule R14).
    OwnerDead,
    /// The owner is alive, or its death count is not the one that the command expects (final).
    OtherDeath,
    /// The target's staged copy ends below the high-watermark that the owner last reported.
    BehindTold,
    /// The target holds an old copy of the partition that is not reclaimed yet (rule R1).
    TargetHoldsOldCopy,
    /// Target and owner are the same node.
    TargetIsOwner,
    /// The target has reported too little disk space for the partition. The leader checks this
    /// before it proposes a manual move, since the metadata has no disk sizes.
    NoRoom {
        /// Bytes of the partition.
        needed: u64,
        /// The disk space that the target has for further moves, after those already running, in
        /// bytes.
        room: u64,
    },
    /// The assignment changed after the state on which the command was decided (final).
    ChangedSince {
        /// When the assignment changed.
        changed: RaftIndex,
    },
    /// The cluster already has a different id, so a retry can never succeed.
    OtherCluster,
}

impl Refusal {
    /// Whether a CompleteMove or ForcePromote that was refused so can never take effect any more:
    /// only then may its installed copy be rolled back. Every other answer is "unknown".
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
            | Self::UnknownSchedule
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
            Self::OverQuota { quota, partitions } => write!(f, "the user's topics would have {}, and the quota is {quota}", count_with_noun(partitions, "partition", "partitions")),
            Self::UnknownUser => f.write_str("there is no such user"),
            Self::UnknownSchedule => f.write_str("the topic has no such schedule"),
            Self::UserExists => f.write_str("a user of this name exists"),
            Self::UnknownMember => f.write_str("no such member; see `narad cluster members`"),
            Self::MemberRemoved => f.write_str(
                "the member was removed from the cluster; join with a new id and an empty data directory",
            ),
            Self::OtherDisk => f.write_str(
                "the cluster knows another data directory under this id and still needs what is on it",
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
