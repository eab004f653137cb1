//! The message loop that serves clients. No method takes a capability and a node never calls its
//! client, so the loop needs only the answering half of the protocol.
//!
//! Invariants: each loop iteration flushes once; the shutdown notice follows the last Return;
//! unless the peer closed cleanly, the connection is marked as ended before the peer's capabilities
//! are dropped, so a receipt can tell a lost response from a received one.
//!
//! A connection that is at rest can be suspended, and resumed on another thread. Its peer notices
//! nothing.

mod answers;
mod exports;
mod handler;

use super::connection_state::{ConnectionState, MonitoredStream};
use super::incoming::MessageReader;
use super::messages::ReceivedMessage;
use super::outgoing::CoalescingWriter;
use crate::error::{GOODBYE, WireError};
use crate::limits::MESSAGE_PREALLOCATION_MAX_BYTES;
use answers::{ServerCallTable, SuspendedCallTable};
use capnp::{Error, ErrorKind};
use capnp_rpc::rpc_twoparty_capnp::Side;
use futures::future::LocalBoxFuture;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, FutureExt};
use narad_schema::client_capnp::node;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

/// The most bytes that a suspended connection has read ahead. They are copied, and counted by no
/// budget meanwhile.
const SUSPENDED_UNREAD_MAX_BYTES: usize = 64 << 10;

/// The serving side of one connection.
pub struct RpcServer<S> {
    incoming: MessageReader<CoalescingWriter<MonitoredStream<S>>>,
    answers: ServerCallTable,
    line: ConnectionState,
    /// Backpressure: pauses reading while the peer has too many unread responses.
    pause: Option<LocalBoxFuture<'static, ()>>,
}

/// The protocol state of a connection at rest. It names capabilities by the addresses of their
/// servers.
pub struct SuspendedRpc {
    table: SuspendedCallTable,
    unread: Vec<u8>,
}

/// What [`RpcServer::serve`] returns for a connection that was suspended.
pub struct Suspended<S, T> {
    /// The connection's stream.
    pub stream: S,
    /// The state for [`RpcServer::resume`].
    pub rpc: SuspendedRpc,
    /// What the caller's decision returned.
    pub plan: T,
}

/// Why the message loop stops.
enum Stop<T> {
    Ended(Error),
    Suspended(T),
}

impl<S: AsyncRead + AsyncWrite + Unpin> RpcServer<S> {
    /// A new connection.
    pub fn new(stream: S, bootstrap: node::Client, line: ConnectionState) -> Self {
        let stream = CoalescingWriter::new(MonitoredStream::new(stream, line.clone()));
        let mut incoming =
            MessageReader::new(stream, super::incoming::reader_options(Side::Server));
        incoming.line = line.clone();
        Self {
            incoming,
            answers: ServerCallTable::new(bootstrap.client.hook, line.clone()),
            line,
            pause: None,
        }
    }

    /// Makes a new connection continue a suspended one. `successors` replaces each of its
    /// capabilities, by address.
    ///
    /// # Panics
    /// When a capability has no successor.
    pub fn resume(&mut self, rpc: SuspendedRpc, successors: &BTreeMap<usize, node::Client>) {
        let successor = |address| successors[&address].client.hook.add_ref();
        self.answers.resume(rpc.table, &successor);
        self.incoming.put_back(&rpc.unread);
    }

    /// Serves until the connection ends, or `suspend` returns a plan. It is asked between two
    /// messages, when no call runs, no receipt is out and nothing is unsent. Its second argument
    /// lists the capabilities that the peer holds.
    ///
    /// # Errors
    /// [`WireError`] when the connection broke or the peer broke the protocol.
    pub async fn serve<T>(
        mut self,
        mut suspend: impl FnMut(&S, &dyn Fn() -> BTreeSet<usize>) -> Option<T>,
    ) -> Result<Option<Suspended<S, T>>, WireError> {
        match poll_fn(|cx| self.poll(cx, &mut suspend)).await {
            Stop::Ended(reason) => self.close(reason).await.map(|()| None),
            Stop::Suspended(plan) => {
                let rpc = SuspendedRpc {
                    table: self.answers.suspend(),
                    unread: self.incoming.unread().to_vec(),
                };
                let stream = self.incoming.into_stream().into_inner().into_inner();
                Ok(Some(Suspended { stream, rpc, plan }))
            }
        }
    }

