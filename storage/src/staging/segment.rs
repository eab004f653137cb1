//! One segment of a copy in progress.
//!
//! Invariants: the scanner has seen exactly the staged bytes. `resume_point` is the last frame
//! boundary that is also a block boundary; after a restart the scan continues there.

use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::list::{IndexPoint, Totals, encode_footer};
use crate::format::segment::SegmentIdent;
use crate::limits::{FIRST_EXTENT_BYTES, MAX_HOLES, MIN_BLOCK_BYTES, PAGE_BYTES};
use crate::options::Options;
use crate::scan::{FrameScanner, ScanEvent};
use crate::staging::StageBuf;
use crate::store::append::push_point;
use crate::store::index::{footer_at, write_footer};
use crate::store::opening::pad;
use crate::store::repair;
use crate::store::scanning::scan_file;
use glommio::io::DmaBuffer;
use narad_core::ids::{Offset, Origin};
use narad_core::leases::OffsetRange;
use narad_core::manifest::{SegmentId, SegmentState};
use std::path::Path;
use std::rc::Rc;

#[derive(Debug)]
pub(super) struct StagedSegment {
    ident: SegmentIdent,
    pub(super) file: Rc<DiskFile>,
    pub(super) scanner: FrameScanner,
    resume_point: Totals,
    index: Vec<IndexPoint>,
    /// The index has points for the whole segment.
    indexed: bool,
    /// Bytes of the last, partial block.
    tail: Vec<u8>,
    allocated: u64,
    /// The file may hold stale bytes up to this position.
    stale_to: u64,
    dirty: bool,
    /// The footer is written, and the file ends with it.
    footer: bool,
    /// The footer is written, and reserved space may follow it.
    completed: bool,
    /// Number of the latest write, as the staging counts them.
    pub(super) last_write: u64,
}

/// The result of verifying a chunk.
pub(super) struct Verdict {
    pub(super) bad: Option<(u64, String)>,
    pub(super) marks: Vec<(Origin, Offset)>,
}

impl StagedSegment {
    pub(super) fn new(ident: SegmentIdent, file: Rc<DiskFile>) -> Self {
        Self {
            ident,
            file,
            scanner: FrameScanner::new(ident),
            resume_point: Totals::empty(ident.id.base),
            index: Vec::new(),
            indexed: true,
            tail: Vec::new(),
            allocated: 0,
            stale_to: 0,
            dirty: false,
            footer: false,
            completed: false,
            last_write: 0,
        }
    }

    /// Resumes from saved totals.
    pub(super) async fn resume(
        ident: SegmentIdent,
        file: Rc<DiskFile>,
        saved: Totals,
    ) -> Result<Self, StorageError> {
        let mut segment = Self::new(ident, file);
        let len = segment.file.len()?;
        segment.allocated = len;
        segment.stale_to = len;
        segment.resume_point = saved;
        segment.indexed = saved.len == 0;
        segment.scanner = FrameScanner::resume(ident, saved);
        segment.read_tail().await?;
        Ok(segment)
    }

    /// Scans on from the resume point to `len`, where the staged bytes had ended inside a group.
    /// The source may be gone, and with it the frames that are whole there. Bytes that cannot be
    /// read or no longer have this digest are left to be copied again.
    pub(super) async fn resume_inside_group(
        &mut self,
        len: u64,
        digest: u32,
    ) -> Result<(), StorageError> {
        // The source sends only from the beginning of a block.
        if !len.is_multiple_of(MIN_BLOCK_BYTES) {
            return Ok(());
        }

        let from = self.resume_point;
        let scanned = scan_file(&self.file, self.ident, from, len, &mut |_| {}).await;
        let is_same = |scanner: &FrameScanner| scanner.fed() == len && scanner.digest() == digest;
        let Some(scanner) = scanned.ok().map(|(scanner, _)| scanner).filter(is_same) else {
            return Ok(());
        };

        self.scanner = scanner;
        self.indexed = false;
        self.read_tail().await
    }

    /// Reads the bytes of the last, partial block, which the next write repeats.
    async fn read_tail(&mut self) -> Result<(), StorageError> {
        let block = self.file.block();
        let partial = self.len() % block;

        self.tail.clear();
        if partial > 0 {
            let bytes = self.file.read(self.len() - partial, block as usize).await?;
            self.tail = bytes[..bytes.len().min(partial as usize)].to_vec();
        }
        Ok(())
    }

