//! Retention and scrubbing of a log.

use super::Log;
use crate::error::StorageError;
use crate::store::compact::Compacted;
use crate::store::scrub::ScrubReport;
use narad_core::ids::WallMs;
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;
use narad_core::retention::{Expiring, SizeLimit};

impl Log {
    /// Deletes the segments that lie wholly below `end`, including the active one. Returns the
    /// number of records deleted.
    pub async fn delete_before(&self, end: narad_core::ids::Offset) -> Result<u64, StorageError> {
        self.0
            .seal_if(|_, active| active.id.base < end && active.totals.end <= end)
            .await;
        self.0.retain(None, Some(0), end).await
    }

    /// Seals the active segment if it has a record below `end`, so that it can go although appends
    /// never stop.
    pub async fn seal_below(&self, end: narad_core::ids::Offset) {
        self.0.seal_if(|_, active| active.id.base < end).await;
    }

    /// Each segment's file with its durable length. Those bytes never change.
    pub fn durable_files(&self) -> Vec<(std::path::PathBuf, u64)> {
        self.0.durable_files(self.start())
    }

    /// The offsets of the segments that hold dedup ids and may have been written to at `since` or
    /// later.
    pub fn with_ids(&self, since: WallMs) -> Vec<OffsetRange> {
        let state = self.0.state.borrow();
        let recent = state
            .segments
            .iter()
            .filter(|segment| segment.totals.has_ids && state.stored_at(segment) >= since);
        recent
            .map(|segment| OffsetRange {
                from: segment.id.base,
                to: segment.totals.end,
            })
            .collect()
    }

    /// The time by which all records of a segment were stored. Until their [stamp](Self::stamp), it
    /// lies in the far future.
    pub fn stored_at(&self, segment: SegmentId) -> Option<WallMs> {
        let state = self.0.state.borrow();
        let position = state.position_of(segment)?;
        Some(state.stored_at(&state.segments[position]))
    }

    /// Records that all appends so far were stored by `now`. Records without a stamp never expire
    /// by age.
    pub fn stamp(&self, now: WallMs) {
        self.0.stamp(now);
    }

    /// Deletes whole segments from the front: those stored and due before `stored_before`, and the
    /// sealed ones that a [`SizeLimit`] of `max_bytes` deletes. Pinned and hidden records stay.
    /// Returns the number of records deleted.
    ///
    /// # Errors
    /// The disk's error; the next open removes leftover files. [`StorageError::Closed`]: the log
    /// has stopped or was closed, and nothing was deleted.
    pub async fn retain(
        &self,
        stored_before: Option<WallMs>,
        max_bytes: Option<u64>,
    ) -> Result<u64, StorageError> {
        self.0
            .retain(stored_before, max_bytes, narad_core::ids::Offset(u64::MAX))
            .await
    }

    /// Sets the retention by size, so that new segments are short enough for it.
    pub fn set_size_limit(&self, limit: Option<SizeLimit>) {
        self.0.state.borrow_mut().size_limit = limit;
    }

    /// The length of the first segment; 0 without one.
    pub fn first_segment_bytes(&self) -> u64 {
        let state = self.0.state.borrow();
        state.segments.first().map_or(0, |first| first.totals.len)
    }

    /// Whether the disk has too little room above its reserve for the largest group.
    pub async fn is_disk_full(&self) -> Result<bool, StorageError> {
        Ok(self.0.usable_bytes().await? < crate::limits::GROUP_BYTES as u64)
    }

    /// Deletes the records of the first segment without which the log still fills the limit, and
    /// compacts that segment. The log then starts inside it. Returns `None` if the segment is
    /// pinned.
    ///
    /// # Errors
    /// As [`Self::compact`]. The log's start may have advanced.
    pub async fn cut_to_limit(&self, limit: SizeLimit) -> Result<Option<Compacted>, StorageError> {
        self.0.cut_to_limit(limit).await
    }

    /// The records that [`Self::retain`] would delete if nothing were pinned. All above the
    /// frontier count as unread.
    pub fn expiring(&self, stored_before: Option<WallMs>, max_bytes: Option<u64>) -> Expiring {
        let state = self.0.state.borrow();
        let expired = state.expiring(stored_before, max_bytes, state.hwm());
        let end = expired
            .last()
            .map_or(state.meta.start(), |last| last.totals.end);
        Expiring {
            records: end.0.saturating_sub(state.meta.start().0),
            unread: end.0.saturating_sub(state.meta.frontier().0),
            not_due: 0,
            bytes: expired.iter().map(|segment| segment.totals.len).sum(),
        }
    }

    /// The segments that take no more appends, in offset order.
    pub fn sealed_segments(&self) -> Vec<SegmentId> {
        let state = self.0.state.borrow();
        state.sealed().iter().map(|segment| segment.id).collect()
    }

    /// Reads sealed segments at no more than `bytes_per_s` and checks their digests. A corrupt
    /// segment gets new totals: its damaged records count as missing, and a move copies it as it
    /// is. The future may be dropped at any time.
    ///
    /// # Errors
    /// The disk's error; [`StorageError::Closed`] when the log has been closed or has stopped
    /// meanwhile.
    pub async fn scrub(
        &self,
        sealed: &[SegmentId],
        bytes_per_s: u64,
    ) -> Result<ScrubReport, StorageError> {
        self.0.scrub(sealed, bytes_per_s).await
    }

    /// Scrubs one segment at full speed, sealing it first if it is active. Known damage is reported
    /// too. Unreadable blocks count as zeros, provided that the disk reads other blocks.
    ///
    /// # Errors
    /// As [`Self::scrub`].
    pub async fn recheck(&self, segment: SegmentId) -> Result<ScrubReport, StorageError> {
        self.0.recheck(segment).await
    }
}
