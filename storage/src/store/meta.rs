//! Writing the two-slot meta file.
//!
//! Invariants: one write runs at a time, to the slot that does not hold the newest intact generation. Appends never
//! wait for it.

use super::Store;
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::meta::{FORMAT, Meta};
use crate::layout::META_FILE;
use crate::limits::META_SLOT_BYTES;
use std::path::Path;
use std::rc::Rc;

/// Opens or creates the meta file of a directory.
pub(crate) async fn open_meta(dir: &Path) -> Result<Rc<DiskFile>, StorageError> {
    let path = dir.join(META_FILE);
    let whole = 2 * META_SLOT_BYTES as u64;
    let file = DiskFile::create_synced(&path).await?;
    if file.len()? < whole {
        file.allocate(whole).await?;
        disk::sync_dir(dir).await?;
    }
    Ok(file)
}

impl Store {
    /// The open meta file, with its space reserved.
    pub(crate) async fn open_meta_file(&self) -> Result<Rc<DiskFile>, StorageError> {
        let open = self.meta_file.borrow().clone();
        if let Some(file) = open {
            return Ok(file);
        }
        let file = open_meta(&self.dir).await?;
        *self.meta_file.borrow_mut() = Some(file.clone());
        Ok(file)
    }

    /// Makes frontier, cursors, start, fence, install mark and durable end durable. A failure leaves the
    /// old slot intact, and the call may be repeated.
    pub(crate) async fn persist_meta(&self) -> Result<(), StorageError> {
        let Ok(_permit) = self.meta_lock.acquire_permit(1).await else {
            unreachable!("the meta lock is never closed");
        };
        let file = self.open_meta_file().await?;
        let meta = {
            let mut state = self.state.borrow_mut();
            state.meta_dirty = false;
            Meta {
                owner: self.owner,
                epoch: self.epoch,
                generation: state.meta_generation + 1,
                start: state.start,
                hwm: state.hwm(),
                durable_end: state.durable,
                frontier: state.frontier,
                fence: state.fence,
                install: state.install,
                cursors: state.cursors.clone(),
                has_journal: state.journal.is_some(),
            }
        };
        let result = file.write_slot(&FORMAT, &meta.encode()).await;
        if result.is_ok() {
            self.state.borrow_mut().meta_generation = meta.generation;
        }
        self.state.borrow_mut().meta_dirty |= result.is_err();
        result
    }
}
