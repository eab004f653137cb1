//! Adapts an async stream to hyper's I/O traits.
//!
//! The library's buffer is uninitialised, and it asks for bytes several times a request. Reading
//! into one buffer of the shard and copying what has come is cheaper than clearing the library's
//! each time.

use super::limits::BUFFER_MAX_BYTES;
use futures::io::{AsyncRead, AsyncWrite};
use hyper::body::Bytes;
use hyper::rt::{Read, ReadBufCursor, Write};
use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_MAX_BYTES]);
}

/// Shows whether hyper has written all that it has, and waits for the client.
#[derive(Default)]
pub(super) struct IoActivity {
    awaits_input: Cell<bool>,
    is_flushed: Cell<bool>,
}

impl IoActivity {
    /// The layers below hold no input either then, since the last read has reached the socket.
    pub(super) const fn is_at_rest(&self) -> bool {
        self.awaits_input.get() && self.is_flushed.get()
    }
}

pub(super) struct HyperIoAdapter<'a, S> {
    pub(super) stream: S,
    /// Bytes that another shard has read from the stream. They come first.
    pub(super) unread: Bytes,
    pub(super) activity: &'a IoActivity,
}

impl<S: AsyncRead + Unpin> Read for HyperIoAdapter<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let len = into.remaining().min(self.unread.len());
            into.put_slice(&self.unread.split_to(len));
            return Poll::Ready(Ok(()));
        }
        BUFFER.with_borrow_mut(|buffer| {
            let room = &mut buffer[..into.remaining().min(BUFFER_MAX_BYTES)];
            let read = Pin::new(&mut self.stream).poll_read(cx, room);
            self.activity.awaits_input.set(read.is_pending());
            into.put_slice(&room[..ready!(read)?]);
            Poll::Ready(Ok(()))
        })
    }
}

impl<S: AsyncWrite + Unpin> Write for HyperIoAdapter<'_, S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.activity.is_flushed.set(false);
        Pin::new(&mut self.stream).poll_write(cx, from)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.activity.is_flushed.set(flushed.is_ready());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.activity.is_flushed.set(false);
        Pin::new(&mut self.stream).poll_close(cx)
    }
}
