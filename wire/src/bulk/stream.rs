//! The bulk channel's client, with which a move's target downloads byte ranges of segments. Runs on
//! glommio.
//!
//! Invariants: bytes are returned in request order, and one read never spans two ranges; every
//! returned byte was announced by a response to exactly the request at the head of the queue;
//! nothing is read after an interrupted read.

use super::BulkTls;
use super::header::{BulkStatus, HeaderError, RESPONSE_BYTES, RangeRequest, Response};
use super::low_water::LowWaterSocket;
use super::piece::{PLACE_BYTES, Piece, TRAILER_BYTES, decode_trailer};
use super::target_connection::TargetConnection;
use crate::error::WireError;
use crate::limits;
use crate::tls::TlsMode;
use narad_core::moves::attribution::SourceTimes;
use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;

/// Why a byte range of a segment could not be downloaded.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BulkError {
    /// The connection could not be made.
    #[error("cannot connect to the bulk port {addr}: {message}")]
    Connect {
        /// The address of the source node's segment transfer port.
        addr: String,
        /// The system's error text.
        message: String,
    },
    /// The source refused this request; later ones may be granted unless the status ends the
    /// connection.
    #[error("range {}+{} of segment {}@{} refused: {}", request.from, request.len,
        request.segment.base, request.segment.epoch, status.explain())]
    Refused {
        /// The refused request.
        request: RangeRequest,
        /// Why the source node refused the request.
        status: BulkStatus,
        /// The segment's durable length at the source; 0 if not reported.
        durable_len: u64,
    },
    /// The connection ended or timed out inside a range. Bytes already returned are valid as far as
    /// the transport can tell; reconnect and request the rest.
    #[error("the bulk stream broke off after {received} of {} bytes: {message}", request.len)]
    Interrupted {
        /// The request whose transfer was interrupted.
        request: RangeRequest,
        /// Bytes of the range that arrived.
        received: u64,
        /// Why the transfer was interrupted.
        message: String,
    },
    /// The peer violated the protocol.
    #[error("unexpected bytes on the bulk stream: {message}")]
    Protocol {
        /// A description of the violation.
        message: String,
    },
    /// Too many requests are outstanding ([`BULK_PIPELINE`](crate::limits::BULK_PIPELINE)); read
    /// their responses first.
    #[error("too many ranges are asked for already; read them first")]
    PipelineFull,
    /// The stream broke before; connect again.
    #[error("the bulk stream is broken; connect again")]
    Broken,
}

impl From<HeaderError> for BulkError {
    fn from(error: HeaderError) -> Self {
        Self::Protocol {
            message: error.to_string(),
        }
    }
}

impl From<BulkError> for WireError {
    fn from(error: BulkError) -> Self {
        match error {
            BulkError::Connect { addr, message } => Self::Connect {
                addr,
                message,
                retry_after_ms: 0,
            },
            other => Self::Disconnected {
                message: other.to_string(),
            },
        }
    }
}

struct PendingRange {
    request: RangeRequest,
    crc: u32,
    /// Positions of the request that no announced piece covers.
    rest: u64,
    /// The announced piece, without the bytes that were read.
    piece: Option<Piece>,
    received: u64,
}

/// A connection that downloads byte ranges of segments from a move's source. Not `Send`; lives on
/// the executor that connected it.
pub struct BulkStream {
    connection: TargetConnection,
    pending: VecDeque<PendingRange>,
    broken: bool,
    /// A request was not sent. The answers to earlier ones may have arrived, and can still be read.
    is_send_broken: bool,
}

impl BulkStream {
    /// Connects to a node's bulk address with the default idle time.
    ///
    /// # Errors
    /// [`BulkError::Connect`].
    pub async fn connect(addr: &str) -> Result<Self, BulkError> {
        Self::connect_with(addr, Duration::from_millis(limits::BULK_IDLE_MS)).await
    }

    /// Connects; a read or write that makes no progress for `idle` breaks the stream.
    ///
    /// # Errors
    /// [`BulkError::Connect`].
    pub async fn connect_with(addr: &str, idle: Duration) -> Result<Self, BulkError> {
        let socket = LowWaterSocket::new(Self::socket(addr, idle).await?);
        Ok(Self::over(TargetConnection::clear(socket)))
    }

    /// Like [`Self::connect`], with optional TLS.
    ///
    /// # Errors
    /// [`BulkError::Connect`].
    pub async fn connect_secure(addr: &str, tls: Option<&BulkTls>) -> Result<Self, BulkError> {
        let Some(tls) = tls else {
            return Self::connect(addr).await;
        };
        match tls
            .client_handshake(
                Self::socket(addr, Duration::from_millis(limits::BULK_IDLE_MS)).await?,
            )
            .await
        {
            Ok(connection) => Ok(Self::over(connection)),
            Err(error)
                if tls.tls.mode == TlsMode::Optional && error.kind() != io::ErrorKind::TimedOut =>
            {
                Self::connect(addr).await
            }
            Err(error) => Err(BulkError::Connect {
                addr: addr.to_owned(),
                message: error.to_string(),
            }),
        }
    }

