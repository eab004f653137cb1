//! The state of a connection, shared with the code that serves it.
//!
//! Invariants: a capability that the peer releases is dropped while the connection is marked open,
//! and one lost in a disconnect after it is marked ended, so a destructor can tell the two apart.
//! Queued bytes are counted until they are written, so a peer that sends requests without reading
//! responses is noticed.

mod meter;

pub(super) use meter::ResponseMemoryGuard;

use futures::io::{AsyncRead, AsyncWrite};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use tokio::sync::Notify;

/// When a connection drops a capability that its peer has not released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retire {
    /// At once, since the capability is of no use any more.
    Now,
    /// Only if the peer has sent the `Finish` of the answer that carried it.
    IfFinished,
}

#[derive(Debug, Default)]
struct ConnectionShared {
    ended: Cell<bool>,
    left_unread: Cell<bool>,
    /// Bytes written to the connection.
    written: Cell<u64>,
    /// The value that `written` will have once all sent messages are written.
    owed_to: Cell<u64>,
    moved: Notify,
    /// Bytes of messages that an unauthenticated caller may still send; `None` for a trusted
    /// caller.
    allowance: Cell<Option<usize>>,
    /// Calls that were read and have no answer yet.
    unanswered: Cell<usize>,
    /// The number of outstanding receipts: capabilities that the peer releases to confirm that it
    /// got a response.
    receipts: Cell<usize>,
    closing: Cell<bool>,
    goodbye: Cell<bool>,
    /// While the connection is closing, wakes waiters whenever `unanswered`, `receipts`, `closing`
    /// or `goodbye` changes.
    closing_changed: Notify,
    /// The servers of the capabilities to drop. A weak pointer keeps their addresses from being
    /// reused meanwhile.
    retired: RefCell<Vec<(Weak<dyn Any>, Retire)>>,
    /// Wakes the message loop, so that it sends the shutdown notice or drops retired capabilities.
    server: RefCell<Option<Waker>>,
    /// Whether new messages are discarded instead of sent.
    muted: Cell<bool>,
    meter: meter::ConnectionMemoryMeter,
}

/// A handle on the state of one connection. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ConnectionState(Rc<ConnectionShared>);

impl ConnectionState {
    pub(super) fn memory_meter(&self) -> &meter::ConnectionMemoryMeter {
        &self.0.meter
    }

    /// Whether the connection has ended.
    pub fn has_ended(&self) -> bool {
        self.0.ended.get()
    }

    /// Whether the client has said at its end that it read none of its unconfirmed answers.
    pub fn was_left_unread(&self) -> bool {
        self.0.left_unread.get()
    }

    pub(super) fn mark_left_unread(&self) {
        self.0.left_unread.set(true);
    }

    /// Limits the peer to `bytes` more bytes of messages; the message that exceeds them waits for
    /// the calls before it, and ends the connection unless one of those has lifted the limit.
    /// `None` lifts the limit.
    pub fn set_unauthenticated_byte_limit(&self, bytes: Option<usize>) {
        self.0.allowance.set(bytes);
    }

    /// The bytes that are left of the limit set by [`Self::set_unauthenticated_byte_limit`].
    pub fn unauthenticated_bytes_left(&self) -> Option<usize> {
        self.0.allowance.get()
    }

    /// Counts `bytes` as queued for writing. The connection calls this for each message that it
    /// sends.
    pub fn add_unsent_bytes(&self, bytes: u64) {
        let from = self.0.owed_to.get().max(self.0.written.get());
        self.0.owed_to.set(from.saturating_add(bytes));
        self.update_response_memory();
    }

    /// Bytes of messages that are queued and not written yet.
    pub fn unsent_bytes(&self) -> u64 {
        self.0.owed_to.get().saturating_sub(self.0.written.get())
    }

    /// Waits until fewer than `bytes` are queued for writing, or the connection has ended.
    pub async fn wait_for_write_capacity(&self, bytes: u64) {
        while self.unsent_bytes() >= bytes && !self.has_ended() {
            let moved = self.0.moved.notified();
            if self.unsent_bytes() < bytes || self.has_ended() {
                return;
            }
            moved.await;
        }
    }

    /// Starts a graceful close of the connection; see [`Self::is_closing`].
    pub fn begin_closing(&self) {
        self.0.closing.set(true);
        self.0.closing_changed.notify_waiters();
    }

    /// Whether [`Self::begin_closing`] was called. New calls should then be refused, so that the
    /// connection can close soon.
    pub fn is_closing(&self) -> bool {
        self.0.closing.get()
    }

    /// Waits until [`Self::begin_closing`] is called.
    pub async fn closing(&self) {
        while !self.is_closing() {
            self.0.closing_changed.notified().await;
        }
    }

    /// Waits until every call that was read has its answer. Call it after [`Self::begin_closing`].
    pub async fn answered(&self) {
        while self.0.unanswered.get() > 0 {
            self.0.closing_changed.notified().await;
        }
    }

    /// Waits until the peer has confirmed every delivery by releasing its receipt. Call it after
    /// [`Self::begin_closing`].
    pub async fn receipts_released(&self) {
        while self.0.receipts.get() > 0 {
            self.0.closing_changed.notified().await;
        }
    }

