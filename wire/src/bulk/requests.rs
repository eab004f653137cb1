//! Serves one bulk connection's requests for byte ranges of segments, at a move's source.
//!
//! Invariants: every request gets exactly one response header; an `Ok` header is followed by
//! exactly the bytes of the range, or the connection ends; the session is checked before each
//! chunk, so closing it stops a range in progress.

use super::CopyPath;
use super::header::{BulkStatus, HeaderError, REQUEST_BYTES, RangeRequest, Response};
use super::secure::BulkConnection;
use super::sender::{
    DiskReadLimits, FileRangeSender, RangeSendError, open_direct, send_partial_block,
};
use super::shared::BulkServerState;
use crate::limits;
use crate::runtime::{PriorityReduction, set_priority_reduction};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Why a stream ended, for the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum BulkStreamEndReason {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("range broke off after {sent} of {len} bytes: {error}")]
    Interrupted {
        sent: u64,
        len: u64,
        error: RangeSendError,
    },
    #[error("the session was closed after {sent} of {len} bytes")]
    Closed { sent: u64, len: u64 },
    #[error("{0}")]
    Header(HeaderError),
}

/// The next header, or `None` when the receiver has closed between two requests.
fn next_header(mut stream: &BulkConnection) -> io::Result<Option<[u8; REQUEST_BYTES]>> {
    let mut bytes = [0; REQUEST_BYTES];
    let mut got = 0;
    while got < REQUEST_BYTES {
        match stream.read(&mut bytes[got..]) {
            Ok(0) if got == 0 => return Ok(None),
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => got += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Some(bytes))
}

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
pub(super) fn refuse_stream_as_busy(stream: &BulkConnection) {
    let wait = Duration::from_millis(limits::BULK_REFUSAL_READ_TIMEOUT_MS);
    let answered = (|| {
        stream.socket.set_read_timeout(Some(wait))?;
        stream.socket.set_write_timeout(Some(wait))?;
        let header = next_header(stream)?;
        let request = header.and_then(|bytes| RangeRequest::decode(&bytes).ok());
        let (crc, from) = request.map_or((0, 0), |(request, crc)| (crc, request.from));
        respond(stream, &refusal(BulkStatus::Busy, crc, from, 0))
    })();
    if let Err(error) = answered {
        tracing::debug!(%error, "bulk stream turned away without a word");
    }
}

/// The segment that a stream read last, kept open because most requests continue in it.
struct OpenSegment {
    path: Arc<PathBuf>,
    file: File,
    block_bytes: usize,
}

/// Serves a stream until the receiver closes it, an error occurs, or it idles too long.
pub(super) fn serve_range_requests(
    shared: &BulkServerState,
    stream: &BulkConnection,
) -> Result<(), BulkStreamEndReason> {
    stream.socket.set_nodelay(true)?;
    stream.socket.set_read_timeout(Some(shared.idle))?;
    stream.socket.set_write_timeout(Some(shared.idle))?;
    let mut opened: Option<OpenSegment> = None;
    let mut sender: Option<FileRangeSender> = None;
    let result = loop {
        let header = match next_header(stream) {
            Ok(Some(header)) => header,
            Ok(None) => break Ok(()),
            Err(error) => break Err(error.into()),
        };
        match answer(shared, stream, &header, &mut opened, &mut sender) {
            Ok(true) => {}
            Ok(false) => break Ok(()),
            // The splice pipe may still hold bytes of the failed transfer, so it is dropped instead of returned to
            // the pool.
            Err(error) => return Err(error),
        }
    };
    if let Some(sender) = sender {
        sender.return_pipe(&shared.pipes);
    }
    result
}

/// Answers one request; false ends the stream.
fn answer(
    shared: &BulkServerState,
    stream: &BulkConnection,
    header: &[u8; REQUEST_BYTES],
    opened: &mut Option<OpenSegment>,
    sender: &mut Option<FileRangeSender>,
) -> Result<bool, BulkStreamEndReason> {
    let refuse = |status: BulkStatus, crc, from, durable_len| {
        shared.refused.fetch_add(1, Ordering::Relaxed);
        respond(stream, &refusal(status, crc, from, durable_len))
    };
    let (request, crc) = match RangeRequest::decode(header) {
        Ok(decoded) => decoded,
        Err(error) => {
            let status = match error {
                HeaderError::Unknown { .. } => BulkStatus::Unsupported,
                HeaderError::Magic(_) | HeaderError::Checksum => BulkStatus::BadRequest,
            };
            refuse(status, 0, 0, 0)?;
            return Err(BulkStreamEndReason::Header(error));
        }
    };
    if shared.is_stopping() {
        refuse(BulkStatus::Stopping, crc, request.from, 0)?;
        return Ok(false);
    }
    let grant = match shared.sessions.authorize_range(&request) {
        Ok(grant) => grant,
        Err((status, durable_len)) => {
            *opened = None;
            refuse(status, crc, request.from, durable_len)?;
            return Ok(!status.ends_connection());
        }
    };
    let ready = ready(shared, stream, &grant.path, opened, sender);
    let (file, sender) = match ready {
        Ok(ready) => ready,
        Err(error) => {
            tracing::warn!(%error, path = %grant.path.display(), "cannot serve a segment");
            refuse(BulkStatus::Io, crc, request.from, grant.durable_len)?;
            return Ok(true);
        }
    };
    respond(
        stream,
        &Response {
            status: BulkStatus::Ok,
            request_crc: crc,
            from: request.from,
            len: request.len,
            durable_len: grant.durable_len,
        },
    )?;
    let sent = send_range(shared, stream, &request, file, sender, grant.unreadable);
    // Restore normal CPU priority: the next request may be for a move's final bytes, for which appends wait.
    set_priority_reduction(None);
    match &sent {
        Ok(()) => shared.ranges.fetch_add(1, Ordering::Relaxed),
        Err(_) => shared.interrupted.fetch_add(1, Ordering::Relaxed),
    };
    sent.map(|()| true)
}

/// Opens the file and creates the sender, or reuses those of the previous request.
fn ready<'a>(
    shared: &BulkServerState,
    stream: &BulkConnection,
    path: &Arc<PathBuf>,
    opened: &'a mut Option<OpenSegment>,
    sender: &'a mut Option<FileRangeSender>,
) -> io::Result<(&'a OpenSegment, &'a mut FileRangeSender)> {
    if opened.as_ref().is_none_or(|open| open.path != *path) {
        let file = open_direct(path)?;
        *opened = Some(OpenSegment {
            path: path.clone(),
            block_bytes: (shared.block_bytes)(&file)? as usize,
            file,
        });
    }
    if sender.is_none() {
        // splice would bypass the encryption.
        let way = if stream.is_encrypted() {
            CopyPath::PreadSend
        } else {
            shared.path
        };
        *sender = Some(FileRangeSender::new(way, &shared.pipes)?);
    }
    match (opened, sender) {
        (Some(opened), Some(sender)) => Ok((opened, sender)),
        _ => unreachable!("both were set above"),
    }
}

