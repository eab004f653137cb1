//! One group write: the layout of its frames, and their way to the disk.
//!
//! Invariants: every byte of a group is written, padding as zeros, and each write is
//! sector-aligned. A large batch is written in place; smaller ones are copied together. A group of
//! one request can be durable with that request, and any other needs a sync. On return, also after
//! a failure, no write of the group is in flight.

use super::Store;
use super::chunks::{Chunks, ZEROS};
use super::queued::{QueuedAppend, has_extras};
use crate::aligned::{AlignedBuf, SharedBuf};
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::crc;
use crate::format::frame::{FrameHeader, frame_len};
use crate::format::segment::{SegmentHeader, SegmentIdent};
use crate::limits::{
    DERIVE_CRC_MIN_BYTES, DIRECT_SLACK_SHARE, FRAME_HEADER_BYTES, GROUP_CHUNK_BYTES, PAGE_BYTES,
    PAGE_GROUP_BYTES, SEGMENT_HEADER_BYTES, UNFILLED_PAGE_GROUP_BYTES,
};
use futures::future::join_all;
use glommio::io::DmaBuffer;
use narad_core::ids::Offset;
use narad_core::manifest::SegmentId;
use std::ops::Range;
use std::rc::Rc;

/// The positions of a group's frames, relative to the group's start.
pub(crate) struct Layout {
    runs: Vec<Run>,
    /// Bytes up to the end of the last frame's sector. The segment grows by this much even if the
    /// group is padded to a page, so that recovery finds the same length.
    pub(crate) len: usize,
    /// The end of the trailing padding.
    pub(crate) end: usize,
    /// Leading padding that is already zero on the disk.
    skipped: usize,
    /// Zeros that fill sectors and pages.
    padding: usize,
}

enum Run {
    /// Frames that are copied together, after the header of a new segment.
    Copied {
        at: usize,
        len: usize,
        frames: Range<usize>,
    },
    /// One frame that is written in place.
    Direct { at: usize, len: usize, frame: usize },
}

impl Run {
    const fn len(&self) -> usize {
        match self {
            Self::Copied { len, .. } | Self::Direct { len, .. } => *len,
        }
    }
}

impl Layout {
    /// A large group is page-aligned, because long writes that start inside a physical block take
    /// several times as long. The file holds zeros from the previous group up to `filled`.
    pub(crate) fn of(
        group: &[QueuedAppend],
        place: &GroupPosition,
        filled: u64,
        io_chunk_bytes: usize,
    ) -> Self {
        let sector = place.file.sector();
        let frames = group
            .iter()
            .map(|pending| frame_len(pending.batch.payload_len()));
        let frames_bytes: usize = frames.sum();
        let page_threshold = match place.pos + frames_bytes as u64 <= filled {
            true => PAGE_GROUP_BYTES,
            false => UNFILLED_PAGE_GROUP_BYTES,
        };
        let alignment = match frames_bytes < page_threshold {
            true => sector,
            false => PAGE_BYTES,
        };

        let mut builder = LayoutBuilder {
            pos: place.pos,
            unit: alignment,
            at: 0,
            frames_end: 0,
            runs: Vec::with_capacity(1),
            open: None,
        };

        // The header is written with the first group, so they may share a sector.
        let header_bytes = place.fresh.map_or(0, |_| place.file.block()) as usize;
        if header_bytes > 0 {
            builder.open = Some((0, 0..0));
            builder.at = header_bytes;
        }

        let gap_bytes = (place.pos.next_multiple_of(alignment) - place.pos) as usize;
        // Padding that is already zero on the disk need not be written.
        let skipped = if place.pos + gap_bytes as u64 <= filled {
            gap_bytes
        } else {
            0
        };
        if gap_bytes > 0 {
            // The previous group ended in the middle of a page.
            builder.open = (skipped == 0).then_some((0, 0..0));
            builder.at = gap_bytes;
            builder.close();
        }

        let max_direct_bytes = io_chunk_bytes + io_chunk_bytes / DIRECT_SLACK_SHARE;
        for (frame, pending) in group.iter().enumerate() {
            let frame_bytes = frame_len(pending.batch.payload_len());
            if pending.batch.is_aligned() && frame_bytes <= max_direct_bytes {
                builder.direct(frame, frame_bytes);
            } else {
                builder.copied(frame, frame_bytes);
            }
        }

        let len = builder.frames_end.next_multiple_of(sector as usize);
        builder.close();
        let written_bytes: usize = builder.runs.iter().map(Run::len).sum();
        Self {
            len,
            end: builder.at,
            skipped,
            padding: written_bytes - header_bytes - frames_bytes,
            runs: builder.runs,
        }
    }
}

