//! `narad verify`: checks every checksum in a data directory.
//!
//! Invariants: a healthy directory has no problems. A torn tail, which recovery removes, is
//! distinguished from damage, which stays.

use super::{owner_of, scan};
use crate::disk::{list_dir_blocking, read_small_blocking};
use crate::error::StorageError;
use crate::format::FormatError;
use crate::format::journal::{self, Content};
use crate::format::list::{ListEntry, SegmentList, Totals};
use crate::format::meta::{self, Meta};
use crate::format::segment::{Owner, SegmentIdent, file_name, parse_file_name};
use crate::layout::DAMAGED;
use crate::layout::{LIST_FILE, META_FILE};
use crate::limits::{JOURNAL_MAX_BYTES, MAX_LIST_BYTES};
use crate::scan::{Hole, ScanEvent};
use crate::store::missing::MissingSegment;
use narad_core::ids::Offset;
use narad_core::manifest::SegmentId;
use narad_core::plural::count_with_noun;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The findings for one log directory: a copy, a copy in progress or a WAL.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LogReport {
    /// The directory.
    pub path: PathBuf,
    /// The partition or WAL.
    pub owner: String,
    /// Segment files.
    pub segments: usize,
    /// Readable records.
    pub records: u64,
    /// Bytes of whole frames and their padding.
    pub bytes: u64,
    /// First offset that may be read.
    pub start: u64,
    /// Offset after the last record.
    pub end: u64,
    /// The consumers' committed offset, as last saved.
    pub frontier: u64,
    /// Records that are damaged or missing.
    pub missing: u64,
    /// Bytes of a torn tail: recovery removes them, no acked record is in them.
    pub torn_bytes: u64,
    /// Damage, one line each.
    pub problems: Vec<String>,
    /// Findings that are not damage.
    pub notes: Vec<String>,
}

/// The findings for a data directory.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// One report for each log.
    pub logs: Vec<LogReport>,
}

impl Report {
    /// Whether no damage was found.
    pub fn is_clean(&self) -> bool {
        self.logs.iter().all(|l| l.problems.is_empty())
    }
}

/// Checks every log under `dir`, which is a data directory or the directory of one copy or WAL.
/// Changes nothing. On a running node, writes in flight appear as torn tails.
///
/// # Errors
/// The disk's error, [`StorageError::NewerVersion`] or [`StorageError::Foreign`]. Damage is in the
/// report.
pub fn verify(dir: &Path) -> Result<Report, StorageError> {
    let mut report = Report::default();
    if owner_of(dir).is_some() {
        report.logs.push(verify_log(dir)?);
        return Ok(report);
    }

    let list = |path: &Path| list_dir_blocking(path).map_err(|e| StorageError::io("list", path, e));
    for group in ["partitions", "staging", "aside", "rescued"] {
        for name in list(&dir.join(group))? {
            let path = dir.join(group).join(name);
            if owner_of(&path).is_some() {
                report.logs.push(verify_log(&path)?);
            }
        }
    }

    for shard in list(&dir.join("shards"))? {
        let path = dir.join("shards").join(shard).join("wal");
        for path in [path.join(DAMAGED), path] {
            if path.is_dir() && owner_of(&path).is_some() {
                report.logs.push(verify_log(&path)?);
            }
        }
    }
    Ok(report)
}

fn newer(path: &Path, found: u32) -> StorageError {
    StorageError::NewerVersion {
        path: path.to_path_buf(),
        found,
        supported: crate::format::known_below(found),
    }
}

fn read_meta(dir: &Path, out: &mut LogReport) -> Result<Option<Meta>, StorageError> {
    let path = dir.join(META_FILE);
    let bytes = crate::layout::proof::read_meta_blocking(dir)
        .map_err(|e| StorageError::io("read", &path, e))?;
    let file = meta::decode_file(&bytes.unwrap_or_default()).map_err(|v| newer(&path, v))?;
    if let damaged @ 1.. = file.damaged.len() {
        // A crash during a save tears one slot and leaves the other, so this is no problem.
        out.notes.push(format!(
            "meta: {}",
            count_with_noun(damaged, "damaged slot", "damaged slots")
        ));
    }
    Ok(file.newest)
}

fn read_list(dir: &Path, out: &mut LogReport) -> Result<Vec<ListEntry>, StorageError> {
    let path = dir.join(LIST_FILE);
    let bytes = read_small_blocking(&path, MAX_LIST_BYTES)
        .map_err(|e| StorageError::io("read", &path, e))?;
    match bytes.map(|b| SegmentList::decode(&b)) {
        None => Ok(Vec::new()),
        Some(Ok(list)) => Ok(list.entries),
        Some(Err(FormatError::Newer(version))) => Err(newer(&path, version)),
        Some(Err(FormatError::Damaged(problem))) => {
            out.problems.push(format!("{LIST_FILE}: {problem}"));
            Ok(Vec::new())
        }
    }
}

