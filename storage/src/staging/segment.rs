//! One segment of a copy in progress: the verification of its bytes, and the state of its file.
//!
//! The source sends a segment in chunks that can end anywhere, even inside a frame. Every chunk
//! passes through a scanner before it is written. The scanner checks the frames and keeps the
//! digest, so corruption in transit is found while the source can still send the bytes again.
//!
//! ```text
//!   0                       resume_point                    len()         allocated
//!   +--------+-------+-------+---+-------+-------+------------+---------------+
//!   | header | frame | frame |pad| frame | frame | half frame | reserved      |
//!   +--------+-------+-------+---+-------+-------+------------+---------------+
//!                                                ^ scanner.edge()
//! ```
//!
//! After a corrupt chunk or a restart, the scan continues from the *resume point*. That position
//! lies between two frames, because the scanner's state inside a frame is not saved. It is also a
//! multiple of 512 bytes, because the source sends only from the start of a block.
//!
//! A finished segment can end with a *footer*, which holds the index from offsets to file
//! positions. The footer counts towards neither the length nor the digest.
//!
//! The staged length and the digest both come from the scanner, and not from the file. Whatever
//! drops staged bytes must therefore reset the scanner too. Otherwise the digest would vouch for
//! bytes that the file lacks. The tests are `staging.rs` and `promotion.rs` in `tests/disk`.

mod footer;

use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::frame::FrameHeader;
use crate::format::list::{IndexPoint, Totals};
use crate::format::segment::SegmentIdent;
use crate::limits::{FIRST_EXTENT_BYTES, MAX_HOLES, MIN_BLOCK_BYTES, PAGE_BYTES};
use crate::options::Options;
use crate::scan::{FrameScanner, ScanEvent};
use crate::staging::StageBuf;
use crate::store::append::push_point;
use crate::store::index::footer_at;
use crate::store::opening::pad;
use crate::store::repair;
use crate::store::scanning::scan_file;
use glommio::io::DmaBuffer;
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_core::manifest::{SegmentId, SegmentState};
use std::path::Path;
use std::rc::Rc;

#[derive(Debug)]
pub(super) struct StagedSegment {
    ident: SegmentIdent,
    /// `None` once the segment is closed.
    pub(super) file: Option<Rc<DiskFile>>,
    pub(super) scanner: FrameScanner,
    resume_point: Totals,
    index: Vec<IndexPoint>,
    /// Whether `index` covers the whole segment. The index is not saved with the progress, so a
    /// segment that is resumed midway gets no footer. The log rebuilds its index for a read.
    has_full_index: bool,
    /// The staged bytes of the last block, if that block is incomplete. O_DIRECT writes whole
    /// blocks, so the next write must repeat these bytes.
    partial_block: Vec<u8>,
    /// The end of the space that is reserved for the file.
    allocated: u64,
    /// Between the staged length and this position, the file may hold an old footer or bytes from
    /// before a restart or a rewind.
    stale_to: u64,
    dirty: bool,
    /// Whether the segment was completed or closed since its last change.
    completed: bool,
    /// The sequence number of this segment's latest write, among all writes of the staging.
    pub(super) last_write: u64,
}

/// The result of verifying a chunk. If `bad` is set, the chunk and its frames must be discarded.
pub(super) struct Verdict {
    pub(super) bad: Option<BadBytes>,
    /// The intact frames that end in the chunk, each with its position.
    pub(super) frames: Vec<(u64, FrameHeader)>,
}

/// The position in the segment at which verification failed, and the reason.
pub(super) struct BadBytes {
    pub(super) at: u64,
    pub(super) what: String,
}

/// A write whose position and length are multiples of the disk's block.
pub(super) struct AlignedWrite {
    pub(super) file: Rc<DiskFile>,
    pub(super) buffer: Rc<DmaBuffer>,
    pub(super) pos: u64,
}

/// Whether the source has declared the damage that begins at offset `from`.
fn is_declared(from: Offset, declared: &[OffsetRange]) -> bool {
    match declared.binary_search_by_key(&from, |range| range.from) {
        Ok(_) => true,
        // The source lists at most `MAX_HOLES` ranges. Damage beyond the end of a full list must be
        // accepted too, or a badly damaged segment could never move.
        Err(ranges_before) => ranges_before >= MAX_HOLES,
    }
}

