//! What a partition keeps as the source of a move. `moves::session` drives it.
//!
//! Invariants: the state machine changes only in [`MoveSource::step`]; the session's pin lives
//! exactly as long as the session.

use super::write_rate::RateMeter;
use narad_base::clock::mono_ms;
use narad_base::messages::{FrozenLogSnapshot, ReplySender};
use narad_core::ids::{HandoffId, MoveId};
use narad_core::manifest::SegmentState;
use narad_core::moves::{MoveSourceEffect, MoveSourceInput, MoveSourceMachine};
use narad_storage::Pin;
use narad_wire::error::WireFault;
use std::cell::{Cell, Ref, RefCell};
use std::time::Duration;

/// Most freeze requests that may wait for a moving partition's final snapshot. The target repeats
/// its request when a response is lost.
const FREEZE_CALLS_MAX: usize = 16;

/// The source's state machine, its copy session, and the freeze requests that wait for the final
/// snapshot.
pub(crate) struct MoveSource {
    machine: RefCell<MoveSourceMachine>,
    session: RefCell<Option<CopySession>>,
    freezes: RefCell<Vec<PendingFreezeRequest>>,
    settle_us: Cell<u64>,
    writes: RefCell<RateMeter>,
    is_stopped: Cell<bool>,
    is_compared: Cell<bool>,
}

struct CopySession {
    move_id: MoveId,
    token: u64,
    _floor: Pin,
}

pub(crate) struct PendingFreezeRequest {
    pub(crate) handoff_id: HandoffId,
    pub(crate) staged: Option<SegmentState>,
    pub(crate) answer: ReplySender<Result<FrozenLogSnapshot, WireFault>>,
}

impl MoveSource {
    pub(super) fn new(machine: MoveSourceMachine) -> Self {
        Self {
            machine: RefCell::new(machine),
            session: RefCell::default(),
            freezes: RefCell::default(),
            settle_us: Cell::default(),
            writes: RefCell::default(),
            is_stopped: Cell::default(),
            is_compared: Cell::default(),
        }
    }

    /// Notes that a target has compared its copy with this log. Returns whether it is the first.
    pub(crate) fn note_compared(&self) -> bool {
        !self.is_compared.replace(true)
    }

    pub(crate) fn machine(&self) -> Ref<'_, MoveSourceMachine> {
        self.machine.borrow()
    }

    pub(crate) fn step(&self, input: MoveSourceInput) -> Vec<MoveSourceEffect> {
        self.machine.borrow_mut().step(mono_ms(), input)
    }

    /// Records that this node never serves this copy again.
    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    /// Opens a session with a new token. `floor` keeps retention from deleting what the target
    /// copies.
    pub(crate) fn open_session(&self, move_id: MoveId, floor: Pin) {
        let token = rand::random();
        self.session.replace(Some(CopySession {
            move_id,
            token,
            _floor: floor,
        }));
    }

    /// Closes the session if it belongs to this move.
    pub(crate) fn close_session(&self, move_id: MoveId) {
        self.session
            .borrow_mut()
            .take_if(|session| session.move_id == move_id);
    }

    /// Closes any session. Returns its move, and the freeze requests that are left without an
    /// answer.
    pub(crate) fn abort_session(&self) -> (Option<MoveId>, Vec<PendingFreezeRequest>) {
        (
            self.session.take().map(|session| session.move_id),
            self.freezes.take(),
        )
    }

    pub(crate) fn session_move_id(&self) -> Option<MoveId> {
        self.session
            .borrow()
            .as_ref()
            .map(|session| session.move_id)
    }

    /// The token that authorizes the move's target to download segments.
    pub(crate) fn session_token(&self) -> Option<u64> {
        self.session.borrow().as_ref().map(|session| session.token)
    }

    /// Whether there is neither a copy session nor a waiting freeze request.
    pub(crate) fn is_idle(&self) -> bool {
        self.session.borrow().is_none() && self.freezes.borrow().is_empty()
    }

    /// Lets a request wait for the final snapshot, and returns true. If too many wait, it is
    /// answered with a refusal.
    pub(crate) fn queue_freeze(&self, request: PendingFreezeRequest) -> bool {
        let mut freezes = self.freezes.borrow_mut();
        if freezes.len() >= FREEZE_CALLS_MAX {
            let fault = narad_base::faults::node_overloaded("the queue of freeze calls");
            let _ = request.answer.send(Err(fault));
            return false;
        }
        freezes.push(request);
        true
    }

    pub(crate) fn take_freezes(&self, handoff_id: HandoffId) -> Vec<PendingFreezeRequest> {
        let mut freezes = self.freezes.borrow_mut();
        freezes
            .extract_if(.., |request| request.handoff_id == handoff_id)
            .collect()
    }

    /// Notes how long the freeze waited for the appends in flight.
    pub(crate) fn record_settle_time(&self, time: Duration) {
        self.settle_us
            .set(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    pub(crate) fn settle_us(&self) -> u64 {
        self.settle_us.get()
    }

    pub(super) fn count_written(&self, bytes: u64) {
        self.writes.borrow_mut().add(mono_ms(), bytes);
    }

    pub(crate) fn write_bytes_per_s(&self) -> u64 {
        self.writes.borrow_mut().bytes_per_s(mono_ms())
    }
}
