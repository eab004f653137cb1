//! Rewrites a WAL's sparse segments without their done entries: the I/O layer around
//! [`narad_core::wal_compaction`].
//!
//! Invariants: an entry keeps its sequence and its sender, so its partition still recognises it;
//! the new file does not count against the cap; nothing is compacted during a backup.

use super::deletion::must_keep_segments;
use super::{Inner, Wal};
use crate::error::StorageError;
use narad_core::ids::{MonoMs, Offset};
use narad_core::leases::OffsetRange;
use narad_core::wal_compaction::{
    SEGMENTS_PER_COMPACTION, WalCompactionStep, WalSegment, WalUsage,
};

impl Wal {
    /// Takes the next steps of compaction, and returns whether more may follow at once. The planner
    /// learns from regular calls which segments are draining.
    ///
    /// # Errors
    /// The disk's error; the call may be repeated.
    pub async fn compact(&self, now: MonoMs) -> Result<bool, StorageError> {
        let inner = &self.0;
        let _guard = inner.delete_lock.lock().await;

        for _ in 0..=SEGMENTS_PER_COMPACTION {
            match inner.next_compaction_step(now) {
                Some(WalCompactionStep::Measure(offsets)) => inner.measure(offsets).await?,
                Some(WalCompactionStep::Compact(offsets)) => {
                    return inner.rewrite(offsets, now).await;
                }
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Whether [`Self::compact`] has anything to watch.
    pub fn has_sealed_segments(&self) -> bool {
        !self.0.store.state.borrow().sealed().is_empty()
    }
}

impl Inner {
    fn next_compaction_step(&self, now: MonoMs) -> Option<WalCompactionStep> {
        let state = self.store.state.borrow();
        if must_keep_segments(&state) {
            return None;
        }

        let mut waiting = self.waiting();
        let segments = state.sealed().iter().map(|segment| WalSegment {
            id: segment.id,
            end: segment.totals.end,
            bytes: segment.totals.len,
            entries: segment.totals.records,
            waiting: waiting.count_in(segment),
            is_damaged: segment.totals.missing > 0,
        });

        let usage = WalUsage {
            segments: segments.collect(),
            frontier: Offset(waiting.frontier()),
            segment_bytes: self.store.options.segment_bytes,
            cap_bytes: self.cap.bytes(),
        };
        self.planner.borrow_mut().next_step(&usage, now)
    }

    fn waiting_runs(&self, offsets: OffsetRange) -> Vec<OffsetRange> {
        let waiting = self.waiting();
        let runs = waiting.offsets.within(offsets.from.0..offsets.to.0);

        Vec::from_iter(runs.map(|run| OffsetRange {
            from: Offset(run.start),
            to: Offset(run.end),
        }))
    }

    async fn measure(&self, offsets: OffsetRange) -> Result<(), StorageError> {
        let sizes = self.store.record_sizes(&self.waiting_runs(offsets)).await;

        let bytes = sizes.as_ref().ok().map(|sizes| sizes.most_bytes());
        self.planner.borrow_mut().measured(offsets, bytes);
        sizes.map(drop)
    }

    /// Returns whether the segments were replaced.
    async fn rewrite(&self, offsets: OffsetRange, now: MonoMs) -> Result<bool, StorageError> {
        let compacted = self
            .store
            .compact(offsets, &self.waiting_runs(offsets))
            .await;

        if compacted.is_err() {
            self.planner.borrow_mut().compaction_failed(offsets, now);
        }
        Ok(compacted?.is_some())
    }
}
