//! Entries of a WAL that damage has destroyed.
//!
//! Invariants: lost entries do not block delivery. Their segment is never deleted, because an
//! operator may still recover data from it: it moves to `damaged/` in the WAL's directory, where
//! `narad verify` finds it. The segment list records the loss durably before the frontier passes
//! it, so a restart knows of the loss too.

use super::deletion::must_keep_segments;
use super::waiting::span_of;
use super::{Inner, Wal};
use crate::disk;
use crate::error::StorageError;
use crate::layout::DAMAGED;
use crate::store::missing::MissingSegment;
use crate::store::read::ReadBatch;
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;
use std::ops::Range;

impl Wal {
    /// The most records that were lost with missing segment files, by the evidence on the disk.
    ///
    /// # Errors
    /// The disk's error.
    pub async fn count_missing_records(&self) -> Result<u64, StorageError> {
        let dir = &self.0.store.dir;
        let path = dir.clone();
        let missing = disk::blocking("list", dir, move || MissingSegment::read_all(&path)).await?;

        Ok(MissingSegment::count_records(&missing))
    }
}

impl Inner {
    /// Marks waiting entries as done that a read has passed without finding them.
    pub(super) fn record_lost(&self, lost: &[Range<u64>], batch: &ReadBatch) {
        if self.finish(lost) == 0 {
            return;
        }

        for segment in &mut self.store.state.borrow_mut().segments {
            let span = span_of(segment);
            let within = lost.iter().filter_map(|range| {
                let from = Offset(range.start.max(span.start));
                let to = Offset(range.end.min(span.end));
                (from < to).then_some(OffsetRange { from, to })
            });

            // Without the journal, the ranges include entries that compaction has removed.
            let lost_count: u64 = within.map(|range| batch.stored_within(range)).sum();
            self.lost_count.update(|count| count + lost_count);

            // A maximum, not a sum: recovery may have counted the same entries.
            segment.totals.missing = segment.totals.missing.max(lost_count);
        }
        self.has_unlisted_loss.set(true);
    }

    /// Saves the list if it lacks some lost entries.
    pub(super) async fn persist_lost(&self) -> Result<(), StorageError> {
        if !self.has_unlisted_loss.take() {
            return Ok(());
        }
        let listed = self.store.persist_list().await;
        listed.inspect_err(|_| self.has_unlisted_loss.set(true))
    }

    /// Whether entries may wait in a segment that the list on the disk does not name.
    pub(super) fn may_have_unlisted_entries(&self) -> bool {
        let is_any_waiting = self.waiting().offsets.first().is_some();
        is_any_waiting && self.store.state.borrow().has_unlisted_segment()
    }

    /// Saves the list if entries wait in a new segment. Only the list tells a lost file from one
    /// that was deleted because it was done.
    pub(super) async fn list_waiting_segments(&self) -> Result<(), StorageError> {
        if !self.may_have_unlisted_entries() {
            return Ok(());
        }

        self.prepare_save().await?;
        match self.store.persist_list().await {
            // No entry depends on the list, and the next checkpoint tries again.
            Err(error) if error.is_full() => Ok(()),
            result => result,
        }
    }

    /// Deletes a sealed segment whose entries are all done, or moves it to `damaged/` if some were
    /// lost.
    pub(super) async fn retire_segment(&self, id: SegmentId) -> Result<(), StorageError> {
        let missing = {
            let state = self.store.state.borrow();
            let segment = state.position_of(id).map(|at| &state.segments[at]);
            assert!(!must_keep_segments(&state), "the segment has to be kept");
            debug_assert!(
                segment.is_none_or(|segment| self.is_finished(segment)),
                "a segment with waiting entries is deleted"
            );

            segment.map_or(0, |segment| segment.totals.missing)
        };
        if missing == 0 {
            return self.store.remove_sealed(id, Offset(0)).await;
        }
        let dir = self.store.dir.join(DAMAGED);
        disk::create_dir(&dir).await?;
        if let Some(kept) = self.store.set_sealed_aside(id, &dir).await? {
            tracing::error!(
                path = %kept.display(), missing,
                "failed to read accepted records in the ingress WAL: they are damaged and will not \
                 be delivered; their segment is kept"
            );
        }
        Ok(())
    }
}
