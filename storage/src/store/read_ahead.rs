//! Read-ahead: requests chunks of a segment before they are needed, and decodes them one at a time.
//!
//! A reader of a few records is *narrow*: it requests no more than it expects to need, and nothing
//! ahead.
//!
//! Invariants: bytes beyond the durable length are never decoded. Every frame is checked; damaged
//! frames are skipped up to the next intact one. [`READ_WINDOW_BYTES`] bounds one reader's
//! requests, and [`limit_bytes`] what all readers of an executor have requested and decoded.

use super::bad_blocks;
use super::cache::{BudgetGuard, REQUESTED_BYTES, limit_bytes};
use super::pieces::Piece;
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::batch::{Batch, StoredRecord};
use crate::format::crc;
use crate::format::frame::{FRAME_MAGIC, FrameHeader};
use crate::format::{sparse, u32_at, u64_at};
use crate::limits::{
    CRC_STEP_BYTES, FRAME_ALIGN_BYTES, FRAME_HEADER_BYTES, IO_DEPTH, NARROW_READ_BYTES, PAGE_BYTES,
    PIECE_BYTES, READ_WINDOW_BYTES,
};
use glommio::io::ReadResult;
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;
use narad_hooks::tasks;
use std::borrow::Cow;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

/// One requested chunk of the file.
#[derive(Debug)]
struct Chunk {
    at: u64,
    /// The durable length at the time of the request. Bytes beyond it may have been overwritten
    /// since.
    len: u64,
    read: tasks::Task<Result<ReadResult, StorageError>>,
    bytes: BudgetGuard,
}

/// A frame whose header is verified, and whose payload goes on in later chunks. The payload is
/// gathered in the very memory that its batch keeps, so each byte is copied once.
#[derive(Debug)]
struct SplitFrame {
    header: FrameHeader,
    /// The bytes behind the header so far. The last ones are padding.
    body: Vec<u8>,
    /// The checksum of the payload so far.
    crc: u32,
}

impl SplitFrame {
    fn new(header: FrameHeader, seed: u32) -> Self {
        Self {
            body: Vec::with_capacity(header.total_len() as usize - FRAME_HEADER_BYTES),
            header,
            crc: seed,
        }
    }

    fn len(&self) -> usize {
        FRAME_HEADER_BYTES + self.body.len()
    }

    fn missing_bytes(&self) -> usize {
        self.header.total_len() as usize - self.len()
    }

    /// Takes the bytes that belong to the frame, and returns the rest.
    fn fill<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let (own, rest) = bytes.split_at(self.missing_bytes().min(bytes.len()));

        // The copy brings each step into the processor's cache, where the checksum then finds it.
        for step in own.chunks(CRC_STEP_BYTES) {
            let payload_left = (self.header.payload_len as usize).saturating_sub(self.body.len());
            self.body.extend_from_slice(step);
            self.crc = crc::append(self.crc, &step[..step.len().min(payload_left)]);
        }
        rest
    }
}

/// One reader's position in a segment: decoded records, then the bytes of an incomplete frame, then
/// the chunks in flight.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    pub(crate) segment: SegmentId,
    seed: u32,
    pub(crate) records: VecDeque<(Offset, StoredRecord)>,
    /// Next offset that is not in `records`.
    pub(crate) next: Offset,
    /// Position of the next frame in the file.
    pub(crate) pos: u64,
    /// Bytes of keys and values in `records`.
    pub(crate) bytes: usize,
    /// Unreadable blocks were skipped, so records may be missing.
    pub(crate) skipped_bad_blocks: bool,
    /// The offsets that intact sparse frames cover. Those of them without a record were acked.
    pub(crate) compacted: Vec<OffsetRange>,
    /// The pieces of the large frames that a narrow reader has verified.
    pub(super) pieces: Vec<Piece>,
    /// For a narrow reader: the position up to which it requests at once, and the least length of a
    /// request.
    narrow: Option<(u64, u64)>,
    /// Bytes at `pos` that are too few to tell whether a frame begins there.
    partial: Vec<u8>,
    /// The length that `partial` must reach before it can be parsed.
    need: usize,
    /// The frame at `pos`, once its header is known. `partial` is empty then.
    split: Option<SplitFrame>,
    chunks: VecDeque<Chunk>,
    requested: u64,
    /// The bytes that may be in flight; grows while the reader continues.
    window: u64,
    /// The most that it grows to.
    pub(super) max_window: u64,
    /// The decoded bytes, while the reader rests.
    resting: BudgetGuard,
}