impl StagedSegment {
    pub(super) fn new(ident: SegmentIdent, file: Rc<DiskFile>) -> Self {
        Self {
            ident,
            file: Some(file),
            scanner: FrameScanner::new(ident),
            resume_point: Totals::empty(ident.id.base),
            index: Vec::new(),
            has_full_index: true,
            partial_block: Vec::new(),
            allocated: 0,
            stale_to: 0,
            dirty: false,
            completed: false,
            last_write: 0,
        }
    }

    /// Reopens a segment at the resume point `saved`, without verifying the bytes before it again.
    pub(super) async fn resume(
        ident: SegmentIdent,
        file: Rc<DiskFile>,
        saved: Totals,
    ) -> Result<Self, StorageError> {
        let mut segment = Self::new(ident, file);
        let len = segment.file().len()?;
        segment.allocated = len;
        segment.stale_to = len;

        segment.resume_point = saved;
        segment.has_full_index = saved.len == 0;
        segment.scanner = FrameScanner::resume(ident, saved);
        segment.read_partial_block().await?;
        Ok(segment)
    }

    /// Recovers the synced bytes between the resume point and `len` by scanning them again.
    ///
    /// If the copy stopped inside a group, those bytes can include whole frames. The source may be
    /// dead by now, and a forced promotion would then lack those records. If the bytes cannot be
    /// read or do not match `digest`, the segment stays at its resume point.
    pub(super) async fn resume_inside_group(
        &mut self,
        len: u64,
        digest: u32,
    ) -> Result<(), StorageError> {
        // The source sends only from the start of a block, so the copy could not continue at `len`.
        if !len.is_multiple_of(MIN_BLOCK_BYTES) {
            return Ok(());
        }

        let from = self.resume_point;
        let scanned = scan_file(self.file(), self.ident, from, len, &mut |_| {}).await;
        let Ok((scanner, _)) = scanned else {
            return Ok(());
        };
        if scanner.fed() != len || scanner.digest() != digest {
            return Ok(());
        }

        self.scanner = scanner;
        self.has_full_index = false;
        self.read_partial_block().await
    }

    /// Loads `partial_block` from the file.
    async fn read_partial_block(&mut self) -> Result<(), StorageError> {
        let block = self.file().block();
        let partial = self.len() % block;

        self.partial_block.clear();
        if partial > 0 {
            let bytes = self
                .file()
                .read(self.len() - partial, block as usize)
                .await?;
            self.partial_block = bytes[..bytes.len().min(partial as usize)].to_vec();
        }
        Ok(())
    }

    /// Erases everything after the last whole frame, when the source can no longer send the rest.
    /// A later scan would report a partial frame as damage. No write may be in flight.
    pub(super) async fn drop_incomplete_frame(&mut self) -> Result<(), StorageError> {
        // Leave a segment that ends cleanly unchanged, so that its digest still equals the
        // source's.
        if self.scanner.between_frames() && self.len().is_multiple_of(MIN_BLOCK_BYTES) {
            return Ok(());
        }

        let edge = *self.scanner.edge();
        self.allocated = repair::clear_from(self.file(), edge.len, self.file().len()?).await?;
        self.stale_to = self.allocated;
        self.completed = false;

        // A segment's length must be a multiple of the block. `clear_from` has zeroed the padding.
        self.resume_point = pad(edge, MIN_BLOCK_BYTES);
        self.scanner = FrameScanner::resume(self.ident, self.resume_point);
        self.read_partial_block().await
    }

    pub(super) const fn file(&self) -> &Rc<DiskFile> {
        self.file.as_ref().expect("the segment is open")
    }

    /// Whether a write or a checkpoint holds the open file.
    pub(super) fn is_in_use(&self) -> bool {
        Rc::strong_count(self.file()) > 1
    }

    pub(super) const fn id(&self) -> SegmentId {
        self.ident.id
    }

    /// The number of staged bytes, including those that are not written or synced yet.
    pub(super) fn len(&self) -> u64 {
        self.scanner.fed()
    }

    pub(super) const fn resume_point(&self) -> &Totals {
        &self.resume_point
    }

