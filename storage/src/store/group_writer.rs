//! Encodes the frames of a group and writes them to the positions that its [`Layout`] gives.
//!
//! Producers wait for this write, so it uses few requests and few passes over the data. Adjacent
//! buffers are submitted as one vectored request. If that request holds the whole group, it can
//! include the sync. A long copied run is split into chunks instead, so that the disk writes the
//! first chunks while the rest is being copied. The caller then syncs once for all requests.
//!
//! The writer also extends the segment's *digest*, the checksum of all its bytes. A move compares
//! digests, and so can verify a copy without reading the segment again. Padding is part of the
//! digest, and must be cleared explicitly because a pooled buffer still holds older data.
//!
//! No write is in flight when [`Store::write_frames`] returns, even after a failure. A reopened log
//! appends at the same positions, so a late write could overwrite confirmed records.
//! `tests/disk/faults.rs` tests this rule.

use super::Store;
use super::chunks::{Chunks, ZEROS};
use super::group::{GroupPosition, Layout, Run};
use super::queued::{QueuedAppend, has_extras};
use crate::aligned::{AlignedBuf, SharedBuf};
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::crc;
use crate::format::frame::{FrameHeader, frame_len};
use crate::format::segment::{SegmentHeader, SegmentIdent};
use crate::limits::{
    DERIVE_CRC_MIN_BYTES, FRAME_HEADER_BYTES, GROUP_CHUNK_BYTES, SEGMENT_HEADER_BYTES,
};
use futures::future::join_all;
use glommio::io::DmaBuffer;
use narad_core::ids::Offset;
use narad_hooks::tasks;
use std::rc::Rc;

/// How a write becomes durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncMode {
    /// The request includes the sync (O_DSYNC), which wakes the executor once instead of twice.
    WithWrite,
    /// The caller syncs after the write.
    Deferred,
}

/// When a write goes to the kernel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dispatch {
    /// With the runtime's other requests, once no task can run.
    AfterTurn,
    /// At once, for a system call of its own and a longer way back.
    Prompt,
}

/// The result of a group write.
pub(crate) struct WrittenGroup {
    /// If false, the file must still be synced.
    pub(crate) is_durable: bool,
    /// Bytes by which the segment grows.
    pub(crate) len: u64,
    /// The end of the trailing padding, relative to the group's start.
    pub(crate) end: u64,
    /// Bytes that were written.
    pub(crate) bytes: u64,
    /// Where each frame begins in the file.
    pub(crate) positions: Vec<u64>,
    pub(crate) padding: usize,
    /// The digest of the segment up to the end of this group.
    pub(crate) digest: u32,
    /// A copy of the bytes by which the segment grows. It is made only during a move, so that the
    /// source can send the log's tail from memory.
    pub(crate) image: Option<Vec<u8>>,
}

impl Store {
    /// Writes a group. `previous_digest` is the digest of the segment's bytes before the group.
    ///
    /// [`SyncMode::WithWrite`] takes effect only if the group fits in one request, so the caller
    /// must check [`WrittenGroup::is_durable`].
    pub(crate) async fn write_frames(
        &self,
        group: &mut [QueuedAppend],
        place: &GroupPosition,
        layout: Layout,
        previous_digest: u32,
        sync_mode: SyncMode,
        dispatch: Dispatch,
    ) -> Result<WrittenGroup, StorageError> {
        let id = place.new_segment.unwrap_or_else(|| {
            let state = self.state.borrow();
            state.segments[state.segments.len() - 1].id
        });
        let keeps_image = self.state.borrow().tail.wants_group(layout.len);
        let image = if keeps_image {
            Some(vec![0; layout.len])
        } else {
            None
        };

        let mut writer = GroupWriter {
            image,
            file: place.file.clone(),
            pos: place.pos,
            ident: self.ident(id),
            has_extras: has_extras(group),
            durable_end: self.state.borrow().meta.durable(),
            chunk_bytes: self.options.io_chunk_bytes.min(GROUP_CHUNK_BYTES),
            len: layout.len,
            // A skipped gap belongs to no run, but its zeros are part of the segment.
            digest: crc::append(previous_digest, &ZEROS[..layout.skipped]),
            positions: Vec::with_capacity(group.len()),
            queued: Vec::new(),
            queued_at: 0,
            queued_len: 0,
            writes: Vec::new(),
        };

        for run in &layout.runs {
            match run {
                Run::Copied { at, len, frames } => {
                    let has_header = place.new_segment.is_some() && *at == 0;
                    writer
                        .add_copied_run(*at, *len, &group[frames.clone()], has_header)
                        .await;
                }
                Run::Direct { at, len, frame } => {
                    writer.add_direct_run(*at, *len, *frame, &mut group[*frame]);
                }
            }
        }

        writer.finish(group, &layout, sync_mode, dispatch).await
    }
}

