//! Batches the small responses of all connections of an executor into one system call.
//!
//! A small write is buffered, and its flush yields once. The first connection that runs again sends
//! the buffers of all through an io_uring. The ring only saves work: each connection writes by
//! itself what is left, and finds its own errors.
//!
//! Invariants: a connection's bytes leave in order and once; the ring never waits for a peer, and
//! is empty between batches.

use futures::{AsyncRead, AsyncWrite};
use io_uring::{IoUring, opcode, types};
use nix::sys::socket::{MsgFlags, send};
use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// Above this write size, copying into the batch buffer costs more than the shared system call
/// saves.
const BUFFER_BYTES: usize = 4 << 10;
/// The most connections in a batch, so the first answer waits for less than a millisecond of other
/// calls.
const BATCH_MAX: usize = 64;
const FLAGS: MsgFlags = MsgFlags::MSG_DONTWAIT.union(MsgFlags::MSG_NOSIGNAL);

thread_local! {
    static BATCH: RefCell<Vec<Rc<Unsent>>> = RefCell::default();
    /// A pool of empty send buffers for reuse, since an idle connection keeps none.
    static SPARE: RefCell<Vec<Vec<u8>>> = RefCell::default();
    static RING: RefCell<Option<IoUring>> = RefCell::new(IoUring::new(BATCH_MAX as u32).inspect_err(warn).ok());
}

fn warn(error: &io::Error) {
    tracing::warn!(
        %error,
        "failed to use io_uring for batched sends; sending responses one by one, which is slower"
    );
}

/// A connection's buffered output. Its socket stays open while the buffer is not empty.
struct Unsent {
    socket: RawFd,
    bytes: RefCell<Vec<u8>>,
    is_in_batch: Cell<bool>,
    capacity_bytes: Cell<usize>,
}

fn send_batch(batch: &mut Vec<Rc<Unsent>>) {
    batch.retain(|unsent| {
        unsent.is_in_batch.set(false);
        !unsent.bytes.borrow().is_empty()
    });
    if batch.len() > 1 {
        // An io_uring that has failed may still hold requests, so it must not be entered again.
        RING.with_borrow_mut(|ring| {
            ring.take_if(|ring| submit(ring, batch).inspect_err(warn).is_err())
        });
    }
    batch.clear();
}

/// Removes from each buffer what its socket has taken.
fn submit(ring: &mut IoUring, batch: &[Rc<Unsent>]) -> io::Result<()> {
    for (at, unsent) in (0..).zip(batch) {
        let bytes = unsent.bytes.borrow();
        let request =
            opcode::Send::new(types::Fd(unsent.socket), bytes.as_ptr(), bytes.len() as u32);
        let entry = request.flags(FLAGS.bits()).build().user_data(at);
        // SAFETY: a buffer is left alone until its completion, which this function waits for.
        unsafe { ring.submission().push(&entry) }.expect("the ring holds a batch");
    }
    let submitted = ring.submit()?;
    while ring.completion().len() < submitted {
        std::thread::yield_now();
    }
    for done in ring.completion() {
        let mut bytes = batch[done.user_data() as usize].bytes.borrow_mut();
        bytes.drain(..usize::try_from(done.result()).unwrap_or(0));
    }
    match submitted == batch.len() {
        true => Ok(()),
        false => Err(io::ErrorKind::WriteZero.into()),
    }
}

/// A socket whose small writes are sent with those of other sockets, in one system call.
pub struct BatchedSocket<S> {
    socket: S,
    unsent: Rc<Unsent>,
    has_yielded: bool,
}

impl<S: AsRawFd> BatchedSocket<S> {
    /// Writes pass through until the returned function is called: a TLS handshake never repeats a
    /// pending flush.
    pub(super) fn new(socket: S) -> (Self, impl FnOnce()) {
        let unsent = Rc::new(Unsent {
            socket: socket.as_raw_fd(),
            bytes: RefCell::default(),
            is_in_batch: Cell::new(false),
            capacity_bytes: Cell::new(0),
        });
        let batched = Self {
            socket,
            unsent: unsent.clone(),
            has_yielded: false,
        };
        (batched, move || unsent.capacity_bytes.set(BUFFER_BYTES))
    }
}