    pub(super) fn state(&self) -> SegmentState {
        SegmentState {
            id: self.id(),
            durable_len: self.len(),
            digest: self.scanner.digest(),
            end: self.scanner.edge().end,
            sealed: false,
        }
    }

    /// Scans the next chunk. Damage is accepted only where the source has `declared` it.
    ///
    /// A bad chunk rewinds the segment to the resume point that it had before the call. A later
    /// point would be wrong, because no part of a bad chunk is written. The start of the chunk
    /// would not do either, because the corrupt frame may have begun in an earlier chunk.
    pub(super) fn verify(&mut self, bytes: &[u8], declared: &[OffsetRange]) -> Verdict {
        let mut verdict = Verdict {
            bad: None,
            frames: Vec::new(),
        };
        let previous_resume_point = self.resume_point;

        let index = &mut self.index;
        let mut sink = |event| match event {
            ScanEvent::Frame {
                pos,
                header,
                before,
            } => {
                push_point(
                    index,
                    IndexPoint {
                        base: header.base,
                        pos,
                        time_before: before.last_time,
                    },
                );
                verdict.frames.push((pos, header));
            }
            ScanEvent::Hole(hole) => {
                if !is_declared(hole.from, declared) {
                    verdict.bad.get_or_insert_with(|| BadBytes {
                        at: hole.before.len,
                        what: "frames with a wrong checksum".into(),
                    });
                }
            }
            ScanEvent::Repeated { pos, header } => {
                let what = format!("a frame of offset {} comes again", header.base);
                verdict.bad.get_or_insert(BadBytes { at: pos, what });
            }
        };

        // Feed the scanner in steps, and look for a resume point after each step. Chunks seldom end
        // between frames, so checking only at their ends would leave the resume point far behind.
        let mut rest = bytes;
        while !rest.is_empty() {
            let to_block_end = MIN_BLOCK_BYTES - self.scanner.fed() % MIN_BLOCK_BYTES;
            let step = if self.scanner.between_frames() {
                to_block_end
            } else {
                // No resume point lies inside a frame, so the rest of the frame is one step.
                let to_frame_end = self.scanner.until_frame_end();
                to_block_end.max(to_frame_end.next_multiple_of(MIN_BLOCK_BYTES))
            };

            let (piece, remainder) = rest.split_at(rest.len().min(step as usize));
            if let Err(error) = self.scanner.feed(piece, &mut sink) {
                verdict.bad = Some(BadBytes {
                    at: previous_resume_point.len,
                    what: error.to_string(),
                });
                break;
            }
            rest = remainder;

            let fed = self.scanner.fed();
            if fed.is_multiple_of(MIN_BLOCK_BYTES) && self.scanner.between_frames() {
                self.resume_point = self.scanner.totals();
            }
        }

        if verdict.bad.is_some() {
            self.resume_point = previous_resume_point;
            self.rewind();
        }
        verdict
    }

    /// Forgets the bytes after the resume point. They stay in the file as stale bytes.
    fn rewind(&mut self) {
        self.scanner = FrameScanner::resume(self.ident, self.resume_point);
        self.stale_to = self.stale_to.max(self.allocated);
        self.completed = false;

        let len = self.resume_point.len;
        self.index.retain(|point| point.pos < len);
        self.partial_block.clear();

        // On a disk with blocks above 512 bytes, the resume point may lie inside a block. The next
        // write would need the start of that block, which is no longer in memory. The segment is
        // then copied again from its beginning.
        if !len.is_multiple_of(self.file().block()) {
            self.resume_point = Totals::empty(self.ident.id.base);
            self.scanner = FrameScanner::new(self.ident);
            self.index.clear();
            self.has_full_index = true;
        }
    }

