//! Looks host names up, and dials their addresses.
//!
//! A lookup cannot be cancelled, and that of a stopped node's name can take half a minute. On an
//! executor's blocking thread, the lookups of repeated dials would queue up before healthy names
//! and file operations. So each name has at most one open lookup, on a thread of its own.

use super::Runtime;
use crate::limits::NEXT_DIAL_MS;
use futures::channel::oneshot;
use futures::future::{Either, FutureExt, LocalBoxFuture, Shared, pending, select};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

type Lookup = Shared<oneshot::Receiver<Result<Vec<SocketAddr>, Arc<io::Error>>>>;

/// The open lookups of this process. The names that it dials bound them.
fn open_lookups() -> MutexGuard<'static, BTreeMap<String, Lookup>> {
    static OPEN: Mutex<BTreeMap<String, Lookup>> = Mutex::new(BTreeMap::new());
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn join_or_begin_lookup(name: &str) -> io::Result<Lookup> {
    // The lock is held to the end, so the thread cannot remove its entry before that is there.
    let mut open = open_lookups();
    if let Some(lookup) = open.get(name) {
        return Ok(lookup.clone());
    }

    let (sender, receiver) = oneshot::channel();
    let owned_name = name.to_owned();
    let look_up = move || {
        let found = owned_name.to_socket_addrs().map(Vec::from_iter);
        open_lookups().remove(&owned_name);
        let _ = sender.send(found.map_err(Arc::new));
    };
    std::thread::Builder::new()
        .name("lookup".into())
        .spawn(look_up)?;

    let lookup = receiver.shared();
    open.insert(name.to_owned(), lookup.clone());
    Ok(lookup)
}

/// The addresses of `host:port`. A numeric one needs no lookup.
pub(super) fn resolve(addr: &str) -> LocalBoxFuture<'static, io::Result<Vec<SocketAddr>>> {
    let addr = addr.to_owned();
    Box::pin(async move {
        if let Ok(numeric) = addr.parse() {
            return Ok(vec![numeric]);
        }
        let found = join_or_begin_lookup(&addr)?
            .await
            .map_err(io::Error::other)?;
        found.map_err(|error| io::Error::new(error.kind(), error))
    })
}

/// Starts one dial after another, and returns the first success, or else all errors. A silent
/// address holds up the next only for a moment, and its dial stays open, since it may be far away.
pub(crate) async fn first_to_connect<T, E>(
    runtime: &impl Runtime,
    mut waiting: impl ExactSizeIterator<Item = impl Future<Output = Result<T, E>>>,
) -> Result<T, Vec<E>> {
    let mut dials = FuturesUnordered::new();
    let mut errors = Vec::new();

    loop {
        dials.extend(waiting.next());
        let head_start = match waiting.len() {
            0 => pending().boxed_local(),
            _ => runtime.sleep(Duration::from_millis(NEXT_DIAL_MS)),
        };

        match select(dials.next(), head_start).await {
            Either::Left((Some(Ok(connected)), _)) => return Ok(connected),
            Either::Left((Some(Err(error)), _)) => errors.push(error),
            Either::Left((None, _)) => return Err(errors),
            Either::Right(_) => {}
        }
    }
}

/// Connects to the first address of `host:port` that accepts. The lookup counts towards `deadline`.
pub(super) async fn connect_by_name<S, F: Future<Output = io::Result<S>>>(
    runtime: &impl Runtime,
    addr: &str,
    deadline: Duration,
    dial: impl Fn(SocketAddr) -> F,
) -> io::Result<S> {
    let connecting = Box::pin(async {
        let dials = resolve(addr).await?.into_iter().map(dial);
        let no_address = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
        let outcome = first_to_connect(runtime, dials).await;
        outcome.map_err(|mut errors| errors.pop().unwrap_or_else(no_address))
    });

    match select(connecting, runtime.sleep(deadline)).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}