impl ReadAhead {
    pub(crate) const fn new(segment: SegmentId, seed: u32, next: Offset, pos: u64) -> Self {
        Self {
            segment,
            seed,
            records: VecDeque::new(),
            next,
            pos,
            bytes: 0,
            skipped_bad_blocks: false,
            compacted: Vec::new(),
            pieces: Vec::new(),
            narrow: None,
            partial: Vec::new(),
            need: 0,
            split: None,
            chunks: VecDeque::new(),
            requested: 0,
            window: 0,
            max_window: READ_WINDOW_BYTES,
            resting: BudgetGuard(0),
        }
    }

    /// Makes the reader narrow if its records are expected to end at a position, and lets it read
    /// ahead otherwise.
    pub(crate) fn expect_end(&mut self, pos: Option<u64>) {
        self.narrow = pos.map(|pos| (pos + NARROW_READ_BYTES, NARROW_READ_BYTES));
    }

    pub(crate) const fn is_narrow(&self) -> bool {
        self.narrow.is_some()
    }

    /// Counts what the reader keeps until its next read, and returns whether the executor has room
    /// for that.
    pub(crate) fn rest(&mut self) -> bool {
        let records = self.records.capacity() * size_of::<(Offset, StoredRecord)>();
        let split_bytes = self.split.as_ref().map_or(0, |frame| frame.body.capacity());
        self.resting = BudgetGuard::new((self.bytes + records + split_bytes) as u64);
        REQUESTED_BYTES.get() <= limit_bytes() as u64
    }

    /// The position of the first byte that the reader has not seen.
    fn read_position(&self) -> u64 {
        let split_bytes = self.split.as_ref().map_or(0, SplitFrame::len);
        self.pos + (self.partial.len() + split_bytes) as u64
    }

    /// Decodes the next chunk of a file whose durable length is `len` and whose records end at
    /// `end`. Returns the bytes read.
    pub(crate) async fn advance(
        &mut self,
        file: &Rc<DiskFile>,
        len: u64,
        end: Offset,
        max_chunk_bytes: u64,
        skip_bad_blocks: bool,
    ) -> Result<usize, StorageError> {
        let position = self.read_position();
        let is_sequential = self.window > 0 && self.narrow.is_none();
        // The last chunk may have been requested before the segment grew into it; request it again.
        let is_stale = |chunk: &mut Chunk| chunk.len < len.min(chunk.at + chunk.bytes.0);
        if let Some(chunk) = self.chunks.pop_back_if(is_stale) {
            self.requested = chunk.at;
        }
        if self.chunks.is_empty() {
            self.request(file, position, len, max_chunk_bytes);
        }

        let Some(chunk) = self.chunks.pop_front() else {
            self.stop_at(len);
            return Ok(0);
        };

        let chunk_start = chunk.at;
        let (read, blocks);
        let bytes: &[u8] = match chunk.read.await {
            Ok(whole) => {
                read = whole;
                &read
            }
            Err(error) => {
                self.chunks.clear();
                if !skip_bad_blocks {
                    return Err(error);
                }
                blocks = bad_blocks::read_blocks(file, chunk_start, chunk.bytes.0, error).await?;
                self.skipped_bad_blocks = true;
                &blocks
            }
        };

        let usable_len = bytes.len().min((len - chunk_start) as usize);
        let skip = (position - chunk_start) as usize;
        if skip >= usable_len {
            // The file is too short; skip the missing part.
            self.stop_at(len);
            return Ok(bytes.len());
        }

        if is_sequential
            && self.request(file, chunk_start + usable_len as u64, len, max_chunk_bytes)
        {
            // Submit at once, so that the disk works while this chunk is decoded, even if all
            // earlier reads have completed.
            disk::submit().await;
        }

        let is_last = chunk_start + usable_len as u64 >= len;
        self.decode(&bytes[skip..usable_len], is_last, end);
        if self.read_position() >= len {
            self.stop_at(self.pos);
        }
        Ok(bytes.len())
    }

