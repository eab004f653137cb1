//! Checks standard output before `narad consume` acks what it writes there.

use crate::error::{CliError, CliResult};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Makes sure that each line that is written arrives whole.
///
/// # Errors
/// If standard output is open only for reading.
pub(super) fn prepare_stdout() -> CliResult {
    let flags = fcntl(io::stdout(), FcntlArg::F_GETFL).map_err(io::Error::from)?;
    let flags = OFlag::from_bits_retain(flags);

    // The standard library reports such writes as successful.
    if flags & OFlag::O_ACCMODE == OFlag::O_RDONLY {
        return Err(CliError::usage(
            "standard output is open only for reading",
            "open it for writing; nothing was consumed",
        ));
    }

    let path = std::fs::read_link("/proc/self/fd/1").ok();
    let Some(path) = path.filter(|path| path.is_file()) else {
        return Ok(());
    };

    // A full disk or a power cut can leave half a line, and the next record would be joined to it.
    if flags.contains(OFlag::O_APPEND) && ends_inside_line(&path).unwrap_or(false) {
        stderr_line!("narad: the output file ends inside a line, which is no whole record");
        writeln!(io::stdout())?;
    }

    // The shell may just have created the file. Its directory may be out of reach, and the common
    // file systems sync a new name with its file.
    if let Some(dir) = path.parent() {
        let _ = File::open(dir).and_then(|dir| dir.sync_all());
    }
    Ok(())
}

fn ends_inside_line(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let Some(last_offset) = file.metadata()?.len().checked_sub(1) else {
        return Ok(false);
    };

    let mut last = [0];
    file.read_exact_at(&mut last, last_offset)?;
    Ok(last != *b"\n")
}
