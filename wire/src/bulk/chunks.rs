//! Sends the bytes of a granted range, chunk by chunk and within the node's limits.
//!
//! Invariants: the session is checked before each send, so closing it stops a range in progress;
//! bytes for which appends wait pass no limit; a chunk without a free slot goes from the file into
//! a pipe, so no send waits for a receipt.

use super::header::{HeaderError, RangeRequest};
use super::inbox::{Inbox, InboxError};
use super::pipes::open_direct;
use super::read_ahead::{SparePipes, send_side_by_side};
use super::secure::BulkConnection;
use super::sender::{
    Carrier, CopyPath, DiskReadLimits, FileRangeSender, RangeSendError, SendTimes,
    send_partial_block, timed,
};
use super::session::AuthorizedSegmentRange;
use super::shared::BulkServerState;
use super::slots::StreamSlots;
use crate::limits;
use crate::runtime::{PriorityReduction, set_priority_reduction};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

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
    #[error(transparent)]
    Inbox(#[from] InboxError),
}

impl BulkStreamEndReason {
    /// Whether the source has given up, while the target may still read what was sent.
    pub(super) const fn leaves_bytes_to_read(&self) -> bool {
        match self {
            Self::Interrupted { error, .. } => matches!(error, RangeSendError::Read(_)),
            Self::Closed { .. } | Self::Header(_) => true,
            Self::Io(_) | Self::Inbox(_) => false,
        }
    }
}

/// The segment that a stream read last, kept open because most requests continue in it.
struct OpenSegment {
    path: Arc<PathBuf>,
    file: File,
    block_bytes: usize,
}

/// How far a stream is behind the log's end.
#[derive(Clone, Copy, Default)]
pub(super) struct Backlog {
    /// The bytes follow earlier ones without a pause.
    pub(super) continues: bool,
    /// The request has had to wait for its bytes. Those are few, and a freeze may soon wait for
    /// them, so they do not give way to clients. The rate limit still applies.
    pub(super) is_caught_up: bool,
}

/// The next bytes of a range.
#[derive(Clone, Copy)]
struct Chunk {
    from: u64,
    /// More than one carrier holds, if the stream reads ahead.
    len: usize,
    /// So many of its first carriers are slots, which are lent.
    lent_slots: usize,
    /// The bytes from here to the range's end.
    left_bytes: usize,
    /// Most bytes in one read.
    read_bytes: usize,
    block_bytes: usize,
    /// The segment has blocks that cannot be read.
    is_unreadable: bool,
}

/// The file and the carriers of one stream.
pub(super) struct ChunkSender<'a> {
    shared: &'a BulkServerState,
    stream: &'a BulkConnection,
    opened: Option<OpenSegment>,
    sender: Option<FileRangeSender>,
    slots: StreamSlots<'a>,
    spare_pipes: SparePipes<'a>,
}

impl<'a> ChunkSender<'a> {
    pub(super) const fn new(shared: &'a BulkServerState, stream: &'a BulkConnection) -> Self {
        Self {
            shared,
            stream,
            opened: None,
            sender: None,
            slots: StreamSlots::new(&shared.pages),
            spare_pipes: SparePipes::new(shared),
        }
    }

    pub(super) fn close_segment(&mut self) {
        self.opened = None;
    }

    /// Returns the pages that the target's receipts have freed.
    pub(super) fn reclaim_pages(&mut self, inbox: &mut Inbox<'_>) -> Result<(), InboxError> {
        if self.slots.holds_pages() {
            inbox.poll()?;
            self.slots.reclaim(inbox.taken_bytes());
        }
        Ok(())
    }

