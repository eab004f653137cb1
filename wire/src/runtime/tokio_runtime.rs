//! [`Runtime`] on tokio, for clients: it needs neither io_uring nor locked memory.

use super::host_names::{connect_by_name, resolve};
use super::{Runtime, set_socket_options};
use futures::future::{FutureExt, LocalBoxFuture};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

/// The tokio runtime, which spawns tasks on the current thread's `LocalSet`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tokio;

impl Runtime for Tokio {
    type Stream = Compat<TcpStream>;

    fn connect(
        &self,
        addr: &str,
        deadline: Duration,
    ) -> LocalBoxFuture<'static, io::Result<Self::Stream>> {
        let addr = addr.to_owned();
        async move {
            let stream = connect_by_name(&Self, &addr, deadline, TcpStream::connect).await?;
            set_socket_options(&socket2::SockRef::from(&stream))?;
            Ok(stream.compat())
        }
        .boxed_local()
    }

    fn addresses_of(&self, addr: &str) -> LocalBoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        resolve(addr)
    }

    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()> {
        tokio::time::sleep(time).boxed_local()
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        tokio::task::spawn_local(task);
    }
}
