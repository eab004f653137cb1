//! Counts the records that damage has destroyed in a compacted segment, where most offsets have no
//! record.
//!
//! Invariants: a segment's losses add up to the records that it was written with, less those that
//! can be read. A segment is scanned once for each new damage. If it cannot be scanned, every
//! offset of a damaged frame counts.

use super::Store;
use super::scanning::scan_file;
use crate::format::list::Totals;
use crate::limits::MAX_HOLES;
use crate::scan::{Hole, ScanEvent};
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;

/// Damaged frames of a compacted segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The offsets that the frames cover.
    offsets: OffsetRange,
    /// The records that the frames held.
    records: u64,
}

impl Loss {
    /// The number of offsets that this loss shares with a range.
    pub(super) fn overlap(&self, range: OffsetRange) -> u64 {
        let from = self.offsets.from.max(range.from);
        let to = self.offsets.to.min(range.to);
        to.0.saturating_sub(from.0)
    }

    /// The number of offsets in a range that certainly had no record.
    pub(super) fn removed_within(&self, range: OffsetRange) -> u64 {
        self.overlap(range).saturating_sub(self.records)
    }
}

/// The losses of a segment that was written with the totals `known`, from the holes and totals of a
/// scan.
fn losses_of(holes: &[Hole], known: &Totals, found: &Totals) -> Vec<Loss> {
    let missing_after = holes.iter().skip(1).map(|next| next.before.missing);
    let inner_holes = holes.iter().zip(missing_after.chain([found.missing]));
    let inner_holes = inner_holes.filter_map(|(hole, missing_behind)| {
        Some((hole.from, hole.until?, missing_behind - hole.before.missing))
    });
    let tail = (
        found.end,
        known.end,
        known.end.0.saturating_sub(found.end.0),
    );

    let mut losses: Vec<Loss> = inner_holes
        .chain([tail])
        .filter(|(from, to, _)| from < to)
        .map(|(from, to, records)| Loss {
            offsets: OffsetRange { from, to },
            records,
        })
        .collect();

    // An intact header tells its frame's records. The other holes count offsets so far, and share
    // the rest.
    let counts_offsets = |loss: &Loss| loss.records >= loss.overlap(loss.offsets);
    let sum = |of_offsets: bool| -> u64 {
        let matching = losses
            .iter()
            .filter(|loss| counts_offsets(loss) == of_offsets);
        matching.map(|loss| loss.records).sum()
    };

    let mut offsets_left = sum(true);
    let exact_records = sum(false);
    let mut records_left = known.lost_records(found).saturating_sub(exact_records);
    for loss in losses.iter_mut().filter(|loss| counts_offsets(loss)) {
        let share =
            (u128::from(records_left) * u128::from(loss.records) / u128::from(offsets_left)) as u64;
        offsets_left -= loss.records;
        records_left -= share;
        loss.records = share;
    }
    losses
}

impl Store {
    /// The losses of a segment, which explain at least so many `skipped` offsets of a range.
    pub(super) async fn losses(
        &self,
        id: SegmentId,
        totals: Totals,
        range: OffsetRange,
        skipped: u64,
    ) -> Option<Vec<Loss>> {
        let overlap =
            |losses: &Vec<Loss>| losses.iter().map(|loss| loss.overlap(range)).sum::<u64>();
        let known = self.state.borrow().losses.get(&id).cloned();
        let losses = match known {
            Some(known) if known.as_ref().is_none_or(|known| overlap(known) == skipped) => known,
            _ => self.scan_losses(id, totals).await,
        };
        let losses = losses.filter(|losses| overlap(losses) == skipped);
        if !self.is_gone(id) {
            self.state.borrow_mut().losses.insert(id, losses.clone());
        }
        losses
    }

    async fn scan_losses(&self, id: SegmentId, totals: Totals) -> Option<Vec<Loss>> {
        let file = self.readable_segment_file(id).await.ok()??;
        let mut holes = Vec::new();
        let mut sink = |event| match event {
            ScanEvent::Hole(hole) if holes.len() < MAX_HOLES => holes.push(hole),
            _ => {}
        };
        let scan = scan_file(
            &file,
            self.ident(id),
            Totals::empty(id.base),
            totals.len,
            &mut sink,
        );
        let (scanner, bytes) = scan.await.ok()?;
        self.state.borrow_mut().work.read_bytes += bytes;
        (holes.len() < MAX_HOLES).then(|| losses_of(&holes, &totals, scanner.edge()))
    }
}