    /// Ends the connection with [`GOODBYE`](crate::error::GOODBYE) as soon as no call is left
    /// unanswered.
    pub fn say_goodbye(&self) {
        self.0.goodbye.set(true);
        self.begin_closing();
        self.0.server.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn register_server_waker(&self, server: &Waker) {
        let mut known = self.0.server.borrow_mut();
        known
            .get_or_insert_with(|| server.clone())
            .clone_from(server);
    }

    pub(super) fn is_shutdown_notice_due(&self) -> bool {
        self.0.goodbye.get() && self.0.unanswered.get() == 0
    }

    /// Counts a receipt: a capability sent with a response, which the peer releases to confirm that
    /// the response arrived.
    pub fn receipt_sent(&self) {
        self.0.receipts.update(|receipts| receipts + 1);
    }

    /// Records that a delivery receipt is no longer outstanding.
    pub fn receipt_released(&self) {
        self.count_down(&self.0.receipts);
    }

    /// Drops a capability as if the peer had released it. The peer's own release is still accepted.
    /// `server` is what [`new_shared_client`](super::new_shared_client) was given, and must be the
    /// only capability of its answer.
    pub fn retire_capability(&self, server: Weak<dyn Any>, when: Retire) {
        self.0.retired.borrow_mut().push((server, when));
        self.0.server.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn has_retired(&self) -> bool {
        !self.0.retired.borrow().is_empty()
    }

    pub(super) fn take_retired(&self) -> Vec<(Weak<dyn Any>, Retire)> {
        self.0.retired.take()
    }

    pub(super) fn has_unanswered_calls(&self) -> bool {
        self.0.unanswered.get() > 0
    }

    /// Whether more than one call was read and is not answered yet.
    pub fn has_concurrent_calls(&self) -> bool {
        self.0.unanswered.get() > 1
    }

    /// Whether the connection goes on, and its end would give back no lease.
    pub(super) fn is_at_rest(&self) -> bool {
        self.0.receipts.get() == 0 && !self.is_closing() && !self.has_ended()
    }

    pub(super) fn stop_sending(&self) {
        self.0.muted.set(true);
    }

    pub(super) fn has_stopped_sending(&self) -> bool {
        self.0.muted.get()
    }

    pub(super) fn count_call_received(&self) {
        self.0.unanswered.update(|calls| calls + 1);
    }

    pub(super) fn count_call_answered(&self) {
        self.count_down(&self.0.unanswered);
    }

    fn count_down(&self, count: &Cell<usize>) {
        count.update(|count| count.saturating_sub(1));
        if self.is_closing() {
            self.0.closing_changed.notify_waiters();
        }
    }

    pub(super) fn mark_ended(&self) {
        self.0.server.take();
        self.0.ended.set(true);
        self.0.moved.notify_waiters();
    }

    fn wrote(&self, bytes: usize) {
        self.0.written.set(self.0.written.get() + bytes as u64);
        self.add_progress_bytes(bytes as u64);
        self.update_response_memory();
        self.0.moved.notify_waiters();
    }
}

/// A stream that reports its written bytes and its end to a [`ConnectionState`].
pub struct MonitoredStream<S> {
    stream: S,
    line: ConnectionState,
}

impl<S> MonitoredStream<S> {
    /// Wraps a stream, so that its written bytes and its end are recorded in the connection state
    /// `line`.
    pub fn new(stream: S, line: ConnectionState) -> Self {
        Self { stream, line }
    }

    pub(super) fn get_ref(&self) -> &S {
        &self.stream
    }

    pub(super) fn into_inner(self) -> S {
        self.stream
    }

    fn note<T>(&self, result: io::Result<T>) -> Poll<io::Result<T>> {
        if let Err(error) = &result
            && error.kind() != io::ErrorKind::Interrupted
        {
            self.line.mark_ended();
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MonitoredStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, into));
        self.line
            .add_progress_bytes(*result.as_ref().unwrap_or(&0) as u64);
        if matches!(result, Ok(0)) && !into.is_empty() {
            self.line.mark_ended();
        }
        self.note(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MonitoredStream<S> {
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
    use super::ConnectionState;
    use futures::FutureExt;

    #[test]
    fn a_peer_that_does_not_read_is_noticed_and_one_that_reads_is_not() {
        let line = ConnectionState::default();
        line.wait_for_write_capacity(100)
            .now_or_never()
            .expect("nothing is owed");
        line.add_unsent_bytes(60);
        line.add_unsent_bytes(60);
        let mut waits = Box::pin(line.wait_for_write_capacity(100));
        assert!(waits.as_mut().now_or_never().is_none());
        line.wrote(21);
        waits.as_mut().now_or_never().expect("99 are owed");
        // Bytes written beyond those owed give no credit for later messages.
        line.wrote(1_000);
        assert_eq!(line.unsent_bytes(), 0);
        line.add_unsent_bytes(100);
        let mut waits = Box::pin(line.wait_for_write_capacity(100));
        assert!(waits.as_mut().now_or_never().is_none());
        line.mark_ended();
        waits.as_mut().now_or_never().expect("the line has ended");
        assert!(line.has_ended());
    }
}
