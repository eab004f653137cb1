//! Opens a log and recovers its state from the directory.
//!
//! After a crash, the files of a log need not agree. The last group may be partly written, and the
//! segment list and the meta file may lag behind the segments. Scanning every segment would settle
//! that, but a restart would then take as long as reading the whole disk. So recovery trusts what
//! the list describes, and scans only the bytes that were written later.
//!
//! A scan may find a *hole*, where frames are corrupt or missing. The meaning of a hole depends on
//! the highest durable end that the meta file, the list or any frame header has recorded:
//!
//! ```text
//!   described by the list |<---------------- scanned ---------------->|
//!   ----------------------+--------+------+--------+------+-----------+
//!          frames         | frames | hole | frames | hole |  frames   |
//!   ----------------------+--------+------+--------+------+-----------+
//!                                   damage         ^ torn tail
//!                                                  highest known durable end
//! ```
//!
//! A hole below that end is damage to records that were durable. The hole is reported and left in
//! place, because truncating there would also destroy the confirmed records behind it. A hole at or
//! above that end is treated as a *torn tail*, a write that the crash interrupted. The tail is
//! erased durably, so that its surviving frames cannot reappear among later appends.
//!
//! Scanned frames are synced before they become visible. If only the process crashed, they may
//! still be in the disk's cache, and a power cut could remove records that consumers have seen.
//!
//! This file orders the steps, and [`super::opening`] recovers each segment. The tests are
//! `recovery.rs` and `power.rs` in `tests/disk`.

use super::installed::InstalledCopy;
use super::meta::MetaState;
use super::opening::Recovery;
use super::report::RecoveryReport;
use super::{State, Store};
use crate::access;
use crate::disk;
use crate::error::StorageError;
use crate::format::acked::Acked;
use crate::format::journal;
use crate::format::list::Marks;
use crate::format::segment::{Owner, parse_file_name};
use crate::layout::proof::read_meta_blocking;
use crate::layout::{
    ACKED_FILE, DAMAGED, LIST_FILE, META_FILE, REROUTED_FILE, SALVAGE_FILE, STAGED_FILE,
};
use crate::limits::{ACKED_SLOT_BYTES, MAX_LIST_BYTES};
use crate::options::Options;
use futures::future::LocalBoxFuture;
use narad_core::ids::{Epoch, Offset, WallMs};
use narad_core::manifest::SegmentId;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::rc::Rc;

/// Further names that belong in a log's directory, and so are not reported as unknown.
const OTHER_KNOWN_NAMES: [&str; 6] = [
    LIST_FILE,
    STAGED_FILE,
    "identity",
    REROUTED_FILE,
    SALVAGE_FILE,
    DAMAGED,
];

/// The files in a log's directory, with the contents of the small files.
struct DirListing {
    /// Each segment with the length of its file, in offset order.
    segments: Vec<(SegmentId, u64)>,
    /// The modification times of the segment files. Retention uses them if the list was written by
    /// an old release, which saved no store times.
    modified: BTreeMap<SegmentId, WallMs>,
    unknown_files: Vec<String>,
    meta: Option<Vec<u8>>,
    list: Option<Vec<u8>>,
    acked: Option<Vec<u8>>,
    /// Which files of the journal exist.
    journal: [bool; 2],
}

impl From<InstalledCopy> for DirListing {
    fn from(installed: InstalledCopy) -> Self {
        Self {
            segments: installed.segments,
            modified: BTreeMap::new(),
            unknown_files: Vec::new(),
            meta: Some(installed.meta),
            list: Some(installed.list),
            acked: Some(installed.acked),
            journal: [false; 2],
        }
    }
}

