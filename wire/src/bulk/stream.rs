//! The bulk channel's client, with which a move's target downloads byte ranges of segments. Runs on glommio.
//!
//! Invariants: bytes are returned in request order, and one read never spans two ranges; every
//! returned byte was announced by a response to exactly the request at the head of the queue;
//! nothing is read after an interruption.

use super::BulkTls;
use super::header::{BulkStatus, HeaderError, RESPONSE_BYTES, RangeRequest, Response};
use super::low_water::LowWaterReader;
use crate::error::WireError;
use crate::limits;
use crate::tls::{Stream, TlsMode};
use futures::io::AsyncWriteExt;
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
    /// Too many requests are outstanding ([`BULK_PIPELINE`](crate::limits::BULK_PIPELINE)); read their responses
    /// first.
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
    /// Bytes of the range received; `None` until its response header has arrived.
    received: Option<u64>,
}

/// A connection that downloads byte ranges of segments from a move's source. Not `Send`; lives on the executor that
/// connected it.
pub struct BulkStream {
    reader: LowWaterReader,
    pending: VecDeque<PendingRange>,
    broken: bool,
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
        Ok(Self::over(Stream::Clear(Self::socket(addr, idle).await?)))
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
            Ok(stream) => Ok(Self::over(stream)),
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

    fn over(stream: Stream<glommio::net::TcpStream>) -> Self {
        Self {
            reader: LowWaterReader::new(stream),
            pending: VecDeque::new(),
            broken: false,
        }
    }

    /// Requests a range, which is answered after all earlier requests. Dropping the future may
    /// leave half a request on the wire, and breaks the stream.
    ///
    /// # Errors
    /// [`BulkError::PipelineFull`]; [`BulkError::Broken`]; [`BulkError::Interrupted`] when the
    /// connection has ended.
    pub async fn request(&mut self, request: RangeRequest) -> Result<(), BulkError> {
        if self.broken {
            return Err(BulkError::Broken);
        }
        if self.pending.len() >= limits::BULK_PIPELINE {
            return Err(BulkError::PipelineFull);
        }
        let (bytes, crc) = request.encode();
        self.broken = true;
        let stream = &mut self.reader.stream;
        let sent = async {
            stream.write_all(&bytes).await?;
            stream.flush().await
        };
        sent.await.map_err(|error| BulkError::Interrupted {
            request,
            received: 0,
            message: error.to_string(),
        })?;
        self.broken = false;
        self.pending.push_back(PendingRange {
            request,
            crc,
            received: None,
        });
        Ok(())
    }

    /// The number of requested ranges that are not fully read.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.pending.len()
    }

    /// The range that the next byte belongs to, and the byte's absolute offset in the segment.
    #[must_use]
    pub fn position(&self) -> Option<(&RangeRequest, u64)> {
        let head = self.pending.front()?;
        Some((
            &head.request,
            head.request.from + head.received.unwrap_or(0),
        ))
    }

    /// Fills `buf` from the range at the head of the queue, up to that range's end, and returns the
    /// count. Returns 0 only if nothing is requested or `buf` is empty. Dropping the future loses
    /// received bytes, and breaks the stream.
    ///
    /// # Errors
    /// [`BulkError::Refused`] removes the request at the head; [`BulkError::Interrupted`] and
    /// [`BulkError::Protocol`] break the stream.
    pub async fn read_into(&mut self, buf: &mut [u8]) -> Result<usize, BulkError> {
        if self.broken {
            return Err(BulkError::Broken);
        }
        let Some(head) = self.pending.front_mut() else {
            return Ok(0);
        };
        if buf.is_empty() {
            return Ok(0);
        }
        self.broken = true;
        let request = head.request;
        let mut received = match head.received {
            Some(received) => received,
            None => {
                let response = read_header(&mut self.reader, &request, head.crc).await?;
                if response.status != BulkStatus::Ok {
                    self.pending.pop_front();
                    self.broken = response.status.ends_connection();
                    return Err(BulkError::Refused {
                        request,
                        status: response.status,
                        durable_len: response.durable_len,
                    });
                }
                head.received = Some(0);
                0
            }
        };
        let left = usize::try_from(request.len - received).unwrap_or(usize::MAX);
        let want = buf.len().min(left);
        let mut got = 0;
        while got < want {
            let more = self.reader.read(&mut buf[got..want]).await;
            let n = match more {
                Ok(n) if n > 0 => n,
                other => {
                    return Err(BulkError::Interrupted {
                        request,
                        received: received + got as u64,
                        message: end_of(other),
                    });
                }
            };
            got += n;
        }
        received += got as u64;
        if received == request.len {
            self.pending.pop_front();
        } else {
            head.received = Some(received);
        }
        self.broken = false;
        Ok(got)
    }
}

fn end_of(read: io::Result<usize>) -> String {
    match read {
        Ok(_) => "the source closed the connection".into(),
        Err(error) => error.to_string(),
    }
}

async fn read_header(
    reader: &mut LowWaterReader,
    request: &RangeRequest,
    crc: u32,
) -> Result<Response, BulkError> {
    let mut bytes = [0; RESPONSE_BYTES];
    let mut got = 0;
    while got < RESPONSE_BYTES {
        match reader.read(&mut bytes[got..]).await {
            Ok(n) if n > 0 => got += n,
            other => {
                return Err(BulkError::Interrupted {
                    request: *request,
                    received: 0,
                    message: end_of(other),
                });
            }
        }
    }
    let response = Response::decode(&bytes)?;
    let granted = response.status == BulkStatus::Ok;
    let answers = response.request_crc == crc
        && response.from == request.from
        && response.len == if granted { request.len } else { 0 };
    // A source that could not read the request cannot echo its CRC.
    let anonymous = response.request_crc == 0 && response.status.ends_connection();
    if !(answers || anonymous) {
        return Err(BulkError::Protocol {
            message: "a response to another request".into(),
        });
    }
    Ok(response)
}
