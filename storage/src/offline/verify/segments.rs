//! Checks the segment files of one log against what its small files say.
//!
//! The files of a log are written one after the other, so after a crash they need not agree. None
//! of these states has lost a record, and none is damage:
//!
//! | state | left by a crash |
//! | --- | --- |
//! | a torn tail, or a new segment without its header | during an append |
//! | a whole or torn footer behind a segment that is not listed as sealed | before the list |
//! | segments below the start, with gaps between them | during retention |
//! | segments that a compacted one replaces | during a compaction |
//! | a WAL's segment that the list has dropped | during its deletion |
//! | anything beyond the saved progress of a copy | during a move |
//!
//! `store` in `tests/common/power.rs` verifies every image of the tests of power cuts.

use super::LogReport;
use crate::error::StorageError;
use crate::format::list::{ListEntry, Totals};
use crate::format::segment::{Owner, SegmentIdent, file_name};
use crate::limits::SEGMENT_HEADER_BYTES;
use crate::offline::scan;
use crate::scan::{FrameScanner, Hole, ScanEvent, torn_tail};
use narad_core::ids::Offset;
use narad_core::manifest::SegmentId;
use narad_core::plural::count_with_noun;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// What a log's segments must hold.
pub(super) struct Expected<'a> {
    pub(super) dir: &'a Path,
    pub(super) owner: Owner,
    /// The entries of the list, or the saved progress of a copy in progress.
    pub(super) entries: Vec<ListEntry>,
    /// See [`crate::format::list::SegmentList::wal_end`].
    pub(super) wal_end: Offset,
    /// No record below this offset is needed.
    pub(super) start: Offset,
    pub(super) durable_end: Offset,
    /// A move copies whatever this directory lacks.
    pub(super) is_in_progress: bool,
}

/// The result of scanning one segment.
struct Scanned {
    id: SegmentId,
    scanner: FrameScanner,
    holes: Vec<Hole>,
    /// The highest durable end that any file or frame names.
    durable: Offset,
}

/// Whether one of the compacted segments, each with its end, has taken this one's place.
fn is_replaced(id: SegmentId, compacted: &[(SegmentId, Offset)]) -> bool {
    compacted.iter().any(|(by, end)| by.replaces(*end, id))
}

