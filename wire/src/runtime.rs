//! The abstraction over async runtimes (glommio and tokio): connect, sleep and spawn.
//!
//! Invariants: the RPC, pool and client code does not depend on a particular executor. Cap'n Proto
//! capabilities are not `Send`, so everything stays on one thread.

use crate::error::WireError;
use futures::future::{Either, LocalBoxFuture, select};
use futures::io::{AsyncRead, AsyncWrite};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

#[cfg(feature = "glommio")]
mod busy_time;
#[cfg(feature = "glommio")]
mod cpu_priority;
mod erased;
#[cfg(feature = "glommio")]
mod glommio_runtime;
mod host_names;
#[cfg(feature = "glommio")]
mod peer_watch;
#[cfg(feature = "glommio")]
mod socket;
mod tokio_runtime;

pub(crate) use erased::AnyRuntime;
pub(crate) use host_names::first_to_connect;
pub use tokio_runtime::Tokio;
#[cfg(feature = "glommio")]
pub use {
    busy_time::thread_busy_time,
    cpu_priority::{
        PriorityReduction, SHORT_SLICE_US, request_short_time_slices, set_priority_reduction,
    },
    glommio_runtime::Glommio,
    narad_hooks::{
        barrier, cold, counting_hooks, counts, devices, pages, parking, rings, slices,
        small_pages_hook, tasks, wakers,
    },
    socket::Socket,
};
#[cfg(feature = "glommio")]
pub(crate) use {glommio_runtime::connect_tcp, socket::set_stream_options};

/// The default runtime of clients and connection pools.
#[cfg(feature = "glommio")]
pub type DefaultRuntime = Glommio;
/// The default runtime of clients and connection pools.
#[cfg(not(feature = "glommio"))]
pub type DefaultRuntime = Tokio;

/// Sets TCP_NODELAY, and the keep-alive probes and timeout that detect a vanished peer. The timeout
/// also ends a connection whose peer reads nothing. A caller wants that, since its retries would
/// pile up; a server lifts it.
pub(crate) fn set_socket_options(socket: &socket2::Socket) -> std::io::Result<()> {
    use crate::limits;

    let probes = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(limits::KEEPALIVE_IDLE_S.into()))
        .with_interval(Duration::from_secs(limits::KEEPALIVE_INTERVAL_S.into()))
        .with_retries(limits::KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&probes)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(Duration::from_millis(
        limits::TCP_USER_TIMEOUT_MS.into(),
    )))?;
    socket.set_tcp_nodelay(true)
}

/// An executor, as this crate uses it. Implementations are handles: cheap to clone, used from the
/// thread of their executor only.
pub trait Runtime: Clone + 'static {
    /// The runtime's TCP stream. A read and a write may be pending at the same time.
    type Stream: AsyncRead + AsyncWrite + Unpin + 'static;

    /// Connects to `host:port` with TCP_NODELAY set. Must not block the thread, not even to look a
    /// name up. Dropping the future gives the attempt up.
    fn connect(
        &self,
        addr: &str,
        deadline: Duration,
    ) -> LocalBoxFuture<'static, std::io::Result<Self::Stream>>;

    /// The addresses of `host:port`, of which a pool takes the first whose node answers. With none,
    /// which is the default, the pool leaves the name to [`Self::connect`].
    fn addresses_of(
        &self,
        _addr: &str,
    ) -> LocalBoxFuture<'static, std::io::Result<Vec<SocketAddr>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Completes after `time`.
    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()>;

    /// The clock that times leases, queued acks and records, and owners' stints; tests override it.
    fn now(&self) -> Instant {
        Instant::now()
    }

    /// Spawns a detached task on this thread.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
}

/// Runs `f` with a timeout, and drops it when `deadline` passes. For an RPC call, that cancels the
/// remote handler at an unknown point, so a write may or may not have taken effect.
///
/// # Errors
/// [`WireError::Timeout`], or what `f` failed with.
pub async fn within<R, F, T, E>(runtime: &R, deadline: Duration, f: F) -> Result<T, WireError>
where
    R: Runtime,
    F: Future<Output = Result<T, E>>,
    E: Into<WireError>,
{
    match select(pin!(f), runtime.sleep(deadline)).await {
        Either::Left((result, _)) => result.map_err(Into::into),
        Either::Right(((), _)) => Err(WireError::timeout(deadline)),
    }
}

/// Yields to other ready tasks. A timer would not do, because tokio's takes a millisecond.
pub(crate) async fn others_first() {
    let mut yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
