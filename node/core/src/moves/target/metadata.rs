//! What the target concludes from the metadata that this node has applied.
//!
//! A move or a handoff can be cancelled while an operation runs, and a pass can take hours. The
//! worker therefore watches the metadata, and interrupts work that has become useless.
//!
//! The applied metadata may lag behind the leader's. It can prove that a move or a handoff is over,
//! because their ids are never reused. It cannot prove that a flip has not committed, so it is
//! never the reason for a rollback.

use super::{InboundMoveEffect, InboundMoveMachine, InboundMoveStep, MoveWorkerState};
use crate::ids::RaftIndex;
use crate::meta::{Assignment, MoveTarget};
use alloc::vec::Vec;

impl InboundMoveMachine {
    /// This move's entry in the applied metadata. A later move to the same node does not count.
    pub(super) fn target_view(&self) -> Option<&MoveTarget> {
        let target = self.view.as_ref()?.target.as_ref()?;
        if target.node != self.me || target.move_id != self.move_id {
            return None;
        }
        Some(target)
    }

    /// Whether the applied metadata no longer shows this move.
    pub(super) fn move_is_over(&self) -> bool {
        self.target_view().is_none() || self.view.as_ref().is_none_or(|a| a.epoch != self.epoch)
    }

    /// Whether the applied metadata shows this node as the owner of the epoch that an ownership
    /// change would begin.
    pub(super) fn owns_next_epoch(&self) -> bool {
        let next = self.epoch.next();
        let view = self.view.as_ref();
        view.is_some_and(|a| a.epoch == next && a.owner == self.me)
    }

    /// Whether the applied metadata shows that this attempt's handoff is over.
    pub(super) fn handoff_lost(&self) -> bool {
        let Some(handoff_id) = self.attempt.as_ref().and_then(|attempt| attempt.handoff_id) else {
            return false;
        };

        // A handoff's id is the Raft index of the entry that began it. Metadata from before that
        // index lacks the handoff too, and must not be mistaken for a cancellation.
        self.view_index.0 >= handoff_id.0
            && self.target_view().and_then(|target| target.handoff) != Some(handoff_id)
    }

    /// Whether this attempt cannot succeed, because its handoff is over or because the owner has
    /// come back since the forced promotion began.
    pub(super) fn attempt_lost(&self) -> bool {
        let revived = self
            .attempt
            .as_ref()
            .is_some_and(|a| a.promote.is_some() && a.promote != self.promotable_death);
        revived || self.handoff_lost()
    }

    /// Notes a newly applied assignment, and interrupts the running step if that has made it
    /// pointless.
    pub(super) fn on_assignment_applied(
        &mut self,
        index: RaftIndex,
        assignment: Option<Assignment>,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        if index < self.view_index {
            return;
        }

        self.view_index = index;
        self.view = assignment;
        if self.is_interrupting {
            return;
        }

        // Proposals and local disk operations run to their end, because interrupting them would
        // leave their outcome unknown.
        let should_interrupt = match self.state {
            MoveWorkerState::New | MoveWorkerState::Ended => false,
            MoveWorkerState::Busy(step) => {
                let is_frozen = matches!(step, InboundMoveStep::Freeze | InboundMoveStep::CopyTail);
                step.interruptible() && (self.move_is_over() || (is_frozen && self.handoff_lost()))
            }
            MoveWorkerState::Pausing(step) => self.may_close_move(step),
        };
        if should_interrupt {
            self.is_interrupting = true;
            effects.push(InboundMoveEffect::Interrupt);
        }
    }
}
