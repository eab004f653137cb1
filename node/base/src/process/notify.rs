//! Reports the process's state to a service manager, using systemd's `Type=notify` protocol.
//!
//! Invariants: without `NOTIFY_SOCKET` nothing happens; an unreachable manager never blocks the
//! node.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The state reported to the service manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemdServiceState {
    /// Tells systemd that startup is over: the node serves, or it was removed from its cluster and
    /// exits cleanly.
    Ready,
    /// The node is shutting down cleanly.
    Stopping,
    /// Extends systemd's shutdown timeout. It must be sent again within a minute.
    Busy,
}

/// The timeout extension requested from the service manager, in microseconds.
const BUSY_US: u64 = 60_000_000;
/// Interval between requests that systemd extend its timeout.
const BUSY_EVERY: Duration = Duration::from_secs(10);
const _: () = assert!(BUSY_EVERY.as_micros() * 3 < BUSY_US as u128);

/// Runs `work`, whose duration depends on the amount of data, while extending the service manager's
/// timeout.
pub fn with_extended_systemd_timeout<T>(status: &str, work: impl FnOnce() -> T) -> T {
    let (busy, over) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            send_state_to_systemd(SystemdServiceState::Busy, status);
            while over.recv_timeout(BUSY_EVERY) == Err(RecvTimeoutError::Timeout) {
                send_state_to_systemd(SystemdServiceState::Busy, status);
            }
        });
        let done = work();
        drop(busy);
        done
    })
}

/// Sends the state to the service manager, if there is one.
pub fn send_state_to_systemd(state: SystemdServiceState, status: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };

    let state = match state {
        SystemdServiceState::Ready => "READY=1".to_owned(),
        SystemdServiceState::Stopping => "STOPPING=1".to_owned(),
        SystemdServiceState::Busy => format!("EXTEND_TIMEOUT_USEC={BUSY_US}"),
    };
    let name = socket.as_bytes();
    let addr = match name.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };

    let outcome = addr.and_then(|addr| {
        let sender = UnixDatagram::unbound()?;
        // Do not block if the socket's queue is full.
        sender.set_nonblocking(true)?;
        sender.send_to_addr(format!("{state}\nSTATUS={status}\n").as_bytes(), &addr)
    });
    if let Err(error) = outcome {
        tracing::warn!(
            %error,
            "failed to report the node's state to the service manager; continuing"
        );
    }
}
