//! Tells damage in transit from damage on the source's disk.
//!
//! When a segment fails verification, the target cannot see the cause. If it always accepted the
//! bytes, a network error would destroy records that are intact at the source. If it always copied
//! the bytes again, one bad sector would keep the partition on a failing disk for ever.
//!
//! The target therefore marks the segment as a *suspect* and fails the copy. When it reopens the
//! copy session, it asks the source to reread each suspect from disk. That is never done inside a
//! freeze, because reading a whole segment is slow. The staging accepts a damaged frame only if the
//! source has *declared* the damage in its response.
//!
//! ```text
//!  a frame fails its check ------+                          +--> intact: copy the bytes again
//!  the digest or the end differs +--> suspect --> recheck --+
//!  a download keeps breaking ----+                          +--> damaged: declare the damage,
//!                                                                and accept it in the next pass
//! ```

use super::InboundMoveDriver;
use crate::receive::SegmentCopyError;
use crate::source::MoveSourceCallError;
use crate::staged_copy::StagedCopy;
use narad_base::messages::SegmentDamageReport;
use narad_core::manifest::{Manifest, SegmentId, SegmentState, pair_segments};
use narad_core::plural::count_with_noun;
use narad_storage::StageError;
use narad_wire::bulk::BulkError;
use std::collections::{BTreeMap, BTreeSet};

/// Most damaged segments listed in a move's view. The log lists all of them.
const LISTED_SEGMENTS_MAX: usize = 8;
/// A segment becomes a suspect after this many consecutive interruptions at the same position.
const MAX_INTERRUPTIONS: u32 = 8;

/// The position at which a download request begins.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RequestPosition {
    segment: SegmentId,
    byte: u64,
}

/// The suspected and the declared damage of one move.
#[derive(Default)]
pub(crate) struct SegmentDamageTracker {
    /// The segments of the manifest that the copy works towards.
    source_segments: Vec<SegmentState>,
    /// The segments that the source has yet to reread.
    suspects: BTreeSet<SegmentId>,
    /// The position of the last request that was interrupted.
    interrupted_at: Option<RequestPosition>,
    /// The number of consecutive interruptions at that position.
    interruptions: u32,
    /// What the source found in each segment that it has reread, which may be no damage at all.
    declared: BTreeMap<SegmentId, SegmentDamageReport>,
}

impl SegmentDamageTracker {
    pub(super) fn set_source_manifest(&mut self, manifest: &Manifest) {
        self.source_segments.clone_from(&manifest.segments);
    }

    /// Marks a segment as a suspect if the source's disk may have caused this failure.
    pub(super) fn record_copy_failure(&mut self, error: &SegmentCopyError) {
        match error {
            SegmentCopyError::Stage(StageError::BadBytes { segment, .. }) => {
                self.suspects.insert(*segment);
            }
            SegmentCopyError::Bulk(BulkError::Interrupted { request, .. }) => {
                let position = RequestPosition {
                    segment: request.segment,
                    byte: request.from,
                };
                if self.interrupted_at != Some(position) {
                    self.interrupted_at = Some(position);
                    self.interruptions = 0;
                }
                self.interruptions += 1;

                // Repeated failures at one position suggest a bad sector rather than a bad link.
                if self.interruptions == MAX_INTERRUPTIONS {
                    self.suspects.insert(request.segment);
                    self.interruptions = 0;
                }
            }
            _ => {}
        }
    }

    /// Tells the staging which damage to accept. This is repeated before each copy, because the
    /// staging may have been reopened since the last one.
    pub(super) fn declare_damage_to_staging(&self, staging: &mut StagedCopy) {
        for (segment, report) in &self.declared {
            staging.declare_damage(*segment, &report.damaged, report.lost_records());
        }
    }

    /// Marks completely copied segments that differ from the manifest, and returns whether any
    /// segment needs a recheck. The check of arriving frames misses damage in a header, in padding
    /// or in the last frame, so such damage shows only here.
    pub(super) fn mark_mismatched_segments(&mut self, staged_segments: &[SegmentState]) -> bool {
        for (staged, source) in pair_segments(staged_segments, &self.source_segments) {
            let Some(source) = source else {
                continue;
            };
            // Digests over different lengths differ even if the copy is sound.
            if source.durable_len != staged.durable_len {
                continue;
            }

            // All bytes have arrived, so a lower end offset means that the last records are
            // unreadable. Once the source has reread the segment, that is no longer a reason for
            // suspicion. Otherwise the same segment would fail every pass.
            let lacks_records = staged.end < source.end && !self.declared.contains_key(&staged.id);
            if source.digest != staged.digest || lacks_records {
                self.suspects.insert(staged.id);
            }
        }

        !self.suspects.is_empty()
    }

    pub(super) fn has_any(&self) -> bool {
        let mut reports = self.declared.values();
        !self.suspects.is_empty() || reports.any(|report| !report.damaged.is_empty())
    }

    /// The number of lost records, and a description of where they were.
    pub(crate) fn lost_records_summary(&self) -> (u64, String) {
        let records = self
            .declared
            .values()
            .map(SegmentDamageReport::lost_records)
            .fold(0, u64::saturating_add);

        let mut descriptions = self
            .declared
            .iter()
            .filter_map(|(segment, report)| report.describe_damage(*segment));
        let mut listed: Vec<String> = descriptions.by_ref().take(LISTED_SEGMENTS_MAX).collect();
        let unlisted = descriptions.count();
        if unlisted > 0 {
            let more = count_with_noun(unlisted, "more segment", "more segments");
            listed.push(format!("and {more}"));
        }

        (records, listed.join("; "))
    }
}

impl InboundMoveDriver {
    /// Asks the source to reread the suspect segments. Returns whether there were any, in which
    /// case the manifest may have changed.
    pub(super) async fn recheck_suspect_segments(&self) -> Result<bool, MoveSourceCallError> {
        // The set is cloned, so that no borrow is held across the calls. A suspect is removed only
        // after its response has arrived, so a failed call is repeated with the next session.
        let suspects = self.damage.borrow().suspects.clone();
        for segment in &suspects {
            let mut report = self.source.recheck_segment(*segment).await?;
            self.mover.ctx.metrics.suspect_segments.inc();
            if let Some(damage) = report.describe_damage(*segment) {
                tracing::error!(
                    key = %self.key, records = report.lost_records(), damage,
                    "a segment of the source failed its integrity check; it is copied with its \
                     damage. Check the source's disk, unless the damage came with an earlier move"
                );
            }

            let mut damage = self.damage.borrow_mut();
            damage.suspects.remove(segment);

            // A segment can be reread several times, but each lost record is counted only once.
            let known = damage.declared.entry(*segment).or_default();
            self.mover
                .ctx
                .metrics
                .arrived_damaged_records
                .inc_by(report.lost_records().saturating_sub(known.lost_records()));

            // A later recheck finds no further change, and must not erase the earlier finding.
            report.changed |= known.changed;
            *known = report;
        }

        Ok(!suspects.is_empty())
    }
}