struct LayoutBuilder {
    pos: u64,
    unit: u64,
    at: usize,
    frames_end: usize,
    runs: Vec<Run>,
    /// The unfinished run of copied frames.
    open: Option<(usize, Range<usize>)>,
}

impl LayoutBuilder {
    fn copied(&mut self, frame: usize, total: usize) {
        let (_, frames) = self.open.get_or_insert((self.at, frame..frame));
        if frames.start == frames.end {
            frames.start = frame;
        }
        frames.end = frame + 1;
        self.at += total;
        self.frames_end = self.at;
    }

    fn direct(&mut self, frame: usize, total: usize) {
        self.close();
        let at = self.at;
        self.at += total;
        self.frames_end = self.at;
        self.align();
        let len = self.at - at;
        self.runs.push(Run::Direct { at, len, frame });
    }

    /// Ends the unfinished run.
    fn close(&mut self) {
        self.align();
        if let Some((at, frames)) = self.open.take() {
            let len = self.at - at;
            self.runs.push(Run::Copied { at, len, frames });
        }
    }

    fn align(&mut self) {
        let end = self.pos + self.at as u64;
        self.at = (end.next_multiple_of(self.unit) - self.pos) as usize;
    }
}

/// The result of a group write.
pub(crate) struct WrittenGroup {
    /// If false, the file must still be synced.
    pub(crate) durable: bool,
    /// Bytes by which the segment grows.
    pub(crate) len: u64,
    /// The end of the trailing padding, relative to the group's start.
    pub(crate) end: u64,
    /// Bytes that were written.
    pub(crate) bytes: u64,
    /// Where each frame begins in the file.
    pub(crate) positions: Vec<u64>,
    pub(crate) padding: usize,
    /// Digest of the segment with the group.
    pub(crate) digest: u32,
    /// The bytes by which the segment grows, if the log keeps its tail.
    pub(crate) image: Option<Vec<u8>>,
}

impl Store {
    /// Writes a group; the result says whether a sync is still needed. `before` is the segment's
    /// digest up to the group. `durably` asks for the sync within the write, where the group is one
    /// request.
    pub(crate) async fn write_frames(
        &self,
        group: &mut [QueuedAppend],
        place: &GroupPosition,
        layout: Layout,
        before: u32,
        durably: bool,
    ) -> Result<WrittenGroup, StorageError> {
        let id = place.fresh.unwrap_or_else(|| {
            let state = self.state.borrow();
            state.segments[state.segments.len() - 1].id
        });
        let keeps_image = self.state.borrow().tail.wants_group(layout.len);
        let mut writer = GroupWriter {
            image: keeps_image.then(|| vec![0; layout.len]),
            file: place.file.clone(),
            pos: place.pos,
            ident: self.ident(id),
            has_extras: has_extras(group),
            durable: self.state.borrow().meta.durable(),
            chunk_bytes: self.options.io_chunk_bytes.min(GROUP_CHUNK_BYTES),
            len: layout.len,
            digest: crc32c::crc32c_append(before, &ZEROS[..layout.skipped]),
            positions: Vec::with_capacity(group.len()),
            queued: Vec::new(),
            queued_at: 0,
            queued_len: 0,
            writes: Vec::new(),
            chunks: Vec::new(),
        };

        for run in &layout.runs {
            match run {
                Run::Copied { at, len, frames } => {
                    let has_header = place.fresh.is_some() && *at == 0;
                    writer
                        .copied(*at, *len, &group[frames.clone()], has_header)
                        .await;
                }
                Run::Direct { at, len, frame } => {
                    writer.direct(*at, *len, *frame, &mut group[*frame]);
                }
            }
        }

        let image = writer.image.take();
        let (durable, digest, positions) = writer.finish(group, durably).await?;
        Ok(WrittenGroup {
            durable,
            len: layout.len as u64,
            end: layout.end as u64,
            bytes: layout.runs.iter().map(|run| run.len() as u64).sum(),
            positions,
            padding: layout.padding,
            digest,
            image,
        })
    }
}

/// One buffer of a group.
enum Piece {
    Chunk(Rc<DmaBuffer>),
    /// The memory of the batch at this index in the group.
    Frame(usize, SharedBuf),
}