impl Expected<'_> {
    /// Checks the segment files `ids`, which are in order, and that none is missing.
    pub(super) fn verify_segments(
        &self,
        ids: &[SegmentId],
        report: &mut LogReport,
    ) -> Result<(), StorageError> {
        let mut compacted = Vec::new();
        let mut newest = None;

        for (index, &id) in ids.iter().enumerate() {
            let next = ids.get(index + 1);
            if next.is_some_and(|next| next.replaces(next.base, id)) || is_replaced(id, &compacted)
            {
                report.notes.push(format!(
                    "{}: replaced by a compacted segment; the next start deletes it",
                    file_name(id)
                ));
                continue;
            }
            if self.is_in_progress && !self.is_copied(id)? {
                continue;
            }

            let end = self.verify_segment(id, next.map(|next| next.base), report)?;
            compacted.extend(id.is_compacted().then_some((id, end)));
            newest = Some(id);
        }
        if self.is_in_progress {
            return Ok(());
        }

        let gone = Vec::from_iter(self.entries.iter().filter(|entry| {
            !ids.contains(&entry.id)
                && entry.totals.end.0 > report.start
                && !is_replaced(entry.id, &compacted)
        }));
        let compacted_offsets = report_gone_files(&gone, ids.first(), report);
        self.verify_end(newest, &gone, report);

        // Offsets that a compaction had left out are no loss.
        report.missing = report.missing.saturating_sub(compacted_offsets);
        Ok(())
    }

    const fn is_wal(&self) -> bool {
        matches!(self.owner, Owner::Wal(_))
    }

    fn entry(&self, id: SegmentId) -> Option<&ListEntry> {
        self.entries.iter().find(|entry| entry.id == id)
    }

    fn was_being_deleted(&self, id: SegmentId) -> bool {
        id.base < self.wal_end && self.entry(id).is_none()
    }

    /// Whether the segment is known to have taken its last append.
    fn is_sealed(&self, id: SegmentId) -> bool {
        self.entry(id).is_some_and(|entry| !entry.active)
            || id.is_compacted()
            || self.was_being_deleted(id)
    }

    fn file_len(&self, id: SegmentId) -> Result<u64, StorageError> {
        let path = self.dir.join(file_name(id));
        let file = path.metadata();
        Ok(file
            .map_err(|e| StorageError::io("look at", &path, e))?
            .len())
    }

    /// Whether a move that resumes would keep this file. It copies any other again.
    fn is_copied(&self, id: SegmentId) -> Result<bool, StorageError> {
        let len = self.file_len(id)?;
        Ok(self.entry(id).is_some_and(|entry| entry.totals.len <= len))
    }

    /// Checks that the log reaches the end that its meta file has.
    fn verify_end(&self, newest: Option<SegmentId>, gone: &[&ListEntry], report: &mut LogReport) {
        let durable_end = self.durable_end;
        if self.is_wal() {
            // Delivered entries are deleted with their segments.
            report.end = report.end.max(report.frontier);

            // Segments after a sealed one may have been deleted too, and sequences are skipped
            // after a torn tail.
            if newest.is_some_and(|id| self.is_sealed(id) && gone.iter().all(|gone| gone.id < id)) {
                report.end = report.end.max(durable_end.0);
            }
        }

        if report.end < durable_end.0 {
            report.missing = report.missing.saturating_add(durable_end.0 - report.end);
            report.problems.push(format!(
                "offsets {} to {durable_end} are missing at the end",
                report.end
            ));
            report.end = durable_end.0;
        }
    }

    /// Checks one file, whose successor begins at `next`. Returns the segment's end.
    fn verify_segment(
        &self,
        id: SegmentId,
        next: Option<Offset>,
        report: &mut LogReport,
    ) -> Result<Offset, StorageError> {
        let name = file_name(id);
        let len = self.file_len(id)?;
        let sealed_entry = self.entry(id).filter(|entry| !entry.active);
        let scan_end = sealed_entry.map_or(len, |entry| entry.totals.len.min(len));

        let scanned = self.scan(id, scan_end, report)?;
        self.verify_header(&scanned, report)?;
        let mut totals = self.verify_holes(&scanned, next, report);

        if let Some(entry) = sealed_entry {
            verify_digest(&scanned, entry, len, report);
            totals.missing = entry.totals.lost_records(&totals);
            if totals.end < entry.totals.end {
                report.problems.push(format!(
                    "offsets {} to {} are missing behind {name}",
                    totals.end, entry.totals.end
                ));
                totals.end = entry.totals.end;
            }
        }

        // In a WAL, a gap before the next segment is the normal result of deletion.
        let needed_from = totals.end.max(self.start);
        if let Some(next) = next
            && needed_from < next
            && !self.is_wal()
            && !self.is_in_progress
        {
            totals.missing += next.0 - needed_from.0;
            report.problems.push(format!(
                "offsets {needed_from} to {next} are missing behind {name}"
            ));
        }

        report.records += totals.records;
        report.missing = report.missing.saturating_add(totals.missing);
        report.bytes += totals.len;
        report.end = report.end.max(totals.end.0);
        Ok(totals.end)
    }

    /// Scans the first `upto` bytes of a segment, and reports frames that repeat offsets.
    fn scan(
        &self,
        id: SegmentId,
        upto: u64,
        report: &mut LogReport,
    ) -> Result<Scanned, StorageError> {
        let name = file_name(id);
        let ident = SegmentIdent {
            owner: self.owner,
            id,
        };

        let mut holes = Vec::new();
        let mut repeated_frames = 0u64;
        let mut sink = |event| match event {
            ScanEvent::Frame { .. } => {}
            ScanEvent::Hole(hole) => holes.push(hole),
            ScanEvent::Repeated { .. } => repeated_frames += 1,
        };
        let mut scanner = scan(&self.dir.join(&name), ident, upto, &mut sink)?;
        scanner.finish(&mut sink);

        if repeated_frames > 0 {
            report.problems.push(format!(
                "{name}: {} offsets",
                count_with_noun(repeated_frames, "frame repeats", "frames repeat")
            ));
        }

        let listed_end = self.entry(id).map_or(Offset(0), |entry| entry.totals.end);
        let durable = self
            .durable_end
            .max(listed_end)
            .max(scanner.max_durable_end());
        Ok(Scanned {
            id,
            scanner,
            holes,
            durable,
        })
    }

    /// The header is written with the first group, and a power cut may keep only the frames.
    /// Recovery takes those, and no header is rewritten, so it stays blank for good.
    fn verify_header(&self, scanned: &Scanned, report: &mut LogReport) -> Result<(), StorageError> {
        if !scanned.scanner.header_damaged() || scanned.scanner.edge().records == 0 {
            return Ok(());
        }

        let name = file_name(scanned.id);
        let path = self.dir.join(&name);
        let mut header = [0; SEGMENT_HEADER_BYTES];
        let read = File::open(&path).and_then(|mut file| file.read_exact(&mut header));
        read.map_err(|e| StorageError::io("read", &path, e))?;

        if header == [0; SEGMENT_HEADER_BYTES] {
            let note = format!("{name}: no header, as a power cut can leave it; no record is lost");
            report.notes.push(note);
        } else {
            report.problems.push(format!("{name}: damaged header"));
        }
        Ok(())
    }

    /// Reports the holes that are damage. Returns the totals without a torn tail.
    fn verify_holes(
        &self,
        scanned: &Scanned,
        next: Option<Offset>,
        report: &mut LogReport,
    ) -> Totals {
        let id = scanned.id;
        let edge = *scanned.scanner.edge();

        // Only the newest segment can have a torn tail, which was never acked and is no damage.
        let is_newest = next.is_none() && !self.is_sealed(id);
        let torn_hole = torn_tail(&scanned.holes, scanned.durable).filter(|_| is_newest);
        let cut_position = torn_hole.map_or(u64::MAX, |hole| hole.before.len);
        report.torn_bytes += torn_hole.map_or(0, |hole| hole.to.max(edge.len) - hole.before.len);

        // The segment can have had no record from this offset on.
        let max_end = next.map_or(scanned.durable, |next| next.min(scanned.durable));
        let is_whole = id.is_compacted() || self.was_being_deleted(id);

        for hole in &scanned.holes {
            // What follows the last frame is the footer, unless records are missing there.
            let is_footer =
                hole.until.is_none() && (is_whole || hole.from.max(self.start) >= max_end);
            if is_footer || hole.before.len >= cut_position {
                continue;
            }
            report.problems.push(format!(
                "{}: byte {}: offsets {} to {} are damaged",
                file_name(id),
                hole.before.len,
                hole.from,
                hole.until.unwrap_or(hole.from)
            ));
        }
        torn_hole.map_or(edge, |hole| hole.before)
    }
}

