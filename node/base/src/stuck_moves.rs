//! The moves into this node that are stuck or have met damage. The movers note them, and
//! heartbeats tell the leader.

use narad_core::ids::MoveId;
use narad_core::moves::target::StuckMoveReport;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The most moves of either kind in a heartbeat. Further stuck ones keep their slots, so no more
/// begin.
pub const REPORTED_MAX: usize = 256;
/// Enough for an address and the system's message.
const ERROR_MAX_CHARS: usize = 240;

/// An error as one short line.
pub fn shorten_error(error: &str) -> String {
    let printable = error.chars().filter(|c| !c.is_control());
    printable.take(ERROR_MAX_CHARS).collect()
}

#[derive(Default)]
struct Noted {
    stuck: BTreeMap<MoveId, StuckMoveReport>,
    damaged: BTreeSet<MoveId>,
}

#[derive(Default)]
pub struct StuckInboundMoves(Mutex<Noted>);

impl StuckInboundMoves {
    fn lock(&self) -> MutexGuard<'_, Noted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn insert(&self, report: StuckMoveReport) {
        self.lock().stuck.insert(report.move_id, report);
    }

    pub fn remove(&self, move_id: MoveId) {
        self.lock().stuck.remove(&move_id);
    }

    pub fn is_stuck(&self, move_id: MoveId) -> bool {
        self.lock().stuck.contains_key(&move_id)
    }

    pub fn reports(&self) -> Vec<StuckMoveReport> {
        let noted = self.lock();
        noted.stuck.values().take(REPORTED_MAX).cloned().collect()
    }

    pub fn set_damaged(&self, move_id: MoveId, has_met_damage: bool) {
        if has_met_damage {
            self.lock().damaged.insert(move_id);
        } else {
            self.lock().damaged.remove(&move_id);
        }
    }

    pub fn damaged(&self) -> Vec<MoveId> {
        let noted = self.lock();
        noted.damaged.iter().take(REPORTED_MAX).copied().collect()
    }
}
