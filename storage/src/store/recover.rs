//! Opens a log and recovers its state from the directory.
//!
//! Invariants: the work is bounded by the bytes that the list does not describe. Recovered bytes
//! are synced before they become visible. A hole below the highest known durable end is damage and
//! stays; a hole at or above it is a torn tail and is cleared for good.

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
use crate::layout::{ACKED_FILE, DAMAGED, LIST_FILE, META_FILE, REROUTED_FILE, SALVAGE_FILE};
use crate::limits::{ACKED_SLOT_BYTES, MAX_LIST_BYTES};
use crate::options::Options;
use futures::future::LocalBoxFuture;
use narad_core::ids::{Epoch, Offset, WallMs};
use narad_core::manifest::SegmentId;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::rc::Rc;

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

/// Lists the directory and checks permissions, so that an unusable file fails the open, by name,
/// and not a later write.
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
            check_usable(&dir.join(&name))?;
        } else if let Some(parity) = journal::FILES.iter().position(|file| *file == name) {
            listing.journal[parity] = true;
        } else if let Some(id) = parse_file_name(&name) {
            let file = check_usable(&dir.join(&name))?;
            listing.segments.push((id, file.len()));
            if let Ok(seconds @ 1..) = u64::try_from(file.mtime()) {
                // Round up to the next second, so that a segment never counts as older than it is.
                listing
                    .written
                    .insert(id, WallMs((seconds + 1).saturating_mul(1_000)));
            }
        } else if std::path::Path::new(&name)
            .extension()
            .is_some_and(|e| e == "tmp")
        {
            let _ = std::fs::remove_file(dir.join(&name));
        } else if ![
            LIST_FILE,
            "staged.json",
            "identity",
            REROUTED_FILE,
            SALVAGE_FILE,
            DAMAGED,
        ]
        .contains(&name.as_str())
        {
            listing.unknown_files.push(name);
        }
    }

    listing.segments.sort_unstable();
    Ok(listing)
}

impl Store {
    /// Opens and recovers the log in `dir`. With `known`, the directory is not read.
    pub(crate) fn open<'a>(
        dir: &'a Path,
        owner: Owner,
        epoch: Epoch,
        options: &'a Options,
        known: Option<InstalledCopy>,
    ) -> LocalBoxFuture<'a, Result<(Rc<Self>, RecoveryReport), StorageError>> {
        Box::pin(async move {
            let path = dir.to_path_buf();
            let listing = match known {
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

            let meta = recovery.meta(listing.meta.as_deref(), !listing.segments.is_empty())?;
            let list = recovery.list(listing.list.as_deref(), !listing.segments.is_empty())?;
            for name in &listing.unknown_files {
                recovery
                    .report
                    .note(format!("{name}: unknown file, left alone"));
            }

            let store_times = super::age::listed(list.as_ref(), &listing.written);
            recovery
                .segments(&listing.segments, list, meta.as_ref(), epoch)
                .await?;
            recovery.check_order();

            let mut report = recovery.report;
            report.segments = recovery.segments.len();
            let mut state = State::empty(options.cache_bytes);
            let saved_meta = meta.as_ref();
            let first_base = recovery.segments.first().map_or(Offset(0), |s| s.id.base);
            let last_end = recovery.segments.last().map_or(Offset(0), |s| s.totals.end);
            state.meta = MetaState::recovered(saved_meta, first_base, last_end);
            let durable = state.meta.durable();
            if durable > last_end && !recovery.segments.is_empty() && durable > state.meta.start() {
                report.note(format!(
                    "records {last_end} up to {durable} are missing at the end"
                ));
            }

            state.durable_marks = recovery.marks;
            state.restart_queue();
            let last_len = recovery.segments.last().map_or(0, |s| s.totals.len);
            state.list_writer.count_from(last_len);
            state.segments = recovery.segments;
            state.stored = store_times;
            state.active = recovery.active;
            state.preallocation.restart(recovery.allocated);

            let needs_new_list = report.scanned_segments > 0;
            let store = Self::new(dir, owner, epoch, options, state);
            let acked = Acked::decode_file(&listing.acked.unwrap_or_default(), owner, epoch);
            store.restore_acked(acked).await?;
            let is_journal_named = saved_meta.is_some_and(|meta| meta.has_journal);
            store
                .recover_journal(is_journal_named, listing.journal, &mut report)
                .await?;

            if needs_new_list {
                store.schedule_list_write();
            }
            Ok((store, report))
        })
    }
}
