//! The temporary directory of a run.
//!
//! Invariants: a run touches only a directory that it has created, and removes that directory.

use std::io;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Creates a directory below `parent`, which selects the disk to measure and is created if missing.
///
/// # Errors
/// The file system's error.
pub fn temp_dir_in(parent: &Path) -> io::Result<TempDir> {
    std::fs::create_dir_all(parent)?;
    TempDir::with_prefix_in("narad-bench-", parent)
}

/// The program beside this one, unless another one is named.
pub(crate) fn program(named: Option<&PathBuf>) -> PathBuf {
    let beside = || {
        let own = std::env::current_exe().unwrap_or_default();
        own.with_file_name("narad")
    };
    named.cloned().unwrap_or_else(beside)
}
