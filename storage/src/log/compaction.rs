//! Compaction of a log, and what its planner has to know.

use super::Log;
use crate::error::StorageError;
use crate::store::compact::Compacted;
use narad_core::compaction::{SegmentUsage, UnfinishedRecordSizes};
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;

impl Log {
    /// The segments, with all their records counted as unfinished.
    pub fn usage(&self) -> Vec<SegmentUsage> {
        let state = self.0.state.borrow();
        let segments = state
            .segments
            .iter()
            .filter(|segment| segment.totals.end > state.meta.start());
        let usage = segments.map(|segment| {
            let records = segment
                .totals
                .records
                .saturating_add(segment.totals.missing);
            SegmentUsage {
                id: segment.id,
                end: segment.totals.end,
                bytes: segment.totals.len,
                records,
                unfinished: records,
                stored: state.stored_at(segment),
            }
        });
        usage.collect()
    }

    /// The number of records that compaction has removed from the segments that overlap a range.
    pub fn removed_within(&self, range: OffsetRange) -> u64 {
        let state = self.0.state.borrow();
        let within = state
            .segments
            .iter()
            .filter(|segment| segment.id.base < range.to && range.from < segment.totals.end);
        within
            .map(|segment| segment.removed(state.meta.start()))
            .sum()
    }

    /// The number of visible records from an offset on. Inside a compacted segment it assumes that
    /// they are spread evenly.
    pub fn records_from(&self, from: Offset) -> u64 {
        let state = self.0.state.borrow();
        let later = state
            .segments
            .iter()
            .rev()
            .take_while(|segment| segment.totals.end > from);
        let removed = later.map(|segment| {
            let all = segment
                .totals
                .end
                .0
                .saturating_sub(segment.id.base.max(state.meta.start()).0)
                .max(1);
            (u128::from(segment.removed(state.meta.start()))
                * u128::from(all.min(segment.totals.end.0 - from.0))
                / u128::from(all)) as u64
        });

        state
            .hwm()
            .0
            .saturating_sub(from.0)
            .saturating_sub(removed.sum())
    }

    /// The first offset that is pinned or not visible.
    pub fn pinned_from(&self) -> Offset {
        self.0.state.borrow().pinned_from()
    }

    /// Reads the records of ascending runs to learn their sizes.
    ///
    /// # Errors
    /// The disk's error, or [`StorageError::Damaged`] if one of them cannot be read.
    pub async fn record_sizes(
        &self,
        runs: &[OffsetRange],
    ) -> Result<UnfinishedRecordSizes, StorageError> {
        self.0.record_sizes(runs).await
    }

    /// Replaces the sealed segments that cover exactly `offsets` by one with the records of `kept`,
    /// which ascend within those offsets. The caller has saved the acks of all other records.
    /// Returns `None` if the segments are pinned or gone. The future must not be dropped while the
    /// log stays open.
    ///
    /// # Errors
    /// As [`Self::record_sizes`]. If the rename fails, the log stops.
    pub async fn compact(
        &self,
        offsets: OffsetRange,
        kept: &[OffsetRange],
    ) -> Result<Option<Compacted>, StorageError> {
        self.0.compact(offsets, kept).await
    }
}
