//! Limits the number of concurrent moves, per cluster and per node.
//!
//! A large partition takes a whole slot, since its copy uses disk and wire. A small one mostly
//! waits for syncs and Raft writes, which moves can share, so it takes a part of a slot.

use super::stuck_moves::Route;
use crate::defaults::{MAX_IN_FLIGHT_MOVES, MAX_MOVES_IN, MAX_MOVES_OUT, SMALL_PARTITION_BYTES};
use crate::ids::{NodeId, PartitionKey};
use alloc::collections::{BTreeMap, BTreeSet};

/// How many moves may run at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConcurrentMoveLimits {
    /// The limit on concurrent moves of large partitions in the whole cluster.
    pub max_in_flight: usize,
    /// The limit on concurrent moves of large partitions into one node.
    pub max_in: usize,
    /// The limit on concurrent moves of large partitions out of one node.
    pub max_out: usize,
    /// How many moves of small partitions count as one large move.
    pub small_per_slot: usize,
}

impl Default for ConcurrentMoveLimits {
    fn default() -> Self {
        Self {
            max_in_flight: MAX_IN_FLIGHT_MOVES,
            max_in: MAX_MOVES_IN,
            max_out: MAX_MOVES_OUT,
            small_per_slot: 1,
        }
    }
}

impl ConcurrentMoveLimits {
    /// No limits, for displaying a whole plan. Not for execution.
    pub const UNLIMITED: Self = Self {
        max_in_flight: usize::MAX,
        max_in: usize::MAX,
        max_out: usize::MAX,
        small_per_slot: 1,
    };

    /// How many large moves can run together between so many sources and targets.
    pub fn moves_at_a_time(self, sources: usize, targets: usize) -> usize {
        let outbound = self.max_out.saturating_mul(sources);
        let inbound = self.max_in.saturating_mul(targets);

        self.max_in_flight.min(outbound).min(inbound)
    }
}

/// The weight of a partition's move against the concurrency limits; a small partition weighs 1.
pub const fn move_weight_for_size(bytes: u64, small_per_slot: usize) -> usize {
    if bytes < SMALL_PARTITION_BYTES {
        1
    } else {
        small_per_slot
    }
}

/// A running move, as counted against the concurrency limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MoveInSlot {
    pub(super) owner: NodeId,
    pub(super) target: NodeId,
    pub(super) bytes: u64,
}

/// The running moves, and how much of the concurrency limits they use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConcurrentMoveSlots {
    limits: ConcurrentMoveLimits,
    pub(super) running: BTreeMap<PartitionKey, MoveInSlot>,
    /// The routes on which moves are stuck, and no other starts.
    blocked: BTreeSet<Route>,
    all: usize,
    inbound: BTreeMap<NodeId, usize>,
    outbound: BTreeMap<NodeId, usize>,
}

impl ConcurrentMoveSlots {
    pub(super) fn new(limits: ConcurrentMoveLimits, blocked: BTreeSet<Route>) -> Self {
        Self {
            limits,
            blocked,
            ..Self::default()
        }
    }

    pub(super) fn can_start_move(&self, owner: &NodeId, target: &NodeId, bytes: u64) -> bool {
        let limits = self.limits;
        let fits = |taken: Option<&usize>, slots: usize| {
            taken.unwrap_or(&0) + move_weight_for_size(bytes, limits.small_per_slot)
                <= slots.saturating_mul(limits.small_per_slot)
        };
        fits(Some(&self.all), limits.max_in_flight)
            && fits(self.outbound.get(owner), limits.max_out)
            && fits(self.inbound.get(target), limits.max_in)
            && !self.blocked.contains(&(owner.clone(), target.clone()))
    }

    pub(super) fn add_running_move(&mut self, key: PartitionKey, holder: MoveInSlot) {
        self.count(&holder, usize::saturating_add);
        self.running.insert(key, holder);
    }

    pub(super) fn remove_running_move(&mut self, key: PartitionKey) {
        if let Some(holder) = self.running.remove(&key) {
            self.count(&holder, usize::saturating_sub);
        }
    }

    fn count(&mut self, holder: &MoveInSlot, change: fn(usize, usize) -> usize) {
        let parts = move_weight_for_size(holder.bytes, self.limits.small_per_slot);
        let inbound = self.inbound.entry(holder.target.clone()).or_default();
        let outbound = self.outbound.entry(holder.owner.clone()).or_default();
        for taken in [&mut self.all, inbound, outbound] {
            *taken = change(*taken, parts);
        }
    }
}
