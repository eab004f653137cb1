//! Standard output as a pipe whose reader gets one line at a time.
//!
//! A write to a pipe succeeds whether or not anybody will read it, and `head` reads all that is
//! there. So a line is written only when the one before has been read. A Unix socket, which Node.js
//! and systemd give a child in place of a pipe, is treated alike.
//!
//! Invariants: a line counts as read only when its reader has taken its last byte.

use crate::error::{CliError, CliResult};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::socket::{AddressFamily, SockaddrLike, SockaddrStorage, getsockname};
use nix::sys::stat::fstat;
use std::io::{self, Write, stderr, stdout};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Interval between checks that the output pipe is empty, if its capacity could not be reduced to
/// one page.
const LOOK_EVERY: Duration = Duration::from_micros(200);

/// What standard output is. The kernel says in a different way for each that it is empty.
enum Channel {
    /// It is shrunk to one page meanwhile: "writable" then means "empty", which can be waited for.
    Pipe { usual_bytes: i32 },
    /// It stays writable, but signals that anew whenever its reader has taken a whole write.
    Socket { reads: Epoll },
}

/// Writes lines to a pipe on standard output, each only after the previous one was read.
pub(crate) struct LineByLinePipe {
    channel: Channel,
    /// The line that is being written to the pipe, and how many of its bytes are written.
    line: Vec<u8>,
    written: usize,
}

impl LineByLinePipe {
    /// Wraps standard output, or returns `None` if it is neither a pipe nor a socket.
    ///
    /// # Errors
    /// If it is a socket of the network, which does not tell what its reader has read.
    pub(crate) fn of_stdout() -> CliResult<Option<Self>> {
        let channel = if let Ok(usual_bytes) = fcntl(stdout(), FcntlArg::F_GETPIPE_SZ) {
            resize(1);
            Channel::Pipe { usual_bytes }
        } else if let Ok(address) = getsockname::<SockaddrStorage>(libc::STDOUT_FILENO) {
            if address.family() != Some(AddressFamily::Unix) {
                return Err(CliError::usage(
                    "standard output is a network socket, which does not tell what has been read",
                    "write to a file or a pipe, or let --buffered ack what is written",
                ));
            }
            let reads = watch_reads().map_err(io::Error::from)?;
            Channel::Socket { reads }
        } else {
            return Ok(None);
        };

        Ok(Some(Self {
            channel,
            line: Vec::new(),
            written: 0,
        }))
    }

    /// Writes a line, and returns whether it was read before `until`. If not, the next call goes on
    /// with the same line.
    pub(crate) fn write_and_await_read(
        &mut self,
        line: impl FnOnce() -> Vec<u8>,
        until: Instant,
    ) -> io::Result<bool> {
        // A line of which nothing is written yet gives way, since its record may have been dropped.
        if self.written == 0 {
            self.line = line();
            self.line.push(b'\n');
        }

        // The pipe must be empty before each piece is written, and again before the line counts as
        // read.
        while self.emptied(until)? {
            let rest = &self.line[self.written..];
            if rest.is_empty() {
                self.written = 0;
                return Ok(true);
            }

            match nix::unistd::write(stdout(), &rest[..rest.len().min(libc::PIPE_BUF)]) {
                Ok(bytes) => self.written += bytes,
                Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(Errno::ECONNRESET) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(false)
    }

    /// Whether a line was written, at least in part, that is not known to be read.
    pub(crate) fn has_unread_line(&self) -> bool {
        self.written > 0
    }

    /// Waits until the reader has taken everything; false when `until` came first.
    fn emptied(&self, until: Instant) -> io::Result<bool> {
        match &self.channel {
            Channel::Pipe { .. } => pipe_emptied(until),
            Channel::Socket { reads } => socket_emptied(reads, until),
        }
    }

    fn set_capacity_for(&self, bytes: usize) {
        if let Channel::Pipe { usual_bytes } = self.channel {
            resize(usual_bytes.max(bytes as i32));
        }
    }
}

impl Drop for LineByLinePipe {
    fn drop(&mut self) {
        // Finish the line, so that half a record is not mistaken for a whole one. An error means
        // that the reader has gone.
        if self.has_unread_line() {
            let rest = &self.line[self.written..];
            self.set_capacity_for(rest.len() + libc::PIPE_BUF);
            let _ = stdout().write_all(rest);
        }
        self.set_capacity_for(0);
    }
}

/// Sets the pipe's capacity. That fails if the pipe holds more or the user's limit is reached,
/// which is harmless.
fn resize(bytes: i32) {
    let _ = fcntl(stdout(), FcntlArg::F_SETPIPE_SZ(bytes));
}

fn pipe_emptied(until: Instant) -> io::Result<bool> {
    loop {
        let events = events(timeout_at(until))?;
        if queued_bytes(libc::FIONREAD)? == 0 {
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

fn watch_reads() -> nix::Result<Epoll> {
    let reads = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    let becomes_writable = EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
    reads.add(stdout(), EpollEvent::new(becomes_writable, 0))?;
    Ok(reads)
}

fn socket_emptied(reads: &Epoll, until: Instant) -> io::Result<bool> {
    loop {
        // This counts the kernel's memory, hundreds of bytes for each write. One byte of a write
        // that was read still counts while the kernel wakes us.
        let is_empty = queued_bytes(libc::TIOCOUTQ)? <= 1;

        // A reader that closes the socket empties it too. If that discards anything, the kernel
        // sets an error first, so the error is looked for last.
        if events(PollTimeout::ZERO)?.contains(PollFlags::POLLERR) {
            return Err(io::ErrorKind::BrokenPipe.into());
        } else if is_empty || Instant::now() >= until {
            return Ok(is_empty);
        }

        match reads.wait(&mut [EpollEvent::empty()], timeout_at(until)) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Whether nobody can read standard output any more.
pub(crate) fn reader_is_gone() -> bool {
    let gone = PollFlags::POLLERR | PollFlags::POLLHUP;
    events(PollTimeout::ZERO).is_ok_and(|events| events.intersects(gone))
}

/// Whether standard error goes where standard output goes, as after `2>&1`.
pub(crate) fn is_shared_with_stderr() -> bool {
    let out = fstat(stdout()).map(|file| (file.st_dev, file.st_ino));
    let error = fstat(stderr()).map(|file| (file.st_dev, file.st_ino));
    out == error
}

/// The time until then, rounded up to the milliseconds that the kernel takes.
pub(crate) fn timeout_at(until: Instant) -> PollTimeout {
    let left = until.saturating_duration_since(Instant::now());
    PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
}

fn events(wait: PollTimeout) -> io::Result<PollFlags> {
    let out = stdout();
    let mut fds = [PollFd::new(out.as_fd(), PollFlags::POLLOUT)];
    match poll(&mut fds, wait) {
        Ok(_) | Err(Errno::EINTR) => Ok(fds[0].revents().unwrap_or(PollFlags::empty())),
        Err(errno) => Err(errno.into()),
    }
}

/// Asks `FIONREAD` of a pipe, or `TIOCOUTQ` of a socket.
fn queued_bytes(request: libc::Ioctl) -> io::Result<libc::c_int> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: both of these ioctls write one int.
    Errno::result(unsafe { libc::ioctl(libc::STDOUT_FILENO, request, &raw mut bytes) })?;
    Ok(bytes)
}
