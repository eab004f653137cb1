//! [`Runtime`] on glommio.

use super::host_names::{connect_by_name, resolve};
use super::{Runtime, Socket, set_stream_options};
use futures::future::{FutureExt, LocalBoxFuture};
use glommio::net::TcpStream;
use narad_hooks::tasks;
use narad_hooks::wakers::bounded;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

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

    fn addresses_of(&self, addr: &str) -> LocalBoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        resolve(addr)
    }

    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()> {
        glommio::timer::sleep(time).boxed_local()
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        tasks::spawn(task).detach();
    }
}

/// A connection to `host:port`; see [`Runtime::connect`].
pub(crate) async fn connect_tcp(addr: &str, deadline: Duration) -> io::Result<TcpStream> {
    // A dial that loses is dropped, and glommio's `connect_timeout` could leave its timer queued.
    let dial = |numeric: SocketAddr| async move { Ok(bounded(TcpStream::connect(numeric)).await?) };
    let stream = connect_by_name(&Glommio, addr, deadline, dial).await?;
    set_stream_options(&stream)?;
    Ok(stream)
}