impl<S: AsyncWrite + Unpin> BatchedSocket<S> {
    /// Buffers all of the slices, or none of them.
    fn buffer(&self, pieces: &[IoSlice<'_>]) -> Option<usize> {
        let len: usize = pieces.iter().map(|piece| piece.len()).sum();
        let mut bytes = self.unsent.bytes.borrow_mut();
        if bytes.len() + len > self.unsent.capacity_bytes.get() {
            return None;
        }
        if bytes.capacity() == 0 {
            *bytes = SPARE
                .with_borrow_mut(Vec::pop)
                .unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES));
        }
        pieces
            .iter()
            .for_each(|piece| bytes.extend_from_slice(piece));
        Some(len)
    }

    fn poll_empty(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.is_in_batch.get() {
            BATCH.with_borrow_mut(send_batch);
        }
        let mut bytes = self.unsent.bytes.borrow_mut();
        while !bytes.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => {
                    bytes.drain(..written);
                }
            }
        }
        if bytes.capacity() > 0 {
            SPARE.with_borrow_mut(|spare| {
                spare.truncate(BATCH_MAX);
                spare.push(std::mem::take(&mut bytes));
            });
        }
        self.has_yielded = false;
        Poll::Ready(Ok(()))
    }
}

impl<S> Drop for BatchedSocket<S> {
    fn drop(&mut self) {
        let bytes = self.unsent.bytes.take();
        if !bytes.is_empty() {
            // A connection that the node closes still gets its final error response, if the socket
            // buffer has room.
            let _ = send(self.unsent.socket, &bytes, FLAGS);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BatchedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BatchedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(len) = self.buffer(&[IoSlice::new(from)]) {
            return Poll::Ready(Ok(len));
        }
        ready!(self.poll_empty(cx))?;
        Pin::new(&mut self.socket).poll_write(cx, from)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(len) = self.buffer(from) {
            return Poll::Ready(Ok(len));
        }
        ready!(self.poll_empty(cx))?;
        Pin::new(&mut self.socket).poll_write_vectored(cx, from)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_yielded || self.unsent.bytes.borrow().is_empty() {
            return self.poll_empty(cx);
        }
        self.has_yielded = true;
        self.unsent.is_in_batch.set(true);
        BATCH.with_borrow_mut(|batch| {
            batch.push(self.unsent.clone());
            if batch.len() == BATCH_MAX {
                send_batch(batch);
            }
        });
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_empty(cx))?;
        Pin::new(&mut self.socket).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::{join, join_all};
    use futures::{AsyncReadExt, AsyncWriteExt};
    use glommio::LocalExecutor;
    use glommio::net::{TcpListener, TcpStream};
    use nix::sys::socket::{setsockopt, sockopt};
    use std::os::fd::FromRawFd;

    async fn pairs(count: usize) -> Vec<(BatchedSocket<TcpStream>, TcpStream)> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        setsockopt(&listener, sockopt::SndBuf, &4_096).unwrap();
        // SAFETY: the descriptor is open and has no other owner.
        let listener =
            unsafe { TcpListener::from_raw_fd(std::os::fd::IntoRawFd::into_raw_fd(listener)) };
        let mut all = Vec::new();
        for _ in 0..count {
            let far = TcpStream::connect(listener.local_addr().unwrap()).await;
            let (near, begin) = BatchedSocket::new(listener.accept().await.unwrap());
            begin();
            all.push((near, far.unwrap()));
        }
        all
    }

    #[test]
    fn one_flush_sends_for_all_and_a_dropped_connection_sends_once() {
        LocalExecutor::default().run(async {
            let mut all = pairs(4).await;
            for (near, _) in &mut all {
                near.write_all(b"answer").await.unwrap();
                assert!(futures::poll!(near.flush()).is_pending());
            }
            let (mut near, far): (Vec<_>, Vec<_>) = all.into_iter().unzip();
            near.pop();
            near[0].flush().await.unwrap();
            assert!(
                near.drain(..)
                    .all(|stream| stream.unsent.bytes.borrow().is_empty())
            );
            for mut far in far {
                let mut got = Vec::new();
                far.read_to_end(&mut got).await.unwrap();
                assert_eq!(got, b"answer");
            }
        });
    }

    #[test]
    fn full_sockets_keep_their_order_with_and_without_a_ring() {
        let sent: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
        let talk = async |(mut near, mut far): (BatchedSocket<TcpStream>, TcpStream)| {
            let write = async {
                for piece in sent
                    .chunks(10_000)
                    .flat_map(|part| <[_; 2]>::from(part.split_at(3_333)))
                {
                    near.write_all(piece).await.unwrap();
                    near.flush().await.unwrap();
                }
                near.close().await.unwrap();
            };

            let mut got = Vec::new();
            join(write, far.read_to_end(&mut got)).await.1.unwrap();
            assert!(got == sent);
        };

        LocalExecutor::default().run(async {
            for has_ring in [true, false] {
                join_all(pairs(BATCH_MAX + 2).await.into_iter().map(&talk)).await;
                assert_eq!(RING.take().is_some(), has_ring);
            }
        });
    }
}
