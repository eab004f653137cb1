//! Adapts an async stream to hyper's I/O traits.
//!
//! The library's buffer is uninitialised, and it asks for bytes several times a request. Reading into one buffer of the
//! shard and copying what has come is cheaper than clearing the library's each time.

use super::limits::BUFFER_MAX_BYTES;
use futures::io::{AsyncRead, AsyncWrite};
use hyper::rt::{Read, ReadBufCursor, Write};
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_MAX_BYTES]);
}

pub(super) struct HyperIoAdapter<S>(pub(super) S);

impl<S: AsyncRead + Unpin> Read for HyperIoAdapter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        BUFFER.with_borrow_mut(|buffer| {
            let room = &mut buffer[..into.remaining().min(BUFFER_MAX_BYTES)];
            let len = ready!(Pin::new(&mut self.0).poll_read(cx, room))?;
            into.put_slice(&room[..len]);
            Poll::Ready(Ok(()))
        })
    }
}

impl<S: AsyncWrite + Unpin> Write for HyperIoAdapter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, from)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}
