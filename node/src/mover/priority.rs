//! CPU priority of the mover's thread.
//!
//! Invariants: the thread has normal priority while any of its moves is in a handoff, from before
//! the freeze is requested until the new owner serves; otherwise it follows the throttle's decision
//! at each chunk.

use crate::pace::SharedThrottleState;
use narad_core::meta::Command;
use narad_core::moves::target::TargetEffect;
use narad_wire::runtime::{PriorityReduction, set_priority_reduction};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The CPU priority of a mover's thread, shared by all partition moves on it.
pub(super) struct CopyPriority {
    pace: Arc<SharedThrottleState>,
    /// The number of active [`PriorityBoost`]s.
    boosts: Cell<u32>,
}

impl CopyPriority {
    pub(super) fn new(pace: Arc<SharedThrottleState>) -> Self {
        Self {
            pace,
            boosts: Cell::new(0),
        }
    }

    /// Sets the mover thread's CPU priority. Called before each chunk is copied.
    pub(super) fn apply(&self) {
        set_priority_reduction(self.is_lowered().then_some(PriorityReduction::Little));
    }

    fn is_lowered(&self) -> bool {
        self.boosts.get() == 0 && self.pace.low_priority.load(Ordering::Relaxed)
    }
}

/// Whether `effect` runs while the partition is frozen or has no serving owner. `None` keeps the
/// previous state.
fn is_urgent(effect: &TargetEffect) -> Option<bool> {
    match effect {
        TargetEffect::FreezeSource { .. }
        | TargetEffect::FinishStaging { .. }
        | TargetEffect::Install { .. }
        | TargetEffect::RollBack { .. }
        | TargetEffect::Serve { .. }
        | TargetEffect::Propose(
            Command::CompleteMove { .. }
            | Command::ForcePromote { .. }
            | Command::CancelHandoff { .. },
        ) => Some(true),
        TargetEffect::CopyRanges { renew, .. } => Some(renew.is_some()),
        // These steps leave the CPU priority unchanged: they occur both inside an ownership handoff and outside one.
        TargetEffect::QueryBarrier
        | TargetEffect::Wait { .. }
        | TargetEffect::Interrupt
        | TargetEffect::Log(_) => None,
        TargetEffect::CheckLocal
        | TargetEffect::OpenStaging
        | TargetEffect::SetAside { .. }
        | TargetEffect::ResetStaging { .. }
        | TargetEffect::TrimStaging { .. }
        | TargetEffect::OpenSource
        | TargetEffect::CheckPrefixes { .. }
        | TargetEffect::RefreshSource
        | TargetEffect::SteerSource(_)
        | TargetEffect::PrepareInstall { .. }
        | TargetEffect::Propose(_)
        | TargetEffect::CloseSource
        | TargetEffect::Done { .. } => Some(false),
    }
}

/// A guard that keeps the thread at normal priority during one move's handoff.
pub(super) struct PriorityBoost {
    priority: Rc<CopyPriority>,
    active: Cell<bool>,
}

impl PriorityBoost {
    pub(super) fn new(priority: Rc<CopyPriority>) -> Self {
        Self {
            priority,
            active: Cell::new(false),
        }
    }

    /// Raises the thread's CPU priority if the move's next step is urgent, and releases the boost if it is not.
    pub(super) fn update_for_effect(&self, effect: &TargetEffect) {
        if let Some(urgent) = is_urgent(effect) {
            self.set(urgent);
        }
    }

    fn set(&self, urgent: bool) {
        if self.active.replace(urgent) == urgent {
            return;
        }
        let all = self.priority.boosts.get();
        self.priority
            .boosts
            .set(if urgent { all + 1 } else { all - 1 });
        if urgent {
            self.priority.apply();
        }
    }
}

impl Drop for PriorityBoost {
    fn drop(&mut self) {
        self.set(false);
        // Restore normal CPU priority. The thread's other moves lower it again at their next chunk.
        set_priority_reduction(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::HandoffId;

    #[test]
    fn one_handoff_keeps_all_copies_at_normal_priority() {
        let pace = Arc::new(SharedThrottleState::default());
        let priority = Rc::new(CopyPriority::new(pace.clone()));
        assert!(!priority.is_lowered());
        pace.low_priority.store(true, Ordering::Relaxed);
        assert!(priority.is_lowered());
        let freeze = TargetEffect::FreezeSource {
            handoff_id: HandoffId(1),
        };
        let (first, second) = (
            PriorityBoost::new(priority.clone()),
            PriorityBoost::new(priority.clone()),
        );
        first.update_for_effect(&freeze);
        first.update_for_effect(&freeze);
        second.update_for_effect(&freeze);
        second.update_for_effect(&TargetEffect::QueryBarrier);
        first.update_for_effect(&TargetEffect::CloseSource);
        assert!(!priority.is_lowered(), "the second one goes on");
        drop(first);
        drop(second);
        assert!(priority.is_lowered());
    }
}