    /// Preallocates the file up to `end` at least. Fails with [`StageError::Full`] rather than use
    /// the disk's reserve, so that a copy cannot take the space that the node's own appends need.
    pub(super) async fn reserve(
        &mut self,
        dir: &Path,
        end: u64,
        is_large: bool,
        options: &Options,
    ) -> Result<(), StageError> {
        if end <= self.allocated {
            return Ok(());
        }

        let needed = end - self.allocated;
        let free = disk::available_bytes(dir).await?;
        let available = free.saturating_sub(options.staging_reserve_bytes);
        if available < needed {
            return Err(StageError::Full { needed, available });
        }

        // Each preallocation waits for the file's writes in flight, so large steps are faster. But
        // many partitions are tiny, and unused space can stay with the sealed segment. So the first
        // step fits only this write and a footer, and later steps double the file.
        let step_bytes = if is_large {
            options.extent_bytes
        } else if self.allocated == 0 {
            footer_at(end) + PAGE_BYTES
        } else {
            self.allocated.max(FIRST_EXTENT_BYTES)
        };
        let step_bytes = step_bytes.min(options.extent_bytes);
        let preferred_end = end
            .max(self.allocated + step_bytes.min(available))
            .next_multiple_of(PAGE_BYTES);

        let mut reserved_end = preferred_end;
        let mut result = self.file().allocate(preferred_end).await;
        if result.as_ref().is_err_and(StorageError::is_full) {
            // The whole step does not fit, but this write alone may.
            reserved_end = end.next_multiple_of(PAGE_BYTES);
            result = self.file().allocate(reserved_end).await;
        }

        match result {
            Ok(()) => self.allocated = reserved_end,
            Err(error) if error.is_full() => {
                let available = 0;
                return Err(StageError::Full { needed, available });
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Whether the bytes can be written without merging them with the partial last block.
    pub(super) fn is_aligned(&self, at: u64, len: usize) -> bool {
        let block = self.file().block();
        self.partial_block.is_empty()
            && at.is_multiple_of(block)
            && (len as u64).is_multiple_of(block)
    }

    /// Turns verified bytes into one aligned write. Unless the bytes are
    /// [aligned](Self::is_aligned), earlier writes must have ended, because this write may replace
    /// their last block.
    pub(super) fn prepare_write(&mut self, at: u64, bytes: StageBuf) -> AlignedWrite {
        debug_assert_eq!(at + bytes.len() as u64, self.len(), "unverified bytes");

        // The segment grows, so a footer that was already written is no longer valid.
        self.dirty = true;
        self.completed = false;

        let file = self.file().clone();
        if self.is_aligned(at, bytes.len()) {
            let mut buffer = bytes.buffer;
            buffer.trim_to_size(bytes.len);
            return AlignedWrite {
                file,
                buffer: Rc::new(buffer),
                pos: at,
            };
        }

        let pos = at - self.partial_block.len() as u64;
        let mut merged = std::mem::take(&mut self.partial_block);
        merged.extend_from_slice(bytes.as_ref());
        let partial_len = merged.len() % file.block() as usize;
        self.partial_block = merged[merged.len() - partial_len..].to_vec();

        let buffer = disk::buffer_of(&merged, file.block());
        AlignedWrite { file, buffer, pos }
    }

    /// Makes the staged bytes durable. No write may be in flight, because the sync could miss it.
    pub(super) async fn sync(&mut self) -> Result<(), StorageError> {
        if self.dirty {
            self.file().sync().await?;
            self.dirty = false;
        }
        Ok(())
    }

    /// Records that the staging's writes up to number `upto` are durable. A segment that was
    /// written again during a background sync stays dirty, or the next sync would skip the new
    /// bytes.
    pub(super) const fn synced(&mut self, upto: u64) {
        if self.last_write <= upto {
            self.dirty = false;
        }
    }

    /// Whether some bytes may not be durable.
    pub(super) const fn is_dirty(&self) -> bool {
        self.dirty
    }

    /// Keeps only the first `len` bytes, and scans them again to compute their digest. If `len` is
    /// not between two frames, the scan cannot resume there and the segment becomes empty.
    pub(super) async fn cut(&mut self, len: u64) -> Result<(), StageError> {
        let mut resume_point = Totals::empty(self.ident.id.base);
        let from = resume_point;
        let (scanner, _) = scan_file(self.file(), self.ident, from, len, &mut |_| {}).await?;
        if scanner.between_frames() && scanner.fed() == len {
            resume_point = scanner.totals();
        }

        let resumed = Self::resume(self.ident, self.file().clone(), resume_point).await?;
        *self = Self {
            dirty: self.dirty,
            ..resumed
        };
        Ok(())
    }
}
