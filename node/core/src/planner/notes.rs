//! Notes that tell an operator why a plan is delayed and what to do about it.
//!
//! Invariants: a note carries all the nodes, counts and bytes that its text needs. A caller may
//! replace partition keys with names, but needs no other lookup.

use crate::defaults::PLACEMENT_MIN_FREE_DISK_BYTES;
use crate::ids::{NodeId, PartitionKey};
use crate::moves::target::StuckReason;
use crate::plural::count_with_noun;
use alloc::string::String;
use core::fmt;

/// What becomes of a stuck move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StuckOutlook {
    /// The planner will give it another target.
    OtherTarget,
    /// No other node can take the partition, or needs it.
    NoOtherTarget,
    /// An operator has chosen the target.
    Manual,
    /// The copy may be the best one left.
    SourceInDoubt,
    /// Another target would not help, or rebalancing is paused.
    Retried,
}

/// The stuck moves from one node to another, and what holds up the first of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StuckRoute {
    /// The owner.
    pub source: NodeId,
    /// The target.
    pub target: NodeId,
    /// The number of stuck moves.
    pub moves: usize,
    /// The partition, as operators name it.
    pub partition: String,
    /// What its move waits for.
    pub reason: StuckReason,
    /// That move's last error, if it has one.
    pub error: String,
    /// What becomes of that move.
    pub outlook: StuckOutlook,
}

impl fmt::Display for StuckRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            source,
            target,
            partition,
            ..
        } = self;
        write!(
            f,
            "the move of {partition} from {source} to {target} is stuck"
        )?;
        if self.moves > 1 {
            write!(f, ", with {} more", self.moves - 1)?;
        }

        write!(f, ": {}", self.reason.explain())?;
        if !self.error.is_empty() {
            write!(f, " ({})", self.error)?;
        }

        match self.outlook {
            StuckOutlook::OtherTarget => f.write_str("; it gets another target if this lasts"),
            StuckOutlook::NoOtherTarget => {
                f.write_str("; it keeps trying, since there is no other target")
            }
            StuckOutlook::Manual => write!(
                f,
                "; it was started by hand, and narad cluster cancel-move {partition} ends it"
            ),
            StuckOutlook::SourceInDoubt => write!(
                f,
                "; it keeps its copy, since {source} is silent or its disk is failing; \
                 narad cluster cancel-move {partition} gives that copy up"
            ),
            StuckOutlook::Retried => f.write_str("; it keeps trying"),
        }
    }
}

/// A remark on a plan, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanNote {
    /// There is nothing to move: every eligible node owns its fair share of partitions.
    Balanced {
        /// The number of running moves; their partitions count as already on the target nodes.
        moving: usize,
    },
    /// The operator has paused rebalancing: no target is set.
    Paused,
    /// No member is alive and not draining.
    NoReceiver,
    /// A node gets no partitions because of its disk.
    CannotStore {
        /// The node.
        node: NodeId,
        /// The disk hangs. Otherwise it is full, or nearly.
        is_hung: bool,
    },
    /// Partitions should leave a node, and can go only to one whose disk hangs.
    AwaitsDisk {
        /// The current owner.
        node: NodeId,
        /// The number of partitions that wait.
        partitions: usize,
        /// The node whose disk hangs.
        target: NodeId,
    },
    /// Partitions stay on a dead node, because its disk has their only copy.
    OwnerDead {
        /// The dead owner.
        node: NodeId,
        /// The number of partitions on the dead node.
        partitions: usize,
    },
    /// Moves wait for a dead source to come back, or for their target to promote its copy.
    SourceDead {
        /// The dead source.
        node: NodeId,
        /// The number of moves from the dead source.
        moves: usize,
    },
    /// An operator's manual move waits for its dead target.
    ManualTargetDead {
        /// The moving partition.
        key: PartitionKey,
        /// The dead target.
        target: NodeId,
    },
    /// Moves get no further.
    Stuck(StuckRoute),
    /// The limits let only so many large moves of a drain run together.
    AtATime(usize),
    /// Further planned moves wait until running moves end.
    Waiting {
        /// The number of planned moves that the concurrency limit holds back.
        steps: usize,
    },
    /// Moves to nodes that have just joined wait, in case more nodes join.
    AwaitsJoins {
        /// The number of moves that are held.
        steps: usize,
    },
    /// Further partitions must move; their targets are chosen after the planned steps.
    More {
        /// The number of partitions without a planned move.
        partitions: usize,
    },
    /// Partitions should leave a node, but every possible target still keeps an old copy of them.
    NoPlace {
        /// The current owner.
        node: NodeId,
        /// The number of partitions without a target.
        partitions: usize,
    },
    /// Partitions should leave a node, but no other node has disk space for them.
    NoRoom {
        /// The current owner.
        node: NodeId,
        /// The number of partitions that do not fit.
        partitions: usize,
        /// The size of the largest partition that does not fit, in bytes.
        largest: u64,
        /// The eligible node with the most space, and that space in bytes.
        roomiest: Option<(NodeId, u64)>,
    },
    /// Partitions should leave a node, but their sizes or the possible targets' free space have not
    /// been reported to this leader.
    Unreported {
        /// The current owner.
        node: NodeId,
        /// The number of partitions that wait for reports.
        partitions: usize,
    },
}

