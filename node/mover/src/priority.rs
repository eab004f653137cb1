//! CPU priority of the mover's thread.
//!
//! Invariants: the thread has normal priority while any of its moves is in a handoff, from before
//! the freeze is requested until the new owner serves; otherwise it follows the throttle's decision
//! at each chunk.

use narad_base::pace::SharedCopyThrottleState;
use narad_core::meta::Command;
use narad_core::moves::target::InboundMoveEffect;
use narad_wire::runtime::{PriorityReduction, set_priority_reduction};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The CPU priority of a mover's thread, shared by all partition moves on it.
pub(super) struct MoverThreadPriority {
    pace: Arc<SharedCopyThrottleState>,
    /// The number of active [`HandoffCpuBoost`]s.
    boosts: Cell<u32>,
}

impl MoverThreadPriority {
    pub(super) fn new(pace: Arc<SharedCopyThrottleState>) -> Self {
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
fn is_urgent(effect: &InboundMoveEffect) -> Option<bool> {
    match effect {
        InboundMoveEffect::FreezeSource { .. }
        | InboundMoveEffect::FinishStaging { .. }
        | InboundMoveEffect::Install { .. }
        | InboundMoveEffect::RollBack { .. }
        | InboundMoveEffect::Serve { .. }
        | InboundMoveEffect::Propose(
            Command::CompleteMove { .. }
            | Command::ForcePromote { .. }
            | Command::CancelHandoff { .. },
        ) => Some(true),
        InboundMoveEffect::CopyRanges { renew, .. } => Some(renew.is_some()),
        // These steps leave the CPU priority unchanged: they occur both inside an ownership handoff
        // and outside one.
        InboundMoveEffect::QueryBarrier
        | InboundMoveEffect::Wait { .. }
        | InboundMoveEffect::Interrupt
        | InboundMoveEffect::Log(_) => None,
        InboundMoveEffect::CheckLocal
        | InboundMoveEffect::OpenStaging
        | InboundMoveEffect::SetAside { .. }
        | InboundMoveEffect::RescueStaging(_)
        | InboundMoveEffect::ResetStaging { .. }
        | InboundMoveEffect::TrimStaging { .. }
        | InboundMoveEffect::OpenSource
        | InboundMoveEffect::CheckPrefixes { .. }
        | InboundMoveEffect::RefreshSource
        | InboundMoveEffect::SteerSource(_)
        | InboundMoveEffect::PrepareInstall { .. }
        | InboundMoveEffect::Propose(_)
        | InboundMoveEffect::CloseSource
        | InboundMoveEffect::Done { .. } => Some(false),
    }
}

/// A guard that keeps the thread at normal priority during one move's handoff.
pub(super) struct HandoffCpuBoost {
    priority: Rc<MoverThreadPriority>,
    active: Cell<bool>,
}

impl HandoffCpuBoost {
    pub(super) fn new(priority: Rc<MoverThreadPriority>) -> Self {
        Self {
            priority,
            active: Cell::new(false),
        }
    }

    /// Raises the thread's CPU priority if the move's next step is urgent, and releases the boost
    /// if it is not.
    pub(super) fn update_for_move_step(&self, effect: &InboundMoveEffect) {
        if let Some(urgent) = is_urgent(effect) {
            self.set(urgent);
        }
    }

    /// Whether appends may be waiting for this move.
    pub(super) fn is_active(&self) -> bool {
        self.active.get()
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

impl Drop for HandoffCpuBoost {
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
        let pace = Arc::new(SharedCopyThrottleState::default());
        let priority = Rc::new(MoverThreadPriority::new(pace.clone()));
        assert!(!priority.is_lowered());
        pace.low_priority.store(true, Ordering::Relaxed);
        assert!(priority.is_lowered());
        let freeze = InboundMoveEffect::FreezeSource {
            handoff_id: HandoffId(1),
        };
        let first = HandoffCpuBoost::new(priority.clone());
        let second = HandoffCpuBoost::new(priority.clone());
        first.update_for_move_step(&freeze);
        first.update_for_move_step(&freeze);
        second.update_for_move_step(&freeze);
        second.update_for_move_step(&InboundMoveEffect::QueryBarrier);
        first.update_for_move_step(&InboundMoveEffect::CloseSource);
        assert!(!priority.is_lowered(), "the second one goes on");
        drop(first);
        drop(second);
        assert!(priority.is_lowered());
    }
}
