//! Runs the client's or the server's side of one connection, and tracks when it has ended.

use super::caught::Caught;
use super::line::{EndGuard, Line, Watched};
use super::network::Network;
use crate::error::WireError;
use crate::limits;
use crate::runtime::Runtime;
use capnp::message::ReaderOptions;
use capnp_rpc::RpcSystem;
use capnp_rpc::rpc_twoparty_capnp::Side;
use futures::channel::oneshot;
use futures::future::{Either, select};
use futures::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use narad_schema::client_capnp::node;
use std::cell::Cell;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

/// The reader limits of every connection: for calls on the server's side, for answers on the
/// client's.
#[must_use]
pub fn reader_options(side: Side) -> ReaderOptions {
    let limit = match side {
        Side::Server => limits::CALL_LIMIT_WORDS,
        Side::Client => limits::ANSWER_LIMIT_WORDS,
    };
    ReaderOptions {
        traversal_limit_in_words: Some(limit),
        nesting_limit: limits::NESTING_LIMIT,
    }
}

/// The client's writing half. A failed write is left for the reader to report: a node's goodbye may be waiting there,
/// and otherwise the read fails too.
struct ReaderReports<W>(W);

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

/// Sets the flag when the driver ends, also when it is dropped by a dying executor.
struct ClosedFlag(Rc<Cell<bool>>);

impl Drop for ClosedFlag {
    fn drop(&mut self) {
        self.0.set(true);
    }
}

/// The client's side of a connection. Dropping it ends the connection: calls in flight fail with
/// [`WireError::Disconnected`].
pub struct Link {
    node: node::Client,
    line: Line,
    closed: Rc<Cell<bool>>,
    close: Option<oneshot::Sender<Closing>>,
}

/// Tells the driver what to do once its [`Link`] is gone.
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
        let (read, write) = stream.split();
        let options = reader_options(Side::Client);
        let line = Line::default();
        let network = Network::new(
            read,
            ReaderReports(write),
            Side::Client,
            options,
            line.clone(),
        );
        let mut system = RpcSystem::new(Box::new(network), None);
        let node: node::Client = system.bootstrap(Side::Server);
        let disconnector = system.get_disconnector();
        let closed = Rc::new(Cell::new(false));
        let (close, closing) = oneshot::channel();
        let flag = ClosedFlag(closed.clone());
        let driver = async move {
            let _flag = flag;
            let system = Caught::new(system);
            let mut system = match select(system, closing).await {
                Either::Left((Err(_), _)) => {
                    tracing::error!("a connection was ended because its peer's answer panicked");
                    return;
                }
                Either::Left((Ok(result), _)) => {
                    if let Err(error) = result {
                        tracing::debug!(%error, "connection ended");
                    }
                    return;
                }
                Either::Right((Ok(Closing::Detached), system)) => {
                    let _ = system.await;
                    return;
                }
                Either::Right((Err(oneshot::Canceled), system)) => system,
            };
            // A peer that has stopped reading must not keep this task alive for ever.
            let mut goodbye = select(Box::pin(disconnector), &mut system);
            let grace = runtime.sleep(Duration::from_millis(limits::CLOSE_GRACE_MS));
            let _ = select(&mut goodbye, grace).await;
        };
        let link = Self {
            node,
            line,
            closed,
            close: Some(close),
        };
        (link, driver)
    }

    /// The node at the other end.
    #[must_use]
    pub fn node(&self) -> &node::Client {
        &self.node
    }

    /// Whether the connection has ended, as far as this process knows.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Sends nothing beyond the messages that are queued. That includes the final `Abort`, on which a node would release
    /// the receipts of answers that nobody has read.
    pub(crate) fn mute(&self) {
        self.line.mute();
    }

    /// Lets the connection live until the peer goes away.
    #[must_use]
    pub fn detach(mut self) -> node::Client {
        if let Some(close) = self.close.take() {
            let _ = close.send(Closing::Detached);
        }
        self.node.clone()
    }
}

/// Disconnects when it is dropped. Running calls and the library's state hold each other, so dropping the system
/// alone would free neither.
struct DisconnectGuard(Caught<capnp_rpc::Disconnector<Side>>);

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        let _ = futures::FutureExt::now_or_never(&mut self.0);
    }
}

/// Serves one connection over any stream until the peer goes away or the future is dropped. `line`
/// is marked as ended before the peer's remaining capabilities are dropped.
///
/// # Errors
/// [`WireError`] when the connection broke or the peer broke the protocol.
pub async fn serve_over<S>(stream: S, bootstrap: node::Client, line: Line) -> Result<(), WireError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let (read, write) = Watched::new(stream, line.clone()).split();
    let options = reader_options(Side::Server);
    let network = Network::new(read, write, Side::Server, options, line.clone());
    let drain = network.drain();
    let system = RpcSystem::new(Box::new(network), Some(bootstrap.client));
    let disconnector = system.get_disconnector();
    let mut system = Caught::new(system);
    let _disconnect = DisconnectGuard(Caught::new(disconnector));
    // Declared after `system` so that it is dropped first, even if this future is cancelled.
    let _ended = EndGuard(line.clone());
    // The RPC library panics on some impossible messages, which would take the whole executor down.
    // `Caught` confines the damage to this peer's connection.
    let ended = (&mut system).await;
    if line.is_closing() {
        // Closing a socket with unread input resets it, which could destroy the goodbye.
        drain.await;
    }
    match ended {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) if error.kind == capnp::ErrorKind::Disconnected => Ok(()),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => {
            tracing::error!("a connection was ended because serving it panicked");
            Err(WireError::Protocol {
                message: "serving the connection panicked".into(),
            })
        }
    }
}
