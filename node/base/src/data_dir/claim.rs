//! Decides whether a data directory is still free for a restore or for another node id.
//!
//! A first start leaves files even if no cluster takes the node. So a new directory gets a marker,
//! which is removed before each request to join, and comes back if the answer rules a registration
//! out.
//!
//! Invariants: a directory that may be registered is not free, also after a lost answer or a crash;
//! nor is one with a vote, a Raft log, a record or any unknown file, whatever the marker says.

use super::copying::list_recursively;
use super::restored::set_flag;
use super::{
    DataDirError, LOCK, NODE_FILE, SECOND_CLUSTER, io, is_leftover, lock, read_node_file, sync_dir,
    temporary,
};
use narad_wire::error::{ErrorCode, Subcode, WireError, WireFault};
use narad_wire::runtime::wakers::blocking;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

/// An empty file: no cluster has registered this directory.
const UNCLAIMED: &str = "unclaimed";
/// What a node writes before it is a member, apart from Raft's preallocated files.
const START_FILES: [&str; 5] = [
    NODE_FILE,
    "start.json",
    "clock.json",
    "identity",
    SECOND_CLUSTER,
];

/// Whether an entry of a data directory leaves it as good as empty.
pub(super) fn counts_as_empty(name: &str) -> bool {
    // An ext4 root has its lost+found. The others are left by a first start that was cut off.
    [LOCK, UNCLAIMED, "lost+found"].contains(&name) || name == temporary(NODE_FILE)
}

/// Durably sets or removes the marker of a directory that this process has locked.
pub(super) fn set_unclaimed(dir: &Path, unclaimed: bool) -> Result<(), DataDirError> {
    set_flag(dir, UNCLAIMED, unclaimed)
}

/// Whether the directory holds only what starts have left that no cluster took. In doubt, it does
/// not.
pub(super) fn is_free(dir: &Path) -> bool {
    dir.join(UNCLAIMED).exists()
        && read_node_file(dir).is_ok_and(|node| node.cluster.is_none())
        && holds_only_start_files(dir).unwrap_or(false)
}

fn holds_only_start_files(dir: &Path) -> std::io::Result<bool> {
    for entry in contents(dir)? {
        let mut paths = match entry.symlink_metadata()?.is_dir() {
            true => list_recursively(&entry)?,
            false => Vec::new(),
        };
        paths.push(entry);

        for path in paths {
            if !is_left_by_start(dir, &path)? {
                return Ok(false);
            }
        }
    }

    Ok(true)
}

fn is_left_by_start(dir: &Path, path: &Path) -> std::io::Result<bool> {
    let kind = path.symlink_metadata()?.file_type();
    if !kind.is_file() {
        return Ok(kind.is_dir());
    }

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if START_FILES.contains(&&*name) || is_leftover(&name) {
        return Ok(true);
    }
    if !path.starts_with(dir.join("raft")) {
        return Ok(false);
    }

    // Raft reserves room for its vote and its log, which holds zeros until it is used.
    let mut bytes = BufReader::new(File::open(path)?).bytes();
    let written = bytes.find(|byte| !matches!(byte, Ok(0)));
    Ok(written.is_none())
}

/// The entries that make the directory not empty.
fn contents(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !counts_as_empty(&entry.file_name().to_string_lossy()) {
            paths.push(entry.path());
        }
    }

    Ok(paths)
}

/// Empties a directory that this process has locked, if it is free.
pub(super) fn clear_if_free(dir: &Path) -> Result<(), DataDirError> {
    if !is_free(dir) {
        return Ok(());
    }

    let node_file = dir.join(NODE_FILE);
    let paths = contents(dir).map_err(io("read", dir))?;
    for path in paths.iter().filter(|path| **path != node_file) {
        let removed = match path.is_dir() {
            true => fs::remove_dir_all(path),
            false => fs::remove_file(path),
        };
        removed.map_err(io("remove", path))?;
    }
    sync_dir(dir)?;

    // This file goes last, so that a crash leaves the directory free or empty.
    fs::remove_file(&node_file).map_err(io("remove", &node_file))?;
    sync_dir(dir)
}

