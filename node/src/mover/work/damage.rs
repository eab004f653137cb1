//! Segments that arrive otherwise than their source describes them.
//!
//! The wire may have done it, or the source's disk. So the source is asked to read its disk again, outside any freeze;
//! what it finds there is taken, and everything else is copied again.
//!
//! What this file keeps true: no damaged frame is staged unless the source has declared it.

use super::Work;
use crate::messages::Rechecked;
use crate::mover::receive::CopyError;
use crate::mover::source::CallError;
use narad_core::manifest::{Manifest, SegmentId, SegmentState};
use narad_storage::{StageError, Staging};
use narad_wire::bulk::BulkError;
use std::collections::{BTreeMap, BTreeSet};

/// Segments that a move's view names; the logs name all.
const NAMED_MAX: usize = 8;
/// A range that breaks off so often in a row, with growing pauses, may hold blocks that its disk cannot read.
const BREAKS: u32 = 8;

#[derive(Default)]
pub(in crate::mover) struct Damage {
    /// As the source told them last.
    described: Vec<SegmentState>,
    suspects: BTreeSet<SegmentId>,
    /// Segment and position of the range that broke off last, and how often in a row.
    broke_off: Option<((SegmentId, u64), u32)>,
    declared: BTreeMap<SegmentId, Rechecked>,
}

impl Damage {
    pub(super) fn told(&mut self, manifest: &Manifest) {
        self.described.clone_from(&manifest.segments);
    }

    pub(super) fn copy_failed(&mut self, error: &CopyError) {
        match error {
            CopyError::Stage(StageError::BadBytes { segment, .. }) => {
                self.suspects.extend([*segment])
            }
            CopyError::Bulk(BulkError::Interrupted { request, .. }) => {
                let place = (request.segment, request.from);
                let times = 1 + self
                    .broke_off
                    .filter(|(last, _)| *last == place)
                    .map_or(0, |(_, times)| times);
                self.broke_off = Some((place, times % BREAKS));
                self.suspects
                    .extend((times == BREAKS).then_some(request.segment));
            }
            _ => {}
        }
    }

    pub(super) fn declare_to(&self, staging: &mut Staging) {
        for (segment, found) in &self.declared {
            staging.declare(*segment, &found.damaged);
        }
    }

    /// Whether a segment that is whole has to be asked about. Damage in a header, in padding or in the last frame
    /// shows only here.
    pub(super) fn finds_suspects(&mut self, staged: &[SegmentState]) -> bool {
        for here in staged {
            let at = self
                .described
                .binary_search_by_key(&here.id, |there| there.id);
            if let Ok(there) = at.map(|at| self.described[at])
                && there.durable_len == here.durable_len
                && (there.digest != here.digest
                    || (here.end < there.end && !self.declared.contains_key(&here.id)))
            {
                self.suspects.insert(here.id);
            }
        }
        !self.suspects.is_empty()
    }

    /// Records that are lost, and where.
    pub(in crate::mover) fn summary(&self) -> (u64, String) {
        let records = self
            .declared
            .values()
            .map(Rechecked::records)
            .fold(0, u64::saturating_add);
        let mut all = self
            .declared
            .iter()
            .filter_map(|(segment, found)| found.named(*segment));
        let mut named: Vec<String> = all.by_ref().take(NAMED_MAX).collect();
        if let more @ 1.. = all.count() {
            named.push(format!("and {more} more segments"));
        }
        (records, named.join("; "))
    }
}

impl Work {
    /// Has the source read the suspects again; whether there were any, so that it may describe them otherwise now.
    pub(super) async fn recheck_suspects(&self) -> Result<bool, CallError> {
        let suspects = self.damage.borrow().suspects.clone();
        for segment in &suspects {
            let mut found = self.source.recheck(*segment).await?;
            if let Some(damage) = found.named(*segment) {
                tracing::error!(key = %self.key, records = found.records(), damage, "the source's disk has damaged a segment; it is taken as it is");
            }
            let mut damage = self.damage.borrow_mut();
            damage.suspects.remove(segment);
            let known = damage.declared.entry(*segment).or_default();
            self.mover
                .ctx
                .metrics
                .arrived_damaged_records
                .inc_by(found.records().saturating_sub(known.records()));
            found.changed |= known.changed;
            *known = found;
        }
        Ok(!suspects.is_empty())
    }
}
