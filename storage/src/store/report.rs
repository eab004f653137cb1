//! What the recovery of a log has found.

use super::missing::MissingSegment;
use crate::limits::MAX_HOLES;
use narad_core::ids::Offset;
use narad_core::manifest::SegmentId;

/// Damage found by recovery or a scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The segment.
    pub segment: SegmentId,
    /// The position in the segment's file.
    pub at: u64,
    /// First offset that is not readable.
    pub from: Offset,
    /// The offset at which records resume.
    pub until: Offset,
}

/// A torn tail that recovery removed: records that were never acked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The segment.
    pub segment: SegmentId,
    /// The position from which the file was cleared.
    pub at: u64,
    /// Offset of the next record.
    pub end: Offset,
}

/// The findings and repairs of a log's recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Segments of the log.
    pub segments: usize,
    /// The segments that were scanned instead of trusted from the list.
    pub scanned_segments: usize,
    /// Bytes read from segments.
    pub bytes_read: u64,
    /// A torn tail that was removed.
    pub cut: Option<Cut>,
    /// Damage found; it stays, and reads skip it.
    pub damage: Vec<Damage>,
    /// The segment files of a WAL that were found missing.
    pub missing: Vec<MissingSegment>,
    /// Other differences from a clean close, as text for operators.
    pub notes: Vec<String>,
}

impl RecoveryReport {
    pub(crate) fn note(&mut self, text: String) {
        if self.notes.len() < MAX_HOLES {
            self.notes.push(text);
        }
    }
}