/// Compares a sealed segment, whose file has `len` bytes, with its entry.
fn verify_digest(scanned: &Scanned, entry: &ListEntry, len: u64, report: &mut LogReport) {
    let name = file_name(scanned.id);
    let digest = scanned.scanner.digest();

    if len < entry.totals.len {
        report.problems.push(format!(
            "{name}: {len} bytes long, the list says {}",
            entry.totals.len
        ));
    } else if digest != entry.totals.digest {
        report.problems.push(format!(
            "{name}: digest {digest:08x}, the list says {:08x}",
            entry.totals.digest
        ));
    }
}

/// Reports the listed segments whose files are gone; `first` is the first that is there. Returns
/// how many offsets of the gaps that they leave had no record.
fn report_gone_files(
    gone: &[&ListEntry],
    first: Option<&SegmentId>,
    report: &mut LogReport,
) -> u64 {
    let mut compacted_offsets = 0;
    for entry in gone {
        report
            .problems
            .push(format!("{}: the file is gone", file_name(entry.id)));

        let record_count = entry.totals.lost_records(&Totals::empty(entry.id.base));
        if first.is_some_and(|first| entry.id < *first) {
            // No gap between two files has counted these.
            report.missing = report.missing.saturating_add(record_count);
        } else {
            compacted_offsets = (entry.totals.end.0 - entry.id.base.0 - record_count)
                .saturating_add(compacted_offsets);
        }
    }
    compacted_offsets
}
