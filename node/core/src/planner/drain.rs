//! The reasons why a drained node cannot be removed yet, and which of them need an operator.
//!
//! Invariants: a node is removed only if it has nothing owned, inbound, undispatched or unsalvaged,
//! is alive (a dead node cannot report that), leaves enough voters, and is not the leader; every
//! reason that applies is listed, in the order in which an operator meets them, and names the other
//! nodes involved.

use super::notes::HumanReadableBytes;
use super::{PlanNote, RebalancePlan, StuckRoute};
use crate::ids::NodeId;
use crate::meta::{MemberStatus, MetaState};
use crate::plural::count_with_noun;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// The Raft group as the leader sees it.
#[derive(Clone, Copy, Debug)]
pub struct RaftMembershipView<'a> {
    /// The current leader.
    pub leader: &'a NodeId,
    /// Members with a vote.
    pub voters: &'a BTreeSet<NodeId>,
    /// Members that replicate the log without a vote.
    pub learners: &'a BTreeSet<NodeId>,
    /// Fewest voters to keep.
    pub min_voters: usize,
}

/// The data that a node still holds, as its current process reported to this leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemainingDataReport {
    /// Undelivered records in the node's ingress WALs.
    pub undispatched: u64,
    /// The undelivered WAL records addressed to a specific partition whose owner is dead, by owner.
    /// They cannot go elsewhere.
    pub waiting_for: BTreeMap<NodeId, u64>,
    /// Copies on the node's disk that it does not own.
    pub held_copies: u64,
}

/// One reason why a node cannot be removed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeRemovalObstacle {
    /// The node is not a member.
    NotMember,
    /// The node is not draining.
    NotDraining,
    /// The node is dead, so the contents of its ingress WALs and old copies are unknown.
    Dead,
    /// No other member can take the node's partitions.
    NoReceiver,
    /// The node owns this many partitions.
    Owned(usize),
    /// Moves off the node, or onto it, get no further.
    Stuck(StuckRoute),
    /// Rebalancing is paused, which also pauses node drains.
    Paused,
    /// No other node has disk space for some of the node's partitions.
    NoRoom {
        /// The number of partitions that do not fit.
        partitions: usize,
        /// The size of the largest partition that does not fit, in bytes.
        largest: u64,
        /// The eligible node with the most space, and that space in bytes.
        roomiest: Option<(NodeId, u64)>,
    },
    /// Some of the node's partitions can go only to a node whose disk hangs.
    AwaitsDisk {
        /// The number of partitions that wait.
        partitions: usize,
        /// The node whose disk hangs.
        target: NodeId,
    },
    /// This many partitions have no eligible target until old copies are reclaimed.
    NoPlace(usize),
    /// This many partitions wait for sizes or free space to be reported to the leader.
    SizesUnreported(usize),
    /// This many partitions are moving to the node.
    Inbound(usize),
    /// Partitions are moving to the node from a dead source.
    InboundFromDead {
        /// The dead source.
        node: NodeId,
        /// The number of moves from that source.
        moves: usize,
    },
    /// The node still has this many old copies of partitions that have moved away.
    EndedCopies(usize),
    /// The node's current process has sent no [`RemainingDataReport`] to this leader.
    Unreported,
    /// This many records in the node's ingress WALs are undelivered.
    Undispatched(u64),
    /// Records in the node's ingress WALs can be delivered only to a dead node.
    WaitingFor {
        /// The dead owner.
        node: NodeId,
        /// The number of records that wait for that owner.
        records: u64,
    },
    /// This many copies on the node's disk are not salvaged or reclaimed yet.
    HeldCopies(u64),
    /// The node is the leader; leadership must move away first.
    Leader,
    /// A learner must be made a voter first.
    LearnerFirst(NodeId),
    /// The node is a voter, and too few voters would be left.
    MinVoters {
        /// Current voters, including this node.
        voters: usize,
        /// Fewest voters to keep.
        min: usize,
    },
    /// So many other voters are dead that the rest would have no quorum.
    Quorum {
        /// Living voters that would be left.
        alive: usize,
        /// Voters needed for a quorum after the removal.
        needed: usize,
    },
}

