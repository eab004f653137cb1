//! The target's end of an encrypted bulk connection.
//!
//! rustls's own buffer takes 4 KiB at a time, and hides how much of a record it holds. So this type
//! reads large pieces into a buffer of its own, where rustls decrypts them. It then knows how many
//! bytes are missing, and sleeps until they are there. All records are rustls's work.
//!
//! rustls still copies each record once at either end. Sealing records ourselves would save that,
//! but a record layer of our own is not worth the risk.
//!
//! Invariants: only bytes of authentic records are returned, in order and once; between calls
//! rustls has seen every whole record; the low-water mark is never above the bytes that must come.

use super::low_water::LowWaterSocket;
use crate::limits::BULK_WAKE_BYTES;
use crate::tls::{explain_handshake_error, explain_tls_error, shared_tls_server_name};
use glommio::net::TcpStream;
use rustls::ClientConfig;
use rustls::client::UnbufferedClientConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;

/// A record of TLS 1.3 with its header (RFC 8446, section 5.2).
const RECORD_MAX_BYTES: usize = 5 + (16 << 10) + 256;
/// All that one wake-up brings, behind the start of a record.
const BUFFER_BYTES: usize = RECORD_MAX_BYTES + BULK_WAKE_BYTES;

/// A TLS connection to a node, for reading much and writing little. After an error it must not be
/// used again.
pub struct TlsClient {
    socket: LowWaterSocket,
    session: UnbufferedClientConnection,
    /// Its first `received_bytes` came from the socket, and rustls has not finished with them.
    incoming: Box<[u8]>,
    received_bytes: usize,
    /// Decrypted bytes for which the last read had no room.
    surplus: VecDeque<u8>,
    /// Records that go out with the next write.
    outgoing: Vec<u8>,
    is_closed: bool,
}

impl TlsClient {
    /// Performs the handshake.
    ///
    /// # Errors
    /// A readable explanation of why the handshake failed.
    pub async fn connect(config: Arc<ClientConfig>, socket: TcpStream) -> io::Result<Self> {
        let session = UnbufferedClientConnection::new(config, shared_tls_server_name());
        let mut client = Self {
            socket: LowWaterSocket::new(socket),
            session: session.map_err(io::Error::other)?,
            incoming: vec![0; BUFFER_BYTES].into(),
            received_bytes: 0,
            surplus: VecDeque::new(),
            outgoing: Vec::new(),
            is_closed: false,
        };

        if let Err(error) = client.shake_hands().await {
            // The node logs the alert as the reason. It makes no difference here if that is lost.
            let _ = client.send_alert().await;
            return Err(explain_handshake_error(error));
        }
        Ok(client)
    }

