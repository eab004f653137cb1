//! Cap'n Proto connections: both sides, over any stream, and their glommio shortcuts.
//!
//! Invariants: many small messages are read in one system call, and large ones are sent without
//! copying; request and response sizes are bounded; a closed connection is noticed at once, not at
//! the next call ([`Link::is_closed`]).
//!
//! Cancellation: dropping the future of a call cancels the handler at the server at an unknown
//! point. Handlers whose work must not be cut in half run it in a task of their own.

mod buffer_pool;
mod caller;
mod capacity_hint;
mod client_stream;
mod connection_state;
mod endpoint;
mod incoming;
mod lending;
mod link;
mod memory_budget;
mod messages;
mod network;
mod outbox;
mod outgoing;
mod panic_isolation;
mod server;

pub use crate::error::GOODBYE;
pub use capacity_hint::{
    deliveries_message_bytes, records_message_bytes, results_message_bytes, with_message_capacity,
};
pub use connection_state::{ConnectionState, MonitoredStream, Retire};
pub use endpoint::Endpoint;
pub use incoming::reader_options;
pub use lending::{Lender, with_lender};
pub use link::Link;
pub use memory_budget::{MemoryAccount, MemoryReservation, MemoryShare, Pool};
pub use network::serve_over_library;
pub use panic_isolation::{PanicBoundaryDispatch, new_client, new_shared_client, panic_is_caught};
pub use server::{RpcServer, Suspended, SuspendedRpc, serve_over};

use crate::error::WireError;
use crate::runtime::{AnyRuntime, Runtime, within};
use crate::tls::Stream;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use std::rc::Rc;
use std::time::Duration;
#[cfg(feature = "glommio")]
use {
    crate::runtime::{Glommio, Socket},
    narad_schema::client_capnp::node,
};

/// Which implementation of the RPC message loop runs a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageLoopKind {
    /// Narad's own RPC message loop, used by clients and by the shards that serve them.
    Own,
    /// The capnp-rpc crate's loop, used for calls that nodes make and by the control core.
    Library,
}

/// Connects and returns the connection; it ends when the [`Link`] is dropped.
///
/// # Errors
/// [`WireError::Connect`] when no connection is made within `deadline`.
pub async fn connect_link<R: Runtime>(
    runtime: &R,
    addr: &str,
    deadline: Duration,
) -> Result<Link, WireError> {
    connect_endpoint(runtime, addr, deadline, Endpoint::Shard).await
}

/// As [`connect_link`], to one [`Endpoint`] of the node.
///
/// # Errors
/// As [`connect_link`].
pub async fn connect_endpoint<R: Runtime>(
    runtime: &R,
    addr: &str,
    deadline: Duration,
    endpoint: Endpoint,
) -> Result<Link, WireError> {
    let runtime = AnyRuntime::new(Rc::new(runtime.clone()));
    let kind = MessageLoopKind::Own;
    let (link, _) =
        connect_and_identify_node(&runtime, addr, deadline, endpoint, None, kind).await?;
    Ok(link)
}