fn verify_journal(dir: &Path, meta: &Meta, report: &mut LogReport) {
    const COST: &str = "no record is lost, but some may be delivered again";
    let mut missing_files = 0;
    for name in journal::FILES {
        match read_small_blocking(&dir.join(name), JOURNAL_MAX_BYTES) {
            Ok(None) => missing_files += 1,
            Ok(Some(bytes)) => {
                let content = Content::decode(&bytes, |frame| {
                    (frame.owner, frame.epoch) == (meta.owner, meta.epoch)
                });
                match content.damage.first() {
                    Some(position) if *position < content.end => report
                        .problems
                        .push(format!("{name}: damaged at byte {position}; {COST}")),
                    // A crash during a save leaves the same.
                    Some(position) => report.notes.push(format!(
                        "{name}: torn or damaged from byte {position} on; {COST}"
                    )),
                    None if content.frames.is_empty() => missing_files += 1,
                    None => {}
                }
            }
            Err(error) => report.problems.push(format!("{name}: {error}; {COST}")),
        }
    }

    if missing_files == journal::FILES.len() {
        report
            .notes
            .push(format!("deliveries.*: missing or empty; {COST}"));
    }
}

/// Checks the meta file, the journal, the list and the segments of one copy or WAL.
fn verify_log(dir: &Path) -> Result<LogReport, StorageError> {
    let Some(owner) = owner_of(dir) else {
        return Err(StorageError::damaged(dir, "not the directory of a log"));
    };
    let mut report = LogReport {
        path: dir.to_path_buf(),
        owner: owner.to_string(),
        ..LogReport::default()
    };

    let meta = read_meta(dir, &mut report)?;
    let meta = meta.as_ref();
    if let Some(meta) = meta.filter(|meta| meta.has_journal) {
        verify_journal(dir, meta, &mut report);
    }

    let install_mark = meta.and_then(|meta| meta.install);
    let list = if install_mark.is_some_and(|mark| !mark.is_captured()) {
        report.notes.push(
            "a copy without a capture: its move was interrupted, and its list does not count"
                .into(),
        );
        Vec::new()
    } else {
        read_list(dir, &mut report)?
    };

    let names = list_dir_blocking(dir).map_err(|e| StorageError::io("list", dir, e))?;
    let mut ids: Vec<SegmentId> = names
        .iter()
        .filter_map(|name| parse_file_name(name))
        .collect();
    ids.sort_unstable();
    report.segments = ids.len();
    let first_base = ids.first().map_or(0, |id| id.base.0);
    report.start = meta.map_or(first_base, |meta| meta.start.0);
    report.frontier = meta.map_or(report.start, |meta| meta.frontier.0);
    report.end = report.start;

    let durable_end = meta.map_or(Offset(0), |meta| meta.durable_end);
    let compacted_offsets = verify_segments(dir, owner, &ids, &list, durable_end, &mut report)?;
    if matches!(owner, Owner::Wal(_)) {
        // Delivered entries are deleted with their segments.
        report.end = report.end.max(report.frontier);
        // Segments after a sealed one may have been deleted too, and sequences are skipped after a
        // torn tail.
        if list
            .last()
            .is_some_and(|last| !last.active && ids.last() == Some(&last.id))
        {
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
    // Offsets that a compaction had left out are no loss.
    report.missing = report.missing.saturating_sub(compacted_offsets);

    if matches!(owner, Owner::Wal(_)) {
        report_earlier_losses(dir, &mut report)?;
    }
    Ok(report)
}

/// Reports the segment files that a start of the node has found missing in a WAL.
fn report_earlier_losses(dir: &Path, report: &mut LogReport) -> Result<(), StorageError> {
    let losses = MissingSegment::read_all(dir).map_err(|e| StorageError::io("list", dir, e))?;

    for MissingSegment { name, records } in losses {
        report.missing = report.missing.saturating_add(records);
        report.problems.push(format!(
            "{name}: the file went missing, with up to {} not dispatched",
            count_with_noun(records, "record that was", "records that were")
        ));
    }
    Ok(())
}

/// Checks the segment files but those that a compacted one has replaced, and that none of the list
/// is missing. Returns how many offsets of the gaps that missing files leave had no record.
fn verify_segments(
    dir: &Path,
    owner: Owner,
    ids: &[SegmentId],
    list: &[ListEntry],
    durable_end: Offset,
    report: &mut LogReport,
) -> Result<u64, StorageError> {
    let mut compacted: Vec<(SegmentId, Offset)> = Vec::new();
    let is_replaced = |id, replacements: &[(SegmentId, Offset)]| {
        replacements
            .iter()
            .any(|(replacements, end)| replacements.replaces(*end, id))
    };
    for (index, id) in ids.iter().enumerate() {
        let next = ids.get(index + 1);
        if next.is_some_and(|next| next.replaces(next.base, *id)) || is_replaced(*id, &compacted) {
            report.notes.push(format!(
                "{}: replaced by a compacted segment; the next start deletes it",
                file_name(*id)
            ));
            continue;
        }

        let entry = list.iter().find(|e| e.id == *id);
        let end = verify_segment(
            dir,
            owner,
            *id,
            entry,
            next.map(|next| next.base),
            durable_end,
            report,
        )?;
        compacted.extend(id.is_compacted().then_some((*id, end)));
    }

    let mut compacted_offsets = 0;
    for entry in list {
        if !ids.contains(&entry.id)
            && entry.totals.end.0 > report.start
            && !is_replaced(entry.id, &compacted)
        {
            report
                .problems
                .push(format!("{}: the file is gone", file_name(entry.id)));
            let record_count = entry.totals.lost_records(&Totals::empty(entry.id.base));
            if ids.first().is_some_and(|first| entry.id < *first) {
                // No gap between two files has counted these.
                report.missing = report.missing.saturating_add(record_count);
            } else {
                compacted_offsets = (entry.totals.end.0 - entry.id.base.0 - record_count)
                    .saturating_add(compacted_offsets);
            }
        }
    }
    Ok(compacted_offsets)
}

/// Returns the segment's end.
fn verify_segment(
    dir: &Path,
    owner: Owner,
    id: SegmentId,
    entry: Option<&ListEntry>,
    next: Option<Offset>,
    durable_end: Offset,
    report: &mut LogReport,
) -> Result<Offset, StorageError> {
    let name = file_name(id);
    let path = dir.join(&name);
    let len = std::fs::metadata(&path)
        .map_err(|e| StorageError::io("look at", &path, e))?
        .len();
    let sealed_entry = entry.filter(|e| !e.active);
    let scan_end = sealed_entry.map_or(len, |e| e.totals.len.min(len));

    let mut holes: Vec<Hole> = Vec::new();
    let mut repeated_frames = 0u64;
    let ident = SegmentIdent { owner, id };
    let mut sink = |event| match event {
        ScanEvent::Frame { .. } => {}
        ScanEvent::Hole(hole) => holes.push(hole),
        ScanEvent::Repeated { .. } => repeated_frames += 1,
    };
    let mut scanner = scan(&path, ident, scan_end, &mut sink)?;
    scanner.finish(&mut sink);

    let edge = *scanner.edge();
    let durable = durable_end
        .max(scanner.max_durable_end())
        .max(entry.map_or(Offset(0), |e| e.totals.end));
    if scanner.header_damaged() && edge.records > 0 {
        report.problems.push(format!("{name}: damaged header"));
    }
    if repeated_frames > 0 {
        report.problems.push(format!(
            "{name}: {} offsets",
            count_with_noun(repeated_frames, "frame repeats", "frames repeat")
        ));
    }

    // Only the newest segment can have a torn tail, which was never acked and is no damage.
    let is_newest = next.is_none() && sealed_entry.is_none() && !id.is_compacted();
    let torn_hole = holes
        .iter()
        .find(|hole| is_newest && hole.from >= durable && hole.until != Some(hole.from));
    let (mut totals, cut_position) =
        torn_hole.map_or((edge, u64::MAX), |hole| (hole.before, hole.before.len));
    report.torn_bytes += torn_hole.map_or(0, |hole| hole.to.max(edge.len) - hole.before.len);

    for hole in holes.iter().filter(|hole| hole.before.len < cut_position) {
        if hole.until.is_none() && (hole.from >= durable || id.is_compacted()) {
            // The footer follows the last frame of a sealed segment.
            continue;
        }
        report.problems.push(format!(
            "{name}: byte {}: offsets {} to {} are damaged",
            hole.before.len,
            hole.from,
            hole.until.unwrap_or(hole.from)
        ));
    }

    if let Some(entry) = sealed_entry {
        if len < entry.totals.len {
            report.problems.push(format!(
                "{name}: {len} bytes long, the list says {}",
                entry.totals.len
            ));
        } else if scanner.digest() != entry.totals.digest {
            report.problems.push(format!(
                "{name}: digest {:08x}, the list says {:08x}",
                scanner.digest(),
                entry.totals.digest
            ));
        }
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
    if let Some(next) = next
        && totals.end < next
        && matches!(owner, Owner::Partition(_))
    {
        totals.missing += next.0 - totals.end.0;
        report.problems.push(format!(
            "offsets {} to {next} are missing behind {name}",
            totals.end
        ));
    }

    report.records += totals.records;
    report.missing = report.missing.saturating_add(totals.missing);
    report.bytes += totals.len;
    report.end = report.end.max(totals.end.0);
    Ok(totals.end)
}
