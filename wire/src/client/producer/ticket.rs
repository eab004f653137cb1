//! What a caller that may stop waiting shares with its queued record.
//!
//! A service that has told its own caller "failed" must not have the job run after all. So a record
//! whose caller has gone is withdrawn: it is not sent, and not sent again. If an attempt is open at
//! that moment, nobody can take it back, and the caller must be told that the outcome is unknown.
//! Sending and withdrawing happen on one thread, so the ticket always knows which of them was
//! first.

use crate::error::WireError;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

pub(in crate::client) struct Ticket {
    pub(super) deadline: Instant,
    pub(super) is_withdrawn: Cell<bool>,
    pub(super) is_in_flight: Cell<bool>,
    /// The error that the attempts so far amount to.
    pub(super) error: RefCell<Option<Rc<WireError>>>,
}

impl Ticket {
    pub(super) fn new(deadline: Instant) -> Rc<Self> {
        Rc::new(Self {
            deadline,
            is_withdrawn: Cell::new(false),
            is_in_flight: Cell::new(false),
            error: RefCell::default(),
        })
    }
}
