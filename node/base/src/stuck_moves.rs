//! The stuck moves into this node. The movers note them, and heartbeats tell the leader.

use narad_core::ids::MoveId;
use narad_core::moves::target::StuckMoveReport;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The most stuck moves in a heartbeat. Further ones keep their slots, so no more begin.
pub const REPORTED_MAX: usize = 256;
/// Enough for an address and the system's message.
const ERROR_MAX_CHARS: usize = 240;

/// An error as one short line.
pub fn shorten_error(error: &str) -> String {
    let printable = error.chars().filter(|c| !c.is_control());
    printable.take(ERROR_MAX_CHARS).collect()
}

#[derive(Default)]
pub struct StuckInboundMoves(Mutex<BTreeMap<MoveId, StuckMoveReport>>);

impl StuckInboundMoves {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MoveId, StuckMoveReport>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn insert(&self, report: StuckMoveReport) {
        self.lock().insert(report.move_id, report);
    }

    pub fn remove(&self, move_id: MoveId) {
        self.lock().remove(&move_id);
    }

    pub fn reports(&self) -> Vec<StuckMoveReport> {
        self.lock().values().take(REPORTED_MAX).cloned().collect()
    }
}
