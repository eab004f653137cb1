//! Tests of the planner: its cases, and its promises against brute force and random histories.

mod cases;
mod conditions;
mod drains;
mod even_out;
mod fleet;
mod histories;
mod joins;
mod loads;
mod optimum;
mod queue;
mod rooms;
mod stuck;
mod weighing;

use super::*;
use crate::meta::tests::*;
use crate::meta::{Command, Reply};
use crate::testing::Rng;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::sync::Arc;
use alloc::vec;

/// A plan without limits, sizes or disks.
fn whole(state: &MetaState) -> RebalancePlan {
    compute_rebalance_plan(state, None, ConcurrentMoveLimits::UNLIMITED)
}

/// Owned disk reports. `new` takes room by node number, excluding the staging reserve.
#[derive(Default)]
struct DiskReports {
    sizes: BTreeMap<PartitionKey, u64>,
    rates: BTreeMap<PartitionKey, u64>,
    writes: BTreeMap<PartitionKey, u64>,
    ends: BTreeMap<PartitionKey, u64>,
    capacities: BTreeMap<NodeId, u64>,
    free: BTreeMap<NodeId, u64>,
    full: BTreeSet<(PartitionKey, NodeId)>,
    hung: BTreeSet<NodeId>,
    overloaded: BTreeSet<NodeId>,
    newcomers: BTreeSet<NodeId>,
    stuck: StuckMoves,
}

impl DiskReports {
    fn new(
        sizes: impl IntoIterator<Item = (PartitionKey, u64)>,
        room: impl IntoIterator<Item = (u64, u64)>,
    ) -> Self {
        let free = |(number, room): (u64, u64)| {
            let reserve = crate::defaults::MOVE_MIN_FREE_DISK_BYTES;
            (node(number), reserve.saturating_add(room))
        };
        Self {
            sizes: sizes.into_iter().collect(),
            free: room.into_iter().map(free).collect(),
            ..Self::default()
        }
    }

    fn disks(&self) -> Option<ReportedDiskUsage<'_>> {
        let Self {
            sizes,
            rates,
            writes,
            ends,
            capacities,
            free,
            full,
            hung,
            overloaded,
            newcomers,
            stuck,
        } = self;
        Some(ReportedDiskUsage {
            sizes,
            rates,
            writes,
            ends,
            capacities,
            free,
            full,
            hung,
            overloaded,
            newcomers,
            stuck,
        })
    }
}

/// A plan without limits.
fn whole_on(state: &MetaState, reports: &DiskReports) -> RebalancePlan {
    compute_rebalance_plan(state, reports.disks(), ConcurrentMoveLimits::UNLIMITED)
}

/// Every partition, in order.
fn keys(world: &World) -> Vec<PartitionKey> {
    world.state.assignments().map(|(key, _)| key).collect()
}

/// Gives every partition a log, so that its size is unknown until reported.
fn open_all(world: &mut World) {
    for key in keys(world) {
        let topic = world.state.topics.get_mut(&key.topic).expect("stands");
        Arc::make_mut(topic).partitions[key.partition.0 as usize].opened = true;
    }
}

/// A cluster whose partition i (each its own topic) is owned by node `owners[i]`, counted from 1.
fn owned_by(nodes: u64, owners: &[u64]) -> World {
    let mut world = World::new(nodes);
    for (number, owner) in owners.iter().enumerate() {
        let topic = world.topic(&format!("t{number}"), 1, None);
        place(&mut world, key(topic, 0), *owner);
    }
    world
}

/// Puts a fresh partition somewhere, as if it had been created there.
fn place(world: &mut World, key: PartitionKey, owner: u64) {
    let topic = world.state.topics.get_mut(&key.topic).expect("stands");
    Arc::make_mut(topic).partitions[key.partition.0 as usize].owner = node(owner);
}

/// The loads of the receivers, with moves counted at their targets.
fn loads(state: &MetaState) -> Vec<usize> {
    let mut loads: BTreeMap<&NodeId, usize> = state
        .members
        .keys()
        .filter(|id| state.can_receive_partitions(id))
        .map(|id| (id, 0))
        .collect();
    for (_, a) in state.assignments() {
        let home = a.target.as_ref().map_or(&a.owner, |t| &t.node);
        if let Some(load) = loads.get_mut(home) {
            *load += 1;
        }
    }
    loads.into_values().collect()
}

fn spread(state: &MetaState) -> usize {
    let loads = loads(state);
    match (loads.iter().max(), loads.iter().min()) {
        (Some(most), Some(least)) => most - least,
        _ => 0,
    }
}

/// Carries a plan out; every command must be accepted.
fn carry_out(world: &mut World, plan: &RebalancePlan) {
    for cancel in &plan.cancels {
        world.done(cancel.to_raft_command());
    }
    for step in &plan.steps {
        let mut command = step.to_raft_command();
        if let Command::SetTarget { seen, .. } = &mut command {
            // Commands of one plan do not change each other's partitions.
            assert_eq!(*seen, step.seen);
        }
        world.done(command);
    }
}

/// Runs one move to its flip, reclaim included.
fn finish(world: &mut World, key: PartitionKey) {
    let before = world.at(key).clone();
    if before.target.as_ref().is_some_and(|t| t.handoff.is_none()) {
        let command = world.begin(key);
        world.done(command);
    }
    let command = world.complete(key, 0);
    world.done(command);
    world.done(Command::MarkReclaimed {
        key,
        epoch: before.epoch,
        owner: before.owner,
    });
}

fn moving(state: &MetaState) -> Vec<PartitionKey> {
    state
        .assignments()
        .filter(|(_, a)| a.target.is_some())
        .map(|(key, _)| key)
        .collect()
}
