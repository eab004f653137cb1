//! The notes of a plan and the obstacles to a node's removal, in a form for programs.

use narad_core::ids::NodeId;
use narad_core::planner::{
    BlockerNeedingOperator, NodeRemovalObstacle, PlanNote, StuckOutlook, StuckRoute,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a [`Fact`] is about, and which of its fields it uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FactKind {
    /// Nothing more has to move; `count` moves are running.
    Balanced,
    /// The counts are equal, but `node` is far above its share of the load.
    Skewed,
    /// Rebalancing is paused.
    Paused,
    /// No member is alive and not draining.
    NoReceiver,
    /// `node` gets no partitions, because its disk is full or nearly so.
    DiskFull,
    /// `node` gets no partitions, because its disk hangs.
    DiskHung,
    /// `count` partitions of `node` can go only to `peer`, whose disk hangs.
    AwaitsDisk,
    /// `node` is dead, and keeps its partitions.
    Dead,
    /// `count` moves wait for their source `peer`, which is dead.
    SourceDead,
    /// A manual move waits for its target `peer`, which is dead.
    TargetDead,
    /// `count` moves from `node` to `peer` get no further.
    Stuck,
    /// As `stuck`, but the planner will choose another target.
    Retargeting,
    /// A running move or its handoff is being taken back.
    Cancelled,
    /// Only `count` of the large moves can run at a time.
    AtATime,
    /// `count` moves wait for running ones to end.
    Waiting,
    /// `count` moves to new nodes wait a few seconds, in case more nodes join.
    AwaitsJoins,
    /// `count` more partitions have to move, and have no target yet.
    Unplanned,
    /// `count` planned moves are not listed.
    Unlisted,
    /// `count` partitions of `node` wait until other nodes have deleted their old copies.
    NoPlace,
    /// `count` partitions of `node` fit nowhere; `peer` has the most room.
    NoRoom,
    /// `count` partitions of `node` wait until sizes and free space are reported.
    SizesUnreported,
    /// `node` is not a member.
    NotMember,
    /// `node` is not draining.
    NotDraining,
    /// `node` owns `count` partitions.
    Owned,
    /// `count` partitions are moving to `node`.
    Inbound,
    /// `count` old copies of `node` are not deleted yet.
    EndedCopies,
    /// `node` reports `count` old copies on its disk.
    HeldCopies,
    /// `node` has not reported what it holds.
    Unreported,
    /// `node` has yet to deliver `count` accepted records.
    Undispatched,
    /// `count` accepted records of `node` wait for their owner `peer`, which is dead.
    OwnerDead,
    /// `node` is the leader.
    Leader,
    /// The learner `peer` must become a voter before `node` can leave.
    LearnerFirst,
    /// Without `node`, `count` voters would be left, and `needed` must stay.
    MinVoters,
    /// As `min_voters`, but only together with the other drains.
    OtherDrains,
    /// Without `node`, `count` living voters would be left, and a quorum is `needed`.
    Quorum,
    /// A kind that this release does not know.
    #[default]
    #[serde(other)]
    Other,
}

/// One note of a plan, or one obstacle to a node's removal. The fields that its kind does not use
/// are empty or 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Fact {
    /// What it is about, such as `paused` or `no_room`. Later releases add kinds.
    #[schemars(with = "String")]
    pub kind: FactKind,
    /// The node whose partitions or removal it concerns.
    pub node: String,
    /// The other node that is involved.
    pub peer: String,
    /// The number of partitions, moves, records, copies or voters.
    pub count: u64,
    /// The voters that must stay. For `no_room`, the bytes of the largest partition.
    pub needed: u64,
    /// For `no_room`, the room on `peer`.
    pub room_bytes: u64,
    /// Whether the drain of `node` cannot end until an operator acts.
    pub blocks: bool,
    /// The same for people. Its words may change in any release.
    pub text: String,
}