/// One buffer of a group.
enum Piece {
    /// A part of a copied run.
    Chunk(Rc<DmaBuffer>),
    /// The memory of the batch at `index` in the group.
    Frame { index: usize, memory: SharedBuf },
}

impl Piece {
    fn buffer(&self) -> Rc<DmaBuffer> {
        match self {
            Self::Chunk(chunk) => chunk.clone(),
            Self::Frame { memory, .. } => memory.buffer(),
        }
    }
}

/// The memory of the batch at `index` in the group, after it was written.
struct ReclaimedBuffer {
    index: usize,
    /// `None` if the runtime still holds a reference to the memory.
    memory: Option<AlignedBuf>,
}

/// Writes consecutive buffers at `pos` in one request, and returns the memory of the batches.
async fn write(
    file: Rc<DiskFile>,
    pieces: Vec<Piece>,
    pos: u64,
    sync_mode: SyncMode,
    dispatch: Dispatch,
) -> Result<Vec<ReclaimedBuffer>, StorageError> {
    let with_sync = sync_mode == SyncMode::WithWrite;
    let buffers: Vec<_> = pieces.iter().map(Piece::buffer).collect();
    let written = match <[_; 1]>::try_from(buffers) {
        // A vectored write is submitted at once.
        Ok(one) if dispatch == Dispatch::Prompt => file.write_vectored(&one, pos, with_sync).await,
        Ok([buffer]) if with_sync => file.write_durably(buffer, pos).await,
        Ok([buffer]) => file.write(buffer, pos).await,
        Err(several) => file.write_vectored(&several, pos, with_sync).await,
    };
    written?;

    let mut reclaimed = Vec::new();
    for piece in pieces {
        if let Piece::Frame { index, memory } = piece {
            let memory = memory.reclaim();
            reclaimed.push(ReclaimedBuffer { index, memory });
        }
    }
    Ok(reclaimed)
}

