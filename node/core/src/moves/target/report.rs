//! What a move's target knows of its source's log, and the high-watermark that a forced promotion
//! may take from that.
//!
//! Invariants: every high-watermark from an answer of the source counts for the gate; one that a
//! followed stream has named never does.

use crate::ids::{MoveId, Offset};
use crate::manifest::{Manifest, SegmentState};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The partition's state from one answer of the source, and the high-watermarks that the target has
/// learnt since. It is saved with the staged copy.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SourcePartitionReport {
    /// The move that received the report (rule R12).
    pub move_id: MoveId,
    /// The source's manifest, without segments.
    pub manifest: Manifest,
    /// A higher one from an answer against which the staged bytes are not verified (rule R4).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    heard_hwm: Option<Offset>,
    /// A higher one that a followed stream has named behind its bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    named_hwm: Option<Offset>,
}

impl SourcePartitionReport {
    /// The report that this manifest gives.
    pub fn new(move_id: MoveId, manifest: &Manifest) -> Self {
        Self {
            move_id,
            manifest: Manifest {
                segments: Vec::new(),
                marks: manifest.marks.clone(),
                acked: manifest.acked.clone(),
                stored: manifest.stored.clone(),
                cursors: manifest.cursors.clone(),
                ..*manifest
            },
            heard_hwm: None,
            named_hwm: None,
        }
    }

    /// The offset that a copy must reach to be promoted.
    pub(super) fn gate(&self) -> Offset {
        self.heard_hwm.unwrap_or(self.manifest.hwm)
    }

    /// Notes the high-watermark of the source's latest answer.
    pub(super) fn on_source_hwm(&mut self, hwm: Offset) {
        self.heard_hwm = (hwm > self.manifest.hwm).then_some(hwm);
    }

    /// Notes a high-watermark that a stream has named.
    pub(super) fn follow_to(&mut self, hwm: Offset) {
        if hwm > self.manifest.hwm {
            self.named_hwm = self.named_hwm.max(Some(hwm));
        }
    }

    /// Keeps what the streams have named beyond this report, since they may be ahead of it.
    pub(super) fn keep_named_hwm(&mut self, earlier: &Self) {
        if let Some(hwm) = earlier.named_hwm {
            self.follow_to(hwm);
        }
    }

    /// The high-watermark of a promoted copy that ends at `staged_end`; `None` if it would lack
    /// records that the target has heard of.
    pub(super) fn promoted_hwm(&self, staged_end: Offset) -> Option<Offset> {
        // A crash may have taken followed bytes whose high-watermark was saved.
        let hwm = self.named_hwm.unwrap_or(self.manifest.hwm).min(staged_end);
        (hwm >= self.gate()).then_some(hwm)
    }

    /// What may be salvaged of staged records from `from` on: those that the source has shown to
    /// consumers, and has not reported as done.
    pub fn manifest_for_salvage(&self, from: Offset) -> Manifest {
        Manifest {
            start: self.manifest.start.max(from),
            hwm: self.named_hwm.unwrap_or(self.manifest.hwm),
            ..self.manifest.clone()
        }
    }

    /// The end state of a promoted copy. The storage adds the marks of the frames below `hwm`.
    pub(super) fn capture_for_promotion(&self, staged: &[SegmentState], hwm: Offset) -> Manifest {
        let reported = &self.manifest;
        let mut capture = Manifest {
            segments: staged.to_vec(),
            hwm,
            ..reported.clone()
        };
        capture.segments.retain(|segment| segment.durable_len > 0);

        // The source has said nothing about the records above `hwm`, so they stay hidden.
        let end = capture.end();
        capture.fence = (end > hwm).then_some((hwm, end));

        // Retention would take records that came after the report for as old as the report's.
        let has_grown = |segment: &&SegmentState| segment.end > reported.hwm;
        let first_grown = staged.iter().find(has_grown);
        capture
            .stored
            .retain(|(id, _)| first_grown.is_none_or(|grown| *id < grown.id));

        for cursor in &mut capture.cursors {
            *cursor = cursor.truncated_to(hwm);
        }
        capture
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, WallMs};
    use crate::manifest::SegmentId;
    use alloc::vec;

    fn report(hwm: u64) -> SourcePartitionReport {
        let manifest = Manifest {
            hwm: Offset(hwm),
            ..Manifest::default()
        };
        SourcePartitionReport::new(MoveId(1), &manifest)
    }

    fn segment(base: u64, end: u64) -> SegmentState {
        SegmentState {
            id: SegmentId {
                base: Offset(base),
                epoch: Epoch(1),
            },
            durable_len: 512,
            digest: 0,
            end: Offset(end),
            sealed: false,
        }
    }

    #[test]
    fn a_named_hwm_raises_the_promoted_one_and_never_the_gate() {
        let mut report = report(100);
        report.follow_to(Offset(130));
        report.follow_to(Offset(120));

        let promoted = [99, 100, 125, 140].map(|end| report.promoted_hwm(Offset(end)));
        let expected = [None, Some(100), Some(125), Some(130)];
        assert_eq!(promoted, expected.map(|hwm| hwm.map(Offset)));
    }

    #[test]
    fn a_heard_hwm_raises_the_gate_and_never_the_promoted_one() {
        let mut report = report(100);
        report.on_source_hwm(Offset(120));
        assert_eq!(report.promoted_hwm(Offset(130)), None);

        report.follow_to(Offset(125));
        assert_eq!(report.promoted_hwm(Offset(130)), Some(Offset(125)));
    }

    #[test]
    fn a_segment_that_has_grown_since_the_report_loses_its_store_time() {
        let staged = [segment(0, 50), segment(50, 130)];
        let mut report = report(100);
        report.manifest.stored = staged.iter().map(|s| (s.id, WallMs(7))).collect();

        let capture = report.capture_for_promotion(&staged, Offset(130));
        assert_eq!(capture.stored, vec![(staged[0].id, WallMs(7))]);
        assert_eq!(capture.fence, None);
    }
}
