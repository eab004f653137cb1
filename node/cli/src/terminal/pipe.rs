//! Standard output as a pipe whose reader gets one line at a time.
//!
//! A write to a pipe succeeds whether or not anybody will read it, and `head` reads all that is
//! there. So a line is written only when the one before has been read. The pipe is shrunk to one
//! page meanwhile: "writable" then means "empty", which can be waited for.
//!
//! Invariants: a line counts as read only when its last byte has left the pipe.

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{self, Write, stdout};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// How long the parent process may leave the first line of output unread; see
/// [`LineByLinePipe::is_parent_not_reading`].
const FIRST_READ: Duration = Duration::from_secs(2);
/// Interval between checks that the output pipe is empty, if its capacity could not be reduced to
/// one page.
const LOOK_EVERY: Duration = Duration::from_micros(200);

/// Writes lines to a pipe on standard output, each only after the previous one was read.
pub(crate) struct LineByLinePipe {
    usual_bytes: i32,
    /// The line that is being written to the pipe, and how many of its bytes are written.
    line: Vec<u8>,
    written: usize,
    /// When the first line was written to the pipe; cleared once that line is read.
    unread_since: Option<Instant>,
    was_read: bool,
}

impl LineByLinePipe {
    /// Wraps standard output, or returns `None` if it is not a pipe.
    pub(crate) fn of_stdout() -> Option<Self> {
        let usual_bytes = fcntl(stdout(), FcntlArg::F_GETPIPE_SZ).ok()?;
        resize(1);
        Some(Self {
            usual_bytes,
            line: Vec::new(),
            written: 0,
            unread_since: None,
            was_read: false,
        })
    }

    /// Writes a line, and returns whether it was read before `until`. If not, the next call goes on
    /// with the same line.
    pub(crate) fn write_and_await_read(
        &mut self,
        line: impl FnOnce() -> Vec<u8>,
        until: Instant,
    ) -> io::Result<bool> {
        if self.line.is_empty() {
            self.line = line();
            self.line.push(b'\n');
            self.unread_since.get_or_insert_with(Instant::now);
        }

        // The pipe must be empty before each piece is written, and again before the line counts as
        // read.
        while emptied(until)? {
            self.was_read |= self.written > 0;
            let rest = &self.line[self.written..];
            if rest.is_empty() {
                self.line.clear();
                self.written = 0;
                return Ok(true);
            }

            match nix::unistd::write(stdout(), &rest[..rest.len().min(libc::PIPE_BUF)]) {
                Ok(bytes) => self.written += bytes,
                Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(false)
    }

    /// Whether a line was written, at least in part, that is not known to be read.
    pub(crate) fn has_unread_line(&self) -> bool {
        self.written > 0
    }

    /// Whether the parent process holds the pipe's read end without reading. Some programs wait for
    /// their child's exit before they read, which would deadlock.
    pub(crate) fn is_parent_not_reading(&self) -> bool {
        !self.was_read
            && self.written > 0
            && self
                .unread_since
                .is_some_and(|since| since.elapsed() >= FIRST_READ)
            && parent_reads().unwrap_or(false)
    }

    /// Writes the rest of a line that was begun, without waiting until it is read.
    pub(crate) fn write_rest_of_line(&mut self) -> io::Result<()> {
        if self.written == 0 {
            return Ok(());
        }
        let rest = self.line.split_off(self.written);
        resize(self.usual_bytes.max((rest.len() + libc::PIPE_BUF) as i32));
        stdout().write_all(&rest)
    }
}

impl Drop for LineByLinePipe {
    fn drop(&mut self) {
        // Finish the line, so that half a record is not mistaken for a whole one. An error means
        // that the reader has gone.
        let _ = self.write_rest_of_line();
        resize(self.usual_bytes);
    }
}

/// Sets the pipe's capacity. That fails if the pipe holds more or the user's limit is reached,
/// which is harmless.
fn resize(bytes: i32) {
    let _ = fcntl(stdout(), FcntlArg::F_SETPIPE_SZ(bytes));
}

/// Waits until the pipe is empty; false when `until` came first.
fn emptied(until: Instant) -> io::Result<bool> {
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let events = events(left + Duration::from_millis(1))?;
        if unread_bytes()? == 0 {
            return Ok(true);
        } else if events.contains(PollFlags::POLLERR) {
            return Err(io::ErrorKind::BrokenPipe.into());
        } else if Instant::now() >= until {
            return Ok(false);
        }
        resize(1);
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Whether nobody can read standard output any more.
pub(crate) fn reader_is_gone() -> bool {
    events(Duration::ZERO).is_ok_and(|events| events.contains(PollFlags::POLLERR))
}

fn events(wait: Duration) -> io::Result<PollFlags> {
    let out = stdout();
    let mut fds = [PollFd::new(out.as_fd(), PollFlags::POLLOUT)];
    match poll(
        &mut fds,
        PollTimeout::try_from(wait).unwrap_or(PollTimeout::MAX),
    ) {
        Ok(_) | Err(Errno::EINTR) => Ok(fds[0].revents().unwrap_or(PollFlags::empty())),
        Err(errno) => Err(errno.into()),
    }
}

fn unread_bytes() -> io::Result<libc::c_int> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: this ioctl writes one int.
    Errno::result(unsafe { libc::ioctl(libc::STDOUT_FILENO, libc::FIONREAD, &raw mut bytes) })?;
    Ok(bytes)
}

fn parent_reads() -> io::Result<bool> {
    let pipe = std::fs::read_link("/proc/self/fd/1")?;
    let mut open = std::fs::read_dir(format!("/proc/{}/fd", nix::unistd::getppid()))?.flatten();
    // The mode of a descriptor's link in /proc says how its file was opened.
    Ok(open.any(|fd| {
        fd.path().read_link().is_ok_and(|to| to == pipe)
            && fd.metadata().is_ok_and(|link| link.mode() & 0o400 != 0)
    }))
}
