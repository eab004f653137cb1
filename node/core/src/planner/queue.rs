//! Hands out a plan's waiting moves as running moves end, so that a long drain is not replanned for
//! every move.
//!
//! A queue stays valid only while the metadata changes as its plan expects.

use super::slots::ConcurrentMoveSlots;
use super::{PlannedMove, RebalancePlan};
use crate::meta::MetaState;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The planned moves that wait for a concurrency slot.
#[derive(Debug)]
pub struct PendingMoveQueue {
    seen: Arc<MetaState>,
    slots: ConcurrentMoveSlots,
    later: Vec<PlannedMove>,
}

impl PendingMoveQueue {
    /// Creates the queue of a plan over `state` whose first steps were carried out. Returns `None`
    /// if no step waits, or if the plan changes running moves.
    pub fn new(state: Arc<MetaState>, plan: &RebalancePlan) -> Option<Self> {
        if plan.later.is_empty()
            || !plan.cancels.is_empty()
            || plan.later.iter().any(|step| step.replaces.is_some())
        {
            return None;
        }
        Some(Self {
            slots: plan.slots.clone(),
            later: plan.later.clone(),
            seen: state,
        })
    }

    /// Returns the planned moves that can start in `state`; carry them out before the next call.
    /// `None` means that a new plan is needed.
    pub fn take_startable_moves(&mut self, state: Arc<MetaState>) -> Option<Vec<PlannedMove>> {
        if self.later.is_empty() || state.rebalance_paused || state.members != self.seen.members {
            return None;
        }
        for key in state.partitions_changed_since(&self.seen) {
            let before = self.seen.assignment(key)?;
            let now = state.assignment(key)?;
            match (self.slots.running.get(&key), &now.target) {
                (Some(held), Some(target)) if target.node == held.target => {}
                (Some(held), None) if now.owner == held.target => {
                    self.slots.remove_running_move(key)
                }
                (None, _) if now.changed == before.changed => {}
                _ => return None,
            }
        }
        self.seen = state;
        let gets_slot = |step: &mut PlannedMove| step.take_slot(&mut self.slots);
        Some(self.later.extract_if(.., gets_slot).collect())
    }
}
