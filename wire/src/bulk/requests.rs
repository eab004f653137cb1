//! Serves one bulk connection's requests for byte ranges of segments, at a move's source.
//!
//! Invariants: each piece has a response header; an `Ok` header is followed by exactly the bytes
//! that it announces, or the connection ends; a refusal ends its request.

use super::chunks::{Backlog, BulkStreamEndReason, ChunkSender};
use super::header::{
    BulkStatus, HeaderError, REQUEST_BYTES, RangeRequest, ReceivedRequest, Response, ResponseFlags,
};
use super::inbox::{Inbox, InboxError};
use super::piece::{Piece, encode_trailer};
use super::secure::BulkConnection;
use super::sender::SendTimes;
use super::session::{AuthorizedSegmentRange, LogPosition};
use super::shared::BulkServerState;
use crate::limits;
use crate::runtime::thread_busy_time;
use narad_core::moves::attribution::SourceTimes;
use std::io::{self, Read, Write};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

fn respond(mut stream: &BulkConnection, response: &Response) -> io::Result<()> {
    stream.write_all(&response.encode())
}

fn refusal(status: BulkStatus, crc: u32, from: u64, durable_len: u64) -> Response {
    Response {
        status,
        request_crc: crc,
        from,
        len: 0,
        durable_len,
    }
}

/// Refuses a stream because all threads are taken. Reads the pending request first, so that closing
/// does not reset the connection and discard the answer.
pub(super) fn refuse_stream_as_busy(mut stream: &BulkConnection) {
    let wait = Duration::from_millis(limits::BULK_REFUSAL_READ_TIMEOUT_MS);
    let answered = (|| {
        stream.socket.set_read_timeout(Some(wait))?;
        stream.socket.set_write_timeout(Some(wait))?;
        let mut header = [0; REQUEST_BYTES];
        stream.read_exact(&mut header)?;
        let request = RangeRequest::decode(&header);
        let (crc, from) = request.map_or((0, 0), |(request, crc)| (crc, request.from));
        respond(stream, &refusal(BulkStatus::Busy, crc, from, 0))
    })();
    if let Err(error) = answered {
        tracing::debug!(%error, "bulk stream turned away without a word");
    }
}

/// One connection at the source.
struct ServedStream<'a> {
    shared: &'a BulkServerState,
    stream: &'a BulkConnection,
    inbox: Inbox<'a>,
    chunks: ChunkSender<'a>,
    /// The last piece has left durable bytes behind.
    is_behind: bool,
}

/// A refusal with the segment's durable length, or 0.
type Refusal = (BulkStatus, u64);

/// Serves a stream until the receiver closes it, an error occurs, or it idles too long.
pub(super) fn serve_range_requests(
    shared: &BulkServerState,
    stream: &BulkConnection,
) -> Result<(), BulkStreamEndReason> {
    stream.socket.set_nodelay(true)?;
    stream.socket.set_read_timeout(Some(shared.idle))?;
    stream.socket.set_write_timeout(Some(shared.idle))?;

    let mut served = ServedStream {
        shared,
        stream,
        inbox: Inbox::new(stream),
        chunks: ChunkSender::new(shared, stream),
        is_behind: false,
    };
    let outcome = served.answer_all();
    drop(served.chunks);

    let has_reader = outcome
        .as_ref()
        .err()
        .is_none_or(BulkStreamEndReason::leaves_bytes_to_read);
    if has_reader && let Err(error) = served.inbox.linger(shared.idle) {
        tracing::debug!(%error, "a bulk stream's last bytes may not have arrived");
    }
    outcome
}

