//! Helpers with which CLI commands write small files atomically.

use crate::error::{CliError, CliResult};
use std::fs::Permissions;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Replaces a file in one step, so that a reader or a crash finds the old text or the new.
pub(super) fn replace_atomically(path: &Path, text: &str, mode: u32) -> CliResult {
    write_and_rename(path, text, mode).map_err(|error| cannot_write_error(path, &error))
}

fn write_and_rename(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(dir)?;

    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(mode))
        .tempfile_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;

    file.persist(path)?;
    Ok(())
}

pub fn cannot_write_error(path: &Path, error: &io::Error) -> CliError {
    CliError::new(
        "file",
        format!("cannot write {}: {error}", path.display()),
        "check the path and that you may write there",
    )
}
