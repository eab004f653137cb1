//! TLS on the bulk channel.
//!
//! After the handshake each side sends one byte: 1 if it wants encryption. If neither does, the
//! stream continues in clear text, so `splice` works between authenticated nodes. A caller gets a
//! serving thread only after this exchange.

use super::target_connection::TargetConnection;
use super::tls_client::TlsClient;
use crate::limits;
use crate::tls::{Stream, Tls, TlsMode, is_hello};
use futures::{AsyncReadExt, AsyncWriteExt};
use narad_core::access::Principal;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::compat::TokioAsyncReadCompatExt;

/// Most concurrent handshakes. A further one aborts the oldest.
const HANDSHAKES_MAX: usize = 256;
/// Bytes that are encrypted at once: few system calls, and still within the processor's cache.
pub const TLS_BUFFER_BYTES: usize = 256 << 10;

/// A node's TLS settings for the bulk channel.
#[derive(Clone, Debug)]
pub struct BulkTls {
    /// The node's certificates.
    pub tls: Arc<Tls>,
    /// Whether to encrypt the data. If both nodes say `false`, TLS only authenticates them.
    pub encrypts: bool,
}

/// A callback for each caller that did not authenticate as a node. It gets the error if the caller
/// was refused, or `None` if the caller was admitted in clear text.
pub type OnUnauthenticated = Arc<dyn Fn(SocketAddr, Option<io::Error>) + Send + Sync>;

/// The server's end of a bulk connection, in clear text or TLS.
pub(super) struct BulkConnection {
    pub(super) socket: TcpStream,
    session: Option<RefCell<rustls::ServerConnection>>,
    /// All that was sent in clear text since the handshake, as the target's receipts count it.
    sent_bytes: Cell<u64>,
}

impl BulkConnection {
    pub(super) fn plaintext(socket: TcpStream) -> Self {
        Self {
            socket,
            session: None,
            sent_bytes: Cell::new(0),
        }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.session.is_some()
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.get()
    }

    /// Counts bytes that were put into the socket. [`Write`] does that by itself.
    pub(super) fn count_sent(&self, bytes: usize) {
        self.sent_bytes.set(self.sent_bytes.get() + bytes as u64);
    }
}

impl Read for &BulkConnection {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut socket = &self.socket;
        match &self.session {
            None => socket.read(into),
            Some(session) => {
                rustls::Stream::new(&mut *session.borrow_mut(), &mut socket).read(into)
            }
        }
    }
}

impl Write for &BulkConnection {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        let mut socket = &self.socket;
        let Some(session) = &self.session else {
            return socket.write(from).inspect(|sent| self.count_sent(*sent));
        };
        let mut session = session.borrow_mut();
        let taken = session.writer().write(from)?;
        while session.wants_write() {
            match session.write_tls(&mut socket) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl BulkTls {
    pub(super) async fn client_handshake(
        &self,
        socket: glommio::net::TcpStream,
    ) -> io::Result<TargetConnection> {
        let mut client = TlsClient::connect(self.tls.current().client.clone(), socket).await?;
        client.write_all(&[self.encrypts.into()]).await?;
        let mut peer_choice = [0];
        if client.read(&mut peer_choice).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        Ok(if self.encrypts || peer_choice != [0] {
            TargetConnection::Tls(Box::new(client))
        } else {
            TargetConnection::clear(client.into_socket())
        })
    }

    /// Returns the channel, and whether the caller authenticated as a node.
    async fn admit(&self, socket: tokio::net::TcpStream) -> io::Result<(BulkConnection, bool)> {
        socket.set_nodelay(true)?;
        let mut first_bytes = [0; 2];
        let peeked_len = socket.peek(&mut first_bytes).await?;
        // A request never begins with the first byte of a handshake.
        let is_tls = is_hello(&first_bytes[..peeked_len]).unwrap_or(true);

        let (socket, session) = if is_tls {
            let mut stream = Stream::accept(&self.tls, socket.compat())
                .await
                .map_err(|(error, _)| error)?;
            let mut peer_choice = [0];
            if !matches!(stream.peer(), Some(Principal::Node(_))) {
                return Err(io::Error::other("no certificate of a node"));
            }

            // Each side sends one byte: 1 if it wants encryption. If neither does, clear text
            // follows.
            stream.read_exact(&mut peer_choice).await?;
            stream.write_all(&[self.encrypts.into()]).await?;
            stream.flush().await?;
            let (socket, session) = stream.into_socket_and_session();
            (
                socket.into_inner(),
                session.filter(|_| self.encrypts || peer_choice != [0]),
            )
        } else if self.tls.mode == TlsMode::Required {
            return Err(io::Error::other("TLS is required"));
        } else {
            (socket, None)
        };

        let mut channel = BulkConnection::plaintext(socket.into_std()?);
        channel.socket.set_nonblocking(false)?;
        if let Some(rustls::Connection::Server(mut session)) = session {
            session.set_buffer_limit(Some(TLS_BUFFER_BYTES));
            channel.session = Some(RefCell::new(session));
        }
        Ok((channel, is_tls))
    }

    /// Accepts and authenticates bulk connections on this thread until `stopping` returns true.
    pub(super) fn run_accept_loop(
        &self,
        listener: &TcpListener,
        on_unauthenticated: &OnUnauthenticated,
        stopping: impl Fn() -> bool,
        start: impl Fn(BulkConnection) + Clone + Send + 'static,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener.try_clone()?)?;
                let mut handshakes = VecDeque::<tokio::task::JoinHandle<()>>::new();
                while !stopping() {
                    let Ok((socket, peer_addr)) = listener.accept().await else {
                        tokio::time::sleep(Duration::from_millis(limits::BULK_ACCEPT_PAUSE_MS))
                            .await;
                        continue;
                    };

                    handshakes.retain(|task| !task.is_finished());
                    if handshakes.len() >= HANDSHAKES_MAX
                        && let Some(oldest) = handshakes.pop_front()
                    {
                        oldest.abort();
                    }

                    let security = self.clone();
                    let start = start.clone();
                    let on_unauthenticated = on_unauthenticated.clone();
                    handshakes.push_back(tokio::spawn(async move {
                        let deadline = Duration::from_millis(limits::CONNECT_DEADLINE_MS);
                        match tokio::time::timeout(deadline, security.admit(socket)).await {
                            Ok(Ok((channel, is_authenticated))) => {
                                if !is_authenticated {
                                    on_unauthenticated(peer_addr, None);
                                }
                                start(channel);
                            }
                            Ok(Err(error)) => on_unauthenticated(peer_addr, Some(error)),
                            Err(_timed_out) => {
                                let why = format!("the handshake took over {deadline:?}");
                                let error = io::Error::new(io::ErrorKind::TimedOut, why);
                                on_unauthenticated(peer_addr, Some(error));
                            }
                        }
                    }));
                }
                Ok(())
            })
    }
}
