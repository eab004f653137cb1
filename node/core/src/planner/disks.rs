//! What the leader knows of the nodes' disks and copies from their heartbeats.

use super::stuck_moves::StuckMoves;
use crate::defaults::{DISK_FULL_BYTES, PLACEMENT_MIN_FREE_DISK_BYTES};
use crate::ids::{NodeId, PartitionKey};
use alloc::collections::{BTreeMap, BTreeSet};

/// The nodes' reports about their disks.
#[derive(Clone, Copy, Debug)]
pub struct ReportedDiskUsage<'a> {
    /// Partition sizes in bytes, from their owners. A partition that has a log is not placed until
    /// its size is here.
    pub sizes: &'a BTreeMap<PartitionKey, u64>,
    /// The records per hour of the partitions that are not idle.
    pub rates: &'a BTreeMap<PartitionKey, u64>,
    /// The written bytes per second of the partitions that are not idle.
    pub writes: &'a BTreeMap<PartitionKey, u64>,
    /// Where the logs end. Owners say so only when asked, so this may lack some of `sizes`.
    pub ends: &'a BTreeMap<PartitionKey, u64>,
    /// The size of each node's disk in bytes, where it is known.
    pub capacities: &'a BTreeMap<NodeId, u64>,
    /// Free bytes per node, of which copies leave [`MOVE_MIN_FREE_DISK_BYTES`] unused. A node
    /// receives nothing until it is listed here.
    ///
    /// [`MOVE_MIN_FREE_DISK_BYTES`]: crate::defaults::MOVE_MIN_FREE_DISK_BYTES
    pub free: &'a BTreeMap<NodeId, u64>,
    /// Pairs of partition and target that ran out of space despite the reports. They are not tried
    /// again.
    pub full: &'a BTreeSet<(PartitionKey, NodeId)>,
    /// The nodes whose disks hang.
    pub hung: &'a BTreeSet<NodeId>,
    /// The nodes whose disks cannot keep up with their producers.
    pub overloaded: &'a BTreeSet<NodeId>,
    /// The nodes that have just joined; see [`JoinWatch`](super::JoinWatch).
    pub newcomers: &'a BTreeSet<NodeId>,
    /// The moves that get no further.
    pub stuck: &'a StuckMoves,
}

/// How well a node's disk can store a further partition, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskCondition {
    /// Nothing is known against the disk.
    Good,
    /// The disk takes records, but has no room for a segment.
    NearlyFull,
    /// The disk refuses records.
    Full,
    /// The disk ends no writes.
    Hung,
}

impl DiskCondition {
    /// The condition that a heartbeat reports.
    pub const fn from_report(free_bytes: u64, is_hung: bool) -> Self {
        if is_hung {
            Self::Hung
        } else if free_bytes < DISK_FULL_BYTES {
            Self::Full
        } else if free_bytes <= PLACEMENT_MIN_FREE_DISK_BYTES {
            Self::NearlyFull
        } else {
            Self::Good
        }
    }
}

impl<'a> ReportedDiskUsage<'a> {
    /// Reports that tell nothing but sizes, free space and stuck moves.
    pub const fn of_space(
        sizes: &'a BTreeMap<PartitionKey, u64>,
        free: &'a BTreeMap<NodeId, u64>,
        stuck: &'a StuckMoves,
    ) -> Self {
        Self {
            sizes,
            free,
            stuck,
            rates: const { &BTreeMap::new() },
            writes: const { &BTreeMap::new() },
            ends: const { &BTreeMap::new() },
            capacities: const { &BTreeMap::new() },
            full: const { &BTreeSet::new() },
            hung: const { &BTreeSet::new() },
            overloaded: const { &BTreeSet::new() },
            newcomers: const { &BTreeSet::new() },
        }
    }

    /// The condition of a node's disk.
    pub fn condition(&self, node: &NodeId) -> DiskCondition {
        let free_bytes = self.free.get(node).copied().unwrap_or(u64::MAX);

        DiskCondition::from_report(free_bytes, self.hung.contains(node))
    }
}