impl Fact {
    /// A fact without nodes or numbers.
    #[doc(hidden)]
    pub fn new(kind: FactKind, text: String) -> Self {
        Self {
            text,
            ..Self::of(kind)
        }
    }

    /// An obstacle to the removal of `node`, with the text for that node's row in a list.
    #[doc(hidden)]
    pub fn of_obstacle(node: &NodeId, obstacle: &NodeRemovalObstacle) -> Self {
        let mut fact = describe_obstacle(obstacle);
        if fact.node.is_empty() {
            fact = fact.at(node);
        }

        fact.blocks = obstacle.needs_operator();
        fact.text = obstacle.to_string();
        fact
    }

    /// What blocks the drain of `node`, with a whole sentence.
    #[doc(hidden)]
    pub fn of_blocker(node: &NodeId, blocker: &BlockerNeedingOperator) -> Self {
        let fact = match blocker {
            BlockerNeedingOperator::Hold(obstacle) => describe_obstacle(obstacle),
            BlockerNeedingOperator::OtherDrains { left, min, .. } => {
                Self::voters(FactKind::OtherDrains, *left, *min)
            }
        };

        Self {
            blocks: true,
            text: blocker.sentence_about(node),
            ..fact.at(node)
        }
    }

    /// Whether this note is about the same thing as `other`, which may name more nodes.
    pub(super) fn is_repeated_by(&self, other: &Self) -> bool {
        let agrees = |own: &String, others: &String| own.is_empty() || own == others;
        let has_same_subject = self.kind == other.kind
            && self.kind != FactKind::Other
            && agrees(&self.node, &other.node)
            && agrees(&self.peer, &other.peer);

        has_same_subject || self.text == other.text
    }

    pub(super) fn of(kind: FactKind) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    fn counting(kind: FactKind, count: usize) -> Self {
        Self::counting_records(kind, count as u64)
    }

    pub(super) fn counting_records(kind: FactKind, count: u64) -> Self {
        Self {
            count,
            ..Self::of(kind)
        }
    }

    fn voters(kind: FactKind, left: usize, needed: usize) -> Self {
        Self {
            needed: needed as u64,
            ..Self::counting(kind, left)
        }
    }

    fn no_room(partitions: usize, largest_bytes: u64, roomiest: Option<&(NodeId, u64)>) -> Self {
        let mut fact = Self::counting(FactKind::NoRoom, partitions);
        fact.needed = largest_bytes;

        if let Some((node, room_bytes)) = roomiest {
            fact.peer.clone_from(&node.0);
            fact.room_bytes = *room_bytes;
        }
        fact
    }

    fn stuck(route: &StuckRoute) -> Self {
        let kind = match route.outlook {
            StuckOutlook::OtherTarget => FactKind::Retargeting,
            StuckOutlook::NoOtherTarget
            | StuckOutlook::Manual
            | StuckOutlook::SourceInDoubt
            | StuckOutlook::Retried => FactKind::Stuck,
        };

        let fact = Self::counting(kind, route.moves);
        fact.at(&route.source).with_peer(&route.target)
    }

    fn at(mut self, node: &NodeId) -> Self {
        self.node.clone_from(&node.0);
        self
    }

    fn with_peer(mut self, peer: &NodeId) -> Self {
        self.peer.clone_from(&peer.0);
        self
    }
}

