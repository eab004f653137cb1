//! The temporary directory of a run.
//!
//! Invariants: a run touches only a directory that it has created, and removes that directory.

use std::io;
use std::path::Path;
use tempfile::TempDir;

/// Creates a directory below `parent`, which selects the disk to measure and is created if missing.
///
/// # Errors
/// The file system's error.
pub fn temp_dir_in(parent: &Path) -> io::Result<TempDir> {
    std::fs::create_dir_all(parent)?;
    TempDir::with_prefix_in("narad-bench-", parent)
}
