//! Asks the kernel, through `sock_diag`, which account owns a TCP socket of this network namespace.

use netlink_packet_core::{
    DecodeError, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage,
    NetlinkPayload, Parseable,
};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, TCP_ESTABLISHED, TCP_FIN_WAIT1, TCP_FIN_WAIT2,
};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags,
};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

/// The kernel fills no datagram beyond 8 KiB unless it has been offered more.
const DATAGRAM_MAX_BYTES: usize = 8 << 10;
/// The loopback device's index in every network namespace. With it, the kernel also finds a socket
/// that is bound to that device.
const LOOPBACK_INDEX: u32 = 1;
/// `INET_DIAG_NOCOOKIE`: the socket is named by its addresses alone.
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// A connection to the kernel's table of sockets. No call waits: the kernel answers while it is
/// asked.
pub(super) struct SocketTable {
    netlink: OwnedFd,
    buffer: Vec<u8>,
    sequence: u32,
}

impl SocketTable {
    pub(super) fn open() -> io::Result<Self> {
        let netlink = socket(
            AddressFamily::Netlink,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
            SockProtocol::NetlinkSockDiag,
        )?;
        Ok(Self {
            netlink,
            buffer: vec![0; DATAGRAM_MAX_BYTES],
            sequence: 0,
        })
    }

    /// Fails unless the kernel finds this listener. A kernel without `tcp_diag` says of every
    /// socket that it does not exist.
    pub(super) fn check_finds(&mut self, listener: SocketAddr) -> io::Result<()> {
        let no_peer = match listener {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        self.ask(listener, no_peer, NLM_F_REQUEST, |_| {})
    }

    /// The uid that holds the client's end of a connection, if any process does.
    pub(super) fn client_owner(
        &mut self,
        client: SocketAddr,
        server: SocketAddr,
    ) -> io::Result<Option<u32>> {
        let mut owner = None;
        let asked = self.ask(client, server, NLM_F_REQUEST, |found| {
            owner = live_owner(found);
        });
        match asked {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            asked => asked.map(|()| owner),
        }
    }

    /// The uids that are connected to this address. The kernel visits all sockets for it.
    pub(super) fn client_owners(&mut self, server: SocketAddr) -> io::Result<Vec<u32>> {
        let mut owners = Vec::new();
        let mut note = |found: &InetResponseHeader| {
            if found.socket_id.destination_address.to_canonical() == server.ip() {
                owners.extend(live_owner(found));
            }
        };

        // An IPv6 socket reaches an IPv4 server by its mapped address. The kernel lists one family
        // at a time, and filters by the ports alone.
        for any in [IpAddr::from([0; 4]), IpAddr::from([0; 16])] {
            let client = SocketAddr::new(any, 0);
            let port = SocketAddr::new(any, server.port());
            self.ask(client, port, NLM_F_REQUEST | NLM_F_DUMP, &mut note)?;
        }
        Ok(owners)
    }

    /// Sends one request, and passes each socket of its answer on.
    fn ask(
        &mut self,
        source: SocketAddr,
        destination: SocketAddr,
        flags: u16,
        mut on_socket: impl FnMut(&InetResponseHeader),
    ) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut header = NetlinkHeader::default();
        header.flags = flags;
        header.sequence_number = self.sequence;

        let mut request = NetlinkMessage::new(header, request_for(source, destination).into());
        request.finalize();
        let bytes = &mut self.buffer[..request.buffer_len()];
        request.serialize(bytes);
        send(self.netlink.as_raw_fd(), bytes, MsgFlags::empty())?;

        loop {
            let len = recv(
                self.netlink.as_raw_fd(),
                &mut self.buffer,
                MsgFlags::empty(),
            )?;
            let mut unread = &self.buffer[..len];
            while !unread.is_empty() {
                let answer =
                    NetlinkMessage::<Found>::deserialize(unread).map_err(io::Error::other)?;
                unread = &unread[answer.header.length as usize..];

                // What is left of a request that has failed is about another socket.
                if answer.header.sequence_number != self.sequence {
                    continue;
                }
                match answer.payload {
                    NetlinkPayload::InnerMessage(Found(socket)) => on_socket(&socket),
                    NetlinkPayload::Error(error) => return Err(error.to_io()),
                    _ => return Ok(()),
                }
                if flags & NLM_F_DUMP == 0 {
                    return Ok(());
                }
            }
        }
    }
}

/// A socket in an answer, without its attributes. Parsing those costs as much as asking the kernel.
struct Found(InetResponseHeader);

impl NetlinkDeserializable for Found {
    type Error = DecodeError;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        InetResponseHeader::parse(payload).map(Self)
    }
}

fn request_for(source: SocketAddr, destination: SocketAddr) -> SockDiagMessage {
    SockDiagMessage::InetRequest(InetRequest {
        family: if source.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        // Only a listing heeds the states.
        states: StateFlags::ESTABLISHED,
        socket_id: SocketId {
            source_port: source.port(),
            destination_port: destination.port(),
            source_address: source.ip(),
            destination_address: destination.ip(),
            interface_id: LOOPBACK_INDEX,
            cookie: NO_COOKIE,
        },
    })
}

/// The owner of a client's socket that is connected, and at most closed for writing.
///
/// A socket that its process has closed has no inode, and the kernel may report it as root's. In
/// place of one that is gone, the kernel reports a listener at its port, or a new attempt from it.
fn live_owner(socket: &InetResponseHeader) -> Option<u32> {
    let is_connected = matches!(
        socket.state,
        TCP_ESTABLISHED | TCP_FIN_WAIT1 | TCP_FIN_WAIT2
    );
    (is_connected && socket.inode != 0).then_some(socket.uid)
}
