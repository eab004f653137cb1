//! Hands out a plan's later steps as slots come free, so that a long drain is not replanned for
//! every move.
//!
//! A queue stays valid only while the metadata changes as its plan expects.

use super::{Plan, PlanLimits, PlannedMove};
use crate::ids::{NodeId, PartitionKey};
use crate::meta::MetaState;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The steps of a plan that wait for a slot.
#[derive(Debug)]
pub struct Queue {
    seen: Arc<MetaState>,
    /// Owner and target of the moves that hold slots.
    running: BTreeMap<PartitionKey, (NodeId, NodeId)>,
    later: Vec<PlannedMove>,
}

impl Queue {
    /// Creates the queue of a plan over `state` whose first steps were carried out. Returns `None`
    /// if no step waits, or if the plan changes running moves.
    #[must_use]
    pub fn new(state: Arc<MetaState>, plan: &Plan) -> Option<Self> {
        if plan.later.is_empty()
            || !plan.cancels.is_empty()
            || plan.later.iter().any(|step| step.replaces.is_some())
        {
            return None;
        }
        let running = state.assignments().filter_map(|(key, a)| {
            let to = &a.target.as_ref()?.node;
            (state.is_alive(&a.owner) && state.can_receive(to))
                .then(|| (key, (a.owner.clone(), to.clone())))
        });
        let begun = plan
            .steps
            .iter()
            .map(|step| (step.key, (step.owner.clone(), step.target.clone())));
        Some(Self {
            running: running.chain(begun).collect(),
            later: plan.later.clone(),
            seen: state,
        })
    }

    /// Returns the steps that have a slot in `state`; carry them out before the next call. `None`
    /// means that a new plan is needed.
    pub fn next(&mut self, state: Arc<MetaState>, limits: PlanLimits) -> Option<Vec<PlannedMove>> {
        if self.later.is_empty() || state.rebalance_paused || state.members != self.seen.members {
            return None;
        }
        for key in state.changed_since(&self.seen)? {
            let (before, now) = (self.seen.assignment(key)?, state.assignment(key)?);
            match (self.running.get(&key), &now.target) {
                (Some((_, to)), Some(target)) if target.node == *to => {}
                (Some((_, to)), None) if now.owner == *to => {
                    self.running.remove(&key);
                }
                (None, _) if now.changed == before.changed => {}
                _ => return None,
            }
        }
        self.seen = state;
        let gets_slot = |step: &mut PlannedMove| {
            let inbound = self
                .running
                .values()
                .filter(|(_, to)| *to == step.target)
                .count();
            let outbound = self
                .running
                .values()
                .filter(|(from, _)| *from == step.owner)
                .count();
            let free = limits.has_slot(self.running.len(), inbound, outbound);
            if free {
                self.running
                    .insert(step.key, (step.owner.clone(), step.target.clone()));
            }
            free
        };
        Some(self.later.extract_if(.., gets_slot).collect())
    }
}
