//! Writing and restoring the ranges acked above the frontier.
//!
//! Invariants: a range never covers an offset that may be assigned to another record. Ranges are written after a meta
//! slot whose durable end covers them. If recovery still finds a shorter log, the file is removed before any append. An
//! older slot is never wrong, because acked records stay acked.

use super::state::Store;
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::acked::{Acked, FORMAT};
use narad_core::leases::in_order;

pub(crate) const ACKED_FILE: &str = "acked";

impl Store {
    /// Adopts the recovered ranges, or removes the file if they exceed the log.
    pub(super) async fn restore_acked(&self, found: Acked) -> Result<(), StorageError> {
        let hwm = self.state.borrow().hwm();
        if !in_order(&found.ranges, hwm) {
            disk::remove_file(&self.dir.join(ACKED_FILE)).await?;
            return disk::sync_dir(&self.dir).await;
        }
        let mut state = self.state.borrow_mut();
        state.acked.clone_from(&found.ranges);
        state.acked_saved = found;
        Ok(())
    }

    /// The next slot to write, if the ranges have changed.
    pub(super) fn unsaved_acked(&self) -> Option<Acked> {
        let state = self.state.borrow();
        let changed = !state.acked.is_empty() && state.acked != state.acked_saved.ranges;
        changed.then(|| Acked {
            generation: state.acked_saved.generation + 1,
            ranges: state.acked.clone(),
        })
    }

    /// The caller holds the meta lock. Most partitions seldom need this file, so it is not kept open.
    pub(super) async fn save_acked(&self, slot: Acked) -> Result<(), StorageError> {
        let file = DiskFile::create_synced(&self.dir.join(ACKED_FILE)).await?;
        let bytes = slot.encode(self.owner, self.epoch);
        file.write_slot(&FORMAT, &bytes).await?;
        if slot.generation == 1 {
            disk::sync_dir(&self.dir).await?;
        }
        self.state.borrow_mut().acked_saved = slot;
        Ok(())
    }
}
