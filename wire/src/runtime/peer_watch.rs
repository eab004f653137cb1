//! Ends an accepted connection whose peer has vanished, and keeps one whose peer only does not
//! read.
//!
//! `TCP_USER_TIMEOUT` cannot tell the two apart: it also ends a connection whose peer answers every
//! probe with a full receive window. So the timeout is lifted, and a task reads from `TCP_INFO`
//! whether the peer's kernel still answers.

use crate::limits::{TCP_BACKOFF_MAX_MS, TCP_USER_TIMEOUT_MS};
use narad_hooks::cold;
use narad_hooks::tasks::Task;
use nix::libc;
use socket2::SockRef;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::time::Duration;

/// The socket option that caps the interval of retransmissions and window probes, from Linux 6.15
/// on.
const TCP_RTO_MAX_MS: libc::c_int = 44;
/// The shortest pause between two looks at a socket, and the time that a retransmission gets for
/// its answer.
const LOOK_MIN_MS: u32 = 500;

/// Watches a socket until it is dropped.
#[derive(Debug)]
pub(super) struct PeerWatch {
    _task: Task<()>,
}

impl PeerWatch {
    /// # Safety
    /// The socket must stay open until the watch is dropped.
    pub(super) unsafe fn start(socket: RawFd) -> io::Result<Self> {
        // SAFETY: the caller keeps the socket open, and a cancelled task is not polled again.
        let socket = unsafe { BorrowedFd::borrow_raw(socket) };
        SockRef::from(&socket).set_tcp_user_timeout(None)?;
        Ok(Self {
            _task: cold::spawn(watch(socket)),
        })
    }
}

/// Shuts the socket down once its peer has left data or probes unanswered for the whole timeout.
async fn watch(socket: BorrowedFd<'_>) {
    let mut left_ms = TCP_USER_TIMEOUT_MS;
    loop {
        // Look twice in each timeout, to cap the kernel's backoff before it outgrows the timeout.
        let pause_ms = left_ms.clamp(LOOK_MIN_MS, TCP_USER_TIMEOUT_MS / 2);
        glommio::timer::sleep(Duration::from_millis(pause_ms.into())).await;

        let Some(info) = tcp_info(socket) else { return };
        let silent_ms = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
        left_ms = TCP_USER_TIMEOUT_MS.saturating_sub(silent_ms);

        // Silence counts only if the peer was asked. A single probe may be lost or still under way.
        let is_data_unanswered = info.tcpi_unacked > 0
            && info.tcpi_last_data_sent.saturating_add(LOOK_MIN_MS) < silent_ms;
        if left_ms == 0 && (info.tcpi_probes > 1 || is_data_unanswered) {
            tracing::debug!(silent_ms, "a connection is ended: its peer has vanished");
            let socket = SockRef::from(&socket);
            // Discard the unsent bytes at the close. Both calls fail only if the connection has
            // ended already.
            let _ = socket.set_linger(Some(Duration::ZERO));
            let _ = socket.shutdown(Shutdown::Both);
            return;
        }

        if info.tcpi_backoff > 0 {
            cap_backoff(socket);
        }
    }
}

fn tcp_info(socket: BorrowedFd<'_>) -> Option<libc::tcp_info> {
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the struct holds only integers, and the kernel writes at most `len` bytes to it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let fd = socket.as_raw_fd();
        let into = (&raw mut info).cast();
        let code = libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut len);
        (code == 0).then_some(info)
    }
}

/// An older kernel refuses the option, and probes a full window at intervals that grow to two
/// minutes.
fn cap_backoff(socket: BorrowedFd<'_>) {
    let fd = socket.as_raw_fd();
    let ms = TCP_BACKOFF_MAX_MS;
    let from = (&raw const ms).cast();
    let len = size_of_val(&ms) as libc::socklen_t;
    // SAFETY: the kernel reads `len` bytes of a live integer.
    unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, TCP_RTO_MAX_MS, from, len) };
}