    /// Runs one iteration of the message loop.
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        suspend: &mut impl FnMut(&S, &dyn Fn() -> BTreeSet<usize>) -> Option<T>,
    ) -> Poll<Stop<T>> {
        self.line.register_server_waker(cx.waker());
        // Resume woken calls before reading new ones, so that new calls cannot overtake them.
        self.answers.poll_woken_handlers(cx);

        loop {
            if self.line.has_retired() {
                self.answers.drop_retired();
            }
            if self.is_at_rest() {
                let stream = self.incoming.stream().get_ref().get_ref();
                if let Some(plan) = suspend(stream, &|| self.answers.capability_addresses()) {
                    return Poll::Ready(Stop::Suspended(plan));
                }
            }

            match self.poll_receive(cx) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => return Poll::Ready(Stop::Ended(error)),
                Poll::Pending => break,
            }
        }

        match self.answers.poll_flush(cx, self.incoming.stream()) {
            Poll::Ready(Err(error)) => Poll::Ready(Stop::Ended(error.into())),
            _ => Poll::Pending,
        }
    }

    fn is_at_rest(&self) -> bool {
        self.answers.is_at_rest()
            && self.line.is_at_rest()
            && self.incoming.unread().len() <= SUSPENDED_UNREAD_MAX_BYTES
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<capnp::Result<()>> {
        if self.line.is_shutdown_notice_due() {
            return Poll::Ready(Err(Error::disconnected(GOODBYE.into())));
        }
        if self.pause.is_none() && self.line.exceeds_response_memory() {
            let line = self.line.clone();
            self.pause = Some(async move { line.wait_for_response_memory().await }.boxed_local());
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.poll_unpin(cx));
            self.pause = None;
        }
        Poll::Ready(match ready!(self.incoming.poll_next(cx))? {
            Some(message) => {
                let message = ReceivedMessage::parse(message)?;
                self.answers.handle_incoming_message(message)
            }
            None => Err(Error::disconnected("the peer has closed".into())),
        })
    }

    async fn close(&mut self, reason: Error) -> Result<(), WireError> {
        self.answers.abort_connection(&reason);
        let stream = self.incoming.stream();
        // Ignore errors while closing, since the peer may have disconnected already.
        let _ = poll_fn(|cx| self.answers.poll_flush(cx, stream)).await;
        if self.line.is_closing() {
            // Closing a socket with unread input resets it, which could discard the shutdown
            // notice.
            let _ = futures::io::copy(stream, &mut futures::io::sink()).await;
        } else if self.line.unauthenticated_bytes_left().is_some() && stream.close().await.is_ok() {
            // The same holds for the refusal of a login, behind which the client may still be
            // sending a batch.
            let batch = stream.take(MESSAGE_PREALLOCATION_MAX_BYTES as u64);
            let _ = futures::io::copy(batch, &mut futures::io::sink()).await;
        }
        match reason.kind {
            ErrorKind::Disconnected => Ok(()),
            _ => Err(reason.into()),
        }
    }
}

/// Serves one connection over any stream until the peer goes away or the future is dropped. `line`
/// is marked as ended before the peer's remaining capabilities are dropped.
///
/// # Errors
/// [`WireError`] when the connection broke or the peer broke the protocol.
pub async fn serve_over<S>(
    stream: S,
    bootstrap: node::Client,
    line: ConnectionState,
) -> Result<(), WireError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let server = RpcServer::new(stream, bootstrap, line);
    server.serve(|_, _| None::<()>).await.map(drop)
}
