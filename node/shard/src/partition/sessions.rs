//! The state of a partition's copy session, which `moves::session` drives.

use narad_base::messages::{FrozenLogSnapshot, ReplySender};
use narad_core::ids::{HandoffId, MoveId};
use narad_core::manifest::SegmentState;
use narad_storage::Pin;
use narad_wire::error::WireFault;

/// A moving partition's copy session, and the freeze requests that wait for its final snapshot.
#[derive(Default)]
pub(crate) struct CopySessionState {
    pub(crate) open: Option<OpenCopySession>,
    pub(crate) freezes: Vec<PendingFreezeRequest>,
    pub(crate) settle_us: u64,
}

impl CopySessionState {
    /// The token that authorizes the move's target to download segments, if a copy session is open.
    pub(crate) fn token(&self) -> Option<u64> {
        self.open.as_ref().map(|open| open.token)
    }

    /// Whether the partition has no open copy session and no waiting freeze request.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_none() && self.freezes.is_empty()
    }
}

pub(crate) struct OpenCopySession {
    pub(crate) move_id: MoveId,
    pub(crate) token: u64,
    pub(crate) _floor: Pin,
}

pub(crate) struct PendingFreezeRequest {
    pub(crate) handoff_id: HandoffId,
    pub(crate) staged: Option<SegmentState>,
    pub(crate) answer: ReplySender<Result<FrozenLogSnapshot, WireFault>>,
}
