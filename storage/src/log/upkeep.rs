//! What is done to a log beside appends and reads: retention, and reading segments again.

use super::Log;
use crate::error::StorageError;
use crate::store::scrub::ScrubReport;
use narad_core::ids::WallMs;
use narad_core::manifest::SegmentId;
use narad_core::retention::Expiring;

impl Log {
    /// Deletes the segments that lie wholly below `end`, the active one too. Returns how many records went.
    ///
    /// # Errors
    /// The disk's error.
    pub async fn delete_before(&self, end: narad_core::ids::Offset) -> Result<u64, StorageError> {
        let _kept = self.pin(end);
        self.0
            .seal_if(|_, active| active.id.base < end && active.totals.end <= end)
            .await;
        self.0.retain(None, Some(0)).await
    }

    /// Each segment's file with its durable length. Those bytes never change.
    #[must_use]
    pub fn durable_files(&self) -> Vec<(std::path::PathBuf, u64)> {
        self.0.durable_files(self.start())
    }

    /// Notes that everything appended so far was stored by `now`. What was never stamped is never too old.
    pub fn stamp(&self, now: WallMs) {
        self.0.stamp(now);
    }

    /// Deletes whole segments from the front: those that were stored before a time, and the oldest sealed ones while
    /// the log is larger than `max_bytes`. Pinned and hidden records stay. Returns how many offsets went.
    ///
    /// # Errors
    /// The disk's error; what is left over is removed at the next open. [`StorageError::Closed`]: the log has
    /// been closed or has stopped, and nothing was deleted.
    pub async fn retain(
        &self,
        stored_before: Option<WallMs>,
        max_bytes: Option<u64>,
    ) -> Result<u64, StorageError> {
        self.0.retain(stored_before, max_bytes).await
    }

    /// What [`Self::retain`] would delete once nothing is pinned.
    #[must_use]
    pub fn expiring(&self, stored_before: Option<WallMs>, max_bytes: Option<u64>) -> Expiring {
        let state = self.0.state.borrow();
        let going = state.expiring(stored_before, max_bytes, state.hwm());
        let end = going.last().map_or(state.start, |last| last.totals.end);
        let acked = state.acked.iter().map(|run| {
            run.to
                .min(end)
                .0
                .saturating_sub(run.from.max(state.frontier).0)
        });
        Expiring {
            records: end.0.saturating_sub(state.start.0),
            unread: end.0.saturating_sub(state.frontier.0) - acked.sum::<u64>(),
            bytes: going.iter().map(|segment| segment.totals.len).sum(),
        }
    }

    /// Reads every sealed segment once, at no more than `bytes_per_s`, and compares it with its digest. A
    /// segment that has decayed is described as it is from then on: its damaged records count as
    /// missing, and a move copies it as it is. May be dropped at any time.
    ///
    /// # Errors
    /// The disk's error; [`StorageError::Closed`] when the log has been closed or has stopped meanwhile.
    pub async fn scrub(&self, bytes_per_s: u64) -> Result<ScrubReport, StorageError> {
        self.0.scrub(bytes_per_s).await
    }

    /// The same for one segment, at full speed; the active one is sealed for it. Damage that was known is reported too.
    /// Blocks that the disk refuses, while it answers for others, count as zeros.
    ///
    /// # Errors
    /// As [`Self::scrub`].
    pub async fn recheck(&self, segment: SegmentId) -> Result<ScrubReport, StorageError> {
        self.0.recheck(segment).await
    }
}
