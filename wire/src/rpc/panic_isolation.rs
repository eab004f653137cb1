//! Isolates panics of capnp-rpc, which panics on some malformed messages. Such a panic closes only
//! that peer's connection.
//!
//! Invariants: a panic is attributed to the library only while library code runs. Narad's handlers
//! and destructors, which the library calls, are marked, so that a bug in them is never mistaken
//! for bad input from a peer.

use capnp::capability::{Client, FromServer, Params, Promise, Request, Results, Server};
use capnp::private::capability::{ClientHook, ParamsHook, ResultsHook};
use capnp::{MessageSize, any_pointer};
use std::any::Any;
use std::cell::Cell;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

thread_local! {
    static LIBRARY_RUNS: Cell<bool> = const { Cell::new(false) };
}

/// For panic hooks: whether a panic on this thread now would come from the RPC library, be caught,
/// and close only one connection.
pub fn panic_is_caught() -> bool {
    // A thread whose thread-locals are already destroyed runs no connection.
    LIBRARY_RUNS.try_with(Cell::get).unwrap_or(false)
}

/// Marks whether library code or Narad's code is running, and restores the previous mark on drop.
struct Running {
    before: bool,
}

impl Running {
    fn library(runs: bool) -> Self {
        let before = LIBRARY_RUNS.try_with(|now| now.replace(runs));
        Self {
            before: before.unwrap_or(false),
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = LIBRARY_RUNS.try_with(|now| now.set(self.before));
    }
}

/// Wraps a future of the RPC library, and turns its panic into an error.
pub(super) struct CatchCapnpRpcPanic<F>(Option<Pin<Box<F>>>);

impl<F> CatchCapnpRpcPanic<F> {
    pub(super) fn new(system: F) -> Self {
        Self(Some(Box::pin(system)))
    }
}

fn caught<T>(work: impl FnOnce() -> T) -> Result<T, Box<dyn Any + Send>> {
    let _running = Running::library(true);
    catch_unwind(AssertUnwindSafe(work))
}

impl<F: Future> Future for CatchCapnpRpcPanic<F> {
    type Output = Result<F::Output, Box<dyn Any + Send>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let system = self.0.as_mut().expect("polled no further than its end");
        match caught(|| system.as_mut().poll(cx)) {
            Ok(polled) => polled.map(Ok),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    }
}

impl<F> Drop for CatchCapnpRpcPanic<F> {
    fn drop(&mut self) {
        let system = self.0.take();
        // Dropping the state that a panic left behind may panic again.
        let _ = caught(|| drop(system));
    }
}

/// Wraps a handler's future, so that its panics are not attributed to the RPC library.
struct Own(Option<Promise<(), capnp::Error>>);

impl Future for Own {
    type Output = Result<(), capnp::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let _running = Running::library(false);
        let work = self.0.as_mut().expect("there until it is dropped");
        Pin::new(work).poll(cx)
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        let _running = Running::library(false);
        self.0 = None;
    }
}

/// The capability of a server object, whose panics are not attributed to the RPC library.
///
/// The library's own would defer each call, and queue it behind streaming ones. Our handlers do
/// nothing before they are polled, and no method of our schema streams.
#[derive(Clone)]
pub struct PanicBoundaryDispatch<D>(Option<D>);

impl<D> PanicBoundaryDispatch<D> {
    fn get(&self) -> &D {
        self.0.as_ref().expect("there until it is dropped")
    }
}

impl<D: Server + Clone + 'static> ClientHook for PanicBoundaryDispatch<D> {
    fn add_ref(&self) -> Box<dyn ClientHook> {
        Box::new(self.clone())
    }

    /// A call from this process needs messages in memory, which only the library can make.
    fn new_call(
        &self,
        interface_id: u64,
        method_id: u16,
        size_hint: Option<MessageSize>,
    ) -> Request<any_pointer::Owned, any_pointer::Owned> {
        let this = std::future::ready(Ok(Client::new(self.add_ref())));
        let forwarder: Client = capnp_rpc::new_future_client(this);
        forwarder.hook.new_call(interface_id, method_id, size_hint)
    }

    fn call(
        &self,
        interface_id: u64,
        method_id: u16,
        params: Box<dyn ParamsHook>,
        results: Box<dyn ResultsHook>,
    ) -> Promise<(), capnp::Error> {
        let running = Running::library(false);
        let params = Params::new(params);
        let results = Results::new(results);
        let server = self.get().clone();
        let called = server.dispatch_call(interface_id, method_id, params, results);

        // This crate's own message loop catches no panics, so the handler needs no wrapper.
        match running.before {
            true => Promise::from_future(Own(Some(called.promise))),
            false => called.promise,
        }
    }

    fn get_brand(&self) -> usize {
        0
    }

    fn get_ptr(&self) -> usize {
        self.get().as_ptr()
    }

    fn get_resolved(&self) -> Option<Box<dyn ClientHook>> {
        None
    }

    fn when_more_resolved(&self) -> Option<Promise<Box<dyn ClientHook>, capnp::Error>> {
        None
    }

    fn when_resolved(&self) -> Promise<(), capnp::Error> {
        Promise::ok(())
    }
}

impl<D> Drop for PanicBoundaryDispatch<D> {
    fn drop(&mut self) {
        let _running = Running::library(false);
        self.0 = None;
    }
}

/// Creates a capability served by `server`, whose panics count as Narad's bugs and not the RPC
/// library's. A node creates all its capabilities this way.
pub fn new_client<C: FromServer<S>, S>(server: S) -> C {
    new_shared_client(Rc::new(server))
}

/// As [`new_client`], for a server that others refer to. A connection exports all capabilities of
/// one server as one.
pub fn new_shared_client<C: FromServer<S>, S>(server: Rc<S>) -> C {
    let dispatch = C::from_server(server);
    C::new(Box::new(PanicBoundaryDispatch(Some(dispatch))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::poll_fn;

    struct Tells(Rc<Cell<Option<bool>>>);

    impl Drop for Tells {
        fn drop(&mut self) {
            self.0.set(Some(panic_is_caught()));
        }
    }

    #[test]
    fn the_librarys_panics_are_told_from_our_own() {
        let dropped = Rc::new(Cell::new(None));
        let tells = Tells(dropped.clone());
        let work = Promise::from_future(async move {
            assert!(!panic_is_caught(), "a handler is ours");
            let _tells = tells;
            std::future::pending::<()>().await;
            Ok(())
        });
        let mut own = Own(Some(work));
        let mut system = CatchCapnpRpcPanic::new(poll_fn(move |cx| {
            assert!(panic_is_caught());
            let polled = own.poll_unpin(cx).map(|_| ());
            assert!(panic_is_caught(), "the library goes on");
            polled
        }));
        assert!((&mut system).now_or_never().is_none());
        assert!(!panic_is_caught());
        drop(system);
        assert_eq!(dropped.get(), Some(false), "what it drops of ours is ours");
    }

    #[test]
    fn a_panic_ends_what_panicked_and_leaves_nothing_set() {
        let dropped = Rc::new(Cell::new(None));
        let tells = Tells(dropped.clone());
        let system = async move {
            let _tells = tells;
            panic!("an impossible message");
        };
        let ended: Result<(), _> = CatchCapnpRpcPanic::new(system)
            .now_or_never()
            .expect("it ends");
        assert!(ended.is_err() && !panic_is_caught());
        assert_eq!(dropped.get(), Some(true));
    }
}
