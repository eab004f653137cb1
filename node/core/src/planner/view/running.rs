//! Decides for each running move whether it goes on, is stuck, or is taken back.

use super::PlacementModel;
use super::detours::StuckPartition;
use crate::ids::PartitionKey;
use crate::meta::{Assignment, MetaState, MoveTarget};
use crate::planner::slots::MoveInSlot;
use crate::planner::{CancelReason, MoveCancelScope, PlanNote, PlannedMoveCancellation};
use alloc::format;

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

        // The move is stale, so the partition is planned anew from its owner.
        self.stale.push((key, target.clone(), reason));
        self.may_move(key, assignment, Some(target));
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
            name: format!("{}/{}", state.topics[&key.topic].name.0, key.partition),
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