/// Empties the target of a restore if it is free. The result keeps nodes from starting there until
/// it is dropped.
///
/// # Errors
/// [`DataDirError::InUse`] if a node runs there, and [`DataDirError::NotEmpty`] if the directory
/// holds anything else.
pub fn vacate_for_restore(dir: &Path) -> Result<Option<File>, DataDirError> {
    if !dir.exists() {
        return Ok(None);
    }

    // A new lock file would belong to root, and keep the node's account out if the restore fails.
    let held = dir.join(LOCK).exists().then(|| lock(dir)).transpose()?;
    clear_if_free(dir)?;
    if !contents(dir).map_err(io("read", dir))?.is_empty() {
        return Err(DataDirError::NotEmpty { path: dir.into() });
    }

    set_unclaimed(dir, false)?;
    Ok(held)
}

/// Claims the directory for the cluster, then calls `join`. A refusal frees the directory again.
///
/// # Errors
/// That of `join`, which is not called if the claim cannot be saved.
pub async fn claim_and_join<T, F: Future<Output = Result<T, WireError>>>(
    dir: &Path,
    join: impl FnOnce() -> F,
) -> Result<T, WireError> {
    let path = dir.to_owned();
    let claim = move || {
        let was_unclaimed = path.join(UNCLAIMED).exists();
        set_unclaimed(&path, false).map(|()| was_unclaimed)
    };
    let was_unclaimed = blocking(claim)
        .await
        .map_err(|error| WireFault::new(ErrorCode::Unavailable, error.to_string()))?;

    let answer = join().await;

    let fault = answer.as_ref().err().and_then(WireError::fault);
    if fault.is_some_and(|fault| rules_registration_out(fault, was_unclaimed)) {
        let path = dir.to_owned();
        if let Err(error) = blocking(move || release(&path)).await {
            tracing::warn!(
                %error,
                "failed to release the data directory after a refused join; empty it before you \
                 restore into it or change the node's id"
            );
        }
    }

    answer
}

/// Whether this answer to a join proves that the cluster does not count on the directory.
fn rules_registration_out(fault: &WireFault, was_unclaimed: bool) -> bool {
    // These two also settle earlier requests whose answers were lost.
    if fault.code == ErrorCode::NotMember || fault.subcode() == Some(Subcode::OtherDisk) {
        return true;
    }

    let did_nothing = matches!(
        fault.code,
        ErrorCode::Invalid
            | ErrorCode::Busy
            | ErrorCode::NotLeader
            | ErrorCode::Unavailable
            | ErrorCode::Refused
            | ErrorCode::Unsupported
    );
    was_unclaimed && did_nothing
}

fn release(dir: &Path) -> Result<(), DataDirError> {
    let never_member = read_node_file(dir)?.cluster.is_none();
    set_unclaimed(dir, never_member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verdict_on_the_disk_or_the_id_settles_a_lost_answer() {
        let fault = |code| WireFault::new(code, "");
        let other_disk = fault(ErrorCode::Refused).detail(Subcode::OtherDisk);

        for (fault, at_first, after_lost_answer) in [
            (other_disk, true, true),
            (fault(ErrorCode::NotMember), true, true),
            (fault(ErrorCode::NotLeader), true, false),
            (fault(ErrorCode::Refused), true, false),
            (fault(ErrorCode::UnknownOutcome), false, false),
            (fault(ErrorCode::Timeout), false, false),
            (fault(ErrorCode::Internal), false, false),
        ] {
            assert_eq!(rules_registration_out(&fault, true), at_first, "{fault:?}");
            assert_eq!(rules_registration_out(&fault, false), after_lost_answer);
        }
    }
}