    /// Ends the segment with its last whole frame, because the rest of the next will never come.
    /// A segment that ends between frames stays as its source has it. No write may be in flight.
    pub(super) async fn drop_incomplete_frame(&mut self) -> Result<(), StorageError> {
        if self.scanner.between_frames() && self.len().is_multiple_of(MIN_BLOCK_BYTES) {
            return Ok(());
        }

        let edge = *self.scanner.edge();
        self.allocated = repair::clear_from(&self.file, edge.len, self.file.len()?).await?;
        self.stale_to = self.allocated;
        self.footer = false;
        self.completed = false;

        self.resume_point = pad(edge, MIN_BLOCK_BYTES);
        self.scanner = FrameScanner::resume(self.ident, self.resume_point);
        self.read_tail().await
    }

    pub(super) const fn id(&self) -> SegmentId {
        self.ident.id
    }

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

    /// Scans the next bytes. On bad bytes the segment is rewound to the last resume point before
    /// the chunk, because the damaged frame may have begun in an earlier chunk.
    pub(super) fn verify(&mut self, bytes: &[u8], declared: &[OffsetRange]) -> Verdict {
        let mut verdict = Verdict {
            bad: None,
            marks: Vec::new(),
        };
        let before = self.resume_point;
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
                verdict
                    .marks
                    .extend(header.origin.map(|origin| (origin, header.end())));
            }
            ScanEvent::Hole(hole) => {
                // A declaration of the maximum length is truncated, so later holes count as
                // declared.
                let search = declared.binary_search_by_key(&hole.from, |run| run.from);
                let is_undeclared = search.is_err_and(|index| index < MAX_HOLES);
                if is_undeclared {
                    verdict.bad.get_or_insert_with(|| {
                        (hole.before.len, "frames with a wrong checksum".into())
                    });
                }
            }
            ScanEvent::Repeated { pos, header } => {
                let what = format!("a frame of offset {} comes again", header.base);
                verdict.bad.get_or_insert((pos, what));
            }
        };

        // Check for a frame boundary at every multiple of the smallest block size.
        let mut rest = bytes;
        while !rest.is_empty() {
            let to_block_end = MIN_BLOCK_BYTES - self.scanner.fed() % MIN_BLOCK_BYTES;
            let step = if self.scanner.between_frames() {
                to_block_end
            } else {
                // No boundary lies inside a frame, so the rest of it is fed in one step.
                to_block_end.max(
                    self.scanner
                        .until_frame_end()
                        .next_multiple_of(MIN_BLOCK_BYTES),
                )
            };

            let (piece, remainder) = rest.split_at(rest.len().min(step as usize));
            if let Err(error) = self.scanner.feed(piece, &mut sink) {
                verdict.bad = Some((before.len, error.to_string()));
                break;
            }
            rest = remainder;

            let fed = self.scanner.fed();
            if fed.is_multiple_of(MIN_BLOCK_BYTES) && self.scanner.between_frames() {
                self.resume_point = self.scanner.totals();
            }
        }

        if verdict.bad.is_some() {
            self.resume_point = before;
            self.rewind();
        }
        verdict
    }

    fn rewind(&mut self) {
        self.scanner = FrameScanner::resume(self.ident, self.resume_point);
        self.stale_to = self.stale_to.max(self.allocated);
        self.footer = false;
        self.completed = false;
        let len = self.resume_point.len;
        self.index.retain(|p| p.pos < len);
        // The resume point may lie inside a larger block of this disk; the segment then restarts
        // from its beginning.
        self.tail.clear();
        if !len.is_multiple_of(self.file.block()) {
            self.resume_point = Totals::empty(self.ident.id.base);
            self.scanner = FrameScanner::new(self.ident);
            self.index.clear();
            self.indexed = true;
        }
    }

    /// Reserves space up to `end` without using the staging reserve, so that a copy cannot take the
    /// space that the node's own appends need. Each reservation waits for the file's writes in
    /// flight, so a segment that `is_large` skips the small ones.
    pub(super) async fn reserve(
        &mut self,
        dir: &Path,
        end: u64,
        is_large: bool,
        options: &Options,
    ) -> Result<(), StageError> {
        let Some(needed) = end.checked_sub(self.allocated).filter(|bytes| *bytes > 0) else {
            return Ok(());
        };

        let free = disk::available_bytes(dir).await?;
        let available = free.saturating_sub(options.staging_reserve_bytes);
        if available < needed {
            return Err(StageError::Full { needed, available });
        }

        let max_step = options.extent_bytes;
        // Many partitions are tiny, and space reserved here stays with the sealed segment.
        let step_bytes = match self.allocated {
            _ if is_large => max_step,
            0 => footer_at(end) + PAGE_BYTES,
            allocated => allocated.max(FIRST_EXTENT_BYTES),
        }
        .min(max_step);
        let preferred_end = end
            .max(self.allocated + step_bytes.min(available))
            .next_multiple_of(PAGE_BYTES);

        let mut reserved_end = preferred_end;
        let mut result = self.file.allocate(preferred_end).await;
        if result.as_ref().is_err_and(StorageError::is_full) {
            // The whole step does not fit, but this write alone may.
            reserved_end = end.next_multiple_of(PAGE_BYTES);
            result = self.file.allocate(reserved_end).await;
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
        let block = self.file.block();
        self.tail.is_empty() && at.is_multiple_of(block) && (len as u64).is_multiple_of(block)
    }

    /// Turns verified bytes into one aligned write.
    pub(super) fn prepare_write(
        &mut self,
        at: u64,
        bytes: StageBuf,
    ) -> (Rc<DiskFile>, Rc<DmaBuffer>, u64) {
        self.dirty = true;
        self.footer = false;
        self.completed = false;
        let block = self.file.block();
        if self.is_aligned(at, bytes.len()) {
            let mut buffer = bytes.buffer;
            buffer.trim_to_size(bytes.len);
            return (self.file.clone(), Rc::new(buffer), at);
        }
        let begin = at - self.tail.len() as u64;
        let mut all = std::mem::take(&mut self.tail);
        all.extend_from_slice(bytes.as_ref());
        let partial = all.len() % block as usize;
        self.tail = all[all.len() - partial..].to_vec();
        (self.file.clone(), disk::buffer_of(&all, block), begin)
    }

    /// Makes the bytes durable. No write may be in flight.
    pub(super) async fn sync(&mut self) -> Result<(), StorageError> {
        if self.dirty {
            self.file.sync().await?;
            self.dirty = false;
        }
        Ok(())
    }

    /// Writes the footer if the index is complete, and cuts off stale bytes.
    pub(super) async fn write_footer(&mut self) -> Result<(), StorageError> {
        if self.footer || self.len() == 0 {
            return Ok(());
        }
        let seed = self.ident.seed();
        let points: &[IndexPoint] = if self.indexed { &self.index } else { &[] };
        if self.indexed {
            write_footer(&self.file, seed, self.len(), points).await?;
        } else {
            self.file.truncate(footer_at(self.len())).await?;
        }
        self.allocated = footer_at(self.len());
        self.stale_to = 0;
        self.footer = true;
        Ok(())
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.footer || self.completed
    }

    /// Leaves only the staged bytes and their footer in the file; [`Self::sync`] makes that
    /// durable. Steps that are already done are skipped.
    pub(super) async fn complete(&mut self) -> Result<(), StorageError> {
        if self.is_complete() {
            return Ok(());
        }

        let footer_start = footer_at(self.len());
        let footer = (self.indexed && self.len() > 0).then(|| {
            let bytes = encode_footer(self.ident.seed(), self.len(), &self.index);
            disk::buffer_of(&bytes, PAGE_BYTES)
        });
        let footer_end = footer_start + footer.as_ref().map_or(0, |bytes| bytes.len() as u64);

        // A footer that was written earlier ends before this one: the index only grows.
        if self.stale_to > footer_end {
            self.file.truncate(footer_start).await?;
            self.allocated = footer_start;
            self.dirty = true;
        }
        self.stale_to = footer_end;

        if let Some(bytes) = footer {
            self.file.write(bytes, footer_start).await?;
            self.allocated = self.allocated.max(footer_end);
            self.dirty = true;
        }
        self.completed = true;
        Ok(())
    }

    /// Completes the segment, and writes zeros behind its footer if the disk has room. They read as
    /// reserved space does.
    pub(super) async fn zero_fill(
        &mut self,
        dir: &Path,
        bytes: u64,
        options: &Options,
    ) -> Result<(), StageError> {
        if self.footer || self.len() == 0 {
            return Ok(());
        }
        self.complete().await?;
        let from = self.stale_to;
        let bytes = bytes.next_multiple_of(PAGE_BYTES) + PAGE_BYTES;
        let is_large = false;
        match self.reserve(dir, from + bytes, is_large, options).await {
            Err(StageError::Full { .. }) => return Ok(()),
            reserved => reserved?,
        }
        self.dirty = true;
        Ok(self.file.write(disk::buffer_of(&[0], bytes), from).await?)
    }

    /// Records that all writes up to number `upto` are durable.
    pub(super) const fn synced(&mut self, upto: u64) {
        if self.last_write <= upto {
            self.dirty = false;
        }
    }

    /// Whether some bytes may not be durable.
    pub(super) const fn is_dirty(&self) -> bool {
        self.dirty
    }

    /// Keeps only the first `len` bytes, which are scanned again.
    pub(super) async fn cut(self, len: u64) -> Result<Self, StageError> {
        let mut resume_point = Totals::empty(self.ident.id.base);
        let from = resume_point;
        let (scanner, _) = scan_file(&self.file, self.ident, from, len, &mut |_| {}).await?;
        if scanner.between_frames() && scanner.fed() == len {
            resume_point = scanner.totals();
        }
        Ok(Self::resume(self.ident, self.file, resume_point).await?)
    }
}
