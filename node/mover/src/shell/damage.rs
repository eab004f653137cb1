//! Handles segments that do not match the source's manifest on arrival.
//!
//! The cause is the network or the source's disk, so the source is asked to reread the segment,
//! outside any freeze. Damage that the source confirms is accepted; all other bytes are copied
//! again.
//!
//! Invariants: no damaged frame is staged unless the source has declared it.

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
/// After this many interrupted downloads in a row, despite backoff, a segment range is suspected to
/// be unreadable.
const BREAKS_UNTIL_SUSPECT: u32 = 8;

#[derive(Default)]
pub(crate) struct SegmentDamageTracker {
    /// The segments of the source's latest manifest.
    described: Vec<SegmentState>,
    suspects: BTreeSet<SegmentId>,
    /// The segment and position of the last interrupted download, and how often in a row it has
    /// failed there.
    last_break: Option<((SegmentId, u64), u32)>,
    declared: BTreeMap<SegmentId, SegmentDamageReport>,
}

impl SegmentDamageTracker {
    pub(super) fn set_source_manifest(&mut self, manifest: &Manifest) {
        self.described.clone_from(&manifest.segments);
    }

    pub(super) fn record_copy_failure(&mut self, error: &SegmentCopyError) {
        match error {
            SegmentCopyError::Stage(StageError::BadBytes { segment, .. }) => {
                self.suspects.extend([*segment])
            }
            SegmentCopyError::Bulk(BulkError::Interrupted { request, .. }) => {
                let place = (request.segment, request.from);
                let times = 1 + self
                    .last_break
                    .filter(|(last, _)| *last == place)
                    .map_or(0, |(_, times)| times);
                self.last_break = Some((place, times % BREAKS_UNTIL_SUSPECT));
                self.suspects
                    .extend((times == BREAKS_UNTIL_SUSPECT).then_some(request.segment));
            }
            _ => {}
        }
    }

    pub(super) fn declare_damage_to_staging(&self, staging: &mut StagedCopy) {
        for (segment, found) in &self.declared {
            staging.declare_damage(*segment, &found.damaged, found.lost_records());
        }
    }

    /// Marks completely copied segments that differ from the manifest, and returns whether any
    /// segment needs a recheck. Damage in a header, in padding or in the last frame shows only
    /// here.
    pub(super) fn mark_mismatched_segments(&mut self, staged: &[SegmentState]) -> bool {
        for (here, there) in pair_segments(staged, &self.described) {
            if let Some(there) = there
                && there.durable_len == here.durable_len
                && (there.digest != here.digest
                    || (here.end < there.end && !self.declared.contains_key(&here.id)))
            {
                self.suspects.insert(here.id);
            }
        }
        !self.suspects.is_empty()
    }

    /// The number of lost records, and a description of where they were.
    pub(crate) fn lost_records_summary(&self) -> (u64, String) {
        let records = self
            .declared
            .values()
            .map(SegmentDamageReport::lost_records)
            .fold(0, u64::saturating_add);
        let mut all = self
            .declared
            .iter()
            .filter_map(|(segment, found)| found.describe_damage(*segment));
        let mut named: Vec<String> = all.by_ref().take(LISTED_SEGMENTS_MAX).collect();
        if let more @ 1.. = all.count() {
            named.push(format!(
                "and {}",
                count_with_noun(more, "more segment", "more segments")
            ));
        }
        (records, named.join("; "))
    }
}

impl InboundMoveDriver {
    /// Asks the source to reread the suspect segments. Returns whether there were any, in which
    /// case the manifest may have changed.
    pub(super) async fn recheck_suspect_segments(&self) -> Result<bool, MoveSourceCallError> {
        let suspects = self.damage.borrow().suspects.clone();
        for segment in &suspects {
            let mut found = self.source.recheck_segment(*segment).await?;
            if let Some(damage) = found.describe_damage(*segment) {
                tracing::error!(key = %self.key, records = found.lost_records(), damage, "the source's disk has damaged a segment; it is taken as it is");
            }
            let mut damage = self.damage.borrow_mut();
            damage.suspects.remove(segment);
            let known = damage.declared.entry(*segment).or_default();
            self.mover
                .ctx
                .metrics
                .arrived_damaged_records
                .inc_by(found.lost_records().saturating_sub(known.lost_records()));
            found.changed |= known.changed;
            *known = found;
        }
        Ok(!suspects.is_empty())
    }
}