/// As [`connect_endpoint`], and also returns the principal of the node's certificate.
/// A failed handshake is [`WireError::Disconnected`].
pub(crate) fn connect_and_identify_node<'a>(
    runtime: &'a AnyRuntime,
    addr: &'a str,
    deadline: Duration,
    endpoint: Endpoint,
    tls: Option<&'a crate::tls::Tls>,
    message_loop: MessageLoopKind,
) -> LocalBoxFuture<'a, Result<(Link, Option<narad_core::access::Principal>), WireError>> {
    Box::pin(async move {
        let connect_error = |message: String| WireError::Connect {
            addr: addr.to_owned(),
            message,
            retry_after_ms: 0,
        };

        let attempt = within(runtime, deadline, async {
            let connected = async {
                let mut stream = runtime.connect(addr, deadline).await?;
                endpoint.write_preamble(&mut stream).await?;
                Ok::<_, std::io::Error>(stream)
            };
            let stream = connected
                .await
                .map_err(|error| connect_error(error.to_string()))?;
            match tls {
                None => Ok(Stream::Clear(stream)),
                Some(tls) => {
                    Stream::dial(tls, stream)
                        .await
                        .map_err(|error| WireError::Disconnected {
                            message: error.to_string(),
                        })
                }
            }
        });
        let stream = attempt.await.map_err(|error| match error {
            WireError::Timeout { after_ms } => {
                connect_error(format!("no answer within {after_ms} ms"))
            }
            other => other,
        })?;

        let peer = stream.peer();
        let (link, driver) = match message_loop {
            MessageLoopKind::Own => {
                let (link, driver) = Link::over(runtime.clone(), stream);
                (link, driver.boxed_local())
            }
            MessageLoopKind::Library => {
                let (link, driver) = Link::over_library(runtime.clone(), stream);
                (link, driver.boxed_local())
            }
        };

        runtime.spawn(driver);
        Ok((link, peer))
    })
}

/// Connects on the glommio executor of this thread. The connection lives until the node goes
/// away: where it should end earlier, use [`connect_link`].
///
/// # Errors
/// [`WireError::Connect`] when no connection is made within `deadline`.
#[cfg(feature = "glommio")]
pub async fn connect(addr: &str, deadline: Duration) -> Result<node::Client, WireError> {
    Ok(connect_link(&Glommio, addr, deadline).await?.detach())
}

/// Serves one accepted glommio connection until the peer disconnects or the future is dropped,
/// which closes it. Returns `Ok` if the peer closed it. `line` is marked as ended before the peer's
/// remaining capabilities are dropped.
///
/// # Errors
/// [`WireError`] when the connection broke or the peer broke the protocol; nothing to do but log.
#[cfg(feature = "glommio")]
pub async fn serve(
    stream: glommio::net::TcpStream,
    bootstrap: node::Client,
    line: ConnectionState,
) -> Result<(), WireError> {
    let socket = Socket::tuned(stream).map_err(|error| WireError::Disconnected {
        message: error.to_string(),
    })?;
    serve_over(socket, bootstrap, line).await
}

/// Runs `f` with a timeout, as [`within`] does, on this thread's glommio executor.
///
/// # Errors
/// [`WireError::Timeout`] (unknown outcome for changes), or what `f` failed with.
#[cfg(feature = "glommio")]
pub async fn with_deadline<F, T, E>(deadline: Duration, f: F) -> Result<T, WireError>
where
    F: Future<Output = Result<T, E>>,
    E: Into<WireError>,
{
    within(&Glommio, deadline, f).await
}

/// Sends a request and reads its answer with `read` within a deadline, on glommio:
/// `call(deadline, request.send(), |r| Ok(r.get_index()))`. `read` checks the `error` field with
/// [`convert::check`](crate::convert::check).
///
/// # Errors
/// [`WireError`]; see [`with_deadline`].
#[cfg(feature = "glommio")]
pub async fn call<T, O>(
    deadline: Duration,
    sent: capnp::capability::RemotePromise<O>,
    read: impl FnOnce(O::Reader<'_>) -> Result<T, WireError>,
) -> Result<T, WireError>
where
    O: capnp::traits::Pipelined + capnp::traits::Owned + 'static + Unpin,
{
    call_on(&Glommio, deadline, sent, read).await
}

/// Awaits and decodes an RPC response with a timeout, as [`call`] does, on any async runtime.
///
/// # Errors
/// [`WireError`]; see [`within`].
pub async fn call_on<R, T, O>(
    runtime: &R,
    deadline: Duration,
    sent: capnp::capability::RemotePromise<O>,
    read: impl FnOnce(O::Reader<'_>) -> Result<T, WireError>,
) -> Result<T, WireError>
where
    R: Runtime,
    O: capnp::traits::Pipelined + capnp::traits::Owned + 'static + Unpin,
{
    let response = within(runtime, deadline, sent.promise).await?;
    read(response.get()?)
}
