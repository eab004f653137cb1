//! The message loop that serves clients. No method takes a capability and a node never calls its client, so the loop
//! needs only the answering half of the protocol.
//!
//! Invariants: each loop iteration flushes once; the shutdown notice follows the last Return; unless the peer closed
//! cleanly, the connection is marked as ended before the peer's capabilities are dropped, so a receipt can tell a lost
//! response from a received one.

mod answers;
mod exports;
mod handler;

use super::connection_state::{ConnectionState, MonitoredStream};
use super::incoming::MessageReader;
use super::outgoing::CoalescingWriter;
use crate::error::{GOODBYE, WireError};
use crate::limits::MESSAGE_PREALLOCATION_MAX_BYTES;
use answers::ServerCallTable;
use capnp::{Error, ErrorKind};
use capnp_rpc::rpc_twoparty_capnp::Side;
use futures::future::LocalBoxFuture;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, FutureExt};
use narad_schema::client_capnp::node;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

struct Server<S> {
    incoming: MessageReader<CoalescingWriter<MonitoredStream<S>>>,
    answers: ServerCallTable,
    line: ConnectionState,
    /// Backpressure: pauses reading while the peer has too many unread responses.
    pause: Option<LocalBoxFuture<'static, ()>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Server<S> {
    /// Runs one iteration of the message loop. Returns `Ready` with the reason when the connection ends.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Error> {
        self.line.register_server_waker(cx.waker());
        // Resume woken calls before reading new ones, so that new calls cannot overtake them.
        self.answers.poll_woken_handlers(cx);
        while let Poll::Ready(received) = self.poll_receive(cx) {
            if let Err(error) = received {
                return Poll::Ready(error);
            }
        }
        match self.answers.poll_flush(cx, self.incoming.stream()) {
            Poll::Ready(Err(error)) => Poll::Ready(error.into()),
            _ => Poll::Pending,
        }
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<capnp::Result<()>> {
        self.answers.drop_retired();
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
            Some(message) => self.answers.handle_incoming_message(message),
            None => Err(Error::disconnected("the peer has closed".into())),
        })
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
    let stream = CoalescingWriter::new(MonitoredStream::new(stream, line.clone()));
    let mut server = Server {
        incoming: MessageReader::new(stream, super::incoming::reader_options(Side::Server)),
        answers: ServerCallTable::new(bootstrap.client.hook, line.clone()),
        line: line.clone(),
        pause: None,
    };
    server.incoming.line = line;
    let reason = poll_fn(|cx| server.poll(cx)).await;
    server.answers.abort_connection(&reason);
    let stream = server.incoming.stream();
    // Ignore errors while closing, since the peer may have disconnected already.
    let _ = poll_fn(|cx| server.answers.poll_flush(cx, stream)).await;
    if server.line.is_closing() {
        // Closing a socket with unread input resets it, which could discard the shutdown notice.
        let _ = futures::io::copy(stream, &mut futures::io::sink()).await;
    } else if server.line.unauthenticated_bytes_left().is_some() && stream.close().await.is_ok() {
        // The same holds for the refusal of a login, behind which the client may still be sending a batch.
        let batch = stream.take(MESSAGE_PREALLOCATION_MAX_BYTES as u64);
        let _ = futures::io::copy(batch, &mut futures::io::sink()).await;
    }
    match reason.kind {
        ErrorKind::Disconnected => Ok(()),
        _ => Err(reason.into()),
    }
}
