//! Checks that a port is free before the shards bind it with SO_REUSEPORT.
//!
//! Invariants: sockets left by a process that has just exited do not make a port count as taken; a
//! live listener does.

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, setsockopt, socket, sockopt,
};
use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// Timeout of the test connection that checks whether a port has a listener.
const ANSWER: Duration = Duration::from_secs(1);

/// How long a port may stay taken after its process has ended: the kernel takes an io_uring apart,
/// and closes the listener in it, some time after the process is gone.
const LEFT_BEHIND: Duration = Duration::from_secs(3);
/// Pause between two probes of a port that is taken.
const PAUSE: Duration = Duration::from_millis(50);

/// Checks that a port is free with [`look`], retrying while the sockets of an exited process close.
pub(crate) fn check_port_free(addr: SocketAddr) -> Result<()> {
    patiently(|| look(addr))
}

/// Binds `count` SO_REUSEPORT listeners to a port that no other process uses.
pub(crate) fn bind_reuseport(addr: SocketAddr, count: u32) -> Result<Vec<std::net::TcpListener>> {
    let addr = patiently(|| std::net::TcpListener::bind(addr))?.local_addr()?;
    let listener = |_| {
        let socket = sharing(addr)?;
        setsockopt(&socket, sockopt::ReuseAddr, &true)?;
        bind(socket.as_raw_fd(), &SockaddrStorage::from(addr))?;
        nix::sys::socket::listen(&socket, nix::sys::socket::Backlog::MAXCONN)?;
        Ok(socket.into())
    };
    (0..count).map(listener).collect()
}

fn sharing(addr: SocketAddr) -> Result<std::os::fd::OwnedFd> {
    let family = if addr.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let socket = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::ReusePort, &true)?;
    Ok(socket)
}

fn patiently<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let until = Instant::now() + LEFT_BEHIND;
    loop {
        match attempt() {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < until => {
                std::thread::sleep(PAUSE);
            }
            outcome => return outcome,
        }
    }
}

/// Fails if `addr` is not local, is bound exclusively, or has a listener, even one with
/// SO_REUSEPORT.
fn look(addr: SocketAddr) -> Result<()> {
    // Use the same socket options as the shards' listeners, or an exited process's connections
    // would block the port for a minute.
    let probe = sharing(addr)?;
    bind(probe.as_raw_fd(), &SockaddrStorage::from(addr))?;
    let mut reached = addr;
    if addr.ip().is_unspecified() {
        reached.set_ip(match addr.ip() {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        });
    }
    match TcpStream::connect_timeout(&reached, ANSWER) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        // A listener exists, whether it accepts or hangs.
        Ok(_) | Err(_) => Err(Error::from(ErrorKind::AddrInUse)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::socket::{Backlog, SockaddrIn, getsockname, listen};

    #[test]
    fn a_listener_that_would_share_its_port_is_seen() {
        let shared = socket(
            AddressFamily::Inet,
            SockType::Stream,
            SockFlag::SOCK_CLOEXEC,
            None,
        )
        .unwrap();
        setsockopt(&shared, sockopt::ReusePort, &true).unwrap();
        bind(shared.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0)).unwrap();
        let addr: SockaddrIn = getsockname(shared.as_raw_fd()).unwrap();
        let addr = SocketAddr::from((addr.ip(), addr.port()));

        assert!(check_port_free(addr).is_ok(), "bound, but nobody listens");

        listen(&shared, Backlog::new(8).unwrap()).unwrap();
        let error = check_port_free(addr).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AddrInUse);
    }
}