impl fmt::Display for NodeRemovalObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotMember => f.write_str("not a member"),
            Self::NotDraining => f.write_str("not draining"),
            Self::Dead => {
                f.write_str("dead: start it again, so that it can hand over what is on its disk")
            }
            // The command line of early releases looks for the first four words.
            Self::NoReceiver => f.write_str(
                "no other living member takes partitions: start a node or cancel a decommission",
            ),
            Self::Owned(count) => write!(
                f,
                "owns {}",
                count_with_noun(count, "partition", "partitions")
            ),
            Self::Stuck(route) => route.fmt(f),
            Self::Paused => f.write_str("is not drained while rebalancing is paused: resume it"),
            Self::NoRoom {
                partitions,
                largest,
                roomiest,
            } => {
                write!(
                    f,
                    "has {} for which no other node has disk room: the largest \
                     needs {}",
                    count_with_noun(partitions, "partition", "partitions"),
                    HumanReadableBytes(*largest)
                )?;
                if let Some((roomiest_node, room)) = roomiest {
                    write!(
                        f,
                        ", the most room is {} on {roomiest_node}",
                        HumanReadableBytes(*room)
                    )?;
                }
                f.write_str("; free some there, or add a node")
            }
            Self::AwaitsDisk { partitions, target } => write!(
                f,
                "has {} waiting for {target}, whose disk hangs",
                count_with_noun(partitions, "partition", "partitions")
            ),
            Self::NoPlace(count) => write!(
                f,
                "has {} of which every other node still keeps an old copy",
                count_with_noun(count, "partition", "partitions")
            ),
            Self::SizesUnreported(count) => write!(
                f,
                "has {} waiting until sizes and free space are reported to the leader",
                count_with_noun(count, "partition", "partitions")
            ),
            Self::Inbound(count) => write!(
                f,
                "{} moving to it",
                count_with_noun(count, "partition is", "partitions are")
            ),
            Self::InboundFromDead { node, moves } => write!(
                f,
                "{} moving to it from {node}, which is dead: start {node} again, \
                 or give it up",
                count_with_noun(moves, "partition is", "partitions are")
            ),
            Self::EndedCopies(count) => write!(
                f,
                "{} not deleted yet",
                count_with_noun(count, "old copy is", "old copies are")
            ),
            Self::Unreported => f.write_str("has not yet reported what it holds"),
            Self::Undispatched(count) => write!(
                f,
                "{} not delivered yet",
                count_with_noun(count, "accepted record is", "accepted records are")
            ),
            Self::WaitingFor { node, records } => write!(
                f,
                "{} for {node}, which is dead: start {node} again, or \
                 give it up",
                count_with_noun(records, "accepted record waits", "accepted records wait")
            ),
            Self::HeldCopies(count) => write!(
                f,
                "{} still on its disk",
                count_with_noun(count, "old copy is", "old copies are")
            ),
            Self::Leader => f.write_str("leads; leadership is being moved away"),
            Self::LearnerFirst(id) => write!(f, "learner {id} is being made a voter first"),
            Self::MinVoters { voters, min } => write!(
                f,
                "is needed as a voter: {} would be left, and at least {min} must stay: add a node",
                count_with_noun(voters - 1, "voter", "voters")
            ),
            Self::Quorum { alive, needed } => write!(
                f,
                "{} would be left, and a quorum needs {needed}: start the dead ones",
                count_with_noun(alive, "living voter", "living voters")
            ),
        }
    }
}