impl From<&PlanNote> for Fact {
    fn from(note: &PlanNote) -> Self {
        use FactKind as Kind;

        let fact = match note {
            PlanNote::Balanced { moving } => Self::counting(Kind::Balanced, *moving),
            PlanNote::Paused => Self::of(Kind::Paused),
            PlanNote::NoReceiver => Self::of(Kind::NoReceiver),
            PlanNote::CannotStore { node, is_hung } => match is_hung {
                true => Self::of(Kind::DiskHung).at(node),
                false => Self::of(Kind::DiskFull).at(node),
            },
            PlanNote::AwaitsDisk {
                node,
                partitions,
                target,
            } => Self::counting(Kind::AwaitsDisk, *partitions)
                .at(node)
                .with_peer(target),
            PlanNote::OwnerDead { node, partitions } => {
                Self::counting(Kind::Dead, *partitions).at(node)
            }
            PlanNote::SourceDead { node, moves } => {
                Self::counting(Kind::SourceDead, *moves).with_peer(node)
            }
            PlanNote::ManualTargetDead { target, .. } => {
                Self::of(Kind::TargetDead).with_peer(target)
            }
            PlanNote::Stuck(route) => Self::stuck(route),
            PlanNote::AtATime(moves) => Self::counting(Kind::AtATime, *moves),
            PlanNote::Waiting { steps } => Self::counting(Kind::Waiting, *steps),
            PlanNote::AwaitsJoins { steps } => Self::counting(Kind::AwaitsJoins, *steps),
            PlanNote::More { partitions } => Self::counting(Kind::Unplanned, *partitions),
            PlanNote::NoPlace { node, partitions } => {
                Self::counting(Kind::NoPlace, *partitions).at(node)
            }
            PlanNote::NoRoom {
                node,
                partitions,
                largest,
                roomiest,
            } => Self::no_room(*partitions, *largest, roomiest.as_ref()).at(node),
            PlanNote::Unreported { node, partitions } => {
                Self::counting(Kind::SizesUnreported, *partitions).at(node)
            }
        };

        Self {
            text: note.to_string(),
            ..fact
        }
    }
}

fn describe_obstacle(obstacle: &NodeRemovalObstacle) -> Fact {
    use FactKind as Kind;
    use NodeRemovalObstacle as Obstacle;

    match obstacle {
        Obstacle::NotMember => Fact::of(Kind::NotMember),
        Obstacle::NotDraining => Fact::of(Kind::NotDraining),
        Obstacle::Dead => Fact::of(Kind::Dead),
        Obstacle::NoReceiver => Fact::of(Kind::NoReceiver),
        Obstacle::Owned(count) => Fact::counting(Kind::Owned, *count),
        Obstacle::Stuck(route) => Fact::stuck(route),
        Obstacle::Paused => Fact::of(Kind::Paused),
        Obstacle::NoRoom {
            partitions,
            largest,
            roomiest,
        } => Fact::no_room(*partitions, *largest, roomiest.as_ref()),
        Obstacle::AwaitsDisk { partitions, target } => {
            Fact::counting(Kind::AwaitsDisk, *partitions).with_peer(target)
        }
        Obstacle::NoPlace(count) => Fact::counting(Kind::NoPlace, *count),
        Obstacle::SizesUnreported(count) => Fact::counting(Kind::SizesUnreported, *count),
        Obstacle::Inbound(count) => Fact::counting(Kind::Inbound, *count),
        Obstacle::InboundFromDead { node, moves } => {
            Fact::counting(Kind::SourceDead, *moves).with_peer(node)
        }
        Obstacle::EndedCopies(count) => Fact::counting(Kind::EndedCopies, *count),
        Obstacle::Unreported => Fact::of(Kind::Unreported),
        Obstacle::Undispatched(count) => Fact::counting_records(Kind::Undispatched, *count),
        Obstacle::WaitingFor { node, records } => {
            Fact::counting_records(Kind::OwnerDead, *records).with_peer(node)
        }
        Obstacle::HeldCopies(count) => Fact::counting_records(Kind::HeldCopies, *count),
        Obstacle::Leader => Fact::of(Kind::Leader),
        Obstacle::LearnerFirst(learner) => Fact::of(Kind::LearnerFirst).with_peer(learner),
        Obstacle::MinVoters { voters, min } => {
            Fact::voters(Kind::MinVoters, voters.saturating_sub(1), *min)
        }
        Obstacle::Quorum { alive, needed } => Fact::voters(Kind::Quorum, *alive, *needed),
    }
}
