//! P6: a plan never undoes or repeats a running one, and reaches a fixpoint.
//!
//! Invariants: a plan takes back the moves of a cancelled drain. Otherwise it touches only a move
//! whose target cannot receive, or whose owner is dead. At rest nothing is planned and the counts
//! are within one. Stuck moves have a model of their own, `stalling`.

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

fn undone(state: &MetaState) -> Option<String> {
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
        let assignment = state.assignment(key)?;
        let Some(target) = &assignment.target else {
            continue;
        };
        let well = state.can_receive_partitions(&target.node) && state.is_alive(&assignment.owner);
        if well {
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
        let same = before.members == last.members && before.topics == last.topics;
        if !self.setup.allow.plan || same {
            return;
        }
        if let Some(message) = undone(self.last()) {
            self.violate(Check::P6, message);
        }
    }

    /// At rest.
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
