//! Restores the ranges acked above the frontier that a move's capture has named.
//!
//! Invariants: a range never covers an offset that may be assigned to another record. If recovery finds a shorter log,
//! the file is removed before any append. An old file is never wrong, because acked records stay acked.

use super::Store;
use crate::disk;
use crate::error::StorageError;
use crate::format::acked::Acked;
use crate::layout::ACKED_FILE;
use narad_core::leases::are_valid_acked_ranges;

impl Store {
    /// Adopts the recovered ranges, or removes the file if they exceed the log.
    pub(super) async fn restore_acked(&self, found: Acked) -> Result<(), StorageError> {
        let hwm = self.state.borrow().hwm();
        if !are_valid_acked_ranges(&found.ranges, hwm) {
            disk::remove_file(&self.dir.join(ACKED_FILE)).await?;
            return disk::sync_dir(&self.dir).await;
        }
        self.state.borrow_mut().acked = found.ranges;
        Ok(())
    }
}