impl Piece {
    fn buffer(&self) -> Rc<DmaBuffer> {
        match self {
            Self::Chunk(chunk) => chunk.clone(),
            Self::Frame(_, shared) => shared.buffer(),
        }
    }
}

/// The memory of written batches by index; `None` where the runtime kept a reference.
type ReclaimedBuffers = Vec<(usize, Option<AlignedBuf>)>;

/// Writes consecutive buffers from `pos`.
async fn write(
    file: Rc<DiskFile>,
    pieces: Vec<Piece>,
    pos: u64,
    durably: bool,
) -> Result<ReclaimedBuffers, StorageError> {
    let buffers: Vec<_> = pieces.iter().map(Piece::buffer).collect();
    let written = match <[_; 1]>::try_from(buffers) {
        Ok([buffer]) if durably => file.write_durably(buffer, pos).await,
        Ok([buffer]) => file.write(buffer, pos).await,
        Err(several) => file.write_vectored(&several, pos, durably).await,
    };
    written?;
    let frames = pieces.into_iter().filter_map(|piece| match piece {
        Piece::Frame(frame, shared) => Some((frame, shared.reclaim())),
        Piece::Chunk(_) => None,
    });
    Ok(frames.collect())
}

/// The state of one group write.
struct GroupWriter {
    file: Rc<DiskFile>,
    pos: u64,
    ident: SegmentIdent,
    has_extras: bool,
    durable: Offset,
    chunk_bytes: usize,
    /// The group's length; padding beyond it is not part of the digest.
    len: usize,
    digest: u32,
    image: Option<Vec<u8>>,
    positions: Vec<u64>,
    /// Consecutive buffers that are not submitted yet, and their position and length. They share
    /// one request.
    queued: Vec<Piece>,
    queued_at: u64,
    queued_len: u64,
    writes: Vec<glommio::Task<Result<ReclaimedBuffers, StorageError>>>,
    /// Buffers to return to the pool.
    chunks: Vec<Rc<DmaBuffer>>,
}

impl GroupWriter {
    fn header(&self, pending: &QueuedAppend, payload_crc: u32) -> [u8; FRAME_HEADER_BYTES] {
        let seed = self.ident.seed();
        let batch = &pending.batch;
        FrameHeader {
            sparse_end: None,
            payload_len: batch.payload_len() as u32,
            payload_crc,
            record_count: batch.len() as u32,
            base: pending.base,
            durable_end: self.durable,
            first_time: batch.encoding().first_time,
            has_extras: batch.encoding().has_extras,
            has_ids: batch.has_ids(),
            has_due_stamp: batch.has_due_stamp(),
            last_time: batch.last_time(),
            origin: pending.origin,
        }
        .encode(seed)
    }

    /// Continues the digest over a payload without a second pass over its bytes.
    fn digest_payload(&mut self, payload_crc: u32, len: usize) {
        self.digest = crc::reseed(payload_crc, self.ident.seed(), self.digest, len);
    }

    fn add_to_image(&mut self, piece: &Piece, pos: u64) {
        if let Some(rest) = self
            .image
            .as_mut()
            .and_then(|image| image.get_mut((pos - self.pos) as usize..))
        {
            let buffer = piece.buffer();
            let len = rest.len().min(buffer.len());
            rest[..len].copy_from_slice(&buffer.as_bytes()[..len]);
        }
    }

    fn send(&mut self, pieces: Vec<Piece>, pos: u64) {
        let write = write(self.file.clone(), pieces, pos, false);
        self.writes.push(glommio::spawn_local(write));
    }

    /// Queues a buffer, after submitting the queued ones if they do not end at `pos`.
    fn enqueue(&mut self, piece: Piece, pos: u64) {
        if self.queued.is_empty() || self.queued_at + self.queued_len != pos {
            let before = std::mem::take(&mut self.queued);
            if !before.is_empty() {
                self.send(before, self.queued_at);
            }
            self.queued_at = pos;
            self.queued_len = 0;
        }
        self.queued_len += piece.buffer().len() as u64;
        self.queued.push(piece);
    }

