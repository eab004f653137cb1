//! Plans around stuck moves.
//!
//! Invariants: a stuck move counts at its target until it gets another one, so it is never
//! cancelled for nothing. An avoided route is still taken if it is the only one.

use super::{ChosenPartitionMove, MovablePartition, PlacementModel};
use crate::ids::{MoveId, NodeId};
use crate::planner::stuck_moves::{Route, StuckMove};
use crate::planner::{MoveReason, PlanNote, StuckOutlook, StuckRoute};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

/// A route with only overdue moves is tried again, since their cause may lie in their partitions.
/// That ends at this many, because all of them run at once when a link returns.
const STUCK_PER_ROUTE_MAX: usize = 4;

/// A partition whose move is stuck.
pub(super) struct StuckPartition<'a> {
    pub(super) item: MovablePartition,
    /// As operators name it.
    pub(super) name: String,
    pub(super) target: usize,
    pub(super) is_manual: bool,
    pub(super) stuck: &'a StuckMove,
}

impl PlacementModel<'_> {
    /// Whether the move's copy may have to stand in for its source's. No plan ends such a move.
    pub(super) fn may_be_best_copy(&self, source: &NodeId, move_id: MoveId) -> bool {
        self.disks.is_some_and(|disks| {
            disks.stuck.sources_in_doubt.contains(source)
                || disks.stuck.moves_in_doubt.contains(&move_id)
        })
    }

    pub(in crate::planner) fn is_route_avoided(&self, source: usize, target: usize) -> bool {
        self.avoided[source].contains(&target)
    }

    /// Keeps the partitions of draining nodes off the avoided routes, even if that fills other
    /// nodes beyond their shares. Later moves restore the balance.
    pub(super) fn avoid_routes(&mut self) {
        let routes = self
            .disks
            .iter()
            .flat_map(|disks| &disks.stuck.avoided_routes);
        for (source, target) in routes {
            if let Ok(source) = self.nodes.binary_search(&source)
                && let Ok(target) = self.nodes.binary_search(&target)
            {
                self.avoided[source].push(target);
            }
        }

        for source in 0..self.nodes.len() {
            if self.receives[source] || self.avoided[source].is_empty() {
                continue;
            }

            for index in 0..self.movable[source].len() {
                if self
                    .open_targets(&self.movable[source][index])
                    .next()
                    .is_some()
                {
                    self.movable[source][index]
                        .barred
                        .extend(&self.avoided[source]);
                }
            }
        }
    }

    /// The nodes on which a partition fits, by routes that are not avoided.
    fn open_targets(&self, item: &MovablePartition) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(move |node| {
            self.partition_fits_on_node(item, *node) && !self.is_route_avoided(item.owner, *node)
        })
    }

    /// The stuck moves, route by route.
    fn stuck_routes(&self) -> impl Iterator<Item = &[StuckPartition<'_>]> {
        self.stuck
            .chunk_by(|a, b| (a.item.owner, a.target) == (b.item.owner, b.target))
    }

    /// The routes on which no move may start.
    pub(in crate::planner) fn blocked_routes(&self) -> BTreeSet<Route> {
        let mut blocked = BTreeSet::new();

        for moves in self.stuck_routes() {
            let are_all_overdue = moves.iter().all(|partition| partition.stuck.is_overdue);
            if !are_all_overdue || moves.len() >= STUCK_PER_ROUTE_MAX {
                let source = self.nodes[moves[0].item.owner].clone();
                blocked.insert((source, self.nodes[moves[0].target].clone()));
            }
        }
        blocked
    }

    /// The target that a stuck move would get, or why it keeps its own.
    fn other_target(&self, partition: &StuckPartition<'_>) -> Result<usize, StuckOutlook> {
        let item = &partition.item;
        if partition.is_manual {
            return Err(StuckOutlook::Manual);
        }
        if self.may_be_best_copy(self.nodes[item.owner], partition.stuck.report.move_id) {
            return Err(StuckOutlook::SourceInDoubt);
        }
        if item.withheld || !partition.stuck.may_be_fault_of_target() {
            return Err(StuckOutlook::Retried);
        }

        // A move for balance must still improve it. Otherwise the nodes would pass a partition
        // around for ever, each in the hope of reaching the same unreachable target.
        let is_worthwhile = |node: &usize| {
            let staying = self.stuck.iter().filter(|other| other.item.owner == *node);
            !self.receives[item.owner]
                || self.counts[*node] + staying.count() < self.counts[item.owner]
        };
        let rank = |node: &usize| {
            (
                self.stuck.iter().any(|other| other.target == *node),
                self.counts[*node],
                self.parent_child_colocation_cost(item, *node),
                self.loads.move_cost(item.load, partition.target, *node),
            )
        };

        let others = self
            .open_targets(item)
            .filter(|node| *node != partition.target);
        others
            .filter(is_worthwhile)
            .min_by_key(rank)
            .ok_or(StuckOutlook::NoOtherTarget)
    }

    /// Gives the hopeless moves other targets, where that is safe and there are any.
    pub(in crate::planner) fn retarget_stuck_moves(&mut self) -> Vec<ChosenPartitionMove> {
        let mut steps = Vec::new();

        for index in 0..self.stuck.len() {
            let partition = &self.stuck[index];
            if partition.stuck.is_hopeless
                && let Ok(target) = self.other_target(partition)
            {
                // The choice of later steps may redirect this one.
                let mut item = partition.item.clone();
                item.barred.extend(&self.avoided[item.owner]);

                self.simulate_move(&item, partition.target, target);
                let reason = MoveReason::Stuck;
                steps.push(ChosenPartitionMove {
                    item,
                    target,
                    reason,
                });
            }
        }
        steps
    }

    /// Adds a note for each route with stuck moves, which describes the first of them.
    pub(super) fn note_stuck_routes(&mut self, is_paused: bool) {
        let describe = |moves: &[StuckPartition<'_>]| {
            let first = &moves[0];
            let outlook = match self.other_target(first) {
                Ok(_) if is_paused => StuckOutlook::Retried,
                Ok(_) => StuckOutlook::OtherTarget,
                Err(outlook) => outlook,
            };

            PlanNote::Stuck(StuckRoute {
                source: self.nodes[first.item.owner].clone(),
                target: self.nodes[first.target].clone(),
                moves: moves.len(),
                partition: first.name.clone(),
                reason: first.stuck.report.reason,
                error: first.stuck.report.error.clone(),
                outlook,
            })
        };

        let notes = Vec::from_iter(self.stuck_routes().map(describe));
        self.notes.extend(notes);
    }
}
