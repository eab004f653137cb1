//! Deletes the segments of a WAL whose entries are all done, unless a backup needs them.
//!
//! An entry that is delivered during a backup may reach its partition after that log was cut. The
//! WAL then has the only copy that the backup can get. A pin stops only deletions and compactions:
//! deliveries, checkpoints and purges go on.

use super::{Inner, Wal};
use crate::backup::{BackupFile, BackupPin};
use crate::error::StorageError;
use crate::store::{Segment, State};
use narad_core::manifest::SegmentId;

impl Wal {
    /// Pins all segments for a backup, after a running deletion or compaction has ended.
    pub async fn pin_for_backup(&self) -> BackupPin {
        let pin = BackupPin::new(&self.0.store);
        drop(self.0.delete_lock.lock().await);
        pin
    }

    /// As [`BackupPin::positions`], with the entries that are done behind the frontier.
    pub async fn positions(&self, pin: &BackupPin) -> Result<Vec<BackupFile>, StorageError> {
        // A full disk must not prevent a backup.
        if let Err(error) = self.0.save_done().await {
            tracing::warn!(
                %error,
                "failed to note for a backup which records the ingress WAL has dispatched; the \
                 backup continues, but restoring it may store some records twice"
            );
        }
        pin.positions().await
    }

    /// Whether a checkpoint would delete a segment.
    pub fn has_deletable_segment(&self) -> bool {
        self.0.deletable_segment().is_some()
    }
}

/// A backup needs the segments. A WAL that has stopped may have been opened again.
pub(super) fn must_keep_segments(state: &State) -> bool {
    state.pins.first().is_some() || state.closed.is_some()
}

impl Inner {
    pub(super) async fn delete_finished_segments(&self) -> Result<(), StorageError> {
        let _guard = self.delete_lock.lock().await;

        // Only sealed segments can be deleted. A small one stays active, or a WAL that keeps up
        // would create a file after each checkpoint. Its deletion writes the list.
        let large_bytes = self.store.options.segment_bytes / 4;
        let is_spent = |_: &State, active: &Segment| {
            active.totals.len >= large_bytes && self.is_finished(active)
        };
        self.store.seal_in_memory_if(is_spent).await;

        while let Some(id) = self.deletable_segment() {
            self.retire_segment(id).await?;
        }
        Ok(())
    }

    pub(super) fn is_finished(&self, segment: &Segment) -> bool {
        self.waiting().count_in(segment) == 0
    }

    fn deletable_segment(&self) -> Option<SegmentId> {
        let state = self.store.state.borrow();
        if must_keep_segments(&state) {
            return None;
        }

        let finished = state
            .sealed()
            .iter()
            .find(|segment| self.is_finished(segment));
        finished.map(|segment| segment.id)
    }
}
