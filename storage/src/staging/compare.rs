//! Checks a staged copy against the source's capture, and derives the final segment list.
//!
//! The capture is the manifest of the frozen source. The checksums of frames show that each staged
//! frame is intact, but not that the copy has all the source's frames and no others. So the lengths
//! and digests of all segments must match too. The source deletes its copy after the move, so a
//! difference that goes unnoticed here is permanent.
//!
//! This code runs during the freeze, and a partition can have thousands of segments. It does no
//! I/O, and pairs the segments by position, since both sides list them in offset order. Segments
//! without bytes are ignored on both sides, because there is nothing to copy for them.

use super::Staging;
use super::segment::StagedSegment;
use crate::error::StageError;
use crate::format::list::{ListEntry, Totals};
use crate::store::age::JUST_STORED;
use narad_core::ids::{Offset, WallMs};
use narad_core::manifest::{Manifest, SegmentId, SegmentState};

impl Staging {
    /// Fails unless the staged and the captured segments have the same ids, lengths and digests.
    /// The error names the first difference.
    pub(super) fn compare(&self, capture: &Manifest) -> Result<(), StageError> {
        let differs = |id: SegmentId, how: &str| {
            self.mismatch(format!("segment {} of epoch {}{how}", id.base, id.epoch))
        };
        let not_staged = |id| differs(id, " is not staged");
        let not_captured = |id| differs(id, " is staged but not captured");

        let mut staged_segments = self.nonempty_segments().map(StagedSegment::state);
        for captured in captured_segments(capture) {
            let Some(staged) = staged_segments.next() else {
                return Err(not_staged(captured.id));
            };

            // All earlier segments have matched, so the lower of two ids has no counterpart.
            if captured.id < staged.id {
                return Err(not_staged(captured.id));
            }
            if staged.id < captured.id {
                return Err(not_captured(staged.id));
            }

            if staged.durable_len != captured.durable_len || staged.digest != captured.digest {
                let how = format!(
                    ": {} bytes with digest {:08x} staged, {} with {:08x} captured",
                    staged.durable_len, staged.digest, captured.durable_len, captured.digest
                );
                return Err(differs(staged.id, &how));
            }
        }

        if let Some(surplus) = staged_segments.next() {
            return Err(not_captured(surplus.id));
        }
        Ok(())
    }

    /// The entries of the final segment list: one for each segment that covers any offset.
    ///
    /// [`Self::compare`] must have succeeded. A forced promotion may have dropped segments since,
    /// but only at the end, so the remaining segments still pair up by position.
    pub(super) fn entries(&self, capture: &Manifest) -> Result<Vec<ListEntry>, StageError> {
        let mut entries: Vec<ListEntry> = Vec::with_capacity(self.segments.len());

        for (staged, captured) in self.nonempty_segments().zip(captured_segments(capture)) {
            let id = staged.id();
            assert!(id == captured.id, "they were compared");
            let totals = self.final_totals(staged, captured.end)?;

            // Overlapping segments would give one offset to two records.
            if let Some(previous) = entries.last()
                && previous.totals.end > id.base
            {
                return Err(self.mismatch(format!("segments overlap at offset {}", id.base)));
            }
            if totals.end == id.base {
                continue;
            }

            entries.push(ListEntry {
                id,
                totals,
                // The new owner appends to a new segment of its own epoch. Recovery also trusts a
                // sealed entry without a scan, so opening the log reads no segment.
                active: false,
                stored: store_time(capture, id, totals.end),
            });
        }
        Ok(entries)
    }

    /// The totals of a staged segment that, according to the source, ends at offset `end`.
    fn final_totals(&self, staged: &StagedSegment, end: Offset) -> Result<Totals, StageError> {
        let scanned = staged.scanner.totals();
        if end < scanned.end {
            return Err(self.mismatch(format!(
                "segment {} ends at {}, captured is {end}",
                staged.id().base,
                scanned.end
            )));
        }

        // The source's end is higher if it has lost the segment's last records, which a scan cannot
        // detect. Keep that end, so that the offsets count as missing and are never used again.
        let missing = scanned.missing + (end.0 - scanned.end.0);
        Ok(Totals {
            end,
            missing: self.lost_records(staged.id(), missing),
            ..scanned
        })
    }

    fn nonempty_segments(&self) -> impl Iterator<Item = &StagedSegment> {
        self.segments.iter().filter(|segment| segment.len() > 0)
    }

    const fn mismatch(&self, what: String) -> StageError {
        StageError::Mismatch {
            key: self.key,
            what,
        }
    }
}

/// The segments of the capture that have any bytes.
fn captured_segments(capture: &Manifest) -> impl Iterator<Item = &SegmentState> {
    capture
        .segments
        .iter()
        .filter(|segment| segment.durable_len > 0)
}

/// The time from which retention counts the age of a segment that ends at offset `end`. The
/// source's time is kept where possible, so that a move does not extend retention.
fn store_time(capture: &Manifest, id: SegmentId, end: Offset) -> WallMs {
    // In a forced promotion, records above the high-watermark can be newer than the source's last
    // report. With the reported time, retention would delete them too early.
    if end > capture.hwm {
        return JUST_STORED;
    }

    let Ok(index) = capture.stored.binary_search_by_key(&id, |(id, _)| *id) else {
        return JUST_STORED;
    };
    let (_, time) = capture.stored[index];
    time
}