/// The state of one group write.
struct GroupWriter {
    file: Rc<DiskFile>,
    /// The group's position in the file.
    pos: u64,
    ident: SegmentIdent,
    has_extras: bool,
    /// The log's durable end before this group. Every frame header records it, so that recovery can
    /// tell damage to earlier groups from a torn write of this group.
    durable_end: Offset,
    chunk_bytes: usize,
    /// The group's length; padding beyond it is not part of the digest.
    len: usize,
    digest: u32,
    image: Option<Vec<u8>>,
    positions: Vec<u64>,
    /// Adjacent buffers that will be submitted as one request. They cover `queued_len` bytes from
    /// file position `queued_at`.
    queued: Vec<Piece>,
    queued_at: u64,
    queued_len: u64,
    /// The requests that have been started.
    writes: Vec<tasks::Task<Result<Vec<ReclaimedBuffer>, StorageError>>>,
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
            durable_end: self.durable_end,
            first_time: batch.encoding().first_time,
            has_extras: batch.encoding().has_extras,
            has_ids: batch.has_ids(),
            has_due_stamp: batch.has_due_stamp(),
            last_time: batch.last_time(),
            origin: pending.origin,
        }
        .encode(seed)
    }

    /// Extends the digest over a payload. The result is derived from the payload's checksum, which
    /// saves a second pass over the bytes.
    fn digest_payload(&mut self, payload_crc: u32, len: usize) {
        self.digest = crc::reseed(payload_crc, self.ident.seed(), self.digest, len);
    }

    /// Copies a buffer into the image. The image ends at `len`, so later padding is left out.
    fn add_to_image(&mut self, piece: &Piece, pos: u64) {
        if let Some(image) = &mut self.image
            && let Some(rest) = image.get_mut((pos - self.pos) as usize..)
        {
            let buffer = piece.buffer();
            let len = rest.len().min(buffer.len());
            rest[..len].copy_from_slice(&buffer.as_bytes()[..len]);
        }
    }

    fn start_write(&mut self, pieces: Vec<Piece>, pos: u64) {
        let file = self.file.clone();
        let write = write(file, pieces, pos, SyncMode::Deferred, Dispatch::AfterTurn);
        self.writes.push(tasks::spawn(write));
    }

    /// Adds a buffer to the next request. A request covers one contiguous range of the file, so the
    /// buffers that are already queued are submitted first if they do not end at `pos`.
    fn enqueue(&mut self, piece: Piece, pos: u64) {
        if self.queued.is_empty() || self.queued_at + self.queued_len != pos {
            let earlier_pieces = std::mem::take(&mut self.queued);
            if !earlier_pieces.is_empty() {
                self.start_write(earlier_pieces, self.queued_at);
            }
            self.queued_at = pos;
            self.queued_len = 0;
        }

        self.queued_len += piece.buffer().len() as u64;
        self.queued.push(piece);
    }

    /// Queues a frame that is written from the memory of its batch.
    fn add_direct_run(&mut self, at: usize, len: usize, index: usize, pending: &mut QueuedAppend) {
        let pos = self.pos + at as u64;
        self.positions.push(pos);
        let payload_crc = pending.batch.crc(self.ident.seed());
        let header = self.header(pending, payload_crc);

        // The next group may overwrite the padding beyond `self.len`, so the digest stops there.
        let digested_len = len.min(self.len - at);
        let padding_len = digested_len - FRAME_HEADER_BYTES - pending.batch.payload_len();
        self.digest = crc::append(self.digest, &header);
        self.digest_payload(payload_crc, pending.batch.payload_len());
        self.digest = crc::append(self.digest, &ZEROS[..padding_len]);

        // The batch's records cannot be read from here until `finish` puts the memory back.
        let memory = pending.batch.take_frame(&header, len).share();
        let piece = Piece::Frame { index, memory };
        self.add_to_image(&piece, pos);
        self.enqueue(piece, pos);
    }

    /// Copies frames into chunks. Full chunks are written while the rest is copied.
    async fn add_copied_run(
        &mut self,
        at: usize,
        len: usize,
        group: &[QueuedAppend],
        has_header: bool,
    ) {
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
                // Deriving the digest pays off only for a long payload. The digest depends on the
                // order of the bytes, so it must first catch up with everything before the payload.
                self.digest = chunks.crc(self.digest, digested_end..chunks.at);
                self.digest_payload(payload_crc, payload.len());
                digested_end = chunks.at + payload.len();
            }

            for part in payload.chunks(chunks.chunk_len) {
                chunks.put(part);
                if self.write_full_chunks(&mut chunks, pos) {
                    // The runtime would otherwise hold the request until the executor is idle, and
                    // the write would not overlap with the copying.
                    disk::submit().await;
                }
            }
            chunks.zeros(frame_len(payload.len()) - FRAME_HEADER_BYTES - payload.len());
        }

        chunks.zeros(len - chunks.at);
        self.write_full_chunks(&mut chunks, pos);

        // As in a direct run, the digest excludes the padding beyond `self.len`.
        self.digest = chunks.crc(self.digest, digested_end..len.min(self.len - at));
    }

    /// Starts or queues the write of each chunk that has become full. Returns whether a request was
    /// started.
    fn write_full_chunks(&mut self, run: &mut Chunks, run_pos: u64) -> bool {
        let writes_before = self.writes.len();
        while run.sent < run.chunks.len() && run.end_of(run.sent) <= run.at {
            let pos = run_pos + (run.sent * run.chunk_len) as u64;
            let piece = Piece::Chunk(run.chunks[run.sent].clone());
            self.add_to_image(&piece, pos);

            // A short run waits, so that it can share a request with its neighbours and the sync.
            if run.chunks.len() == 1 {
                self.enqueue(piece, pos);
            } else {
                self.start_write(vec![piece], pos);
            }
            run.sent += 1;
        }
        self.writes.len() > writes_before
    }

    /// Writes the queued buffers, and waits for all requests of the group.
    async fn finish(
        self,
        group: &mut [QueuedAppend],
        layout: &Layout,
        wanted_mode: SyncMode,
        dispatch: Dispatch,
    ) -> Result<WrittenGroup, StorageError> {
        // O_DSYNC covers only the bytes of its own request. A group of several requests would need
        // it on each of them, which is more expensive than one sync by the caller.
        let is_single_request = self.writes.is_empty() && !self.queued.is_empty();
        let sync_mode = if is_single_request {
            wanted_mode
        } else {
            SyncMode::Deferred
        };
        let last_outcome = if self.queued.is_empty() {
            Ok(Vec::new())
        } else {
            write(self.file, self.queued, self.queued_at, sync_mode, dispatch).await
        };

        // Wait for every request before returning an error. A request that is left in flight could
        // overwrite what the reopened log appends.
        let mut outcomes = join_all(self.writes).await;
        outcomes.push(last_outcome);

        // The batches need their memory back, because the cache serves readers from it.
        for reclaimed in outcomes {
            for ReclaimedBuffer { index, memory } in reclaimed? {
                if let Some(memory) = memory {
                    group[index].batch.put_back(memory);
                }
            }
        }

        Ok(WrittenGroup {
            is_durable: sync_mode == SyncMode::WithWrite,
            len: layout.len as u64,
            end: layout.end as u64,
            bytes: layout.runs.iter().map(|run| run.len() as u64).sum(),
            positions: self.positions,
            padding: layout.padding,
            digest: self.digest,
            image: self.image,
        })
    }
}

fn now_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}