    async fn socket(addr: &str, idle: Duration) -> Result<glommio::net::TcpStream, BulkError> {
        let deadline = Duration::from_millis(limits::CONNECT_DEADLINE_MS);
        let failed = |message: String| BulkError::Connect {
            addr: addr.to_owned(),
            message,
        };
        let stream = crate::runtime::connect_tcp(addr, deadline)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let idle = Some(idle.max(Duration::from_millis(1)));
        stream
            .set_read_timeout(idle)
            .and_then(|()| stream.set_write_timeout(idle))
            .map_err(|error| failed(error.to_string()))?;
        Ok(stream)
    }

    fn over(connection: TargetConnection) -> Self {
        Self {
            connection,
            pending: VecDeque::new(),
            broken: false,
            is_send_broken: false,
        }
    }

    /// Requests a range, which is answered after all earlier requests, in pieces as it becomes
    /// durable. Its positions go on through later segments. Dropping the future may leave half a
    /// request on the wire, and breaks the stream.
    ///
    /// # Errors
    /// [`BulkError::PipelineFull`]; [`BulkError::Broken`]; [`BulkError::Interrupted`] when the
    /// connection has ended. What has arrived for earlier requests can still be read.
    pub async fn request(&mut self, request: RangeRequest) -> Result<(), BulkError> {
        if self.broken || self.is_send_broken {
            return Err(BulkError::Broken);
        }
        if self.pending.len() >= limits::BULK_PIPELINE {
            return Err(BulkError::PipelineFull);
        }

        let (header, crc) = request.encode_with(self.connection.offers_receipts());

        // The stream stays broken if this future is dropped in the middle of the write.
        self.broken = true;
        let result = self.connection.send(&header).await;
        self.broken = false;
        self.is_send_broken = result.is_err();
        result.map_err(|error| BulkError::Interrupted {
            request,
            received: 0,
            message: error.to_string(),
        })?;

        self.pending.push_back(PendingRange {
            request,
            crc,
            rest: request.len,
            piece: None,
            received: 0,
        });
        Ok(())
    }

    /// The number of requested ranges that are not fully read.
    pub fn outstanding(&self) -> usize {
        self.pending.len()
    }

    /// The range that the next byte belongs to, and the byte's absolute offset in the segment.
    pub fn position(&self) -> Option<(&RangeRequest, u64)> {
        let head = self.pending.front()?;
        Some((&head.request, head.request.from + head.received))
    }

    /// Fills `buf` from the range at the head of the queue, up to the end of its current piece,
    /// and returns the count. Returns 0 only if nothing is requested or `buf` is empty. Dropping
    /// the future loses received bytes, and breaks the stream.
    ///
    /// # Errors
    /// [`BulkError::Refused`] removes the request at the head; [`BulkError::Interrupted`] and
    /// [`BulkError::Protocol`] break the stream.
    pub async fn read_into(&mut self, buf: &mut [u8]) -> Result<usize, BulkError> {
        if buf.is_empty() && !self.broken {
            return Ok(0);
        }
        while let Some(piece) = self.next_piece().await? {
            let want = usize::try_from(piece.len).map_or(buf.len(), |len| len.min(buf.len()));
            self.read_piece(&mut buf[..want]).await?;
            if want > 0 {
                return Ok(want);
            }
        }
        Ok(0)
    }

    /// The unread part of the current piece, or else the next piece; `None` if nothing is
    /// requested. Dropping the future breaks the stream.
    ///
    /// # Errors
    /// As [`Self::read_into`].
    pub async fn next_piece(&mut self) -> Result<Option<Piece>, BulkError> {
        if self.broken {
            return Err(BulkError::Broken);
        }
        let Some(head) = self.pending.front_mut() else {
            return Ok(None);
        };

        if head.piece.is_none() {
            self.broken = true;
            let (response, is_below_hwm) = head.read_response(&mut self.connection).await?;
            if response.status != BulkStatus::Ok {
                let request = head.request;
                self.pending.pop_front();
                self.broken = response.status.ends_connection();
                return Err(BulkError::Refused {
                    request,
                    status: response.status,
                    durable_len: response.durable_len,
                });
            }

            let piece = head
                .read_place(&mut self.connection, &response, is_below_hwm)
                .await?;
            head.piece = Some(piece);
            head.rest = piece.rest;
            self.broken = false;
        }
        Ok(head.piece)
    }

