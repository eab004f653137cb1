//! Telling a service manager how the process is: the protocol of systemd's `Type=notify`.
//!
//! What this file keeps true: without `NOTIFY_SOCKET` nothing happens; a manager that cannot be told never
//! holds the node up.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// What the manager is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The node serves: caught up, admitted, every shard answers. Or it is out of its cluster and ends in order.
    Ready,
    /// The node is stopping in order.
    Stopping,
    /// The stop takes longer than the manager would wait; to be said again within a minute.
    Busy,
}

/// How long the manager waits for the next word of a busy process, in microseconds.
const BUSY_US: u64 = 60_000_000;
/// How often a busy process says so.
const BUSY_EVERY: Duration = Duration::from_secs(10);
const _: () = assert!(BUSY_EVERY.as_micros() * 3 < BUSY_US as u128);

/// Runs `work`, whose length the data decides, without the manager losing its patience.
pub fn while_busy<T>(status: &str, work: impl FnOnce() -> T) -> T {
    let (busy, over) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            tell(State::Busy, status);
            while over.recv_timeout(BUSY_EVERY) == Err(RecvTimeoutError::Timeout) {
                tell(State::Busy, status);
            }
        });
        let done = work();
        drop(busy);
        done
    })
}

/// Tells the manager, if there is one.
pub fn tell(state: State, status: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    let state = match state {
        State::Ready => "READY=1".to_owned(),
        State::Stopping => "STOPPING=1".to_owned(),
        State::Busy => format!("EXTEND_TIMEOUT_USEC={BUSY_US}"),
    };
    let name = socket.as_bytes();
    let addr = match name.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    let sent = addr.and_then(|addr| {
        let from = UnixDatagram::unbound()?;
        // A full queue is not waited for.
        from.set_nonblocking(true)?;
        from.send_to_addr(format!("{state}\nSTATUS={status}\n").as_bytes(), &addr)
    });
    if let Err(error) = sent {
        tracing::warn!(%error, "the service manager cannot be told how the node is");
    }
}