/// Lists every obstacle to the removal of `node`; an empty list allows the removal. `report` is the
/// node's latest report, if any. Pass the current `plan` to include the reasons why partitions
/// stay.
pub fn list_node_removal_obstacles(
    state: &MetaState,
    node: &NodeId,
    report: Option<&RemainingDataReport>,
    plan: Option<&RebalancePlan>,
    raft: RaftMembershipView<'_>,
) -> Vec<NodeRemovalObstacle> {
    let Some(member) = state.members.get(node) else {
        return [NodeRemovalObstacle::NotMember].into();
    };

    let mut obstacles = Vec::new();
    if !member.draining {
        obstacles.push(NodeRemovalObstacle::NotDraining);
    }
    if member.status == MemberStatus::Dead {
        obstacles.push(NodeRemovalObstacle::Dead);
    }

    let counts = state.partition_counts(node);
    if counts.owned > 0 {
        let mut others = state.members.keys().filter(|id| *id != node);
        if !others.any(|id| state.can_receive_partitions(id)) {
            obstacles.push(NodeRemovalObstacle::NoReceiver);
        }
        obstacles.push(NodeRemovalObstacle::Owned(counts.owned));
        if state.rebalance_paused {
            obstacles.push(NodeRemovalObstacle::Paused);
        }
    }

    // A plan may be older than the end of the moves that it names.
    if counts.owned + counts.inbound > 0 {
        let notes = plan.iter().flat_map(|plan| &plan.notes);
        obstacles.extend(notes.filter_map(|note| obstacle_for_note(node, note)));
    }

    let from_dead = inbound_from_dead(state, node);
    let from_living = counts.inbound - from_dead.values().sum::<usize>();
    if from_living > 0 {
        obstacles.push(NodeRemovalObstacle::Inbound(from_living));
    }
    let from_dead = from_dead.into_iter();
    obstacles.extend(
        from_dead.map(|(node, moves)| NodeRemovalObstacle::InboundFromDead { node, moves }),
    );

    if counts.ended > 0 {
        obstacles.push(NodeRemovalObstacle::EndedCopies(counts.ended));
    }

    match report {
        Some(report) => add_reported_obstacles(state, report, &mut obstacles),
        None if member.status == MemberStatus::Alive => {
            obstacles.push(NodeRemovalObstacle::Unreported)
        }
        None => {}
    }

    add_raft_obstacles(state, node, raft, &mut obstacles);
    obstacles
}

/// Converts a plan note about `node`'s partitions or moves to an obstacle to the node's removal.
fn obstacle_for_note(node: &NodeId, note: &PlanNote) -> Option<NodeRemovalObstacle> {
    match note {
        PlanNote::Stuck(route) if route.source == *node || route.target == *node => {
            Some(NodeRemovalObstacle::Stuck(route.clone()))
        }
        PlanNote::NoRoom {
            node: subject,
            partitions,
            largest,
            roomiest,
        } if subject == node => Some(NodeRemovalObstacle::NoRoom {
            partitions: *partitions,
            largest: *largest,
            roomiest: roomiest.clone(),
        }),
        PlanNote::AwaitsDisk {
            node: subject,
            partitions,
            target,
        } if subject == node => Some(NodeRemovalObstacle::AwaitsDisk {
            partitions: *partitions,
            target: target.clone(),
        }),
        PlanNote::NoPlace {
            node: subject,
            partitions,
        } if subject == node => Some(NodeRemovalObstacle::NoPlace(*partitions)),
        PlanNote::Unreported {
            node: subject,
            partitions,
        } if subject == node => Some(NodeRemovalObstacle::SizesUnreported(*partitions)),
        _ => None,
    }
}

/// Counts moves to `node` by dead source. Such moves cannot be cancelled (rule R14).
fn inbound_from_dead(state: &MetaState, node: &NodeId) -> BTreeMap<NodeId, usize> {
    let mut found = BTreeMap::new();
    for (_, assignment) in state.moving_partitions() {
        let inbound = assignment.target.as_ref().is_some_and(|t| t.node == *node);
        if inbound && !state.is_alive(&assignment.owner) {
            *found.entry(assignment.owner.clone()).or_default() += 1;
        }
    }
    found
}