fn send_range(
    shared: &BulkServerState,
    stream: &BulkConnection,
    request: &RangeRequest,
    opened: &OpenSegment,
    sender: &mut FileRangeSender,
    unreadable: bool,
) -> Result<(), BulkStreamEndReason> {
    let file = &opened.file;
    let block = if unreadable {
        limits::BULK_BLOCK_MAX_BYTES
    } else {
        opened.block_bytes
    };
    let whole_blocks = |bytes: usize| (bytes - bytes % block).max(block);
    let len = request.len;
    let mut sent = 0;
    while sent < len {
        let left = usize::try_from(len - sent).unwrap_or(usize::MAX);
        let from = request.from + sent;
        let mut chunk = match (from % block as u64) as usize {
            0 if !unreadable => left.min(sender.max_chunk_bytes()),
            inside => left.min(block - inside),
        };
        let mut piece = chunk;
        if !request.drain {
            piece = shared.max_read_bytes(chunk);
            // Several short reads are sent together, because waking the receiver for each costs
            // more than the bytes.
            let gathered = chunk.min(piece.max(limits::BULK_GATHER_BYTES));
            chunk = shared.wait_for_rate_limit(sender.bytes_per_send(gathered, piece), sent > 0);
        }
        if sent > 0 && (shared.is_stopping() || shared.sessions.authorize_range(request).is_err()) {
            return Err(BulkStreamEndReason::Closed { sent, len });
        }
        let reads = DiskReadLimits {
            piece: whole_blocks(piece),
            gate: (!request.drain).then(|| shared.read_limiter()),
        };
        set_priority_reduction(
            (!request.drain && shared.is_low_cpu_priority()).then_some(PriorityReduction::Much),
        );
        let outcome = if chunk < block || unreadable {
            send_partial_block(file, block, from, chunk, unreadable, stream)
        } else {
            let chunk = whole_blocks(chunk);
            sender.send(file, from, chunk, chunk < left, stream, &reads)
        };
        let n = outcome.map_err(|error| {
            if matches!(error, RangeSendError::Read(_)) {
                tracing::warn!(%error, path = %opened.path.display(), at = from, "a range broke off");
            }
            BulkStreamEndReason::Interrupted { sent, len, error }
        })? as u64;
        sent += n;
        shared.sent_bytes.fetch_add(n, Ordering::Relaxed);
        shared.longest_range_bytes.fetch_max(len, Ordering::Relaxed);
    }
    Ok(())
}
