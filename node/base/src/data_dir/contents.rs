//! Records a backup's file totals, so that an incomplete copy of the backup is detected.

use super::{DataDirError, copying::list_recursively, io, read_node_file, save_node};
use narad_core::plural::count_with_noun;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Totals of the files of logs, WALs and Raft in a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFileTotals {
    files: u64,
    bytes: u64,
}

impl BackupFileTotals {
    fn of(dir: &Path) -> Result<Self, DataDirError> {
        let mut found = Self::default();
        let parts = ["partitions", "raft", "shards"].map(|name| dir.join(name));
        for part in parts.iter().filter(|part| part.exists()) {
            let paths = list_recursively(part).map_err(io("read", part))?;
            for file in paths
                .iter()
                .flat_map(|path| path.metadata())
                .filter(|file| file.is_file())
            {
                found.files += 1;
                found.bytes += file.len();
            }
        }
        Ok(found)
    }
}

/// Stores a finished backup's file totals in its `node.json`.
pub fn save_backup_totals(dir: &Path) -> Result<(), DataDirError> {
    let mut node = read_node_file(dir)?;
    node.backup = Some(BackupFileTotals::of(dir)?);
    save_node(dir, &node)
}

/// Removes the stored file totals from a directory that is about to change.
pub fn clear_backup_totals(dir: &Path) -> Result<(), DataDirError> {
    let mut node = read_node_file(dir)?;
    match node.backup.take() {
        Some(_) => save_node(dir, &node),
        None => Ok(()),
    }
}

/// Describes the files missing from a backup. `None` if it is complete or has no stored totals.
pub fn describe_missing_backup_files(dir: &Path) -> Option<String> {
    let noted = read_node_file(dir).ok()?.backup?;
    let found = BackupFileTotals::of(dir).ok()?;
    (found.files < noted.files || found.bytes < noted.bytes).then(|| {
        format!(
            "the backup is incomplete: it was made with {} of {} bytes, and has {} of {}",
            count_with_noun(noted.files, "file", "files"),
            noted.bytes,
            found.files,
            found.bytes
        )
    })
}
