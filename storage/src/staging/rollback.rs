//! Reads what an installed copy says about its move, and takes the install back.
//!
//! Invariants: only the move that installed a copy rolls it back, and no byte that was durable is
//! lost by that.

use crate::disk;
use crate::error::StorageError;
use crate::format::acked::Acked;
use crate::format::list::SegmentList;
use crate::format::meta::{Meta, decode_file};
use crate::format::progress::Progress;
use crate::layout;
use crate::layout::proof::read_meta_blocking;
use crate::layout::{ACKED_FILE, LIST_FILE, META_FILE};
use crate::limits::{ACKED_SLOT_BYTES, MAX_LIST_BYTES};
use narad_core::ids::{CopyId, MoveId, Origin};
use narad_core::manifest::{InstallMark, Manifest};
use std::path::Path;

async fn read_meta(dir: &Path) -> Result<Option<Meta>, StorageError> {
    let owned = dir.to_path_buf();
    let bytes = disk::blocking("read", &dir.join(META_FILE), move || {
        read_meta_blocking(&owned)
    })
    .await?;
    Ok(bytes.and_then(|bytes| decode_file(&bytes).ok()?.newest))
}

/// Whether the end state is the source's. That of a forced promotion only repeats the staging.
fn has_source_capture(mark: InstallMark) -> bool {
    mark.is_captured() && mark.handoff_id.is_some()
}

/// The captured manifest, without segments, of a copy that move `by` installed and finished in a
/// handoff. `None` if there is no such copy.
pub async fn installed_manifest(
    root: &Path,
    copy: CopyId,
    by: MoveId,
) -> Result<Option<Manifest>, StorageError> {
    let dir = layout::partition_dir(root, copy);
    let Some(meta) = read_meta(&dir).await? else {
        return Ok(None);
    };
    if meta
        .install
        .is_none_or(|mark| mark.move_id != by || !has_source_capture(mark))
    {
        return Ok(None);
    }

    let list = disk::read_small(&dir.join(LIST_FILE), MAX_LIST_BYTES).await?;
    let list = list.and_then(|bytes| SegmentList::decode(&bytes).ok());
    let entries = list.iter().flat_map(|list| &list.entries);
    let stored = entries.map(|entry| (entry.id, entry.stored)).collect();
    let marks = list.map(|list| list.marks).unwrap_or_default();
    let acked = disk::read_small(&dir.join(ACKED_FILE), 2 * ACKED_SLOT_BYTES).await?;

    Ok(Some(Manifest {
        acked: Acked::decode_file(&acked.unwrap_or_default(), meta.owner, meta.epoch).ranges,
        segments: Vec::new(),
        stored,
        start: meta.start,
        hwm: meta.hwm,
        frontier: meta.frontier,
        marks: marks
            .into_iter()
            .map(|(wal, (seq, _))| Origin { wal, seq })
            .collect(),
        fence: meta.fence,
        cursors: meta.cursors,
    }))
}

/// Durably moves an installed copy, with all its data, back into the staging of move `to`. Does
/// nothing if the copy does not exist. The caller has closed its log and knows that the flip was
/// refused for good.
///
/// # Errors
/// [`StorageError::Damaged`] when the copy has no install mark of that move, and stays in place;
/// [`StorageError::Exists`] when that move has a staging; or the disk's error.
pub async fn roll_back_install(root: &Path, copy: CopyId, to: MoveId) -> Result<(), StorageError> {
    let installed_dir = layout::partition_dir(root, copy);
    if !disk::exists(&installed_dir).await? {
        return Ok(());
    }

    let meta_path = installed_dir.join(META_FILE);
    let mark = read_meta(&installed_dir).await?.and_then(|m| m.install);
    if mark.is_none_or(|m| m.move_id != to) {
        return Err(StorageError::damaged(
            &meta_path,
            format!("{copy} was not installed by move {to}; it is not taken back"),
        ));
    }

    let staging_dir = layout::staging_dir(root, copy.key, to);
    if disk::exists(&staging_dir).await? {
        return Err(StorageError::Exists { path: staging_dir });
    }

    let list = disk::read_small(&installed_dir.join(LIST_FILE), MAX_LIST_BYTES).await?;
    // Without a capture the list may be ahead of the bytes. A promotion's may end with zeros where
    // the source has a frame.
    let list = list.filter(|_| mark.is_some_and(has_source_capture));
    if let Some(Ok(list)) = list.map(|bytes| SegmentList::decode(&bytes)) {
        let progress = Progress::of_list(&list.entries, &list.marks);
        disk::replace_file(&installed_dir.join(layout::STAGED_FILE), progress.encode()).await?;
    }

    if let Some(parent) = staging_dir.parent() {
        disk::create_dir(parent).await?;
    }
    disk::rename(&installed_dir, &staging_dir).await?;
    disk::remove_file(&staging_dir.join(META_FILE)).await?;
    disk::remove_file(&staging_dir.join(ACKED_FILE)).await?;
    disk::remove_file(&staging_dir.join(LIST_FILE)).await?;
    disk::sync_dir(&staging_dir).await
}
