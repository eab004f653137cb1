//! `narad verify`: checks every checksum in a data directory.
//!
//! Invariants: a healthy directory has no problems, wherever a crash or a power cut has stopped its
//! node. A torn tail, which recovery removes, is distinguished from damage, which stays.

mod segments;

use super::owner_of;
use crate::disk::{list_dir_blocking, read_small_blocking};
use crate::error::StorageError;
use crate::format::FormatError;
use crate::format::journal::{self, Content};
use crate::format::list::{ListEntry, SegmentList};
use crate::format::meta::{self, Meta};
use crate::format::progress::Progress;
use crate::format::segment::{Owner, parse_file_name};
use crate::layout::{ASIDE, DAMAGED, LIST_FILE, META_FILE, STAGED_FILE, STAGING};
use crate::limits::{MAX_LIST_BYTES, MAX_STAGED_FILE_BYTES};
use crate::store::age::JUST_STORED;
use crate::store::missing::MissingSegment;
use narad_core::ids::Offset;
use narad_core::manifest::SegmentId;
use narad_core::plural::count_with_noun;
use segments::Expected;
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

fn read_list(dir: &Path, out: &mut LogReport) -> Result<Option<SegmentList>, StorageError> {
    let path = dir.join(LIST_FILE);
    let bytes = read_small_blocking(&path, MAX_LIST_BYTES)
        .map_err(|e| StorageError::io("read", &path, e))?;
    match bytes.map(|b| SegmentList::decode(&b)) {
        None => Ok(None),
        Some(Ok(list)) => Ok(Some(list)),
        Some(Err(FormatError::Newer(version))) => Err(newer(&path, version)),
        Some(Err(FormatError::Damaged(problem))) => {
            out.problems.push(format!("{LIST_FILE}: {problem}"));
            Ok(None)
        }
    }
}

/// What a move has saved as copied, in the form of sealed segments.
fn read_progress(dir: &Path) -> Result<Vec<ListEntry>, StorageError> {
    let path = dir.join(STAGED_FILE);
    let bytes = read_small_blocking(&path, MAX_STAGED_FILE_BYTES)
        .map_err(|e| StorageError::io("read", &path, e))?;
    let Some(bytes) = bytes else {
        return Ok(Vec::new());
    };

    let progress = Progress::decode(&path, &bytes)?;
    let entries = progress.segments.iter().map(|saved| ListEntry {
        id: saved.id(),
        totals: saved.totals(),
        active: false,
        stored: JUST_STORED,
    });
    Ok(entries.collect())
}

/// Whether a move was still writing this copy. One that was rolled back may have kept its mark.
fn is_in_progress(dir: &Path, meta: Option<&Meta>) -> bool {
    let parent = dir.parent().unwrap_or(dir);
    let install_mark = meta.and_then(|meta| meta.install);

    parent.ends_with(STAGING)
        || parent.ends_with(ASIDE)
        || install_mark.is_some_and(|mark| !mark.is_captured())
}

/// Reads what the small files say about the segments.
fn read_expected<'a>(
    dir: &'a Path,
    owner: Owner,
    meta: Option<&Meta>,
    report: &mut LogReport,
) -> Result<Expected<'a>, StorageError> {
    let mut expected = Expected {
        dir,
        owner,
        entries: Vec::new(),
        wal_end: Offset(0),
        start: Offset(0),
        durable_end: Offset(0),
        is_in_progress: is_in_progress(dir, meta),
    };

    if expected.is_in_progress {
        report.notes.push(format!(
            "a copy in progress: only the bytes that {STAGED_FILE} names count"
        ));
        expected.entries = read_progress(dir)?;
        return Ok(expected);
    }

    if let Some(meta) = meta {
        expected.start = meta.start;
        expected.durable_end = meta.durable_end;
    }
    if let Some(list) = read_list(dir, report)? {
        expected.wal_end = list.wal_end();
        expected.entries = list.entries;
    }
    Ok(expected)
}

fn verify_journal(dir: &Path, meta: &Meta, report: &mut LogReport) {
    const COST: &str = "no record is lost, but some may be delivered again";
    let mut missing_files = 0;
    for name in journal::FILES {
        let is_own =
            |frame: &journal::Frame| (frame.owner, frame.epoch) == (meta.owner, meta.epoch);
        let file = std::fs::File::open(dir.join(name));
        match file.and_then(|file| Content::read(file, is_own)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => missing_files += 1,
            Ok(content) => {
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

    let expected = read_expected(dir, owner, meta, &mut report)?;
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

    expected.verify_segments(&ids, &mut report)?;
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
