//! How a connection stands, for those who serve it.
//!
//! What this file keeps true: a capability that the peer releases is dropped while its connection
//! stands; one that is dropped because the connection ended finds it ended already, so its owner can
//! tell a peer that is done from one that is gone. And a peer that asks and does not read is noticed:
//! a message is owed to it from when it is made until it is written or dropped.

use futures::io::{AsyncRead, AsyncWrite};
use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::sync::Notify;

#[derive(Debug, Default)]
struct Standing {
    ended: Cell<bool>,
    /// Bytes that were written to it.
    written: Cell<u64>,
    /// What that will be once everything that was sent is written.
    owed_to: Cell<u64>,
    /// Bytes of messages that are made and not sent yet.
    drafted: Cell<u64>,
    moved: Notify,
    /// Bytes of messages that a stranger may still send; `None` for a caller who is trusted.
    allowance: Cell<Option<usize>>,
    /// Calls that were read and have no answer yet.
    unanswered: Cell<usize>,
    closing: Cell<bool>,
    /// Wakes waiters when `closing` is set, and from then on after each answer.
    closing_changed: Notify,
}

/// How one connection stands. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Line(Rc<Standing>);

impl Line {
    /// Whether it has ended.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.ended.get()
    }

    /// Ends the connection at the message that exceeds so many bytes in all. `None` lifts the bound.
    pub fn allow(&self, bytes: Option<usize>) {
        self.0.allowance.set(bytes);
    }

    /// What is left of that bound.
    #[must_use]
    pub fn allowance(&self) -> Option<usize> {
        self.0.allowance.get()
    }

    /// So many bytes are about to be written. The connection says so for each of its messages.
    pub fn owe(&self, bytes: u64) {
        let from = self.0.owed_to.get().max(self.0.written.get());
        self.0.owed_to.set(from.saturating_add(bytes));
    }

    /// Bytes that are owed and not written yet.
    #[must_use]
    pub fn owed(&self) -> u64 {
        self.0.owed_to.get().saturating_sub(self.0.written.get()) + self.0.drafted.get()
    }

    /// A message of about so many bytes is being made.
    pub(super) fn draft(&self, bytes: u64) -> Draft {
        self.0.drafted.set(self.0.drafted.get() + bytes);
        Draft {
            line: self.clone(),
            bytes,
        }
    }

    /// Waits until less than this is owed, or the connection has ended.
    pub async fn room(&self, bytes: u64) {
        while self.owed() >= bytes && !self.has_ended() {
            let moved = self.0.moved.notified();
            if self.owed() < bytes || self.has_ended() {
                return;
            }
            moved.await;
        }
    }

    /// Ends the connection with [`GOODBYE`](super::GOODBYE) as soon as every call that was read has its answer.
    pub fn begin_closing(&self) {
        self.0.closing.set(true);
        self.0.closing_changed.notify_waiters();
    }

    /// Whether [`Self::begin_closing`] was called. New calls should be refused then, so that the goodbye comes soon.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.0.closing.get()
    }

    /// Waits until [`Self::begin_closing`] is called.
    pub async fn closing(&self) {
        while !self.is_closing() {
            self.0.closing_changed.notified().await;
        }
    }

    /// Waits until the connection is closing and no call is left unanswered.
    pub async fn ready_for_goodbye(&self) {
        while !self.is_closing() || self.0.unanswered.get() > 0 {
            self.0.closing_changed.notified().await;
        }
    }

    pub(super) fn call_read(&self) {
        self.0.unanswered.update(|calls| calls + 1);
    }

    pub(super) fn call_answered(&self) {
        self.0.unanswered.update(|calls| calls.saturating_sub(1));
        if self.is_closing() {
            self.0.closing_changed.notify_waiters();
        }
    }

    fn end(&self) {
        self.0.ended.set(true);
        self.0.moved.notify_waiters();
    }

    fn wrote(&self, bytes: usize) {
        self.0.written.set(self.0.written.get() + bytes as u64);
        self.0.moved.notify_waiters();
    }
}

/// A message that is not sent yet. It is owed for as long as this lives.
pub(super) struct Draft {
    line: Line,
    bytes: u64,
}

impl Draft {
    /// The message is sent, and has this length.
    pub(super) fn sent(self, bytes: u64) {
        self.line.owe(bytes);
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let standing = &self.line.0;
        standing.drafted.set(standing.drafted.get() - self.bytes);
        standing.moved.notify_waiters();
    }
}

/// Ends the line when it is dropped.
pub(super) struct EndGuard(pub(super) Line);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// A stream that tells how it stands.
pub(super) struct Watched<S> {
    stream: S,
    line: Line,
}

impl<S> Watched<S> {
    pub(super) fn new(stream: S, line: Line) -> Self {
        Self { stream, line }
    }

    fn note<T>(&self, result: io::Result<T>) -> Poll<io::Result<T>> {
        if let Err(error) = &result
            && error.kind() != io::ErrorKind::Interrupted
        {
            self.line.end();
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, into));
        if matches!(result, Ok(0)) && !into.is_empty() {
            self.line.end();
        }
        self.note(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, from));
        self.line.wrote(*result.as_ref().unwrap_or(&0));
        self.note(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, from));
        self.line.wrote(*result.as_ref().unwrap_or(&0));
        self.note(result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.note(result)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_close(cx));
        self.note(result)
    }
}

#[cfg(test)]
mod tests {
    use super::Line;
    use futures::FutureExt;

    #[test]
    fn a_peer_that_does_not_read_is_noticed_and_one_that_reads_is_not() {
        let line = Line::default();
        line.room(100).now_or_never().expect("nothing is owed");
        line.owe(60);
        line.owe(60);
        let mut waits = Box::pin(line.room(100));
        assert!(waits.as_mut().now_or_never().is_none());
        line.wrote(21);
        waits.as_mut().now_or_never().expect("99 are owed");
        // What else is written counts for nothing later.
        line.wrote(1_000);
        assert_eq!(line.owed(), 0);
        line.owe(100);
        let mut waits = Box::pin(line.room(100));
        assert!(waits.as_mut().now_or_never().is_none());
        line.end();
        waits.as_mut().now_or_never().expect("nobody is there");
        assert!(line.has_ended());
    }
}