/// Adds the obstacles that the node's own report shows.
fn add_reported_obstacles(
    state: &MetaState,
    report: &RemainingDataReport,
    obstacles: &mut Vec<NodeRemovalObstacle>,
) {
    // Records that wait for a dead member are listed apart, since waiting will not deliver them.
    let dead_owners = report.waiting_for.iter();
    let dead_owners =
        dead_owners.filter(|(id, _)| state.members.contains_key(id) && !state.is_alive(id));
    let dead_owners: Vec<(&NodeId, &u64)> = dead_owners.collect();
    let records_for_dead: u64 = dead_owners.iter().map(|(_, records)| **records).sum();

    if report.undispatched > records_for_dead {
        obstacles.push(NodeRemovalObstacle::Undispatched(
            report.undispatched - records_for_dead,
        ));
    }
    obstacles.extend(
        dead_owners
            .iter()
            .map(|(node, records)| NodeRemovalObstacle::WaitingFor {
                node: (*node).clone(),
                records: **records,
            }),
    );

    if report.held_copies > 0 {
        obstacles.push(NodeRemovalObstacle::HeldCopies(report.held_copies));
    }
}

/// Adds the obstacles that the node's part in Raft causes.
fn add_raft_obstacles(
    state: &MetaState,
    node: &NodeId,
    raft: RaftMembershipView<'_>,
    obstacles: &mut Vec<NodeRemovalObstacle>,
) {
    if raft.leader == node {
        obstacles.push(NodeRemovalObstacle::Leader);
    }

    if !raft.voters.contains(node) {
        return;
    }
    if raft.voters.len() <= raft.min_voters {
        match raft
            .learners
            .iter()
            .find(|id| state.can_receive_partitions(id))
        {
            Some(learner) => obstacles.push(NodeRemovalObstacle::LearnerFirst(learner.clone())),
            None => obstacles.push(NodeRemovalObstacle::MinVoters {
                voters: raft.voters.len(),
                min: raft.min_voters,
            }),
        }
        return;
    }

    let other_voters = raft.voters.iter().filter(|id| *id != node);
    let alive = other_voters.filter(|id| state.is_alive(id)).count();
    let needed = (raft.voters.len() - 1) / 2 + 1;
    if alive < needed {
        obstacles.push(NodeRemovalObstacle::Quorum { alive, needed });
    }
}

/// A reason why a drain cannot finish until an operator acts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockerNeedingOperator {
    /// An obstacle to the node's removal that does not clear by itself.
    Hold(NodeRemovalObstacle),
    /// The node could leave alone, but too few voters would be left after all current drains.
    OtherDrains {
        /// The other draining voters.
        others: Vec<NodeId>,
        /// Voters that would be left, learners that can vote included.
        left: usize,
        /// Fewest voters to keep.
        min: usize,
    },
}

impl fmt::Display for BlockerNeedingOperator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hold(hold) => hold.fmt(f),
            Self::OtherDrains { others, left, min } => {
                write!(
                    f,
                    "is needed as a voter: {} would be left without it and",
                    count_with_noun(left, "voter", "voters")
                )?;
                for (at, id) in others.iter().enumerate() {
                    let join = if at == 0 { "" } else { "," };
                    write!(f, "{join} {id}")?;
                }
                write!(
                    f,
                    ", which drains too, and at least {min} must stay: add a node, or keep one of them"
                )
            }
        }
    }
}

impl BlockerNeedingOperator {
    /// The blocker as a sentence about `node`.
    pub fn sentence_about(&self, node: &NodeId) -> String {
        match self {
            Self::Hold(hold) => hold.sentence_about(node),
            Self::OtherDrains { .. } => format!("{node} {self}"),
        }
    }
}

