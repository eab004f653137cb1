//! Reading records below the high-watermark: from the cache at the tail, else in large chunks from
//! the disk.
//!
//! Invariants: nothing at or above the high-watermark is returned. Frames from the disk are
//! verified first; damaged records are skipped and counted. A read error counts as damage only at
//! the caller's request. A read that starts below the high-watermark and has room for a record
//! advances or fails, so a caller may repeat it until it reaches that mark.
//!
//! Readers hold locks, so one that went round in circles would stop its partition. A caller's loop
//! must therefore end at the high-watermark, even if its own range goes further.

use super::Store;
use super::cache::{REQUESTED_BYTES, limit_bytes};
use super::losses::Loss;
use super::read_ahead::ReadAhead;
use crate::error::StorageError;
use crate::format::batch::{StoredRecord, compact_sparse_batches};
use crate::limits::{IO_DEPTH, READ_AHEAD_BYTES, READ_WINDOW_BYTES, READERS_MAX, READERS_MIN};
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;
use std::rc::Rc;

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadBatch {
    /// The records with their offsets, ascending.
    pub records: Vec<(Offset, StoredRecord)>,
    /// The offset for the next read.
    pub next: Offset,
    /// The log's start as the read met it. Only offsets below it were skipped as deleted.
    pub start: Offset,
    /// The number of records below `next` that are damaged, missing or deleted.
    pub skipped: u64,
    /// Offsets below `next` whose records were acked and then removed by compaction, ascending.
    pub removed: Vec<OffsetRange>,
    /// The damage that the read has passed in compacted segments.
    losses: Vec<Loss>,
}

/// The handling of read errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnReadError {
    /// Return the error, and retry blocks that an earlier read skipped.
    Fail,
    /// Return the error, but do not retry blocks that an earlier read skipped.
    FailUnlessSkipped,
    /// Skip unreadable blocks.
    Skip,
}

/// The source of one round of a read.
#[derive(Clone, Copy)]
enum Source {
    Cache,
    Segment(SegmentId),
    /// No file holds the offsets.
    Missing,
}

struct ReadLimits {
    on_error: OnReadError,
    records: usize,
    bytes: usize,
    hwm: Offset,
}

impl ReadBatch {
    /// The number of offsets in a range that are not [removed](Self::removed).
    pub fn not_removed(&self, OffsetRange { from, to }: OffsetRange) -> u64 {
        let later = &self.removed[self.removed.partition_point(|run| run.to <= from)..];
        let within = later.iter().take_while(|run| run.from < to);
        let removed: u64 = within
            .map(|run| run.to.min(to).0.saturating_sub(run.from.max(from).0))
            .sum();
        to.0.saturating_sub(from.0) - removed
    }

    /// The number of records that a range had before any damage. It is an upper bound if the range
    /// ends inside a damaged frame of a compacted segment.
    pub fn stored_within(&self, range: OffsetRange) -> u64 {
        let removed = self.losses.iter().map(|loss| loss.removed_within(range));
        self.not_removed(range).saturating_sub(removed.sum())
    }

    /// Passes the offsets before `until` that lie in intact sparse frames. The caller has no record
    /// for them.
    fn pass_removed(&mut self, compacted: &[OffsetRange], until: Offset) {
        for frames in compacted {
            let from = frames.from.max(self.next);
            let to = frames.to.min(until);
            if from < to {
                skip_to(self, from);
                self.removed.push(OffsetRange { from, to });
                self.next = to;
            }
        }
    }

    /// Takes the records below `bound` that a reader has decoded, until the batch is full.
    fn take_decoded(&mut self, reader: &mut ReadAhead, bound: Offset, limits: &mut ReadLimits) {
        while let Some((offset, record)) = reader.records.front() {
            self.pass_removed(&reader.compacted, bound.min(*offset));
            if *offset >= bound {
                break;
            }
            if *offset >= self.next && !self.try_push(*offset, record, limits) {
                break;
            }
            if let Some((_, record)) = reader.records.pop_front() {
                reader.bytes -= record.bytes();
            }
        }
    }

    /// Whether the batch has reached a limit, or has refused a record.
    fn full(&self, limits: &ReadLimits) -> bool {
        self.records.len() >= limits.records || (limits.bytes == 0 && !self.records.is_empty())
    }

