//! The dry run of a drain: its moves, and how much has to move in all.
//!
//! Invariants: the totals count every partition that must leave, whether or not it can move now; an
//! unknown size is counted as unknown.

use super::{
    ConcurrentMoveLimits, PlanNote, RebalancePlan, ReportedDiskUsage, compute_rebalance_plan,
};
use crate::ids::{NodeId, PartitionKey};
use crate::meta::MetaState;
use crate::reclaim::partition_log_was_created;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

/// The metadata as it would be if `nodes` were draining.
pub fn with_draining(state: &MetaState, nodes: &[NodeId]) -> MetaState {
    let mut state = state.clone();
    for node in nodes {
        if let Some(member) = state.members.get_mut(node) {
            Arc::make_mut(member).draining = true;
        }
    }
    state
}

/// The whole plan, without limits, for a state from [`with_draining`]. While rebalancing is paused,
/// all its moves are for later.
pub fn preview_drain(state: &MetaState, disks: Option<ReportedDiskUsage<'_>>) -> RebalancePlan {
    let mut state = state.clone();
    let is_paused = core::mem::take(&mut state.rebalance_paused);

    // A hold is over long before a drain is.
    let newcomers = &BTreeSet::new();
    let disks = disks.map(|disks| ReportedDiskUsage { newcomers, ..disks });

    let mut plan = compute_rebalance_plan(&state, disks, ConcurrentMoveLimits::UNLIMITED);
    if is_paused {
        plan.later.splice(..0, plan.steps.drain(..));
        plan.notes.insert(0, PlanNote::Paused);
    }
    plan
}

/// How much has to move until a drain ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DrainTotals {
    /// The partitions of all draining nodes, and those that move for balance meanwhile.
    pub partitions: usize,
    /// The sum of their known sizes.
    pub bytes: u64,
    /// The number of partitions whose owners have not reported their sizes.
    pub unknown_sizes: usize,
}

impl DrainTotals {
    /// The totals for the drains in `state`, whose [`preview_drain`] is `plan`.
    pub fn new(
        state: &MetaState,
        plan: &RebalancePlan,
        sizes: &BTreeMap<PartitionKey, u64>,
    ) -> Self {
        let is_draining = |id: &NodeId| state.members.get(id).is_some_and(|member| member.draining);
        let leaving = state
            .assignments()
            .filter(|(_, assignment)| is_draining(&assignment.owner));
        let leaving_sizes =
            leaving.map(
                |(key, assignment)| match partition_log_was_created(assignment) {
                    true => sizes.get(&key).copied(),
                    false => Some(0),
                },
            );

        let steps = plan.steps.iter().chain(&plan.later);
        let balancing = steps.filter(|step| !is_draining(&step.owner));

        let mut totals = Self::default();
        for size in leaving_sizes.chain(balancing.map(|step| Some(step.bytes))) {
            totals.partitions += 1;
            totals.bytes = totals.bytes.saturating_add(size.unwrap_or(0));
            totals.unknown_sizes += usize::from(size.is_none());
        }
        totals
    }
}
