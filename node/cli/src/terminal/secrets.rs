//! Keeps a secret that a command prints from the other accounts of the machine.

use crate::error::{CliError, CliResult};
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

/// The permissions of a file's group, and of everybody else.
const OPEN_TO_OTHERS: u32 = 0o077;

/// Closes the file on standard output to other accounts, since a shell creates it readable by all.
/// Call it before the secret is made: it is shown only once, so a later failure would lose it.
pub(crate) fn close_stdout_to_others() -> CliResult {
    restrict_stdout().map_err(|error| {
        CliError::new(
            "file",
            format!("cannot close the file on standard output to other accounts: {error}"),
            "nothing was changed; print into a file of your own, or create it after umask 077",
        )
    })
}

fn restrict_stdout() -> io::Result<()> {
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = stdout.metadata()?;
    let mode = metadata.permissions().mode();

    // A terminal and /dev/null are not ours to change. Nor is a closed file of another account, as
    // under sudo.
    if !metadata.is_file() || mode & OPEN_TO_OTHERS == 0 {
        return Ok(());
    }
    stdout.set_permissions(Permissions::from_mode(mode & !OPEN_TO_OTHERS))
}
