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
            tracing::warn!(%error, "the latest deliveries are not saved; a restore may store their records twice");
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

        self.seal_if_done().await;
        while let Some(id) = self.deletable_segment() {
            self.retire_segment(id).await?;
        }
        Ok(())
    }

    fn is_finished(&self, segment: &Segment) -> bool {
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

    /// Seals a large active segment whose entries are all done, so that it can be deleted.
    async fn seal_if_done(&self) {
        let Ok(_permit) = self.store.write_lock.acquire_permit(1).await else {
            return;
        };
        self.store.wait_for_fill(u64::MAX).await;

        let state = self.store.state.borrow();
        let large = self.store.options.segment_bytes / 4;
        let is_spent = |active: &Segment| active.totals.len >= large && self.is_finished(active);
        if state.closed.is_none() && state.active_segment().is_some_and(is_spent) {
            drop(state);
            self.store.state.borrow_mut().seal_active();
        }
    }
}
