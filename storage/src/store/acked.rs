//! Writing and restoring the ranges acked above the frontier.
//!
//! What this file keeps true: a range never covers an offset that can be given to another record. It is written after a
//! meta slot that knows its records as durable; where the log is found shorter all the same, the file goes before
//! anything is appended. An older slot is never wrong, since acked records stay acked.

use super::state::Store;
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::acked::{Acked, FORMAT};
use narad_core::leases::in_order;

pub(crate) const ACKED_FILE: &str = "acked";

impl Store {
    /// Takes over what was found at the opening.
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

    /// The slot to write, if the file lacks something.
    pub(super) fn unsaved_acked(&self) -> Option<Acked> {
        let state = self.state.borrow();
        let lacks = !state.acked.is_empty() && state.acked != state.acked_saved.ranges;
        lacks.then(|| Acked {
            generation: state.acked_saved.generation + 1,
            ranges: state.acked.clone(),
        })
    }

    /// Under the lock of the meta file. Most partitions seldom need this file, so it is not kept open.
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
