//! Entries of a WAL that damage has destroyed.
//!
//! Invariants: lost entries do not block delivery. Their segment is never deleted, because an
//! operator may still recover data from it: it moves to `damaged/` in the WAL's directory, where
//! `narad verify` finds it. The segment list records the loss durably before the frontier passes
//! it, so a restart knows of the loss too.

use super::Inner;
use crate::disk;
use crate::error::StorageError;
use crate::store::Segment;
use crate::store::read::ReadBatch;
use narad_core::ids::Offset;
use narad_core::manifest::SegmentId;

/// Directory of segments with lost entries, in the directory of their WAL.
pub(crate) const DAMAGED: &str = "damaged";

impl Inner {
    /// Whether a read from `from` skipped a pending entry.
    pub(super) fn skips_pending(&self, from: u64, batch: &ReadBatch) -> bool {
        let mut expected = from;
        let read = batch.records.iter().map(|(offset, _)| offset.0);
        read.chain([batch.next.0]).any(|at| {
            let gap = self.has_pending(expected, at);
            expected = at + 1;
            gap
        })
    }

    /// Whether any of these offsets is in a segment and not done.
    fn has_pending(&self, from: u64, until: u64) -> bool {
        if from >= until {
            return false;
        }
        let state = self.store.state.borrow();
        let done = self.done.borrow();
        let first = state.segments.partition_point(|s| s.totals.end.0 <= from);
        let in_range = |s: &&Segment| s.id.base.0 < until;
        let mut segments = state.segments[first..].iter().take_while(in_range);
        segments.any(|s| Self::undone(&done, from.max(s.id.base.0), until.min(s.totals.end.0)) > 0)
    }

    /// Marks offsets as done that a read found damaged or deleted.
    pub(super) fn record_lost(&self, from: u64, until: u64) {
        if from >= until {
            return;
        }

        {
            let mut state = self.store.state.borrow_mut();
            let mut done = self.done.borrow_mut();
            let from = from.max(done.low);
            let first_index = state
                .segments
                .partition_point(|segment| segment.totals.end.0 <= from);
            let in_range = |segment: &&mut Segment| segment.id.base.0 < until;
            for segment in state.segments[first_index..]
                .iter_mut()
                .take_while(in_range)
            {
                let begin = from.max(segment.id.base.0);
                let end = until.min(segment.totals.end.0);
                let lost = done.above.add(begin, end);
                if lost > 0 {
                    done.lost += lost;
                    // A maximum, not a sum: recovery may have counted the same entries.
                    segment.totals.missing = segment.totals.missing.max(lost);
                    done.unlisted = true;
                }
            }
        }

        self.advance();
    }

    /// Saves the list if it lacks some lost entries.
    pub(super) async fn persist_lost(&self) -> Result<(), StorageError> {
        if !std::mem::take(&mut self.done.borrow_mut().unlisted) {
            return Ok(());
        }
        let listed = self.store.persist_list().await;
        self.done.borrow_mut().unlisted |= listed.is_err();
        listed
    }

    /// Deletes a sealed segment whose entries are all done, or moves it to `damaged/` if some were
    /// lost.
    pub(super) async fn retire_segment(&self, id: SegmentId) -> Result<(), StorageError> {
        let missing = {
            let state = self.store.state.borrow();
            let at = state.position_of(id);
            at.map_or(0, |i| state.segments[i].totals.missing)
        };
        if missing == 0 {
            return self.store.remove_sealed(id, Offset(0)).await;
        }
        let dir = self.store.dir.join(DAMAGED);
        disk::create_dir(&dir).await?;
        if let Some(kept) = self.store.set_sealed_aside(id, &dir).await? {
            tracing::error!(
                path = %kept.display(), missing,
                "accepted records in the ingress WAL are damaged; the segment that held them is kept"
            );
        }
        Ok(())
    }
}