fn granted(crc: u32, from: u64, len: u64, durable_len: u64) -> Response {
    Response {
        status: BulkStatus::Ok,
        request_crc: crc,
        from,
        len,
        durable_len,
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

impl ServedStream<'_> {
    fn answer_all(&mut self) -> Result<(), BulkStreamEndReason> {
        let outcome = loop {
            let header = match self.next_request() {
                Ok(Some(header)) => header,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error.into()),
            };
            // After an error the splice pipe may still hold bytes, so it is dropped instead of
            // returned to the pool.
            if !self.answer(&header)? {
                break Ok(());
            }
        };

        self.chunks.return_pipe();
        outcome
    }

    /// The next request, or `None` when the receiver has closed between two headers.
    fn next_request(&mut self) -> Result<Option<[u8; REQUEST_BYTES]>, InboxError> {
        loop {
            self.chunks.reclaim_pages(&mut self.inbox)?;
            if let Some(header) = self.inbox.pop_request() {
                return Ok(Some(header));
            }
            if !self.inbox.wait()? {
                return Ok(None);
            }
        }
    }

    /// Answers one request; false ends the stream.
    fn answer(&mut self, header: &[u8; REQUEST_BYTES]) -> Result<bool, BulkStreamEndReason> {
        let received = match ReceivedRequest::decode(header) {
            Ok(received) => received,
            Err(error) => {
                let status = match error {
                    HeaderError::Unknown { .. } => BulkStatus::Unsupported,
                    HeaderError::Magic(_) | HeaderError::Checksum => BulkStatus::BadRequest,
                };
                self.refuse((status, 0), 0, 0)?;
                return Err(BulkStreamEndReason::Header(error));
            }
        };

        match self.send_pieces(&received)? {
            Ok(()) => {
                self.shared.ranges.fetch_add(1, Ordering::Relaxed);
                Ok(true)
            }
            Err(refusal) => {
                self.refuse(refusal, received.crc, received.range.from)?;
                Ok(!refusal.0.ends_connection())
            }
        }
    }

    fn refuse(&mut self, (status, durable_len): Refusal, crc: u32, from: u64) -> io::Result<()> {
        self.chunks.close_segment();
        self.shared.refused.fetch_add(1, Ordering::Relaxed);
        respond(self.stream, &refusal(status, crc, from, durable_len))
    }

    /// Encodes what precedes a piece's bytes. It asks for receipts if slots can be lent.
    fn piece_header(
        &mut self,
        received: &ReceivedRequest,
        piece: &Piece,
        durable_len: u64,
    ) -> Vec<u8> {
        let wants_receipts =
            received.offers_receipts && self.shared.lends && !self.stream.is_encrypted();
        if wants_receipts {
            self.inbox.ask_for_receipts();
        }

        let response = granted(received.crc, piece.from, piece.len, durable_len);
        let header = response.encode_with(ResponseFlags {
            is_below_hwm: piece.is_below_hwm,
            wants_receipts,
        });
        [&header[..], &piece.encode_place()].concat()
    }

    /// Answers a request in pieces as its bytes become durable. The inner error refuses the
    /// request; the outer one ends the stream.
    fn send_pieces(
        &mut self,
        received: &ReceivedRequest,
    ) -> Result<Result<(), Refusal>, BulkStreamEndReason> {
        let request = &received.range;
        let shared = self.shared;
        let mut remaining_len = request.len;
        let keep_alive = Duration::from_millis(limits::BULK_KEEP_ALIVE_MS);
        let mut last_sent = Instant::now();
        let mut backlog = Backlog::default();

        loop {
            let patience = match backlog.is_caught_up {
                true => keep_alive.saturating_sub(last_sent.elapsed()),
                false => Duration::ZERO,
            };
            let position = shared
                .sessions
                .locate(request, request.len - remaining_len, patience);

            let mut piece = Piece {
                segment: request.segment,
                from: 0,
                len: 0,
                rest: remaining_len,
                is_below_hwm: false,
            };
            match position {
                _ if shared.is_stopping() => return Ok(Err((BulkStatus::Stopping, 0))),
                Err(status) => return Ok(Err((status, 0))),
                Ok(LogPosition::Unwritten) if last_sent.elapsed() < keep_alive => {
                    backlog.is_caught_up = true;
                    continue;
                }
                // The piece stays empty, and only keeps the stream alive.
                Ok(LogPosition::Unwritten) => {}
                Ok(LogPosition::Gap(positions)) => {
                    piece.rest = remaining_len.saturating_sub(positions)
                }
                Ok(LogPosition::Durable {
                    segment,
                    from,
                    available_bytes,
                    is_below_hwm,
                }) => {
                    // The throttle tells large copies from tails by the bytes that are there.
                    shared
                        .longest_range_bytes
                        .fetch_max(available_bytes, Ordering::Relaxed);
                    let len = available_bytes
                        .min(remaining_len)
                        .min(self.piece_max_bytes(request));
                    piece = Piece {
                        segment,
                        from,
                        len,
                        rest: remaining_len - len,
                        is_below_hwm,
                    };
                }
            }

            backlog.continues = self.is_behind;
            if let Err(refusal) = self.send_piece(received, &piece, backlog)? {
                return Ok(Err(refusal));
            }

            self.is_behind = match position {
                Ok(LogPosition::Durable {
                    available_bytes, ..
                }) => available_bytes > piece.len,
                _ => false,
            };
            remaining_len = piece.rest;
            last_sent = Instant::now();
            if remaining_len == 0 {
                return Ok(Ok(()));
            }
        }
    }

    fn piece_max_bytes(&self, request: &RangeRequest) -> u64 {
        let send_bytes = match request.drain {
            true => limits::BULK_CHUNK_BYTES,
            false => self
                .shared
                .sessions
                .pacer
                .chunk_bytes(limits::BULK_CHUNK_BYTES),
        };
        (send_bytes * limits::BULK_SENDS_PER_PIECE) as u64
    }

    /// Sends a piece's header, its bytes, and a trailer that tells where the time went.
    fn send_piece(
        &mut self,
        received: &ReceivedRequest,
        piece: &Piece,
        backlog: Backlog,
    ) -> Result<Result<(), Refusal>, BulkStreamEndReason> {
        let mut stream = self.stream;
        if piece.len == 0 {
            let trailer = encode_trailer(SourceTimes::default());
            stream.write_all(&[self.piece_header(received, piece, 0), trailer].concat())?;
            self.chunks.reclaim_pages(&mut self.inbox)?;
            return Ok(Ok(()));
        }

        let range = RangeRequest {
            segment: piece.segment,
            from: piece.from,
            len: piece.len,
            ..received.range
        };
        let grant = match self.prepare(&range) {
            Ok(grant) => grant,
            Err(refusal) => return Ok(Err(refusal)),
        };

        let began = Instant::now();
        let busy_before = thread_busy_time();
        let times = SendTimes::default();
        stream.write_all(&self.piece_header(received, piece, grant.durable_len))?;
        self.chunks
            .send(&range, &grant, backlog, &mut self.inbox, &times)?;

        let throttle_time = times.throttle.get();
        let disk_time = times.disk.get();
        stream.write_all(&encode_trailer(SourceTimes {
            throttle_us: micros(throttle_time),
            disk_us: micros(disk_time),
            socket_us: micros(began.elapsed().saturating_sub(throttle_time + disk_time)),
            busy_us: micros(thread_busy_time().saturating_sub(busy_before)),
        }))?;
        Ok(Ok(()))
    }

    /// Checks that a range may be sent, and opens its file.
    fn prepare(&mut self, range: &RangeRequest) -> Result<AuthorizedSegmentRange, Refusal> {
        if self.shared.is_stopping() {
            return Err((BulkStatus::Stopping, 0));
        }
        let grant = self.shared.sessions.authorize_range(range)?;
        self.chunks.open(&grant.path).map_err(|error| {
            tracing::warn!(
                %error, path = %grant.path.display(),
                "failed to open a segment for a move; refusing the target's request"
            );
            (BulkStatus::Io, grant.durable_len)
        })?;
        Ok(grant)
    }
}
