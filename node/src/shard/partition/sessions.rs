//! The state of a partition's copy session, which `moves::session` drives.

use narad_base::messages::{FrozenLogSnapshot, ReplySender};
use narad_core::ids::{HandoffId, MoveId};
use narad_core::manifest::SegmentState;
use narad_storage::Pin;
use narad_wire::error::WireFault;

/// A moving partition's copy session, and the freeze requests that wait for its final snapshot.
#[derive(Default)]
pub(crate) struct CopySessionState {
    pub(in crate::shard) open: Option<OpenCopySession>,
    pub(in crate::shard) freezes: Vec<PendingFreezeRequest>,
    pub(in crate::shard) settle_us: u64,
}

impl CopySessionState {
    /// The token that authorizes the move's target to download segments, if a copy session is open.
    pub(in crate::shard) fn token(&self) -> Option<u64> {
        self.open.as_ref().map(|open| open.token)
    }

    /// Whether the partition has no open copy session and no waiting freeze request.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_none() && self.freezes.is_empty()
    }
}

pub(in crate::shard) struct OpenCopySession {
    pub(in crate::shard) move_id: MoveId,
    pub(in crate::shard) token: u64,
    pub(in crate::shard) _floor: Pin,
}

pub(in crate::shard) struct PendingFreezeRequest {
    pub(in crate::shard) handoff_id: HandoffId,
    pub(in crate::shard) staged: Option<SegmentState>,
    pub(in crate::shard) answer: ReplySender<Result<FrozenLogSnapshot, WireFault>>,
}
