//! Runs the client's side of one connection, and tracks when it has ended.

use super::caller::ClientMessageLoop;
use super::client_stream::ClientStream;
use super::connection_state::ConnectionState;
use super::network::CapnpRpcTransport;
use super::panic_isolation::CatchCapnpRpcPanic;
use crate::limits;
use crate::runtime::Runtime;
use capnp_rpc::RpcSystem;
use capnp_rpc::rpc_twoparty_capnp::Side;
use futures::FutureExt;
use futures::future::{Either, select};
use futures::io::{AsyncRead, AsyncWrite};
use narad_schema::client_capnp::node;
use std::cell::Cell;
use std::fmt::Debug;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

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
    signs_of_life: Rc<Cell<u64>>,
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
        let (stream, signs_of_life) = ClientStream::new(stream);
        let line = ConnectionState::default();
        let (caller, node) = ClientMessageLoop::new(stream, line.clone());
        Self::driven(
            runtime,
            node,
            line,
            signs_of_life,
            caller,
            ClientMessageLoop::close,
        )
    }

    /// As [`Self::over`], with capnp-rpc's message loop. Nodes call each other this way.
    pub fn over_library<R, S>(runtime: R, stream: S) -> (Self, impl Future<Output = ()> + 'static)
    where
        R: Runtime,
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let (stream, signs_of_life) = ClientStream::new(stream);
        let network = CapnpRpcTransport::new(stream, Side::Client, ConnectionState::default());
        let mut system = RpcSystem::new(Box::new(network), None);
        let node: node::Client = system.bootstrap(Side::Server);
        let disconnector = system.get_disconnector();

        let system = CatchCapnpRpcPanic::new(system).map(|outcome| {
            outcome.map_err(|_| {
                tracing::error!("a connection failed: handling a response panicked; closing it")
            })
        });

        Self::driven(
            runtime,
            node,
            ConnectionState::default(),
            signs_of_life,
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
        signs_of_life: Rc<Cell<u64>>,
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
                Either::Right((Err(_), message_loop)) => {
                    // A peer that has stopped reading must not keep this task alive for ever.
                    let grace = runtime.sleep(Duration::from_millis(limits::CLOSE_GRACE_MS));
                    select(Box::pin(end(message_loop)), grace).await;
                }
            }
        };

        let link = Self {
            node,
            line,
            signs_of_life,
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

    /// A count that grows whenever the node sends bytes, or takes more of a large upload.
    pub(crate) fn signs_of_life(&self) -> u64 {
        self.signs_of_life.get()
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