impl fmt::Display for PlanNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Balanced { moving: 0 } => {
                f.write_str("balanced: the nodes' numbers of partitions differ by at most one")
            }
            Self::Balanced { moving } => write!(
                f,
                "{}, after which the cluster is balanced",
                count_with_noun(moving, "move is running", "moves are running")
            ),
            Self::Paused => f.write_str("rebalancing is paused; no move is started"),
            Self::NoReceiver => f.write_str(
                "no member is alive and not draining; start a node or cancel a decommission",
            ),
            Self::CannotStore {
                node,
                is_hung: true,
            } => {
                write!(f, "{node} gets no partitions while its disk hangs")
            }
            Self::CannotStore {
                node,
                is_hung: false,
            } => write!(
                f,
                "{node} gets no partitions until more than {} are free on its disk",
                HumanReadableBytes(PLACEMENT_MIN_FREE_DISK_BYTES)
            ),
            Self::AwaitsDisk {
                node,
                partitions,
                target,
            } => write!(
                f,
                "{} of {node} must wait for {target}, whose disk hangs",
                count_with_noun(partitions, "partition", "partitions")
            ),
            Self::OwnerDead { node, partitions } => write!(
                f,
                "{} on {node}, which is dead: the data is on its disk \
                 alone; start it again",
                count_with_noun(partitions, "partition stays", "partitions stay")
            ),
            Self::SourceDead { node, moves } => write!(
                f,
                "{} source {node}, which is dead, or for the target to \
                 promote a complete copy",
                count_with_noun(moves, "move waits for its", "moves wait for their")
            ),
            Self::ManualTargetDead { key, target } => write_dead_target_note(f, key, target),
            Self::Stuck(route) => route.fmt(f),
            Self::AtATime(moves) => write!(f, "{moves} of the moves can run at a time"),
            Self::Waiting { steps } => write!(
                f,
                "{} for running ones to end",
                count_with_noun(steps, "more move waits", "more moves wait")
            ),
            Self::AwaitsJoins { steps } => write!(
                f,
                "{} a few seconds in case more nodes join; narad cluster resume ends the wait",
                count_with_noun(steps, "move waits", "moves wait")
            ),
            Self::More { partitions } => write!(
                f,
                "{} to move; where to is worked out later",
                count_with_noun(partitions, "more partition has", "more partitions have")
            ),
            Self::NoPlace { node, partitions } => write!(
                f,
                "{} of {node} can go nowhere now: the other nodes still keep old copies",
                count_with_noun(partitions, "partition", "partitions")
            ),
            Self::NoRoom {
                node,
                partitions,
                largest,
                roomiest,
            } => {
                write!(
                    f,
                    "no node has room for {} of {node}: the largest needs {}, ",
                    count_with_noun(partitions, "partition", "partitions"),
                    HumanReadableBytes(*largest)
                )?;
                match roomiest {
                    Some((roomiest_node, room)) => {
                        write!(
                            f,
                            "the most room is {} on {roomiest_node}",
                            HumanReadableBytes(*room)
                        )
                    }
                    None => f.write_str("and there is no other node"),
                }
            }
            Self::Unreported { node, partitions } => write!(
                f,
                "{} of {node} must wait until sizes and free space are reported to this leader",
                count_with_noun(partitions, "partition", "partitions")
            ),
        }
    }
}

/// Writes the text of [`PlanNote::ManualTargetDead`], with the partition's key or name.
///
/// # Errors
/// The formatter's error.
pub fn write_dead_target_note(
    f: &mut impl fmt::Write,
    partition: &dyn fmt::Display,
    target: &NodeId,
) -> fmt::Result {
    write!(
        f,
        "the manual move of {partition} waits for its target {target}, which is dead; start it or \
         cancel the move"
    )
}

/// Displays a byte count with one decimal, in the largest binary unit that fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HumanReadableBytes(pub u64);

impl fmt::Display for HumanReadableBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
        let step = (self.0.max(1).ilog2() / 10) as usize;
        if step == 0 {
            return write!(f, "{} B", self.0);
        }
        let unit = units[step];
        let shift = step * 10;
        let tenths = ((self.0 >> (shift - 10)) * 10) >> 10;
        write!(f, "{}.{} {unit}", tenths / 10, tenths % 10)
    }
}