impl NodeRemovalObstacle {
    /// The obstacle as a sentence about `node`. Its `Display` form is for the node's own row in a
    /// list, and so has no subject. The sentence must begin with the node's id, by which every
    /// release of the command line tells whose drain is blocked.
    pub fn sentence_about(&self, node: &NodeId) -> String {
        match self {
            Self::NotMember | Self::NotDraining | Self::Dead => format!("{node} is {self}"),
            Self::NoReceiver => format!(
                "{node} cannot leave while no other node can take its partitions: start a node or \
                 cancel a drain"
            ),
            Self::Owned(_)
            | Self::Paused
            | Self::NoRoom { .. }
            | Self::AwaitsDisk { .. }
            | Self::NoPlace(_)
            | Self::SizesUnreported(_)
            | Self::Unreported
            | Self::Leader
            | Self::MinVoters { .. } => format!("{node} {self}"),
            Self::Quorum { .. } => format!("{node} cannot leave, because {self}"),
            Self::EndedCopies(_)
            | Self::Undispatched(_)
            | Self::WaitingFor { .. }
            | Self::Stuck(_)
            | Self::Inbound(_)
            | Self::InboundFromDead { .. }
            | Self::HeldCopies(_)
            | Self::LearnerFirst(_) => format!("{node} cannot leave while {self}"),
        }
    }

    /// Whether this obstacle to a node's removal stays until an operator acts. The others clear by
    /// themselves.
    pub const fn needs_operator(&self) -> bool {
        match self {
            Self::NotMember
            | Self::Dead
            | Self::NoReceiver
            | Self::Paused
            | Self::NoRoom { .. }
            | Self::InboundFromDead { .. }
            | Self::WaitingFor { .. }
            | Self::MinVoters { .. }
            | Self::Quorum { .. } => true,
            Self::NotDraining
            | Self::Owned(_)
            | Self::Stuck(_)
            | Self::AwaitsDisk { .. }
            | Self::NoPlace(_)
            | Self::SizesUnreported(_)
            | Self::Inbound(_)
            | Self::EndedCopies(_)
            | Self::Unreported
            | Self::Undispatched(_)
            | Self::HeldCopies(_)
            | Self::Leader
            | Self::LearnerFirst(_) => false,
        }
    }
}

/// Lists what blocks the drain of `node`: those of its `holds` that need an operator, and
/// concurrent drains that together would leave too few voters.
pub fn blockers_needing_operator(
    state: &MetaState,
    node: &NodeId,
    holds: &[NodeRemovalObstacle],
    raft: RaftMembershipView<'_>,
) -> Vec<BlockerNeedingOperator> {
    let lasting_obstacles = holds.iter().filter(|hold| hold.needs_operator()).cloned();
    let mut blockers: Vec<BlockerNeedingOperator> = lasting_obstacles
        .map(BlockerNeedingOperator::Hold)
        .collect();

    let is_min_voters =
        |hold: &NodeRemovalObstacle| matches!(hold, NodeRemovalObstacle::MinVoters { .. });
    let is_draining = |id: &&NodeId| state.members.get(*id).is_some_and(|member| member.draining);
    let others = raft
        .voters
        .iter()
        .filter(|id| *id != node)
        .filter(is_draining);
    let others: Vec<NodeId> = others.cloned().collect();
    if others.is_empty() || !raft.voters.contains(node) || holds.iter().any(is_min_voters) {
        return blockers;
    }

    // A learner that is alive and not draining can take a voter's place.
    let ready_learners = raft
        .learners
        .iter()
        .filter(|id| state.can_receive_partitions(id));
    let left = (raft.voters.len() + ready_learners.count()).saturating_sub(others.len() + 1);
    if left < raft.min_voters {
        blockers.push(BlockerNeedingOperator::OtherDrains {
            others,
            left,
            min: raft.min_voters,
        });
    }
    blockers
}
