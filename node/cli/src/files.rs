//! Helpers with which CLI commands write small files atomically.

use crate::error::{CliError, CliResult};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces a file in one step, so that a reader or a crash finds the old text or the new.
pub(super) fn replace_atomically(path: &Path, text: &str, mode: u32) -> CliResult {
    let new = path.with_added_extension(format!("{:08x}.new", rand::random::<u32>()));
    let write = || {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let mut file = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, path)
    };
    write().map_err(|error| {
        let _ = std::fs::remove_file(&new);
        cannot_write_error(path, &error)
    })
}

pub fn cannot_write_error(path: &Path, error: &std::io::Error) -> CliError {
    CliError::new(
        "file",
        format!("cannot write {}: {error}", path.display()),
        "check the path and that you may write there",
    )
}
