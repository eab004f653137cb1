//! The directories of rescued copies: staged records that their source has lost, and that wait to
//! be salvaged.
//!
//! Invariants: the directory itself is the duty to salvage, so that duty outlives restarts.

use super::{DAMAGED, FoundStaging, delete_via_trash, move_staged_to, parse};
use crate::disk;
use crate::error::StorageError;
use crate::format::segment::parse_file_name;
use narad_core::ids::MoveId;
use narad_core::manifest::SegmentId;
use std::path::{Path, PathBuf};

pub(crate) const RESCUED: &str = "rescued";

/// Lists the rescued copies, the earliest move first.
pub async fn scan_rescued(root: &Path) -> Result<Vec<FoundStaging>, StorageError> {
    let parent = root.join(RESCUED);
    let names = disk::list_dir(&parent).await?;

    let mut found = Vec::from_iter(names.iter().filter_map(|name| {
        let (key, move_id) = parse(name.rsplit_once('-')?.0, 'm')?;
        Some(FoundStaging {
            key,
            move_id: MoveId(move_id),
            path: parent.join(name),
        })
    }));
    found.sort_by_key(|rescued| rescued.move_id);
    Ok(found)
}

/// The segments that have a file in a staging.
pub async fn segments_in(staging: &FoundStaging) -> Result<Vec<SegmentId>, StorageError> {
    let names = disk::list_dir(&staging.path).await?;
    Ok(names
        .iter()
        .filter_map(|name| parse_file_name(name))
        .collect())
}

/// Durably moves a staged or rescued copy into `damaged/`, and returns its new path.
pub async fn keep_for_operator(root: &Path, found: &FoundStaging) -> Result<PathBuf, StorageError> {
    move_staged_to(&root.join(DAMAGED), &found.path, found.key, found.move_id).await
}

/// Durably deletes a rescued copy. One is deleted at a time.
pub async fn delete_rescued(root: &Path, rescued: &FoundStaging) -> Result<(), StorageError> {
    delete_via_trash(root, &rescued.path).await
}
