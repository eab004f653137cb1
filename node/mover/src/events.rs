//! What happens beside a move's operation. Its state machine gets that before the answer.
//!
//! Invariants: an event supersedes the earlier one of its kind, so a pass of hours leaves a few.

use narad_core::moves::target::InboundMoveInput;
use std::cell::RefCell;
use std::mem::discriminant;

/// The events beside the current operation, oldest first.
#[derive(Default)]
pub(super) struct SideEvents(RefCell<Vec<InboundMoveInput>>);

impl SideEvents {
    pub(super) fn push(&self, event: InboundMoveInput) {
        let mut events = self.0.borrow_mut();
        events.retain(|earlier| discriminant(earlier) != discriminant(&event));
        events.push(event);
    }

    pub(super) fn take(&self) -> Vec<InboundMoveInput> {
        self.0.take()
    }
}
