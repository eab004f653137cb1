//! Opens a log and recovers its state from the directory.
//!
//! Invariants: the work is bounded by the bytes that the list does not describe. Recovered bytes are synced before they
//! become visible. A hole below the highest known durable end is damage and stays; a hole at or above it is a torn tail
//! and is cleared for good.

use super::acked::ACKED_FILE;
use super::maintenance::LIST_FILE;
use super::meta::META_FILE;
use super::opening::Recovery;
use super::state::{State, Store};
use crate::access;
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::extents;
use crate::format::acked::Acked;
use crate::format::journal;
use crate::format::list::{Marks, Totals};
use crate::format::segment::{Owner, SegmentIdent, parse_file_name};
use crate::layout::DAMAGED;
use crate::limits::{
    ACKED_SLOT_BYTES, FORMAT_VERSION, IO_CHUNK_BYTES, IO_DEPTH, MAX_HOLES, MAX_LIST_BYTES,
    PAGE_BYTES,
};
use crate::options::Options;
use crate::scan::{FrameScanner, ScanError, ScanEvent};
use crate::staging::{InstalledCopy, read_meta_blocking};
use futures::StreamExt as _;
use narad_core::ids::{Epoch, Offset, WallMs};
use narad_core::manifest::SegmentId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::rc::Rc;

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

/// The files in a log's directory.
struct DirListing {
    segments: Vec<(SegmentId, u64)>,

    /// The modification times of the segment files.
    written: BTreeMap<SegmentId, WallMs>,
    unknown_files: Vec<String>,
    meta: Option<Vec<u8>>,
    list: Option<Vec<u8>>,
    acked: Option<Vec<u8>>,
    /// Which files of the journal exist.
    journal: [bool; 2],
}

impl From<InstalledCopy> for DirListing {
    fn from(known: InstalledCopy) -> Self {
        Self {
            segments: known.segments,
            written: BTreeMap::new(),
            unknown_files: Vec::new(),
            meta: Some(known.meta),
            list: Some(known.list),
            acked: Some(known.acked),
            journal: [false; 2],
        }
    }
}

/// Lists the directory and checks permissions, so that an unusable file fails the open, by name, and not a later write.
fn read_dir(dir: &Path) -> Result<DirListing, StorageError> {
    let read = |name: &str, limit| {
        let path = dir.join(name);
        disk::read_small_blocking(&path, limit).map_err(|e| StorageError::io("read", &path, e))
    };
    let usable = |path: &Path| {
        access::check(path)
            .and_then(|()| path.metadata())
            .map_err(|e| StorageError::io("open", path, e))
    };
    usable(dir)?;
    let mut found = DirListing {
        segments: Vec::new(),
        written: BTreeMap::new(),
        unknown_files: Vec::new(),
        meta: read_meta_blocking(dir)
            .map_err(|e| StorageError::io("read", &dir.join(META_FILE), e))?,
        list: read(LIST_FILE, MAX_LIST_BYTES)?,
        acked: read(ACKED_FILE, 2 * ACKED_SLOT_BYTES)?,
        journal: [false; 2],
    };
    for name in disk::list_dir_blocking(dir).map_err(|e| StorageError::io("list", dir, e))? {
        if name == META_FILE || name == ACKED_FILE {
            usable(&dir.join(&name))?;
        } else if let Some(at) = journal::FILES.iter().position(|file| *file == name) {
            found.journal[at] = true;
        } else if let Some(id) = parse_file_name(&name) {
            let file = usable(&dir.join(&name))?;
            found.segments.push((id, file.len()));
            if let Ok(seconds @ 1..) = u64::try_from(file.mtime()) {
                found
                    .written
                    .insert(id, WallMs((seconds + 1).saturating_mul(1_000)));
            }
        } else if std::path::Path::new(&name)
            .extension()
            .is_some_and(|e| e == "tmp")
        {
            let _ = std::fs::remove_file(dir.join(&name));
        } else if ![LIST_FILE, "staged.json", "identity", DAMAGED].contains(&name.as_str()) {
            found.unknown_files.push(name);
        }
    }
    found.segments.sort_unstable();
    Ok(found)
}

/// Scans the bytes `from.len..upto` of a file; also returns the bytes read. Unwritten preallocated space is fed as
/// zeros without a read.
pub(crate) async fn scan_file(
    file: &Rc<DiskFile>,
    ident: SegmentIdent,
    from: Totals,
    upto: u64,
    sink: &mut dyn FnMut(ScanEvent),
) -> Result<(FrameScanner, u64), StorageError> {
    let mut scanner = FrameScanner::resume(ident, from);
    let fail = |e| scan_error(file.path(), ident, &e);
    let upto = upto.min(file.len()?);
    let written = extents::written(file.path(), from.len, upto).await?;
    let mut reads = futures::stream::iter(read_requests(&written))
        .map(|(pos, len)| async move { file.read(pos, len).await.map(|bytes| (pos, bytes)) })
        .buffered(IO_DEPTH);
    let mut total = 0;
    while let Some(read) = reads.next().await {
        let (pos, bytes) = read?;
        total += bytes.len() as u64;
        feed_zeros(&mut scanner, pos, sink).map_err(fail)?;
        let skip = scanner.fed().saturating_sub(pos) as usize;
        let end = upto.saturating_sub(pos).min(bytes.len() as u64) as usize;
        if skip < end {
            scanner.feed(&bytes[skip..end], sink).map_err(fail)?;
        }
    }
    feed_zeros(&mut scanner, upto, sink).map_err(fail)?;
    Ok((scanner, total))
}

