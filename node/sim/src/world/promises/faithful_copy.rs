//! P3: a partition's new copy has its source's records and high-watermark (HWM), and a move exposes
//! no record that was hidden.
//!
//! Consumers see only the records below the HWM. If a move lowered it, confirmed records would
//! vanish. If a move raised it, records would appear that were never confirmed.
//!
//! At each flip, the new copy is compared with the source's disk, and with what the source has
//! told. After a handoff, it must have exactly the HWM and the end that the source *captured* when
//! it froze. After a forced promotion, it must have the HWM that the promotion names, and no higher
//! one than the source. At each salvage after a completed move, no record may go into the WAL that
//! the new owner keeps hidden. `promotion.rs` and `rescue.rs` check further cases under this label.
//!
//! A violation reads "the new copy of p0 holds what its source does not", or "the new copy of p0
//! has HWM 2 and end 2, its source 3 and 3" if the target missed the last append before the freeze.

use crate::check::{Check, Violation, broken};
use crate::disk::{Copy, Record};
use crate::world::World;
use narad_core::ids::{Epoch, HandoffId};
use narad_core::meta::EpochEndCause;

impl World {
    /// A flip was just applied. A forced promotion has no `handoff`.
    pub(crate) fn check_flip(&mut self, p: usize, handoff: Option<HandoffId>) {
        if let Err(Violation { check, message }) = self.judge_flip(p, handoff) {
            self.violate(check, message);
        }
    }

    fn judge_flip(&self, p: usize, handoff: Option<HandoffId>) -> Result<(), Violation> {
        let Some(view) = self.view(p) else {
            return Ok(());
        };
        let Some(ended) = view.ended.last() else {
            return Ok(());
        };
        let Some(new) = self.copy_on_disk(&view.owner, p, view.epoch) else {
            let message = format!("p{p} flips to {}, which has no copy of it", view.owner);
            return broken(Check::P9, message);
        };

        if let Some(source) = self.copy_on_disk(&ended.owner, p, ended.epoch) {
            compare_records(p, new, source)?;
            if handoff.is_none() {
                compare_promoted_hwm(p, new, source)?;
            }
        }
        judge_hwm(p, new, ended.end)?;

        if let Some(handoff) = handoff {
            self.judge_moved_acks(p, new, handoff)?;
            self.compare_with_capture(p, new, handoff)?;
        }
        Ok(())
    }

    /// The new copy ends where the source did in its last answer to the freeze.
    fn compare_with_capture(
        &self,
        p: usize,
        new: &Copy,
        handoff: HandoffId,
    ) -> Result<(), Violation> {
        if let Some(capture) = self.ghost.captures.get(&handoff)
            && (capture.hwm.0 != new.hwm || capture.end().0 != new.end())
        {
            let message = format!(
                "the new copy of p{p} has HWM {} and end {}, its source {} and {}",
                new.hwm,
                new.end(),
                capture.hwm,
                capture.end()
            );
            return broken(Check::P3, message);
        }
        Ok(())
    }

    /// These records of an ended copy are about to go into the WAL.
    pub(crate) fn check_salvage(&mut self, p: usize, records: &[Record], epoch: Epoch) {
        let Some(view) = self.view(p) else { return };
        let Some(copy) = self.copy_on_disk(&view.owner, p, view.epoch) else {
            return;
        };

        let was_completed = view.ended.iter().any(|ended| {
            ended.epoch == epoch && matches!(ended.end, EpochEndCause::Completed { .. })
        });
        let exposed = copy
            .segments
            .iter()
            .find(|(at, record)| was_completed && *at >= copy.hwm && records.contains(record));
        if let Some((at, record)) = exposed {
            let message = format!("record {record} at {at} is hidden in the copy and salvaged");
            self.violate(Check::P3, message);
        }
    }
}

/// The source has each record of the new copy at the same offset, unless its retention has deleted
/// that offset since.
fn compare_records(p: usize, new: &Copy, source: &Copy) -> Result<(), Violation> {
    for (at, record) in new.segments.iter() {
        if at >= source.start && !source.segments.iter().any(|known| known == (at, record)) {
            let message = format!("the new copy of p{p} holds what its source does not");
            return broken(Check::P3, message);
        }
    }
    Ok(())
}

/// A promoted copy may lag behind its source, but must not show more.
fn compare_promoted_hwm(p: usize, new: &Copy, source: &Copy) -> Result<(), Violation> {
    let hwm = new.hwm;
    if hwm > source.hwm {
        let message = format!(
            "the promoted copy of p{p} has HWM {hwm}, its source {}",
            source.hwm
        );
        return broken(Check::P3, message);
    }
    Ok(())
}

/// The HWM lies within the copy. After a forced promotion it is the one in the metadata, from which
/// the old owner's salvage starts.
fn judge_hwm(p: usize, new: &Copy, cause: EpochEndCause) -> Result<(), Violation> {
    let hwm = new.hwm;
    let end = new.end();
    if hwm > end {
        let message = format!("the new copy of p{p} has HWM {hwm} beyond its end {end}");
        return broken(Check::P3, message);
    }

    if let EpochEndCause::Promoted { told_hwm } = cause
        && told_hwm.0 != hwm
    {
        let message = format!("the promoted copy of p{p} has HWM {hwm}, its report {told_hwm}");
        return broken(Check::P3, message);
    }
    Ok(())
}