    /// Fills `buf` from the piece that [`Self::next_piece`] has returned. With the piece's last
    /// byte come the source's times. An empty piece is read with an empty `buf`.
    ///
    /// # Errors
    /// As [`Self::read_into`].
    ///
    /// # Panics
    /// If there is no such piece, or `buf` is longer.
    pub async fn read_piece(&mut self, buf: &mut [u8]) -> Result<Option<SourceTimes>, BulkError> {
        self.read_piece_counting(buf, &Cell::default()).await
    }

    /// Like [`Self::read_piece`], and shows in `arrived` how much of `buf` is filled meanwhile.
    ///
    /// # Errors
    /// As [`Self::read_into`].
    pub async fn read_piece_counting(
        &mut self,
        buf: &mut [u8],
        arrived: &Cell<usize>,
    ) -> Result<Option<SourceTimes>, BulkError> {
        if self.broken {
            return Err(BulkError::Broken);
        }

        let head = self.pending.front_mut().expect("a piece was announced");
        let piece = head
            .piece
            .take()
            .filter(|piece| buf.len() as u64 <= piece.len);
        let mut piece = piece.expect("the announced piece holds these bytes");

        // The stream stays broken if a read fails, or this future is dropped.
        self.broken = true;
        let filled = fill(&mut self.connection, buf, arrived).await;
        filled.map_err(|(read_len, message)| head.interrupted(read_len, message))?;
        let read_len = buf.len() as u64;
        piece.from += read_len;
        piece.len -= read_len;
        head.received += read_len;

        let mut times = None;
        if piece.len > 0 {
            head.piece = Some(piece);
        } else {
            let trailer: [u8; TRAILER_BYTES] = head.read_fixed(&mut self.connection).await?;
            times = Some(decode_trailer(&trailer)?);
            if head.rest == 0 {
                self.pending.pop_front();
            }
        }

        self.broken = false;
        Ok(times)
    }
}

/// Fills `buf`. An error has the bytes that arrived, and the cause.
async fn fill(
    connection: &mut TargetConnection,
    buf: &mut [u8],
    arrived: &Cell<usize>,
) -> Result<(), (usize, String)> {
    let mut got = 0;
    while got < buf.len() {
        match connection.read(&mut buf[got..]).await {
            Ok(0) => return Err((got, "the source closed the connection".into())),
            Ok(n) => got += n,
            Err(error) => return Err((got, error.to_string())),
        }
        arrived.set(got);
    }
    Ok(())
}

fn protocol_error(message: &str) -> BulkError {
    BulkError::Protocol {
        message: message.into(),
    }
}

impl PendingRange {
    fn interrupted(&self, more_bytes: usize, message: String) -> BulkError {
        BulkError::Interrupted {
            request: self.request,
            received: self.received + more_bytes as u64,
            message,
        }
    }

    async fn read_fixed<const N: usize>(
        &self,
        connection: &mut TargetConnection,
    ) -> Result<[u8; N], BulkError> {
        let mut bytes = [0; N];
        let filled = fill(connection, &mut bytes, &Cell::default()).await;
        filled.map_err(|(_, message)| self.interrupted(0, message))?;
        Ok(bytes)
    }

    /// Also returns whether the announced bytes lie below the high-watermark.
    async fn read_response(
        &self,
        connection: &mut TargetConnection,
    ) -> Result<(Response, bool), BulkError> {
        let bytes: [u8; RESPONSE_BYTES] = self.read_fixed(connection).await?;
        let (response, flags) = Response::decode_with(&bytes)?;
        if flags.wants_receipts {
            connection.begin_receipts();
        }

        let fits = match response.status {
            BulkStatus::Ok => response.from.checked_add(response.len).is_some(),
            _ => (response.from, response.len) == (self.request.from, 0),
        };
        // A source that could not read the request cannot echo its CRC.
        let anonymous = response.request_crc == 0 && response.status.ends_connection();
        match (fits && response.request_crc == self.crc) || anonymous {
            true => Ok((response, flags.is_below_hwm)),
            false => Err(protocol_error("a response to another request")),
        }
    }

    /// The piece that a response announces. Its segment is named in bytes that follow the header.
    async fn read_place(
        &self,
        connection: &mut TargetConnection,
        response: &Response,
        is_below_hwm: bool,
    ) -> Result<Piece, BulkError> {
        let place: [u8; PLACE_BYTES] = self.read_fixed(connection).await?;
        let piece = Piece::decode(response.from, response.len, is_below_hwm, &place)?;
        match piece.len.saturating_add(piece.rest) <= self.rest {
            true => Ok(piece),
            false => Err(protocol_error("a piece beyond its request")),
        }
    }
}
