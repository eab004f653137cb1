//! Any [`Runtime`] as one type. Dialling, TLS and the message loops are written against it, so
//! they are compiled once, and not again in each crate that makes a call.

use super::Runtime;
use futures::future::{LocalBoxFuture, TryFutureExt};
use futures::io::{AsyncRead, AsyncWrite};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// The stream of any runtime.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Duplex for S {}

type Connecting = LocalBoxFuture<'static, io::Result<Box<dyn Duplex>>>;
type Resolving = LocalBoxFuture<'static, io::Result<Vec<SocketAddr>>>;

/// The methods of [`Runtime`] that connections need, in a form that can stand behind `dyn`.
trait DynRuntime {
    fn connect(&self, addr: &str, deadline: Duration) -> Connecting;
    fn addresses_of(&self, addr: &str) -> Resolving;
    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()>;
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
}

impl<R: Runtime> DynRuntime for R {
    fn connect(&self, addr: &str, deadline: Duration) -> Connecting {
        let connecting = Runtime::connect(self, addr, deadline);
        Box::pin(connecting.map_ok(|stream| Box::new(stream) as Box<dyn Duplex>))
    }

    fn addresses_of(&self, addr: &str) -> Resolving {
        Runtime::addresses_of(self, addr)
    }

    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()> {
        Runtime::sleep(self, time)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        Runtime::spawn(self, task);
    }
}

/// A runtime whose type is erased.
#[derive(Clone)]
pub(crate) struct AnyRuntime(Rc<dyn DynRuntime>);

impl AnyRuntime {
    pub(crate) fn new(runtime: Rc<impl Runtime>) -> Self {
        Self(runtime)
    }
}

impl Runtime for AnyRuntime {
    type Stream = Box<dyn Duplex>;

    fn connect(&self, addr: &str, deadline: Duration) -> Connecting {
        self.0.connect(addr, deadline)
    }

    fn addresses_of(&self, addr: &str) -> Resolving {
        self.0.addresses_of(addr)
    }

    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()> {
        self.0.sleep(time)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.0.spawn(task);
    }
}
