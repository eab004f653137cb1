//! Knows whether a stream is worth reading.
//!
//! One task reads a connection, runs its calls and writes its answers, so most of its wake-ups have
//! nothing to do with input. A read that finds nothing still takes a buffer and passes every layer
//! of the stream. So the stream gets a waker of its own, and is left alone until it has used that.
//!
//! Invariants: the task is woken whenever the stream is.

use futures::AsyncRead;
use futures::task::{ArcWake, AtomicWaker, waker_ref};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

#[derive(Default)]
struct Signal {
    was_woken: AtomicBool,
    task: AtomicWaker,
}

impl ArcWake for Signal {
    fn wake_by_ref(this: &Arc<Self>) {
        this.was_woken.store(true, Ordering::SeqCst);
        this.task.wake();
    }
}

/// The readiness of one stream.
#[derive(Default)]
pub(super) struct Readable {
    /// The last read has found nothing.
    is_dry: bool,
    signal: Arc<Signal>,
}

impl Readable {
    /// Ready unless the last read has found nothing, and nothing has happened since.
    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        let was_woken = || self.signal.was_woken.load(Ordering::SeqCst);
        if !self.is_dry || was_woken() {
            return Poll::Ready(());
        }

        // Another thread's wake-up may come just before the task is registered.
        self.signal.task.register(cx.waker());
        match was_woken() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    pub(super) fn poll_read(
        &mut self,
        cx: &Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.signal.task.register(cx.waker());
        self.signal.was_woken.store(false, Ordering::SeqCst);

        let waker = waker_ref(&self.signal);
        let read = Pin::new(stream).poll_read(&mut Context::from_waker(&waker), into);
        self.is_dry = read.is_pending();
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::channel::mpsc;
    use futures::{FutureExt, TryStreamExt};
    use std::future::poll_fn;

    #[test]
    fn a_dry_stream_is_left_alone_until_it_has_something() {
        let (sender, receiver) = mpsc::unbounded::<io::Result<&[u8]>>();
        let mut stream = receiver.into_async_read();
        let mut readable = Readable::default();
        let read = poll_fn(|cx| readable.poll_read(cx, &mut stream, &mut [0; 8]));
        assert!(read.now_or_never().is_none());
        let is_ready = || poll_fn(|cx| readable.poll(cx)).now_or_never().is_some();
        assert!(!is_ready());

        sender.unbounded_send(Ok(b"x")).unwrap();

        assert!(is_ready());
    }
}
