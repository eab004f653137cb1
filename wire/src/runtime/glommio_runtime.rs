//! [`Runtime`] on glommio.

use super::{Runtime, Socket, set_socket_options};
use futures::future::{FutureExt, LocalBoxFuture};
use glommio::net::TcpStream;
use narad_hooks::tasks;
use narad_hooks::wakers::{blocking, bounded};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

/// The glommio executor of the current thread. Tasks run in the task queue of whoever spawns them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Glommio;

impl Runtime for Glommio {
    type Stream = Socket;

    fn connect(
        &self,
        addr: &str,
        deadline: Duration,
    ) -> LocalBoxFuture<'static, io::Result<Socket>> {
        let addr = addr.to_owned();
        async move { Ok(connect_tcp(&addr, deadline).await?.into()) }.boxed_local()
    }

    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()> {
        glommio::timer::sleep(time).boxed_local()
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        tasks::spawn(task).detach();
    }
}

/// Resolves `host:port`. An IP address is parsed directly; a DNS lookup runs on the executor's
/// blocking thread.
async fn resolve(addr: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(addr) = addr.parse() {
        return Ok(vec![addr]);
    }
    let name = addr.to_owned();
    let found: Vec<SocketAddr> =
        blocking(move || name.to_socket_addrs().map(Iterator::collect)).await?;
    if found.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the name has no address",
        ));
    }
    Ok(found)
}

/// A connection to `host:port`; see [`Runtime::connect`].
pub(crate) async fn connect_tcp(addr: &str, deadline: Duration) -> io::Result<TcpStream> {
    let until = Instant::now() + deadline;
    let mut last = None;
    for addr in resolve(addr).await? {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        match bounded(TcpStream::connect_timeout(addr, left)).await {
            Ok(stream) => {
                set_socket_options(&stream)?;
                return Ok(stream);
            }
            Err(error) => last = Some(io::Error::from(error)),
        }
    }
    Err(last.unwrap_or_else(|| io::Error::from(io::ErrorKind::TimedOut)))
}
