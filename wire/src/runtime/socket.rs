//! Adds vectored writes to glommio's TCP stream.
//!
//! Invariants: all other behaviour is that of glommio's stream. Vectored writes bypass glommio's
//! write timeout, which these connections do not set.

use super::peer_watch::PeerWatch;
use super::set_socket_options;
use futures::io::{AsyncRead, AsyncWrite};
use glommio::net::TcpStream;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, sendmsg};
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll};

/// A glommio TCP stream with vectored writes.
#[derive(Debug)]
pub struct Socket {
    /// Declared first, so that it is dropped before the stream closes.
    _watch: Option<PeerWatch>,
    stream: TcpStream,
}

impl Socket {
    /// Wraps an accepted connection, enables TCP_NODELAY, and ends the connection if its peer
    /// vanishes. A peer that lives may leave its data unread for any time.
    ///
    /// # Errors
    /// If a socket option cannot be set.
    pub fn tuned(stream: TcpStream) -> io::Result<Self> {
        set_stream_options(&stream)?;
        // SAFETY: the stream outlives the watch.
        let _watch = Some(unsafe { PeerWatch::start(stream.as_raw_fd()) }?);
        Ok(Self { _watch, stream })
    }
}

/// Calls [`set_socket_options`] for a stream of glommio, which offers only its raw descriptor.
pub(crate) fn set_stream_options(stream: &TcpStream) -> io::Result<()> {
    // SAFETY: the descriptor belongs to `stream`, which is borrowed for longer than `fd` is used.
    let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
    set_socket_options(&socket2::SockRef::from(&fd))
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Self {
        Self {
            _watch: None,
            stream,
        }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, from)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // A closed peer must cause an error, not SIGPIPE.
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        match sendmsg::<()>(self.stream.as_raw_fd(), from, &[], flags, None) {
            Ok(bytes) => Poll::Ready(Ok(bytes)),
            // The socket is full: write the first slice through glommio, which waits until it is
            // writable.
            Err(Errno::EAGAIN | Errno::EINTR) => {
                let first = from.iter().find(|piece| !piece.is_empty());
                let first = first.map_or(&[][..], |piece| piece);
                Pin::new(&mut self.stream).poll_write(cx, first)
            }
            Err(errno) => Poll::Ready(Err(errno.into())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}