    /// Leaves the splice pipe to a later stream. No transfer may have broken off.
    pub(super) fn return_pipe(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.return_pipe(&self.shared.pipes);
        }
    }

    /// Opens the file and creates the sender, or keeps those of the previous request.
    pub(super) fn open(&mut self, path: &Arc<PathBuf>) -> io::Result<()> {
        if self.opened.as_ref().is_none_or(|open| open.path != *path) {
            let file = open_direct(path)?;
            self.opened = Some(OpenSegment {
                path: path.clone(),
                block_bytes: (self.shared.block_bytes)(&file)? as usize,
                file,
            });
        }
        if self.sender.is_none() {
            // splice would bypass the encryption.
            let way = match self.stream.is_encrypted() {
                true => CopyPath::PreadSend,
                false => self.shared.path,
            };
            self.sender = Some(FileRangeSender::new(way, &self.shared.pipes)?);
        }
        Ok(())
    }

    /// Sends the bytes of a range whose file is open.
    pub(super) fn send(
        &mut self,
        range: &RangeRequest,
        grant: &AuthorizedSegmentRange,
        backlog: Backlog,
        inbox: &mut Inbox<'_>,
        times: &SendTimes,
    ) -> Result<(), BulkStreamEndReason> {
        let sent = self.send_chunks(range, grant, backlog, inbox, times);
        // Restore normal CPU priority: the next bytes may be a move's last, for which appends wait.
        set_priority_reduction(None);
        if sent.is_err() {
            self.shared.interrupted.fetch_add(1, Ordering::Relaxed);
        }
        sent
    }

    fn send_chunks(
        &mut self,
        range: &RangeRequest,
        grant: &AuthorizedSegmentRange,
        backlog: Backlog,
        inbox: &mut Inbox<'_>,
        times: &SendTimes,
    ) -> Result<(), BulkStreamEndReason> {
        let shared = self.shared;
        let is_urgent = || range.drain || grant.signals.is_frozen();

        let len = range.len;
        let mut sent = 0;
        while sent < len {
            let mut chunk = self.next_chunk(range.from + sent, len - sent, grant.unreadable);
            if !is_urgent() {
                self.reclaim_pages(inbox)?;
                let may_lend = inbox.wants_receipts() && !backlog.is_caught_up;
                if backlog.is_caught_up || !self.lengthen_for_array(&mut chunk, may_lend) {
                    self.fit_to_limits(&mut chunk, may_lend);
                }

                let continues = backlog.continues || sent > 0;
                let is_released = || shared.is_stopping() || is_urgent();
                let pacer = &shared.sessions.pacer;
                timed(&times.throttle, || {
                    pacer.wait_for_rate_limit(chunk.len, continues, is_released)
                });
            }

            // The session may have closed since the last chunk.
            if sent > 0 && (shared.is_stopping() || shared.sessions.authorize_range(range).is_err())
            {
                return Err(BulkStreamEndReason::Closed { sent, len });
            }

            let should_yield = !is_urgent() && !backlog.is_caught_up;
            set_priority_reduction(
                (should_yield && shared.is_low_cpu_priority()).then_some(PriorityReduction::Much),
            );

            let sent_now = self.send_chunk(chunk, should_yield, times).map_err(|error| {
                if matches!(error, RangeSendError::Read(_)) {
                    tracing::warn!(
                        %error, path = %grant.path.display(), at = chunk.from,
                        "failed to read a segment while sending it for a move; closing the bulk \
                         stream"
                    );
                }
                BulkStreamEndReason::Interrupted { sent, len, error }
            })? as u64;

            sent += sent_now;
            shared.sent_bytes.fetch_add(sent_now, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The largest chunk that one read can take.
    fn next_chunk(&self, from: u64, left_bytes: u64, is_unreadable: bool) -> Chunk {
        let opened = self.opened.as_ref().expect("the file is open");
        let left_bytes = usize::try_from(left_bytes).unwrap_or(usize::MAX);
        let block_bytes = if is_unreadable {
            limits::BULK_BLOCK_MAX_BYTES
        } else {
            opened.block_bytes
        };

        // An unaligned start, and a segment with unreadable blocks, go one block at a time.
        let len = match (from % block_bytes as u64) as usize {
            0 if !is_unreadable => left_bytes.min(limits::BULK_CHUNK_BYTES),
            block_offset => left_bytes.min(block_bytes - block_offset),
        };

        Chunk {
            from,
            len,
            lent_slots: 0,
            left_bytes,
            read_bytes: len,
            block_bytes,
            is_unreadable,
        }
    }

    /// Lengthens a chunk by as many as the stream can read ahead. Returns false if that is none.
    fn lengthen_for_array(&mut self, chunk: &mut Chunk, may_lend: bool) -> bool {
        if !self.shared.reads_ahead.load(Ordering::Relaxed) {
            self.spare_pipes.release();
            return false;
        }
        if chunk.len < limits::BULK_CHUNK_BYTES {
            return false;
        }

        let left_chunks = chunk.left_bytes.div_ceil(limits::BULK_CHUNK_BYTES);
        let wanted = left_chunks.min(1 + limits::BULK_READ_AHEAD_CHUNKS);
        let lent_slots = if may_lend {
            self.slots.reserve(wanted)
        } else {
            0
        };
        let carriers = match self.sender.as_ref().expect("the file is open") {
            FileRangeSender::Pread(_) => 1 + self.slots.reserve(wanted - 1),
            FileRangeSender::Splice(_) if lent_slots > 0 => {
                lent_slots + self.spare_pipes.reserve(wanted - lent_slots)
            }
            FileRangeSender::Splice(pipe) if pipe.capacity_bytes() < limits::BULK_CHUNK_BYTES => 1,
            FileRangeSender::Splice(_) => 1 + self.spare_pipes.reserve(wanted - 1),
        };
        if carriers == 1 {
            return false;
        }

        chunk.len = chunk.left_bytes.min(carriers * limits::BULK_CHUNK_BYTES);
        chunk.lent_slots = lent_slots;
        true
    }

    /// Shortens a chunk for a short disk queue and a low rate, and finds a slot for it.
    fn fit_to_limits(&mut self, chunk: &mut Chunk, may_lend: bool) {
        // Several short reads are sent together, because waking the receiver for each costs more
        // than the bytes.
        chunk.read_bytes = self.shared.max_read_bytes(chunk.len);
        let gathered_bytes = chunk.read_bytes.max(limits::BULK_GATHER_BYTES);
        let pacer = &self.shared.sessions.pacer;
        chunk.len = pacer.chunk_bytes(chunk.len.min(gathered_bytes));

        if may_lend && chunk.len >= limits::BULK_LEND_MIN_BYTES {
            chunk.lent_slots = self.slots.reserve(1);
        }
        if chunk.lent_slots == 0 {
            let sender = self.sender.as_ref().expect("the file is open");
            chunk.len = sender.bytes_per_send(chunk.len, chunk.read_bytes);
        }
    }

    /// Sends some or all of a chunk, and returns how many bytes.
    fn send_chunk(
        &mut self,
        chunk: Chunk,
        should_yield: bool,
        times: &SendTimes,
    ) -> Result<usize, RangeSendError> {
        let file = &self.opened.as_ref().expect("the file is open").file;
        let sender = self.sender.as_mut().expect("the file is open");
        let Chunk {
            from,
            block_bytes,
            is_unreadable,
            ..
        } = chunk;

        if chunk.len < block_bytes || is_unreadable {
            return timed(&times.disk, || {
                send_partial_block(
                    file,
                    block_bytes,
                    from,
                    chunk.len,
                    is_unreadable,
                    self.stream,
                )
            });
        }

        let whole_blocks = |bytes: usize| (bytes - bytes % block_bytes).max(block_bytes);
        let len = whole_blocks(chunk.len);
        let mut carriers = carriers(sender, &mut self.slots, &self.spare_pipes, chunk.lent_slots);
        let sent = if should_yield && len > limits::BULK_CHUNK_BYTES {
            send_side_by_side(self.shared, self.stream, carriers, file, from, len, times)?
        } else {
            let reads = DiskReadLimits {
                piece: whole_blocks(chunk.read_bytes),
                gate: should_yield.then(|| self.shared.read_limiter()),
                times,
            };
            let mut carrier = carriers.swap_remove(0);
            let read_len = carrier.read(file, from, len, &reads)?;
            carrier.write(read_len, read_len < chunk.left_bytes, self.stream)?;
            read_len
        };

        self.slots
            .mark_lent(chunk.lent_slots, self.stream.sent_bytes());
        let lent_bytes = sent.min(chunk.lent_slots * limits::BULK_CHUNK_BYTES);
        self.shared
            .lent_bytes
            .fetch_add(lent_bytes as u64, Ordering::Relaxed);
        if sent < len {
            self.spare_pipes.release();
        }
        Ok(sent)
    }
}

/// The carriers of a stream in the order of their use, beginning with `lent_slots` slots. Those
/// pass through the stream's own pipe, which therefore carries no chunk beside them.
fn carriers<'a>(
    sender: &'a mut FileRangeSender,
    slots: &'a mut StreamSlots<'_>,
    spare_pipes: &'a SparePipes<'_>,
    lent_slots: usize,
) -> Vec<Carrier<'a>> {
    let mut carriers = Vec::new();
    match sender {
        FileRangeSender::Pread(page) => {
            carriers.push(Carrier::Buffer(page.bytes_mut()));
            carriers.extend(slots.free().map(Carrier::Buffer));
        }
        FileRangeSender::Splice(pipe) => {
            let lent = slots.free().take(lent_slots);
            carriers.extend(lent.map(|slot| Carrier::Slot(slot, pipe)));
            if lent_slots == 0 {
                carriers.push(Carrier::Pipe(pipe));
            }
        }
    }
    carriers.extend(spare_pipes.carriers());
    carriers
}
