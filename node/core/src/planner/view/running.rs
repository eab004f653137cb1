//! Decides for each running move whether it goes on, is stuck, or is taken back.

use super::PlacementModel;
use super::detours::StuckPartition;
use crate::ids::{NodeId, PartitionKey};
use crate::meta::{Assignment, MetaState, MoveTarget};
use crate::moves::target::StuckReason;
use crate::planner::slots::MoveInSlot;
use crate::planner::{
    CancelReason, MoveCancelScope, PlanNote, PlannedMoveCancellation, StuckOutlook, StuckRoute,
};
use alloc::format;
use alloc::string::{String, ToString};

/// The partition as operators name it.
fn partition_name(state: &MetaState, key: PartitionKey) -> String {
    format!("{}/{}", state.topics[&key.topic].name.0, key.partition)
}

impl PlacementModel<'_> {
    /// Counts a moving partition whose owner is alive.
    pub(super) fn running(
        &mut self,
        state: &MetaState,
        key: PartitionKey,
        assignment: &Assignment,
        target: &MoveTarget,
        bytes: u64,
    ) {
        let owner = self.index(&assignment.owner);
        let target_node = self.index(&target.node);
        // A target whose disk has filled up ends the move itself. One that hangs cannot.
        if self.receives[target_node] && !self.is_hung(target_node) {
            return self.between_working_nodes(state, key, assignment, target);
        }

        let reason = if self.receives[target_node] {
            CancelReason::TargetHangs
        } else if state
            .members
            .get(&target.node)
            .is_some_and(|member| member.draining)
        {
            CancelReason::TargetDraining
        } else {
            CancelReason::TargetDead
        };
        self.dead_handoff(key, target, reason);

        if target.manual && reason != CancelReason::TargetDraining {
            // The operator chose this target, and it may come back.
            self.count_at(key, owner, bytes, false);
            if reason == CancelReason::TargetDead {
                self.add_plan_note(PlanNote::ManualTargetDead {
                    key,
                    target: target.node.clone(),
                });
            }
            return;
        }

        // A target that drains can still promote its copy, and so can one that comes back.
        if self.may_be_best_copy(&assignment.owner, target.move_id) {
            self.count_at(key, owner, bytes, false);
            let name = partition_name(state, key);
            return self.note_kept_copy(name, &assignment.owner, &target.node, reason);
        }

        // The move is stale, so the partition is planned anew from its owner.
        self.stale.push((key, target.clone(), reason));
        self.may_move(key, assignment, Some(target));
    }

    /// Shows a move as stuck that `cause` would have ended, with one note for each route.
    fn note_kept_copy(
        &mut self,
        partition: String,
        source: &NodeId,
        target: &NodeId,
        cause: CancelReason,
    ) {
        for note in &mut self.notes {
            if let PlanNote::Stuck(route) = note
                && (&route.source, &route.target) == (source, target)
            {
                route.moves += 1;
                return;
            }
        }

        let (reason, error) = match cause {
            CancelReason::TargetDead => (StuckReason::TargetDead, String::new()),
            CancelReason::TargetHangs => (StuckReason::TargetDisk, String::new()),
            _ => (StuckReason::Handoff, cause.to_string()),
        };
        self.add_plan_note(PlanNote::Stuck(StuckRoute {
            source: source.clone(),
            target: target.clone(),
            moves: 1,
            partition,
            reason,
            error,
            outlook: StuckOutlook::SourceInDoubt,
        }));
    }

    /// Counts a move whose ends both take part.
    fn between_working_nodes(
        &mut self,
        state: &MetaState,
        key: PartitionKey,
        assignment: &Assignment,
        target: &MoveTarget,
    ) {
        let item = self.movable_partition(key, assignment, Some(target));
        let stuck = self
            .disks
            .and_then(|disks| disks.stuck.moves.get(&target.move_id));
        let may_be_best_copy = self.may_be_best_copy(&assignment.owner, target.move_id);

        // The command that cancels a drain leaves its moves alone, since nodes of all releases
        // must apply it alike. A move that has begun its handoff is as good as done.
        let owner = &state.members[&assignment.owner];
        let is_drain_cancelled = !owner.draining && target.move_id.0 < owner.draining_changed.0;
        if is_drain_cancelled && !target.manual && target.handoff.is_none() && !may_be_best_copy {
            self.stale
                .push((key, target.clone(), CancelReason::DrainCancelled));
            self.count_at(key, item.owner, item.bytes, false);
            return;
        }

        let target_node = self.index(&target.node);
        self.count_at(key, target_node, item.bytes, true);

        let Some(stuck) = stuck else {
            let holder = MoveInSlot {
                owner: assignment.owner.clone(),
                target: target.node.clone(),
                bytes: if item.size_known {
                    item.bytes
                } else {
                    u64::MAX
                },
            };
            self.holders.push((key, holder));
            return;
        };

        let route = (item.owner, target_node);
        let position = self
            .stuck
            .partition_point(|other| (other.item.owner, other.target) <= route);
        let partition = StuckPartition {
            item,
            name: partition_name(state, key),
            target: target_node,
            is_manual: target.manual,
            stuck,
        };
        self.stuck.insert(position, partition);
    }

    pub(super) fn dead_handoff(
        &mut self,
        key: PartitionKey,
        target: &MoveTarget,
        reason: CancelReason,
    ) {
        if let Some(handoff) = target.handoff {
            self.dead_handoffs.push(PlannedMoveCancellation {
                key,
                what: MoveCancelScope::Handoff(handoff),
                reason,
            });
        }
    }
}
