//! The byte stream under a caller's message loop.

use futures::io::{AsyncRead, AsyncWrite};
use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

/// A client stream that ignores writes to a closed socket. The next read then returns the node's
/// shutdown notice if there is one, and fails otherwise.
pub(super) struct ClientStream<W> {
    stream: W,
    signs_of_life: Rc<Cell<u64>>,
    was_full: bool,
}

impl<W> ClientStream<W> {
    /// Also returns a count that grows whenever the other end proves to be alive.
    pub(super) fn new(stream: W) -> (Self, Rc<Cell<u64>>) {
        let signs_of_life = Rc::new(Cell::new(0));
        let stream = Self {
            stream,
            signs_of_life: signs_of_life.clone(),
            was_full: false,
        };
        (stream, signs_of_life)
    }

    /// A socket with room takes bytes for a dead node too. A full one gets room only from the node.
    fn note_write(&mut self, is_full: bool) {
        if self.was_full && !is_full {
            self.signs_of_life.update(|count| count + 1);
        }
        self.was_full = is_full;
    }
}

impl<W: AsyncRead + Unpin> AsyncRead for ClientStream<W> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, into);
        if read.is_ready() {
            self.signs_of_life.update(|count| count + 1);
        }
        read
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for ClientStream<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, from);
        self.note_write(written.is_pending());
        written.map(|result| unless_closed(result, from.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, from);
        self.note_write(written.is_pending());
        written.map(|result| unless_closed(result, from.iter().map(|piece| piece.len()).sum()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        flushed.map(|result| unless_closed(result, ()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

fn unless_closed<T>(result: io::Result<T>, as_if: T) -> io::Result<T> {
    result.or_else(|error| match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Ok(as_if),
        _ => Err(error),
    })
}
