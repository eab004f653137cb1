//! The client's RPC message loop. A client only sends calls and serves none, so it needs no Cap'n
//! Proto answer table.
//!
//! Invariants: the messages of one loop iteration leave in one write. None is held back for a later
//! call, because a disconnect would redeliver jobs whose receipt was still unsent. When the loop
//! ends or is dropped, every waiting call fails.

mod capability;
mod questions;

use super::connection_state::ConnectionState;
use super::incoming::{MessageReader, reader_options};
use super::messages::ReceivedMessage;
use super::outgoing::CoalescingWriter;
use capnp::Error;
use capnp::capability::FromClientHook;
use capnp_rpc::rpc_twoparty_capnp::Side;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{AsyncRead, AsyncWrite, AsyncWriteExt, StreamExt};
use narad_schema::client_capnp::node;
use questions::OutstandingCalls;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// The future that reads and writes a client connection's RPC messages. It resolves to the reason
/// why the connection ended.
pub(super) struct ClientMessageLoop<S> {
    incoming: MessageReader<CoalescingWriter<S>>,
    questions: Rc<RefCell<OutstandingCalls>>,
    /// The cancelled consume calls whose records may still have to go back.
    give_backs: FuturesUnordered<LocalBoxFuture<'static, ()>>,
}

fn closed_here() -> Error {
    Error::disconnected("the client has closed the connection".into())
}

impl<S: AsyncRead + AsyncWrite + Unpin> ClientMessageLoop<S> {
    /// Creates the message loop and the bootstrap capability, which can be called at once.
    pub(super) fn new(stream: S, line: ConnectionState) -> (Self, node::Client) {
        let caller = Self {
            incoming: MessageReader::new(
                CoalescingWriter::new(stream),
                reader_options(Side::Client),
            ),
            questions: Rc::new(RefCell::new(OutstandingCalls::new(line))),
            give_backs: FuturesUnordered::new(),
        };
        let node = node::Client::new(capability::request_bootstrap_capability(&caller.questions));
        (caller, node)
    }

    /// Closes the connection: fails the calls in flight, flushes the queued messages, and waits for
    /// the node to close too. The caller bounds the time.
    pub(super) async fn close(mut self) {
        // The usual Abort confirms all answers, also those that nobody has read.
        self.adopt_give_backs();
        match self.give_backs.is_empty() {
            true => self
                .questions
                .borrow_mut()
                .send_abort_message(closed_here()),
            false => self.questions.borrow_mut().send_unread_message(),
        }

        self.questions.borrow_mut().fail_all(closed_here());
        let _ = poll_fn(|cx| self.poll_flush(cx)).await;

        // An answer that reached a closed socket would reset the connection. That discards what is
        // still on its way to the node, and a job whose confirmation is lost runs twice.
        let stream = self.incoming.stream();
        if stream.close().await.is_ok() {
            let _ = futures::io::copy(stream, &mut futures::io::sink()).await;
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        self.questions
            .borrow_mut()
            .poll_flush(cx, self.incoming.stream())
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<capnp::Result<()>> {
        let _ = self.poll_flush(cx)?;

        while let Poll::Ready(message) = self.incoming.poll_next(cx) {
            let Some(message) = message? else {
                return Poll::Ready(Ok(()));
            };
            self.questions
                .borrow_mut()
                .handle_incoming_message(ReceivedMessage::parse(message)?)?;
        }

        self.adopt_give_backs();
        while !self.give_backs.is_empty() && self.give_backs.poll_next_unpin(cx).is_ready() {}
        Poll::Pending
    }
}

impl<S> ClientMessageLoop<S> {
    fn adopt_give_backs(&mut self) {
        let new = self.questions.borrow_mut().take_give_backs();
        self.give_backs.extend(new);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Future for ClientMessageLoop<S> {
    type Output = Error;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Error> {
        let failure = ready!(self.poll_turn(cx)).err();
        let reason = failure.unwrap_or_else(|| Error::disconnected("Peer disconnected.".into()));
        self.questions.borrow_mut().fail_all(reason.clone());
        Poll::Ready(reason)
    }
}

impl<S> Drop for ClientMessageLoop<S> {
    fn drop(&mut self) {
        // The table and its give-backs would keep each other alive.
        self.adopt_give_backs();

        let mut questions = self.questions.borrow_mut();
        questions.fail_all(closed_here());
        questions.discard_unsent();
    }
}
