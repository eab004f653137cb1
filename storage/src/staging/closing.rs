//! Finishes and closes each segment once the copy has gone on to the next.
//!
//! A TiB has thousands of segments. Left to the end, their footers and syncs would take seconds, in
//! which a long tail grows. Their files and indexes could also exceed any limit.
//!
//! Closing runs in the background, and counts as one of the staging's writes. A checkpoint waits
//! for those before it names any bytes, and so for the syncs of closed segments too.

use super::Staging;
use crate::error::StorageError;
use narad_hooks::tasks;

impl Staging {
    /// Starts closing the segments that no write or checkpoint uses, but for the last `kept`.
    pub(super) fn close_all_but_last(&mut self, kept: usize) {
        let first_kept = self.segments.len().saturating_sub(kept);

        self.open_segments.retain(|id| {
            let Ok(index) = self.segments.binary_search_by_key(id, |s| s.id()) else {
                return false;
            };
            let segment = &mut self.segments[index];
            if index >= first_kept || segment.is_in_use() {
                return true;
            }

            self.pending.push_back(tasks::spawn(segment.close()));
            self.writes_started += 1;
            false
        });
    }

    /// Closes all segments but the last, which alone still grows at the source. No write or
    /// checkpoint may be in flight.
    pub(super) async fn close_sealed(&mut self) -> Result<(), StorageError> {
        self.close_all_but_last(1);
        self.wait_for_writes().await
    }

    /// Opens a closed segment again, because it is to be extended or cut after all.
    pub(super) async fn ensure_open(&mut self, index: usize) -> Result<(), StorageError> {
        if self.segments[index].file.is_some() {
            return Ok(());
        }

        // A truncation that is still in flight would cut the new bytes off.
        self.wait_for_writes().await?;

        let segment = &mut self.segments[index];
        let reopened = segment.reopen(&self.dir).await;
        self.failed |= reopened.is_err();
        reopened?;

        self.open_segments.insert(segment.id());
        Ok(())
    }
}
