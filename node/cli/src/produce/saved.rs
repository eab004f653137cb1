//! Saves the lines that `narad produce` has taken from a pipe and could not store.
//!
//! They may exist nowhere else: `narad consume` acks a record once its line has been read. The file
//! has the form of the input, so the same command can send it.

use super::lines::{InputForm, UnsentInput};
use crate::contexts::narad_xdg_dir;
use crate::error::CliError;
use narad_core::plural::count_with_noun;
use narad_text::units::format_count;
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Saves the unconfirmed `lines` and the `unsent` ones, in the order of their numbers, and adds to
/// the command's error where they are. Returns the file, unless there was nothing to save or no
/// place for it.
pub(super) fn save_lines(
    mut lines: Vec<(u64, Vec<u8>)>,
    unsent: &UnsentInput,
    form: InputForm,
    error: &mut CliError,
) -> Option<PathBuf> {
    for batch in &unsent.batches {
        lines.extend(batch.copy_lines(|_| true));
    }
    lines.retain(|(_, line)| !form.skips(line));
    lines.sort_by_key(|(number, _)| *number);

    if let Some(number) = unsent.unread_from {
        error.message +=
            &format!("; from line {number} on, the input was not read, or only in part");
    }
    if lines.is_empty() {
        return None;
    }

    let mut text = Vec::new();
    for (_, line) in &lines {
        text.extend_from_slice(line);
        text.extend(form.line_end());
    }

    // A service or a container may have no home directory that it can write to.
    let saved = narad_xdg_dir("XDG_STATE_HOME", ".local/state")
        .and_then(|dir| write_private_file(&dir, &text).ok())
        .map_or_else(|| write_private_file(&std::env::temp_dir(), &text), Ok);

    let what = count_with_noun(
        format_count(lines.len() as u64),
        "unconfirmed line is",
        "unconfirmed lines are",
    );
    match saved {
        Ok(path) => {
            let name = path.display();
            error.message += &format!("; {what} saved in {name}");
            error.hint += &format!(
                "; to send the saved lines, run the same command on that file: --file {name}"
            );
            Some(path)
        }
        Err(why) => {
            error.message += &format!("; {what} lost, since no file could be written: {why}");
            None
        }
    }
}

/// Writes a new file that only its owner can read, and makes it durable.
fn write_private_file(dir: &Path, text: &[u8]) -> io::Result<PathBuf> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;

    let mut file = tempfile::Builder::new()
        .prefix("narad-unconfirmed-")
        .tempfile_in(dir)?;
    file.write_all(text)?;
    file.as_file().sync_all()?;
    File::open(dir)?.sync_all()?;

    Ok(file.keep()?.1)
}