    /// Requests chunks ahead of `at`: a small one first, then more and larger ones. Returns whether
    /// it made a request.
    fn request(&mut self, file: &Rc<DiskFile>, at: u64, len: u64, max_chunk_bytes: u64) -> bool {
        let min_chunk_bytes = (max_chunk_bytes / IO_DEPTH as u64).next_multiple_of(PAGE_BYTES);
        if self.chunks.is_empty() {
            self.requested = at - at % PAGE_BYTES;
        }
        let end = len.next_multiple_of(PAGE_BYTES);
        let requested_before = self.requested;

        if let Some((until, min_bytes)) = self.narrow {
            // A narrow reader makes one request: to its expected end, and for the frame it has
            // begun.
            let missing_bytes = self.split.as_ref().map_or(0, SplitFrame::missing_bytes);
            let frame_end = at + missing_bytes as u64;
            let until = until
                .max(frame_end)
                .max(at + min_bytes)
                .next_multiple_of(PAGE_BYTES);
            // The least length of a request doubles, in case this one does not suffice.
            self.narrow = Some((0, max_chunk_bytes.min(2 * min_bytes)));
            if requested_before < end {
                self.request_chunk(
                    file,
                    max_chunk_bytes.min(until.min(end) - requested_before),
                    len,
                );
            }
            return self.requested > requested_before;
        }

        // The window doubles while the executor's budget for read-ahead allows it.
        self.window = match REQUESTED_BYTES.get() < (limit_bytes() as u64) {
            true => (2 * self.window).clamp(min_chunk_bytes, self.max_window.max(min_chunk_bytes)),
            false => min_chunk_bytes,
        };
        let chunk_bytes = (self.window / IO_DEPTH as u64)
            .next_multiple_of(PAGE_BYTES)
            .clamp(min_chunk_bytes, max_chunk_bytes);

        while self.requested < end
            && (self.chunks.is_empty() || self.requested + chunk_bytes <= at + self.window)
        {
            self.request_chunk(file, chunk_bytes.min(end - self.requested), len);
        }
        self.requested > requested_before
    }

    fn request_chunk(&mut self, file: &Rc<DiskFile>, bytes: u64, len: u64) {
        let pos = self.requested;
        let file = file.clone();
        self.chunks.push_back(Chunk {
            at: pos,
            len,
            read: tasks::spawn(async move { file.read(pos, bytes as usize).await }),
            bytes: BudgetGuard::new(bytes),
        });
        self.requested += bytes;
    }

    /// Moves to `pos` and discards the read-ahead.
    fn stop_at(&mut self, pos: u64) {
        self.pos = pos;
        self.partial.clear();
        self.need = 0;
        self.split = None;
        self.chunks.clear();
    }

    fn decode(&mut self, mut rest: &[u8], last: bool, end: Offset) {
        // First complete the header that began in an earlier chunk.
        while !self.partial.is_empty() {
            let take = self.need.saturating_sub(self.partial.len()).min(rest.len());
            self.partial.extend_from_slice(&rest[..take]);
            rest = &rest[take..];
            if self.partial.len() < self.need && !(last && rest.is_empty()) {
                return;
            }
            let partial = std::mem::take(&mut self.partial);
            let used = self.frames(&partial, last && rest.is_empty(), end);
            self.partial = partial[used..].to_vec();
        }

        if let Some(mut frame) = self.split.take() {
            rest = frame.fill(rest);
            if frame.missing_bytes() > 0 && !last {
                self.split = Some(frame);
                return;
            }
            self.end_split_frame(frame, end);
        }

        let used = self.frames(rest, last, end);
        self.partial = rest[used..].to_vec();
    }

    /// Passes a split frame, and queues its records if it is whole and intact.
    fn end_split_frame(&mut self, mut frame: SplitFrame, end: Offset) {
        let pos = self.pos;
        self.pos += frame.len() as u64;

        if frame.missing_bytes() == 0 && frame.crc == frame.header.payload_crc {
            frame.body.truncate(frame.header.payload_len as usize);
            self.push_frame(&frame.header, pos, frame.body.into(), end);
        }
    }