    fn direct(&mut self, at: usize, len: usize, frame: usize, pending: &mut QueuedAppend) {
        let pos = self.pos + at as u64;
        self.positions.push(pos);
        let payload_crc = pending.batch.crc(self.ident.seed());
        let header = self.header(pending, payload_crc);
        let counted = len.min(self.len - at);
        let padding_len = counted - FRAME_HEADER_BYTES - pending.batch.payload_len();
        self.digest = crc32c::crc32c_append(self.digest, &header);
        self.digest_payload(payload_crc, pending.batch.payload_len());
        self.digest = crc32c::crc32c_append(self.digest, &ZEROS[..padding_len]);
        let aligned = pending.batch.take_frame(&header, len);
        let piece = Piece::Frame(frame, aligned.share());
        self.add_to_image(&piece, pos);
        self.enqueue(piece, pos);
    }

    /// Copies frames into chunks. Full chunks are written while the rest is copied.
    async fn copied(&mut self, at: usize, len: usize, group: &[QueuedAppend], has_header: bool) {
        let mut chunks = Chunks::new(len, self.chunk_bytes);
        let pos = self.pos + at as u64;

        if has_header {
            let block = self.file.block();
            let header = SegmentHeader {
                ident: self.ident,
                block: block as u32,
                created_ms: now_ms(),
                has_extras: self.has_extras,
            };
            chunks.put(&header.encode());
            chunks.zeros(block as usize - SEGMENT_HEADER_BYTES);
        }

        let mut digested_end = 0;
        for pending in group {
            self.positions.push(pos + chunks.at as u64);
            let payload = pending.batch.payload();
            let payload_crc = pending.batch.crc(self.ident.seed());
            chunks.put(&self.header(pending, payload_crc));
            if payload.len() >= DERIVE_CRC_MIN_BYTES {
                // The digest of a long payload is derived from its checksum, which saves a second
                // pass.
                self.digest = chunks.crc(self.digest, digested_end..chunks.at);
                self.digest_payload(payload_crc, payload.len());
                digested_end = chunks.at + payload.len();
            }

            for part in payload.chunks(chunks.chunk_len) {
                chunks.put(part);
                if self.send_full(&mut chunks, pos) {
                    disk::submit().await;
                }
            }
            chunks.zeros(frame_len(payload.len()) - FRAME_HEADER_BYTES - payload.len());
        }

        chunks.zeros(len - chunks.at);
        self.send_full(&mut chunks, pos);
        self.digest = chunks.crc(self.digest, digested_end..len.min(self.len - at));
        self.chunks.extend(chunks.chunks);
    }

    /// Submits every full chunk and returns whether a write started.
    fn send_full(&mut self, out: &mut Chunks, pos: u64) -> bool {
        let before = self.writes.len();
        while out.sent < out.chunks.len() && out.end_of(out.sent) <= out.at {
            let at = pos + (out.sent * out.chunk_len) as u64;
            let piece = Piece::Chunk(out.chunks[out.sent].clone());
            self.add_to_image(&piece, at);
            match out.chunks.len() {
                1 => self.enqueue(piece, at),
                _ => self.send(vec![piece], at),
            }
            out.sent += 1;
        }
        self.writes.len() > before
    }

    /// Waits for all writes. Returns whether the group is durable, the digest up to its end, and
    /// the frames' positions.
    async fn finish(
        self,
        group: &mut [QueuedAppend],
        durably: bool,
    ) -> Result<(bool, u32, Vec<u64>), StorageError> {
        // Making each of several writes durable would cost one sync each.
        let is_durable = durably && self.writes.is_empty() && !self.queued.is_empty();
        let last_outcome = match self.queued.is_empty() {
            true => Ok(Vec::new()),
            false => write(self.file.clone(), self.queued, self.queued_at, is_durable).await,
        };

        // All writes end before a failure is returned, because a reopened log writes to the same
        // positions.
        let mut outcomes = join_all(self.writes).await;
        outcomes.push(last_outcome);

        self.chunks.into_iter().for_each(disk::recycle);
        for reclaimed in outcomes {
            for (frame, aligned) in reclaimed? {
                if let Some(aligned) = aligned {
                    group[frame].batch.put_back(aligned);
                }
            }
        }
        Ok((is_durable, self.digest, self.positions))
    }
}

/// The position of a group in the active segment.
pub(crate) struct GroupPosition {
    pub(crate) file: Rc<DiskFile>,
    /// The start of the group; 0 in a new segment, whose header is written with the group.
    pub(crate) pos: u64,
    /// The segment's id, if this group creates it.
    pub(crate) fresh: Option<SegmentId>,
}

pub(crate) fn now_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}