/// Lists the directory, reads its small files and removes temporary files. This function blocks.
///
/// It also checks permissions. Most files are opened only on demand, so a file with the wrong owner
/// would otherwise go unnoticed until a write fails on a log that is already serving.
fn read_dir(dir: &Path) -> Result<DirListing, StorageError> {
    let read = |name: &str, limit| {
        let path = dir.join(name);
        disk::read_small_blocking(&path, limit).map_err(|e| StorageError::io("read", &path, e))
    };
    let check_usable = |path: &Path| {
        access::check(path)
            .and_then(|()| path.metadata())
            .map_err(|e| StorageError::io("open", path, e))
    };
    check_usable(dir)?;

    let mut listing = DirListing {
        segments: Vec::new(),
        modified: BTreeMap::new(),
        unknown_files: Vec::new(),
        meta: read_meta_blocking(dir)
            .map_err(|e| StorageError::io("read", &dir.join(META_FILE), e))?,
        list: read(LIST_FILE, MAX_LIST_BYTES)?,
        acked: read(ACKED_FILE, 2 * ACKED_SLOT_BYTES)?,
        journal: [false; 2],
    };

    for name in disk::list_dir_blocking(dir).map_err(|e| StorageError::io("list", dir, e))? {
        if name == META_FILE || name == ACKED_FILE {
            check_usable(&dir.join(&name))?;
        } else if let Some(parity) = journal::FILES.iter().position(|file| *file == name) {
            listing.journal[parity] = true;
        } else if let Some(id) = parse_file_name(&name) {
            let file = check_usable(&dir.join(&name))?;
            listing.segments.push((id, file.len()));
            if let Ok(seconds @ 1..) = u64::try_from(file.mtime()) {
                // Round up to the next second, or retention could delete the segment too early.
                let modified = WallMs((seconds + 1).saturating_mul(1_000));
                listing.modified.insert(id, modified);
            }
        } else if Path::new(&name).extension().is_some_and(|e| e == "tmp") {
            // The file is left from an interrupted replacement or deletion. Nothing reads it, so a
            // failure to remove it only wastes space.
            let _ = std::fs::remove_file(dir.join(&name));
        } else if !OTHER_KNOWN_NAMES.contains(&name.as_str()) {
            listing.unknown_files.push(name);
        }
    }

    listing.segments.sort_unstable();
    Ok(listing)
}

impl Store {
    /// Opens and recovers the log in `dir`.
    ///
    /// The target of a move passes `installed`, which describes the files that it has just written.
    /// The directory is then not read, because the partition stays frozen until the log is open.
    pub(crate) fn open<'a>(
        dir: &'a Path,
        owner: Owner,
        epoch: Epoch,
        options: &'a Options,
        installed: Option<InstalledCopy>,
    ) -> LocalBoxFuture<'a, Result<(Rc<Self>, RecoveryReport), StorageError>> {
        Box::pin(async move {
            let path = dir.to_path_buf();
            let listing = match installed {
                Some(installed) => installed.into(),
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

            // The meta file and the list come first. They say which bytes need a scan, and their
            // durable ends keep damage from being erased as a torn tail.
            let has_segments = !listing.segments.is_empty();
            let meta = recovery.meta(listing.meta.as_deref(), has_segments)?;
            let list = recovery.list(listing.list.as_deref(), has_segments)?;
            for name in &listing.unknown_files {
                recovery
                    .report
                    .note(format!("{name}: unknown file, left alone"));
            }

            let store_times = super::age::listed(list.as_ref(), &listing.modified);
            recovery
                .segments(&listing.segments, list, meta.as_ref(), epoch)
                .await?;
            recovery.check_order();
            if let Some(meta) = &meta {
                recovery.check_end(meta);
            }

            let mut report = recovery.report;
            report.segments = recovery.segments.len();

            let mut state = State::empty(options.cache_bytes);
            let saved_meta = meta.as_ref();
            let first_base = recovery.segments.first().map_or(Offset(0), |s| s.id.base);
            let last_end = recovery.segments.last().map_or(Offset(0), |s| s.totals.end);
            state.meta = MetaState::recovered(saved_meta, first_base, last_end);

            // The meta file may prove that the log once reached beyond its segments. Appends then
            // continue after the lost records, because saved acks may refer to their offsets.
            // Nothing is reported if those offsets lie below the log's start, where no record is
            // needed any more.
            let durable = state.meta.durable();
            if durable > last_end && !recovery.segments.is_empty() && durable > state.meta.start() {
                report.note(format!(
                    "records {last_end} up to {durable} are missing at the end"
                ));
            }

            // The queue copies the durable end and the deduplication marks, so both must be set
            // first. Without the marks, a batch that an ingress WAL sends again would be stored
            // twice.
            state.durable_marks = recovery.marks;
            state.restart_queue();

            let last_len = recovery.segments.last().map_or(0, |s| s.totals.len);
            state.list_writer.count_from(last_len);
            state.segments = recovery.segments;
            state.stored = store_times;
            state.active = recovery.active;
            state.preallocation.restart(recovery.allocated);

            let needs_new_list = report.scanned_segments > 0 || !report.missing.is_empty();
            let store = Self::new(dir, owner, epoch, options, state);

            // Both steps remove saved acks that lie beyond the recovered log. They must finish
            // before the first append, or a new record at such an offset would count as acked.
            let acked = Acked::decode_file(&listing.acked.unwrap_or_default(), owner, epoch);
            store.restore_acked(acked).await?;
            let meta_has_journal = saved_meta.is_some_and(|meta| meta.has_journal);
            store
                .recover_journal(meta_has_journal, listing.journal, &mut report)
                .await?;

            // A new list saves the next recovery from scanning the same bytes, or from counting the
            // same loss again.
            if needs_new_list {
                store.schedule_list_write();
            }
            Ok((store, report))
        })
    }
}