    /// Decodes whole frames and returns the bytes consumed. An incomplete frame at the end becomes
    /// `split`, and an incomplete header sets `need`.
    fn frames(&mut self, bytes: &[u8], last: bool, end: Offset) -> usize {
        let mut at = 0;
        while at < bytes.len() {
            match frame_at(&bytes[at..], self.seed) {
                Step::Skip(n) | Step::Bad(n) => at += n,
                Step::More(_) | Step::Begun(_) if last => at = bytes.len(),
                Step::Begun(header) => {
                    let frame = self.split.insert(SplitFrame::new(header, self.seed));
                    frame.fill(&bytes[at + FRAME_HEADER_BYTES..]);
                    self.pos += at as u64;
                    return bytes.len();
                }
                Step::More(n) => {
                    self.need = n;
                    break;
                }
                Step::Frame(header, body) => {
                    let payload = &bytes[at + body.start..at + body.end];
                    self.push_frame(&header, self.pos + at as u64, payload.into(), end);
                    at += header.total_len() as usize;
                }
            }
        }
        self.pos += at as u64;
        at
    }

    /// Queues the records of a verified frame that lie between the next offset and `end`.
    fn push_frame(&mut self, header: &FrameHeader, pos: u64, payload: Cow<'_, [u8]>, end: Offset) {
        if header.end() <= self.next {
            return;
        } else if header.sparse_end.is_some() {
            return self.push_sparse_frame(header, &payload, end);
        }

        let batch =
            Batch::decode_owned(payload.into_owned(), header.encoding(), header.record_count);
        let batch = Arc::new(batch);
        let payload = batch.payload();
        if self.narrow.is_some() && payload.len() > PIECE_BYTES {
            let stored = StoredRecord::new(&batch, 0).and_then(|first| first.stored());
            self.pieces
                .extend(Piece::split(header, pos, payload, stored));
        }

        for index in 0..batch.len() {
            let offset = header.base.plus(index as u64);
            if offset >= self.next
                && offset < end
                && let Some(record) = StoredRecord::new(&batch, index)
            {
                self.bytes += record.bytes();
                self.records.push_back((offset, record));
            }
        }
        self.next = header.end().min(end);
    }

    fn push_sparse_frame(&mut self, header: &FrameHeader, payload: &[u8], end: Offset) {
        let Some(mut records) = sparse::decode(header, payload) else {
            return;
        };
        let from = header.base.max(self.next);
        let to = header.end().min(end);
        records.retain(|(offset, _)| (from..to).contains(offset));
        self.bytes += records
            .iter()
            .map(|(_, record)| record.bytes())
            .sum::<usize>();
        self.records.extend(records);
        match self.compacted.last_mut() {
            Some(last) if last.to == from => last.to = to,
            _ => self.compacted.push(OffsetRange { from, to }),
        }
        self.next = to;
    }
}

enum Step {
    /// No frame starts in this many bytes.
    Skip(usize),
    /// It takes this many bytes to tell.
    More(usize),
    /// A frame that goes on beyond the bytes.
    Begun(FrameHeader),
    /// A frame of this length whose records are damaged.
    Bad(usize),
    Frame(FrameHeader, std::ops::Range<usize>),
}

/// Tells what `bytes` begin with: a frame, bytes to skip, or too few bytes to know.
fn frame_at(bytes: &[u8], seed: u32) -> Step {
    if bytes.len() < FRAME_ALIGN_BYTES {
        return Step::More(FRAME_ALIGN_BYTES);
    }

    let blank_words = bytes
        .chunks_exact(FRAME_ALIGN_BYTES)
        .take_while(|word| u64_at(word, 0) == 0)
        .count();
    if blank_words > 0 {
        return Step::Skip(blank_words * FRAME_ALIGN_BYTES);
    }

    if u32_at(bytes, 0) != FRAME_MAGIC {
        return Step::Skip(FRAME_ALIGN_BYTES);
    }
    if bytes.len() < FRAME_HEADER_BYTES {
        return Step::More(FRAME_HEADER_BYTES);
    }
    let Some(header) = FrameHeader::decode(bytes, seed) else {
        return Step::Skip(FRAME_ALIGN_BYTES);
    };

    let frame_bytes = header.total_len() as usize;
    if bytes.len() < frame_bytes {
        return Step::Begun(header);
    }
    let body = FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + header.payload_len as usize;
    if crc::append(seed, &bytes[body.clone()]) != header.payload_crc {
        return Step::Bad(frame_bytes);
    }
    Step::Frame(header, body)
}