    async fn shake_hands(&mut self) -> io::Result<()> {
        loop {
            self.process_records(&mut [], &[])?;
            self.send_outgoing().await?;
            if !self.session.is_handshaking() {
                return Ok(());
            }

            self.receive(1).await?;
            if self.is_closed {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    async fn send_alert(&mut self) -> io::Result<()> {
        // rustls hands out what it has queued before it would look at the faulty record again.
        while self.session.wants_write() {
            let incoming = &mut self.incoming[..self.received_bytes];
            let state = self.session.process_tls_records(incoming).state;
            let Ok(ConnectionState::EncodeTlsData(mut record)) = state else {
                break;
            };
            append(&mut self.outgoing, |room| encoded(record.encode(room)))?;
        }
        self.send_outgoing().await
    }

    /// Reads some bytes, and returns 0 if the node has closed. The node must be about to send
    /// enough to fill `into`, or the read is late. Cancel safe.
    ///
    /// # Errors
    /// The socket's error, or that a record is not the next one that the node has sent.
    pub async fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut filled_bytes = self.surplus.read(into)?;
        while filled_bytes == 0 && !into.is_empty() && !self.is_closed {
            self.receive(into.len()).await?;
            filled_bytes = self.process_records(into, &[]).map_err(explain_tls_error)?;
        }
        Ok(filled_bytes)
    }

    /// Encrypts and sends `bytes`. Dropping the future may leave half a record on the wire.
    ///
    /// # Errors
    /// The socket's error, or that the node has closed.
    pub async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.process_records(&mut [], bytes)?;
        self.send_outgoing().await
    }

    /// Leaves TLS, for a connection that goes on in clear text.
    pub(super) fn into_socket(self) -> LowWaterSocket {
        self.socket
    }

    /// Reads from the socket once, for a caller who lacks `missing_bytes` of clear text.
    async fn receive(&mut self, missing_bytes: usize) -> io::Result<()> {
        // A record is longer than its clear text, so at least this much is still to come.
        let awaited_bytes = missing_bytes.saturating_sub(self.received_bytes);

        // What is read beyond the caller's need is copied once more, so it is left in the socket.
        // One record more spares a small piece the system calls for its header and its trailer.
        let room = &mut self.incoming[self.received_bytes..];
        let wanted_bytes = room.len().min(awaited_bytes + RECORD_MAX_BYTES);

        let room = &mut room[..wanted_bytes];
        let read_bytes = self.socket.read(room, awaited_bytes).await?;
        self.received_bytes += read_bytes;
        // No close_notify is needed: pieces announce their lengths, so a cut shows.
        self.is_closed |= read_bytes == 0;
        Ok(())
    }

    /// Gives all whole records to rustls, and then has it encrypt `to_send`. Returns how much of
    /// `into` it has filled with clear text.
    fn process_records(&mut self, into: &mut [u8], to_send: &[u8]) -> io::Result<usize> {
        assert!(into.is_empty() || self.surplus.is_empty());
        let mut processed_bytes = 0;
        let mut filled_bytes = 0;

        loop {
            let unprocessed = &mut self.incoming[processed_bytes..self.received_bytes];
            let status = self.session.process_tls_records(unprocessed);
            processed_bytes += status.discard;

            match status.state.map_err(io::Error::other)? {
                ConnectionState::ReadTraffic(mut traffic) => {
                    while let Some(record) = traffic.next_record() {
                        let mut record = record.map_err(io::Error::other)?;
                        processed_bytes += record.discard;
                        filled_bytes += record.payload.read(&mut into[filled_bytes..])?;
                        self.surplus.extend(record.payload);
                    }
                }
                ConnectionState::EncodeTlsData(mut record) => {
                    append(&mut self.outgoing, |room| encoded(record.encode(room)))?;
                }
                // `outgoing` keeps the order, which is all that rustls needs.
                ConnectionState::TransmitTlsData(records) => records.done(),
                ConnectionState::WriteTraffic(mut traffic) => {
                    let encrypt = |room: &mut [u8]| encrypted(traffic.encrypt(to_send, room));
                    append(&mut self.outgoing, encrypt)?;
                    break;
                }
                ConnectionState::BlockedHandshake => break,
                ConnectionState::PeerClosed | ConnectionState::Closed => {
                    self.is_closed = true;
                    break;
                }
                other => return Err(io::Error::other(format!("TLS is in the state {other:?}"))),
            }
        }

        self.incoming
            .copy_within(processed_bytes..self.received_bytes, 0);
        self.received_bytes -= processed_bytes;
        Ok(filled_bytes)
    }

    async fn send_outgoing(&mut self) -> io::Result<()> {
        let records = std::mem::take(&mut self.outgoing);
        self.socket.write_all(&records).await
    }
}

/// What came of asking rustls to write records into some room.
enum Written {
    Bytes(usize),
    NeedsBytes(usize),
}

fn encoded(result: Result<usize, EncodeError>) -> io::Result<Written> {
    match result {
        Ok(bytes) => Ok(Written::Bytes(bytes)),
        Err(EncodeError::InsufficientSize(size)) => Ok(Written::NeedsBytes(size.required_size)),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn encrypted(result: Result<usize, EncryptError>) -> io::Result<Written> {
    match result {
        Ok(bytes) => Ok(Written::Bytes(bytes)),
        Err(EncryptError::InsufficientSize(size)) => Ok(Written::NeedsBytes(size.required_size)),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Appends what `write` writes, with as much room as it asks for.
fn append(
    outgoing: &mut Vec<u8>,
    mut write: impl FnMut(&mut [u8]) -> io::Result<Written>,
) -> io::Result<()> {
    let start = outgoing.len();
    loop {
        match write(&mut outgoing[start..])? {
            Written::NeedsBytes(bytes) => outgoing.resize(start + bytes, 0),
            Written::Bytes(bytes) => {
                outgoing.truncate(start + bytes);
                return Ok(());
            }
        }
    }
}
