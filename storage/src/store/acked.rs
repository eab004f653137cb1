//! Restores the ranges acked above the frontier that a move's capture has named.
//!
//! Invariants: a range never covers an offset that may be assigned to another record. If recovery
//! finds a shorter log, the file is removed before any append. An old file is never wrong, because
//! acked records stay acked.

use super::Store;
use crate::disk;
use crate::error::StorageError;
use crate::format::acked::Acked;
use crate::layout::ACKED_FILE;
use narad_core::ids::Offset;
use narad_core::leases::{LeaseTable, OffsetRange, are_valid_acked_ranges};

/// The recovered ranges acked above the frontier. They ascend and do not overlap.
#[derive(Debug, Default)]
pub(crate) struct AckedRanges(Vec<OffsetRange>);

impl AckedRanges {
    pub(crate) fn of_table(table: &LeaseTable) -> Self {
        Self(table.done_ranges().collect())
    }

    pub(crate) fn to_vec(&self) -> Vec<OffsetRange> {
        self.0.clone()
    }

    pub(crate) fn contains(&self, offset: Offset) -> bool {
        let next = self.0.get(self.0.partition_point(|run| run.to <= offset));
        next.is_some_and(|run| run.from <= offset)
    }

    pub(crate) fn unack_from(&mut self, from: Offset) {
        self.0.retain_mut(|run| {
            run.to = run.to.min(from);
            run.from < run.to
        });
    }
}

impl Store {
    /// Adopts the recovered ranges, or removes the file if they exceed the log.
    pub(super) async fn restore_acked(&self, found: Acked) -> Result<(), StorageError> {
        let hwm = self.state.borrow().hwm();
        if !are_valid_acked_ranges(&found.ranges, hwm) {
            disk::remove_file(&self.dir.join(ACKED_FILE)).await?;
            return disk::sync_dir(&self.dir).await;
        }
        self.state.borrow_mut().acked = AckedRanges(found.ranges);
        Ok(())
    }
}
