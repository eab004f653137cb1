//! Raft read barriers. Deleting records requires a `RaftReadBarrier`, the proof that this node's
//! metadata is current.
//!
//! Invariants: no other module of the node calls the storage functions that delete records
//! (`tests/architecture`). A caller reads the metadata that allows a deletion after it has got
//! the proof.

use crate::context::NodeContext;
use crate::messages::{ControlPlaneRequest, ProposeError};
use narad_core::ids::{CopyId, MoveId, Offset, PartitionKey, WallMs};
use narad_core::leases::OffsetRange;
use narad_core::retention::SizeLimit;
use narad_storage::{Compacted, FoundStaging, Log, StorageError, layout};
use std::path::Path;

/// A leader has just confirmed this node's metadata. Only [`NodeContext::raft_read_barrier`] makes
/// one.
#[derive(Clone, Copy, Debug)]
pub struct RaftReadBarrier(());

impl NodeContext {
    /// Runs a Raft read barrier through the leader: afterwards [`NodeContext::applied_metadata`]
    /// holds everything that was committed before the call.
    ///
    /// # Errors
    /// [`ProposeError`] when no leader confirmed it.
    pub async fn raft_read_barrier(&self) -> Result<RaftReadBarrier, ProposeError> {
        let asked = self
            .control
            .send_and_await_reply(|answer| ControlPlaneRequest::Barrier { answer });
        let answer = asked.await.map_err(|_| ProposeError::Unavailable {
            reason: "the node is shutting down".into(),
        })?;
        answer.map(|_| RaftReadBarrier(()))
    }
}

impl RaftReadBarrier {
    /// Deletes a log's records below an offset; see [`Log::delete_before`].
    pub async fn delete_records_before(self, log: &Log, end: Offset) -> Result<u64, StorageError> {
        log.delete_before(end).await
    }

    /// Rewrites segments without their finished records; see [`Log::compact`].
    pub async fn compact_log(
        self,
        log: &Log,
        offsets: OffsetRange,
        kept: &[OffsetRange],
    ) -> Result<Option<Compacted>, StorageError> {
        log.compact(offsets, kept).await
    }

    /// Deletes the records beyond the retention limits; see [`Log::retain`].
    pub async fn apply_retention(
        self,
        log: &Log,
        stored_before: Option<WallMs>,
        max_bytes: Option<u64>,
    ) -> Result<u64, StorageError> {
        log.retain(stored_before, max_bytes).await
    }

    /// Deletes the records of the first segment that are beyond the limit; see
    /// [`Log::cut_to_limit`].
    pub async fn cut_log_to_limit(
        self,
        log: &Log,
        limit: SizeLimit,
    ) -> Result<Option<Compacted>, StorageError> {
        log.cut_to_limit(limit).await
    }

    /// Deletes a partition copy from the disk; see [`layout::delete_copy`].
    pub async fn delete_partition_copy(
        self,
        root: &Path,
        copy: CopyId,
    ) -> Result<(), StorageError> {
        layout::delete_copy(root, copy).await
    }

    /// Deletes a move's partial copy; see [`layout::delete_staging`].
    pub async fn delete_staged_copy(
        self,
        root: &Path,
        key: PartitionKey,
        move_id: MoveId,
    ) -> Result<(), StorageError> {
        layout::delete_staging(root, key, move_id).await
    }

    /// Deletes a rescued copy; see [`layout::delete_rescued`].
    pub async fn delete_rescued_copy(
        self,
        root: &Path,
        rescued: &FoundStaging,
    ) -> Result<(), StorageError> {
        layout::delete_rescued(root, rescued).await
    }

    /// Deletes partition copies that were set aside; see [`layout::delete_asides`].
    pub async fn delete_set_aside_copies(
        self,
        root: &Path,
        key: PartitionKey,
    ) -> Result<(), StorageError> {
        layout::delete_asides(root, key).await
    }
}
