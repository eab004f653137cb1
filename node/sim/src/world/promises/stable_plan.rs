//! P6: the planner neither undoes nor repeats a running move, and comes to rest with a balanced
//! cluster.
//!
//! A planner that changed its mind during a move could copy partitions back and forth for ever. So
//! whenever the members or the topics change, the checker asks the real planner for a plan. That
//! plan may touch a running move only if the move's owner is dead, or its target cannot receive
//! partitions. The exception is a cancelled drain: the plan *must* take back the moves that are
//! still copying for it. At rest, the nodes that can receive partitions own equally many, give or
//! take one.
//!
//! Stuck moves have a model of their own, [`crate::stalling`].
//!
//! A violation reads "a running move is touched" or "a cancelled drain goes on", with the command
//! in question, or "balanced, they say", with each node's number of partitions.

use crate::check::Check;
use crate::world::World;
use narad_core::meta::{Command, MetaState};
use narad_core::planner::{ConcurrentMoveLimits, compute_rebalance_plan};
use std::collections::BTreeMap;

/// The commands that end the planned copies of cancelled drains.
fn due_cancellations(state: &MetaState) -> Vec<Command> {
    let due = state.assignments().filter_map(|(key, assignment)| {
        let target = assignment.target.as_ref()?;
        let owner = &state.members[&assignment.owner];
        let is_cancelled = !owner.draining && target.move_id.0 < owner.draining_changed.0;
        let is_copying = target.handoff.is_none()
            && state.is_alive(&owner.id)
            && state.can_receive_partitions(&target.node);

        (is_cancelled && is_copying && !target.manual).then_some(Command::ClearTarget {
            key,
            move_id: target.move_id,
            no_room: false,
        })
    });
    due.collect()
}

/// Describes what is wrong with the plan for this metadata, if anything.
fn fault_of_plan(state: &MetaState) -> Option<String> {
    let plan = compute_rebalance_plan(state, None, ConcurrentMoveLimits::default());
    let commands = plan.cancels.iter().map(|cancel| cancel.to_raft_command());
    let mut due = due_cancellations(state);

    for command in commands.chain(plan.steps.iter().map(|step| step.to_raft_command())) {
        if let Some(index) = due.iter().position(|cancel| *cancel == command) {
            due.remove(index);
            continue;
        }

        let key = match &command {
            Command::SetTarget { key, .. }
            | Command::ClearTarget { key, .. }
            | Command::CancelHandoff { key, .. } => *key,
            _ => continue,
        };
        let Some(assignment) = state.assignment(key) else {
            return Some(format!("a plan names an unknown partition: {command:?}"));
        };
        let Some(target) = &assignment.target else {
            continue;
        };
        let can_go_on =
            state.can_receive_partitions(&target.node) && state.is_alive(&assignment.owner);
        if can_go_on {
            return Some(format!("a running move is touched: {command:?}"));
        }
    }

    let missing = due.first()?;
    Some(format!("a cancelled drain goes on, without {missing:?}"))
}

impl World {
    /// After every command that changes what a plan sees.
    pub(crate) fn check_plan(&mut self, before: &MetaState) {
        let last = self.last();
        let is_unchanged = before.members == last.members && before.topics == last.topics;
        if !self.setup.allow.plan || is_unchanged {
            return;
        }
        if let Some(message) = fault_of_plan(self.last()) {
            self.violate(Check::P6, message);
        }
    }

    /// At rest: the numbers of partitions differ by one at most.
    pub(crate) fn check_plan_rests(&mut self) {
        let state = self.last();
        let mut owned: BTreeMap<_, usize> = state
            .members
            .values()
            .filter(|member| state.can_receive_partitions(&member.id))
            .map(|member| (member.id.clone(), 0))
            .collect();
        for (_, assignment) in state.assignments() {
            if let Some(count) = owned.get_mut(&assignment.owner) {
                *count += 1;
            }
        }

        let most = owned.values().max().copied().unwrap_or(0);
        let least = owned.values().min().copied().unwrap_or(0);
        if most > least + 1 {
            let message = format!("balanced, they say, with {owned:?}");
            self.violate(Check::P6, message);
        }
    }
}
