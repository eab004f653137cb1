//! Reads a bulk stream with a receive low-water mark, to reduce wake-ups.
//!
//! Invariants: a reader wakes when the awaited bytes or [`BULK_WAKE_BYTES`] have arrived, or the
//! connection ends. If [`MARK_WAIT`] or the idle timeout passes first, the available bytes are
//! read, so only a stream that delivers nothing times out.
//!
//! Without the mark, the kernel wakes the reader for every TCP segment: a dozen wake-ups for a
//! piece that is useful only as a whole.
//!
//! [`BULK_WAKE_BYTES`]: crate::limits::BULK_WAKE_BYTES

use crate::limits::BULK_WAKE_BYTES;
use futures::future::{Either, select};
use futures::io::{AsyncReadExt, AsyncWriteExt};
use glommio::net::TcpStream;
use nix::libc::{self, c_int};
use nix::sys::socket::{MsgFlags, recv};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::pin;
use std::time::Duration;

/// The longest wait for the mark. On a slow link, a move would otherwise seem to get no bytes.
const MARK_WAIT: Duration = Duration::from_secs(3);

/// A socket, and its current `SO_RCVLOWAT`.
pub(super) struct LowWaterSocket {
    stream: TcpStream,
    mark: usize,
}

impl AsRawFd for LowWaterSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }
}

impl LowWaterSocket {
    pub(super) const fn new(stream: TcpStream) -> Self {
        // A new socket's low-water mark is one byte.
        Self { stream, mark: 1 }
    }

    pub(super) async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await
    }

    /// Reads what is there. If that is nothing, it sleeps until `awaited_bytes` have arrived, which
    /// must be sure to come. Returns 0 if the peer has closed. Cancel safe.
    ///
    /// # Errors
    /// `TimedOut` if nothing arrived within the idle time, or the socket's error.
    pub(super) async fn read(
        &mut self,
        into: &mut [u8],
        awaited_bytes: usize,
    ) -> io::Result<usize> {
        self.wake_at(awaited_bytes.clamp(1, BULK_WAKE_BYTES));
        if self.mark > 1 {
            let timer = pin!(glommio::timer::sleep(MARK_WAIT));
            if let Either::Left((result, _)) = select(self.stream.read(into), timer).await
                && !result.as_ref().is_err_and(|error| self.trickles(error))
            {
                return result;
            }
        }

        self.wake_at(1);
        self.stream.read(into).await
    }

    /// Whether `error` is a timeout during which bytes arrived, but fewer than the socket's
    /// low-water mark.
    fn trickles(&self, error: &io::Error) -> bool {
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT;
        error.kind() == io::ErrorKind::TimedOut
            && recv(self.as_raw_fd(), &mut [0], flags).is_ok_and(|bytes| bytes > 0)
    }

    /// Sets the socket's low-water mark. If the kernel refuses, the reader merely wakes more often.
    fn wake_at(&mut self, bytes: usize) {
        if self.mark == bytes {
            return;
        }

        let mark = c_int::try_from(bytes).unwrap_or(c_int::MAX);
        let socket = self.as_raw_fd();
        let len = size_of::<c_int>() as libc::socklen_t;
        // SAFETY: the descriptor belongs to the stream, and the option is a number that lives until
        // the call ends. (The nix crate does not name this option.)
        let status = unsafe {
            libc::setsockopt(
                socket,
                libc::SOL_SOCKET,
                libc::SO_RCVLOWAT,
                (&raw const mark).cast(),
                len,
            )
        };
        if status != 0 {
            let error = io::Error::last_os_error();
            tracing::debug!(%error, "a bulk stream is read as its bytes come");
        }

        self.mark = bytes;
    }
}
