//! Detects whether a data directory is a restored copy.
//!
//! Each start writes a small file that contains its own inode number and birth time. These no
//! longer match in a copy of the file, or in a later file that a copy has overwritten. A whole-disk
//! snapshot preserves both, so the operator must then pass `--restored`.
//!
//! Invariants: a directory stays marked as restored, across restarts, until its node has rejoined.

use super::{DataDirError, io, replace_json_file, sync_dir};
use crate::limits::IDENTITY_FILE_MAX_BYTES;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

const WITNESS: &str = "start.json";
/// Where a restored backup's Raft directory is kept until its node has caught up with the cluster.
pub const OLD_RAFT_DIR: &str = "raft.restored";
/// An empty file: an operator has made this node the sole voter, and it has not led since.
pub const QUORUM_RECOVERED_MARKER_FILE: &str = "recovered";
/// An empty file: the directory has a new cluster identity, which its Raft log may still lack.
const RENAMED: &str = "renamed";

#[derive(PartialEq, Serialize, Deserialize)]
struct Witness {
    inode: u64,
    born_ms: Option<u128>,
    restored: bool,
}

impl Witness {
    /// `None` if the file is damaged.
    fn noted_in(file: &File) -> Option<Self> {
        serde_json::from_reader(file.take(IDENTITY_FILE_MAX_BYTES)).ok()
    }

    fn of(file: &File, restored: bool) -> std::io::Result<Self> {
        let found = file.metadata()?;
        let born = found
            .created()
            .ok()
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        Ok(Self {
            inode: found.ino(),
            born_ms: born.map(|since| since.as_millis()),
            restored,
        })
    }
}

/// Returns whether the directory is restored, unless `operator_override` says otherwise.
pub(super) fn detect_copy(
    dir: &Path,
    operator_override: Option<bool>,
) -> Result<bool, DataDirError> {
    let copy = is_restored(dir)?;
    let restored = operator_override.unwrap_or(copy);
    if copy && !restored && dir.join(RENAMED).exists() {
        return Err(DataDirError::NotOriginal { path: dir.into() });
    }

    if operator_override.is_some() {
        tracing::warn!(
            restored,
            copy,
            "`restored` is meant for one start: take it out of the settings now"
        );
    }

    match set_restored(dir, restored) {
        // The disk may be full. The existing file records the same state, so the start continues.
        Err(error) if restored == copy => tracing::warn!(
            %error,
            "failed to update the data directory's restore mark; starting with the existing one"
        ),
        outcome => outcome?,
    }

    if restored {
        tracing::warn!(
            "the data directory is a restored copy; whatever this node stored after that copy was \
             made is lost"
        );
    }
    Ok(restored)
}

fn is_copy(path: &Path) -> std::io::Result<bool> {
    let file = match File::open(path) {
        // The marker file is missing: the directory is new, or comes from a release that did not
        // write one.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        file => file?,
    };
    Ok(Witness::noted_in(&file) != Some(Witness::of(&file, false)?))
}

/// Whether the directory is a copy that was neither made by a restore nor started since, and so may
/// be an operator's backup. A directory whose marker file is missing or damaged counts as no copy.
pub fn is_unused_copy(dir: &Path) -> bool {
    let Ok(file) = File::open(dir.join(WITNESS)) else {
        return false;
    };
    let Some(noted) = Witness::noted_in(&file) else {
        return false;
    };
    Witness::of(&file, noted.restored).is_ok_and(|found| found != noted)
}

/// Durably records whether the directory is a restored copy whose node has not rejoined yet.
///
/// # Errors
/// [`DataDirError`]; the earlier note stands then.
pub fn set_restored(dir: &Path, restored: bool) -> Result<(), DataDirError> {
    replace_json_file(dir, WITNESS, |file| Witness::of(file, restored))?;
    match restored {
        true => Ok(()),
        false => set_flag(dir, RENAMED, false),
    }
}

/// Whether the directory is a restored copy whose node has not rejoined yet.
pub fn is_restored(dir: &Path) -> Result<bool, DataDirError> {
    let path = dir.join(WITNESS);
    is_copy(&path).map_err(io("read", &path))
}

/// Gives a restored directory the identity of a new cluster.
pub fn assign_new_cluster_identity(dir: &Path, name: &str) -> Result<(), DataDirError> {
    let mut node = super::read_node_file(dir)?;
    node.cluster = Some(narad_core::restore::derive_cluster_id(node.cluster, name));
    node.cluster_name = Some(name.to_owned());
    set_flag(dir, RENAMED, true)?;
    super::save_node(dir, &node)
}

pub fn is_quorum_recovered(dir: &Path) -> bool {
    dir.join(QUORUM_RECOVERED_MARKER_FILE).exists()
}

pub fn set_quorum_recovered(dir: &Path, recovered: bool) -> Result<(), DataDirError> {
    set_flag(dir, QUORUM_RECOVERED_MARKER_FILE, recovered)
}

pub(super) fn set_flag(dir: &Path, name: &str, set: bool) -> Result<(), DataDirError> {
    let path = dir.join(name);
    match (path.exists(), set) {
        (false, true) => {
            File::create(&path).map_err(io("create", &path))?;
        }
        (true, false) => fs::remove_file(&path).map_err(io("remove", &path))?,
        _ => return Ok(()),
    }
    sync_dir(dir)
}

/// Deletes the restored copy's old Raft directory, which makes the current one final.
pub fn delete_old_raft_dir(dir: &Path) -> Result<(), DataDirError> {
    let aside = dir.join(OLD_RAFT_DIR);
    let gone = dir.join("raft.gone");
    if !aside.exists() {
        return Ok(());
    }
    // Rename before deleting, so that a half-deleted Raft directory is never put back after a
    // crash.
    let _ = fs::remove_dir_all(&gone);
    fs::rename(&aside, &gone).map_err(io("rename", &aside))?;
    sync_dir(dir)?;
    fs::remove_dir_all(&gone).map_err(io("remove", &gone))
}