    /// Adds one record; returns false if it does not fit.
    fn try_push(&mut self, offset: Offset, record: &StoredRecord, limits: &mut ReadLimits) -> bool {
        let size = record.bytes() + 32;
        if self.records.len() >= limits.records || (size > limits.bytes && !self.records.is_empty())
        {
            limits.bytes = 0;
            return false;
        }
        self.skipped += offset.0 - self.next.0;
        self.records.push((offset, record.clone()));
        self.next = offset.plus(1);
        limits.bytes = limits.bytes.saturating_sub(size);
        true
    }
}

impl Store {
    /// Reads from `from` on; see [`crate::Log::read`].
    pub(crate) async fn read(
        self: &Rc<Self>,
        from: Offset,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<ReadBatch, StorageError> {
        self.read_as(from, max_records, max_bytes, OnReadError::Fail)
            .await
    }

    /// As [`Self::read`], with the given handling of read errors.
    pub(crate) async fn read_as(
        self: &Rc<Self>,
        from: Offset,
        max_records: usize,
        max_bytes: usize,
        on_error: OnReadError,
    ) -> Result<ReadBatch, StorageError> {
        let mut batch = ReadBatch::default();
        let mut limits = {
            let state = self.state.borrow();
            batch.start = state.meta.start();
            batch.next = from.max(batch.start);
            batch.skipped = batch.next.0 - from.0;
            ReadLimits {
                on_error,
                records: max_records,
                bytes: max_bytes.max(1),
                hwm: state.hwm(),
            }
        };

        while batch.next < limits.hwm && !batch.full(&limits) {
            let round_start = batch.next;
            let source = match self.serve_cached(&mut batch, &mut limits) {
                true => Source::Cache,
                // Boxed, so that the future of a read from the cache stays small.
                false => Box::pin(self.serve_stored(&mut batch, &mut limits)).await?,
            };

            // A deletion may have overtaken the read. A gap inside a batch would look like damage,
            // so the batch either ends before the deleted records or begins after them.
            let start = self.state.borrow().meta.start();
            if start > batch.next {
                if batch.next > from.max(batch.start) {
                    break;
                }
                batch.start = start;
                skip_to(&mut batch, start);
            }

            if batch.next == round_start && !batch.full(&limits) {
                self.check_retry(source, round_start)?;
            }
        }

        if batch.skipped > 0 {
            Box::pin(self.count_losses(from, &mut batch)).await;
        }
        compact_sparse_batches(&mut batch.records);
        Ok(batch)
    }

    /// Allows another round at the same offset only if the segment was deleted or replaced. Any
    /// other round would repeat itself for ever, while the caller holds its locks.
    fn check_retry(&self, source: Source, offset: Offset) -> Result<(), StorageError> {
        match source {
            Source::Segment(id) if self.is_gone(id) => Ok(()),
            Source::Cache | Source::Segment(_) | Source::Missing => Err(StorageError::Stalled {
                path: self.dir.clone(),
                offset,
            }),
        }
    }

    /// Serves from the cache; returns false if the next offset is not cached.
    fn serve_cached(&self, batch: &mut ReadBatch, limits: &mut ReadLimits) -> bool {
        let state = self.state.borrow();
        let Some(frames) = state.cache.from(batch.next) else {
            return false;
        };
        for frame in frames {
            let skip = batch.next.0.saturating_sub(frame.base.0) as usize;
            for i in skip..frame.batch.len() {
                let offset = frame.base.plus(i as u64);
                let record = StoredRecord::new(&frame.batch, i);
                let fits = |record| offset < limits.hwm && batch.try_push(offset, &record, limits);
                if !record.is_some_and(fits) {
                    return true;
                }
            }
        }
        true
    }

    /// Adds records to the batch from the segment that holds its next offset.
    async fn serve_stored(
        self: &Rc<Self>,
        batch: &mut ReadBatch,
        limits: &mut ReadLimits,
    ) -> Result<Source, StorageError> {
        let segment = {
            let state = self.state.borrow();
            let index = state
                .segments
                .partition_point(|segment| segment.totals.end <= batch.next);
            state
                .segments
                .get(index)
                .map(|segment| (segment.id, segment.totals.end, segment.totals.len))
        };
        let Some((id, end, len)) = segment else {
            // The records existed, but no file holds them.
            skip_to(batch, limits.hwm);
            return Ok(Source::Missing);
        };

        let bound = end.min(limits.hwm);
        skip_to(batch, id.base.min(bound));
        if batch.next >= bound {
            return Ok(Source::Segment(id));
        }

        let skip_bad_blocks = limits.on_error == OnReadError::Skip;
        let mut reader = self.reader_at(id, batch, limits).await?;
        loop {
            batch.take_decoded(&mut reader, bound, limits);
            if batch.full(limits) || batch.next >= bound {
                break;
            }

            // A record that is left lies at or beyond the bound: it is hidden, or was appended
            // after this read began.
            let has_passed_bound = !reader.records.is_empty();
            if has_passed_bound || reader.pos >= len || reader.next >= end {
                // The remaining offsets below the bound were compacted away or are lost.
                batch.pass_removed(&reader.compacted, bound);
                skip_to(batch, bound);
                break;
            }

            // A compacted segment may have taken this one's place, so the caller looks the offset
            // up again.
            let Some(file) = self.readable_segment_file(id).await? else {
                return Ok(Source::Segment(id));
            };
            let max_chunk_bytes = self.options.io_chunk_bytes as u64;
            let advance = reader.advance(&file, len, end, max_chunk_bytes, skip_bad_blocks);
            let outcome = advance.await;
            if self.is_gone(id) {
                return Ok(Source::Segment(id));
            }

            let read_bytes = outcome?;
            let mut state = self.state.borrow_mut();
            state.work.reads += 1;
            state.work.read_bytes += read_bytes as u64;
            if !reader.pieces.is_empty() {
                let frontier = state.meta.frontier();
                state
                    .pieces
                    .extend(std::mem::take(&mut reader.pieces), frontier);
            }
        }

        self.store_read_ahead(reader);
        Ok(Source::Segment(id))
    }

    /// Corrects the count of a read that began at `from`, and has skipped offsets of compacted
    /// segments.
    async fn count_losses(&self, from: Offset, batch: &mut ReadBatch) {
        let read_range = OffsetRange {
            from,
            to: batch.next,
        };
        let compacted: Vec<_> = {
            let state = self.state.borrow();
            let first = state
                .segments
                .partition_point(|segment| segment.totals.end <= from);
            let within = state.segments[first..]
                .iter()
                .take_while(|segment| segment.id.base < read_range.to);
            let compacted = within.filter(|segment| segment.id.is_compacted());
            compacted
                .map(|segment| (segment.id, segment.totals, state.meta.start()))
                .collect()
        };

        for (id, totals, start) in compacted {
            let part = OffsetRange {
                from: from.max(id.base).max(start),
                to: read_range.to.min(totals.end),
            };
            let records = batch
                .records
                .iter()
                .filter(|(offset, _)| (part.from..part.to).contains(offset));
            let skipped = batch.not_removed(part) - records.count() as u64;

            if skipped > 0 {
                let losses = self.losses(id, totals, part, skipped).await;
                let within = losses
                    .into_iter()
                    .flatten()
                    .filter(|loss| loss.overlap(part) > 0);
                batch.losses.extend(within);
            }
        }

        batch.skipped = batch
            .stored_within(read_range)
            .saturating_sub(batch.records.len() as u64);
    }

    /// The cheapest reader for the next records of a batch. Only a read that continues another, or
    /// asks for much, reads ahead.
    async fn reader_at(
        self: &Rc<Self>,
        id: SegmentId,
        batch: &ReadBatch,
        limits: &ReadLimits,
    ) -> Result<ReadAhead, StorageError> {
        let next = batch.next;
        let on_error = limits.on_error;
        if let Some(mut reader) = self.take_read_ahead(id, next, on_error, u64::MAX) {
            reader.expect_end(None);
            return Ok(reader);
        }

        let end = next
            .0
            .saturating_add((limits.records - batch.records.len()) as u64);
        if let Some(reader) = self.read_piece(id, next, Offset(end)).await {
            return Ok(reader);
        }

        match self.ensure_index(id, &|first| first.base <= next).await {
            // The index needs the unreadable blocks, so read from an earlier position without it.
            Err(error) if on_error != OnReadError::Skip => return Err(error),
            Err(_) | Ok(()) => {}
        }
        let pos = self.locate(id, next);
        let mut reader = self
            .take_read_ahead(id, next, on_error, pos)
            .unwrap_or_else(|| ReadAhead::new(id, self.ident(id).seed(), next, pos));

        // A read that is expected to be short requests only its own bytes, and does not read ahead.
        let [from, to] = [next, Offset(end)].map(|offset| self.estimate_position(id, offset));
        let expected_end = from.zip(to).and_then(|(from, to)| {
            let bytes = to.saturating_sub(from).min(limits.bytes as u64);
            (bytes < (self.options.io_chunk_bytes / IO_DEPTH) as u64).then_some(from + bytes)
        });
        reader.expect_end(expected_end);
        Ok(reader)
    }

    /// A reader that holds the offsets `next..end`, if they lie in one known piece of a large
    /// frame.
    async fn read_piece(&self, id: SegmentId, next: Offset, end: Offset) -> Option<ReadAhead> {
        let piece = self.state.borrow().pieces.containing(next);
        let piece = piece.filter(|piece| end <= piece.offsets.to && !id.is_compacted())?;
        let file = self.readable_segment_file(id).await.ok()??;
        let (records, read) = piece.read(&file).await?;
        let mut state = self.state.borrow_mut();
        state.work.reads += 1;
        state.work.read_bytes += read as u64;
        let mut reader =
            ReadAhead::new(id, self.ident(id).seed(), piece.offsets.to, piece.frame_pos);
        reader.bytes = records.iter().map(|(_, record)| record.bytes()).sum();
        reader.records = records.into();
        Some(reader)
    }

    /// Discards all read-ahead, so that the next read goes to the disk.
    pub(crate) fn drop_read_aheads(&self) {
        self.state.borrow_mut().read_aheads.clear();
    }

    /// Takes a reader that has not passed `next`, and has reached that offset or the position
    /// `pos`.
    fn take_read_ahead(
        &self,
        id: SegmentId,
        next: Offset,
        on_error: OnReadError,
        pos: u64,
    ) -> Option<ReadAhead> {
        let mut state = self.state.borrow_mut();
        let at = state.read_aheads.iter().position(|s| {
            s.segment == id
                && (!s.skipped_bad_blocks || on_error != OnReadError::Fail)
                && s.records.front().map_or(s.next, |(o, _)| *o) <= next
                && (next <= s.next || pos <= s.pos)
        })?;
        Some(state.read_aheads.remove(at))
    }

    fn store_read_ahead(&self, mut reader: ReadAhead) {
        if !reader.rest() {
            return;
        }
        let readers = &mut self.state.borrow_mut().read_aheads;

        // Many readers keep the disk busy together, and would crowd each other out with their full
        // windows.
        let is_one_of_many =
            readers.len() >= READERS_MIN && REQUESTED_BYTES.get() > limit_bytes() as u64 / 8;
        reader.max_window = match is_one_of_many {
            true => READ_WINDOW_BYTES / IO_DEPTH as u64,
            false => READ_WINDOW_BYTES,
        };
        readers.push(reader);

        // A reader that goes through the log will come back for what it has requested, so it stays
        // while there is room. Of the others, the oldest go first.
        let is_crowded =
            readers.len() > READERS_MAX || REQUESTED_BYTES.get() > limit_bytes() as u64 / 2;
        let may_go = |reader: &ReadAhead| is_crowded || reader.is_narrow();
        while let Some(oldest) = readers.iter().position(may_go) {
            let spare = readers.iter().filter(|reader| may_go(reader));
            let spare_bytes: usize = spare.clone().map(|reader| reader.bytes).sum();
            if spare.count() <= READERS_MIN && spare_bytes <= 2 * READ_AHEAD_BYTES {
                break;
            }
            readers.remove(oldest);
        }
    }

    /// First visible offset whose record is at or after `time`; the high-watermark when there is
    /// none.
    pub(crate) async fn offset_at(self: &Rc<Self>, time: WallMs) -> Result<Offset, StorageError> {
        let (candidate, start, hwm) = {
            let state = self.state.borrow();
            let segment = state
                .segments
                .iter()
                .find(|s| s.totals.end > state.meta.start() && s.totals.last_time >= time);
            (segment.map(|s| s.id), state.meta.start(), state.hwm())
        };
        let Some(id) = candidate else {
            return Ok(hwm);
        };
        self.ensure_index(id, &|first| first.time_before < time)
            .await?;
        let mut next = self.locate_time(id, time).max(start);
        while next < hwm {
            let batch = self.read(next, 1024, READ_AHEAD_BYTES).await?;
            if let Some((offset, _)) = batch.records.iter().find(|(_, r)| r.get().time >= time) {
                return Ok(*offset);
            }
            next = batch.next;
        }
        Ok(hwm)
    }
}

fn skip_to(batch: &mut ReadBatch, offset: Offset) {
    if offset > batch.next {
        batch.skipped += offset.0 - batch.next.0;
        batch.next = offset;
    }
}