/// Aligned read requests of bounded length that cover `parts` in order.
fn read_requests(parts: &[Range<u64>]) -> Vec<(u64, usize)> {
    let mut out = Vec::new();
    let mut done = 0;
    for part in parts {
        let begin = part.start - part.start % PAGE_BYTES;
        let end = part.end.next_multiple_of(PAGE_BYTES);
        done = begin.max(done);
        while done < end {
            let len = (end - done).min(IO_CHUNK_BYTES as u64);
            out.push((done, len as usize));
            done += len;
        }
    }
    out
}

fn feed_zeros(
    scanner: &mut FrameScanner,
    upto: u64,
    sink: &mut dyn FnMut(ScanEvent),
) -> Result<(), ScanError> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    while scanner.fed() < upto {
        let len = (upto - scanner.fed()).min(ZEROS.len() as u64) as usize;
        scanner.feed(&ZEROS[..len], sink)?;
    }
    Ok(())
}

pub(crate) fn scan_error(path: &Path, ident: SegmentIdent, error: &ScanError) -> StorageError {
    match error {
        ScanError::Newer(found) => StorageError::NewerVersion {
            path: path.to_path_buf(),
            found: *found,
            supported: FORMAT_VERSION,
        },
        ScanError::Foreign(found) => StorageError::Foreign {
            path: path.to_path_buf(),
            found: found.to_string(),
            expected: ident.to_string(),
        },
    }
}

impl Store {
    /// Opens and recovers the log in `dir`. With `known`, the directory is not read.
    pub(crate) async fn open(
        dir: &Path,
        owner: Owner,
        epoch: Epoch,
        options: &Options,
        known: Option<InstalledCopy>,
    ) -> Result<(Rc<Self>, RecoveryReport), StorageError> {
        let path = dir.to_path_buf();
        let found = match known {
            Some(known) => known.into(),
            None => disk::blocking("look into", dir, move || Ok(read_dir(&path))).await??,
        };
        let mut recovery = Recovery {
            dir,
            owner,
            report: RecoveryReport::default(),
            marks: Marks::new(),
            segments: Vec::new(),
            active: false,
            allocated: 0,
        };
        let meta = recovery.meta(found.meta.as_deref(), !found.segments.is_empty())?;
        let list = recovery.list(found.list.as_deref(), !found.segments.is_empty())?;
        for name in &found.unknown_files {
            recovery
                .report
                .note(format!("{name}: unknown file, left alone"));
        }
        let stored = super::age::listed(list.as_ref(), &found.written);
        recovery
            .segments(&found.segments, list, meta.as_ref(), epoch)
            .await?;
        recovery.check_order();
        let mut report = recovery.report;
        report.segments = recovery.segments.len();
        let mut state = State::empty(options.cache_bytes);
        let newest = meta.as_ref();
        let first_base = recovery.segments.first().map_or(Offset(0), |s| s.id.base);
        let last_end = recovery.segments.last().map_or(Offset(0), |s| s.totals.end);
        state.start = newest.map_or(first_base, |m| m.start);
        state.durable = last_end
            .max(state.start)
            .max(newest.map_or(Offset(0), |m| m.durable_end));
        if state.durable > last_end && !recovery.segments.is_empty() && state.durable > state.start
        {
            report.note(format!(
                "records {last_end} up to {} are missing at the end",
                state.durable
            ));
        }
        state.next = state.durable;
        state.fence = newest
            .and_then(|m| m.fence)
            .filter(|(_, to)| state.durable <= *to)
            .map(|(from, to)| (from.min(state.durable), to));
        let hwm = state.hwm();
        state.frontier = newest
            .map_or(state.start, |m| m.frontier)
            .max(state.start)
            .min(hwm.max(state.start));
        let cursors = newest.iter().flat_map(|m| &m.cursors);
        state.cursors = cursors.map(|cursor| cursor.cut(hwm)).collect();
        state.install = newest.and_then(|m| m.install);
        state.meta_generation = newest.map_or(0, |m| m.generation);
        state.marks = recovery.marks.clone();
        state.durable_marks = recovery.marks;
        state.listed_len = recovery.segments.last().map_or(0, |s| s.totals.len);
        state.segments = recovery.segments;
        state.stored = stored;
        state.active = recovery.active;
        state.allocated = recovery.allocated;
        state.extents_from = recovery.allocated;
        let relist = report.scanned_segments > 0;
        let store = Self::new(dir, owner, epoch, options, state);
        let acked = Acked::decode_file(&found.acked.unwrap_or_default(), owner, epoch);
        store.restore_acked(acked).await?;
        let named = newest.is_some_and(|meta| meta.has_journal);
        store
            .recover_journal(named, found.journal, &mut report)
            .await?;
        if relist {
            store.schedule_list_write();
        }
        Ok((store, report))
    }
}

/// Extends `totals` with zeros to the end of the block.
pub(crate) fn pad(totals: Totals, block: u64) -> Totals {
    let len = totals.len.next_multiple_of(block);
    let zeros = vec![0; (len - totals.len) as usize];
    Totals {
        len,
        digest: crc32c::crc32c_append(totals.digest, &zeros),
        ..totals
    }
}
