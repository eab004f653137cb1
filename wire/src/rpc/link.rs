//! Runs the client's side of one connection, and tracks when it has ended.

use super::caller::ClientMessageLoop;
use super::connection_state::ConnectionState;
use super::network::CapnpRpcTransport;
use super::panic_isolation::CatchCapnpRpcPanic;
use crate::limits;
use crate::runtime::Runtime;
use capnp_rpc::RpcSystem;
use capnp_rpc::rpc_twoparty_capnp::Side;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, select};
use futures::io::{AsyncRead, AsyncWrite};
use narad_schema::client_capnp::node;
use std::cell::Cell;
use std::fmt::Debug;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

/// A client stream that ignores writes to a closed socket. The next read then returns the node's
/// shutdown notice if there is one, and fails otherwise.
struct ReaderReports<W>(W);

impl<W: AsyncRead + Unpin> AsyncRead for ReaderReports<W> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for ReaderReports<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write(cx, from);
        written.map(|result| unless_closed(result, from.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write_vectored(cx, from);
        written.map(|result| unless_closed(result, from.iter().map(|piece| piece.len()).sum()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.0).poll_flush(cx);
        flushed.map(|result| unless_closed(result, ()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

fn unless_closed<T>(result: io::Result<T>, as_if: T) -> io::Result<T> {
    result.or_else(|error| match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Ok(as_if),
        _ => Err(error),
    })
}

/// Marks the connection as closed when its I/O task ends, or is dropped by an executor that shuts
/// down.
struct ClosedFlag(Rc<Cell<bool>>);

impl Drop for ClosedFlag {
    fn drop(&mut self) {
        self.0.set(true);
    }
}

/// The client's side of a connection. Dropping it ends the connection: calls in flight fail with
/// [`WireError::Disconnected`](crate::error::WireError::Disconnected).
pub struct Link {
    node: node::Client,
    line: ConnectionState,
    closed: Rc<Cell<bool>>,
    close: Option<oneshot::Sender<Closing>>,
}

/// Tells the connection's I/O task what to do once its [`Link`] is gone.
enum Closing {
    /// Leave the connection open until the peer goes away.
    Detached,
}

impl Link {
    /// Creates a connection over any stream, and the future that drives it. The caller must spawn
    /// that future, which ends when the connection does.
    pub fn over<R, S>(runtime: R, stream: S) -> (Self, impl Future<Output = ()> + 'static)
    where
        R: Runtime,
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let line = ConnectionState::default();
        let (caller, node) = ClientMessageLoop::new(ReaderReports(stream), line.clone());
        Self::driven(runtime, node, line, caller, ClientMessageLoop::close)
    }

    /// As [`Self::over`], with capnp-rpc's message loop. Nodes call each other this way.
    pub fn over_library<R, S>(runtime: R, stream: S) -> (Self, impl Future<Output = ()> + 'static)
    where
        R: Runtime,
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let network = CapnpRpcTransport::new(
            ReaderReports(stream),
            Side::Client,
            ConnectionState::default(),
        );
        let mut system = RpcSystem::new(Box::new(network), None);
        let node: node::Client = system.bootstrap(Side::Server);
        let disconnector = system.get_disconnector();

        let system = CatchCapnpRpcPanic::new(system).map(|outcome| {
            outcome.map_err(|_| {
                tracing::error!("a connection was ended because its peer's answer panicked")
            })
        });

        Self::driven(
            runtime,
            node,
            ConnectionState::default(),
            system,
            |system| select(Box::pin(disconnector), system),
        )
    }

    /// The connection's I/O task runs the message loop to its end, or passes the loop to `end` when
    /// the link is dropped.
    fn driven<L: Future<Output: Debug> + Unpin + 'static, F: Future + 'static>(
        runtime: impl Runtime,
        node: node::Client,
        line: ConnectionState,
        message_loop: L,
        end: impl FnOnce(L) -> F + 'static,
    ) -> (Self, impl Future<Output = ()> + 'static) {
        let closed = Rc::new(Cell::new(false));
        let (close, closing) = oneshot::channel();
        let flag = ClosedFlag(closed.clone());

        let driver = async move {
            let _flag = flag;
            match select(message_loop, closing).await {
                Either::Left((reason, _)) => tracing::debug!(?reason, "connection ended"),
                Either::Right((Ok(Closing::Detached), message_loop)) => {
                    message_loop.await;
                }
                Either::Right((Err(oneshot::Canceled), message_loop)) => {
                    // A peer that has stopped reading must not keep this task alive for ever.
                    let grace = runtime.sleep(Duration::from_millis(limits::CLOSE_GRACE_MS));
                    select(Box::pin(end(message_loop)), grace).await;
                }
            }
        };

        let link = Self {
            node,
            line,
            closed,
            close: Some(close),
        };
        (link, driver)
    }

    /// The RPC interface of the connected node.
    pub fn node(&self) -> &node::Client {
        &self.node
    }

    /// Whether the connection has ended, as far as this process knows.
    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Stops sending, except for messages already queued. Even the final `Abort` is suppressed,
    /// because the node would take it as confirming responses that the application never read.
    pub(crate) fn stop_sending(&self) {
        self.line.stop_sending();
    }

    /// Lets the connection live until the peer goes away.
    pub fn detach(mut self) -> node::Client {
        if let Some(close) = self.close.take() {
            let _ = close.send(Closing::Detached);
        }
        self.node.clone()
    }
}
