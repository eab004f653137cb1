//! The file or pipe that `narad produce` reads, with a way to stop a read that would wait for ever.
//!
//! Invariants: a read returns 0 only at the true end of the input. One that is cut short fails, so
//! that half a line is never taken for a whole one.

use crate::error::{CliError, CliResult};
use crate::terminal::pipe::timeout_at;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How often a read that waits looks whether it has been stopped.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long the writer is given, after a stop, to finish the line that it has begun.
const LINE_END_WAIT: Duration = Duration::from_millis(300);
/// The most that is read after a stop: more than a pipe holds, or the JSON of the largest record.
const AFTER_STOP_MAX_BYTES: usize = 8 << 20;
/// The last of those are read one by one, to stop at a line's end. The next reader of a named pipe
/// would take the rest of a line for a record.
const SINGLY_READ_BYTES: usize = 256 << 10;
/// A batch ends where a read ends, so a pipe that is found full is enlarged. Others are left alone:
/// a user's pipes share a limit, and `narad consume` relies on a pipe of one page.
const USUAL_PIPE_BYTES: usize = 64 << 10;
/// The most that the kernel allows by default.
const LARGE_PIPE_BYTES: i32 = 1 << 20;

/// Stops a [`Source`] from any thread. It holds the time by which the reading ends.
#[derive(Clone, Debug, Default)]
pub(super) struct Stop(Arc<OnceLock<Instant>>);

impl Stop {
    pub(super) fn request(&self) {
        self.0.get_or_init(|| Instant::now() + LINE_END_WAIT);
    }
}

/// An open input. After a stop it still yields what waits in its pipe, which would otherwise vanish
/// with this process.
#[derive(Debug)]
pub(super) struct Source {
    file: File,
    stop: Stop,
    is_inside_line: bool,
    after_stop_bytes: usize,
    is_enlarged: bool,
}

impl Source {
    /// Opens a file. No path, or `-`, is standard input.
    pub(super) fn open(path: Option<&Path>) -> CliResult<Self> {
        let path = path.filter(|path| path.as_os_str() != "-");
        let file = match path {
            Some(path) => File::open(path),
            // `Stdin` has a buffer of its own, which `poll` does not see.
            None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        let name = path.unwrap_or(Path::new("standard input"));

        Ok(Self {
            file: file.map_err(|error| CliError::file_access(name, &error))?,
            stop: Stop::default(),
            is_inside_line: false,
            after_stop_bytes: 0,
            is_enlarged: false,
        })
    }

    /// Whether what is read exists nowhere else afterwards: a pipe, a socket, a terminal, or the
    /// deleted file of a shell's here-document.
    pub(super) fn is_fleeting(&self) -> bool {
        let metadata = self.file.metadata();
        !metadata.is_ok_and(|file| file.is_file() && file.nlink() > 0)
    }

    pub(super) fn stop(&self) -> Stop {
        self.stop.clone()
    }

    /// Waits until there is something to read; false once a stop has ended the reading.
    fn wait_readable(&self) -> io::Result<bool> {
        loop {
            let Some(&until) = self.stop.0.get() else {
                if self.is_readable(timeout_at(Instant::now() + LOOK_EVERY))? {
                    return Ok(true);
                }
                continue;
            };

            let is_good_end = self.chunk_room_bytes() == 0 && !self.is_inside_line;
            if is_good_end || self.after_stop_bytes >= AFTER_STOP_MAX_BYTES {
                return Ok(false);
            }
            if self.is_inside_line && Instant::now() < until {
                return self.is_readable(timeout_at(until));
            }
            return self.is_readable(PollTimeout::ZERO);
        }
    }

    /// How much may still be read in large pieces.
    fn chunk_room_bytes(&self) -> usize {
        (AFTER_STOP_MAX_BYTES - SINGLY_READ_BYTES).saturating_sub(self.after_stop_bytes)
    }

    fn is_readable(&self, wait: PollTimeout) -> io::Result<bool> {
        let mut fds = [PollFd::new(self.file.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, wait) {
            Ok(ready_count) => Ok(ready_count > 0),
            Err(Errno::EINTR) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }
}

impl Read for Source {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if !self.wait_readable()? {
            return Err(io::Error::other("the reading was stopped"));
        }

        let wanted_bytes = self.chunk_room_bytes().max(1).min(into.len());
        let read_bytes = self.file.read(&mut into[..wanted_bytes])?;
        if read_bytes == USUAL_PIPE_BYTES && !std::mem::replace(&mut self.is_enlarged, true) {
            // A file or a user's limit refuses this, which only leaves the batches smaller.
            let _ = fcntl(&self.file, FcntlArg::F_SETPIPE_SZ(LARGE_PIPE_BYTES));
        }

        self.is_inside_line = !into[..read_bytes].ends_with(b"\n");
        if self.stop.0.get().is_some() {
            self.after_stop_bytes += read_bytes;
        }
        Ok(read_bytes)
    }
}
