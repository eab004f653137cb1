//! Reads whole frames around a record, for a reader that jumps through the log.
//!
//! A frame is verified as a whole, so a read that begins or ends inside one pays for records that
//! it does not return. A *span* runs from one point of the sparse index to the next, and so cuts no
//! frame. Its read requests nothing beyond it, and leaves no read-ahead behind.
//!
//! Invariants: only verified records below the high-watermark are returned. Damage is neither
//! counted nor reported: a caller that misses a record makes an ordinary read.

use super::Store;
use super::read_ahead::ReadAhead;
use crate::error::StorageError;
use crate::format::batch::StoredRecord;
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;
use std::rc::Rc;

/// Consecutive frames of one segment.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    offsets: OffsetRange,
    segment: SegmentId,
    start_pos: u64,
    end_pos: u64,
}

impl Span {
    /// The offsets of its records.
    pub const fn offsets(&self) -> OffsetRange {
        self.offsets
    }

    /// Its size on the disk.
    pub const fn bytes(&self) -> u64 {
        self.end_pos.saturating_sub(self.start_pos)
    }
}

impl Store {
    /// See [`crate::Log::span_around`].
    pub(crate) async fn span_around(self: &Rc<Self>, offset: Offset) -> Option<Span> {
        let id = {
            let state = self.state.borrow();
            if offset >= state.hwm() || state.cache.from(offset).is_some() {
                return None;
            }

            let segments = &state.segments;
            let index = segments.partition_point(|segment| segment.totals.end <= offset);
            segments.get(index)?.id
        };
        let indexed = self.ensure_index(id, &|first| first.base <= offset).await;
        indexed.ok()?;

        let state = self.state.borrow();
        let segment = state.segment(id)?;
        let after = segment.index.partition_point(|point| point.base <= offset);
        let first = segment.index[..after].last()?;
        let next = segment.index.get(after);

        let end = next.map_or(segment.totals.end, |next| next.base);
        Some(Span {
            offsets: OffsetRange {
                from: first.base,
                to: end.min(state.hwm()),
            },
            segment: id,
            start_pos: first.pos,
            end_pos: next.map_or(segment.totals.len, |next| next.pos),
        })
    }

    /// See [`crate::Log::read_span`].
    pub(crate) async fn read_span(
        &self,
        span: Span,
    ) -> Result<Vec<(Offset, StoredRecord)>, StorageError> {
        let id = span.segment;
        let OffsetRange { from, to } = span.offsets;
        let Some(file) = self.readable_segment_file(id).await? else {
            return Ok(Vec::new());
        };

        let max_chunk_bytes = self.options.io_chunk_bytes as u64;
        let skip_bad_blocks = false;
        let mut reader = ReadAhead::new(id, self.ident(id).seed(), from, span.start_pos);
        while reader.pos < span.end_pos && reader.next < to {
            let advance = reader.advance(&file, span.end_pos, to, max_chunk_bytes, skip_bad_blocks);
            let read_bytes = advance.await?;

            let work = &mut self.state.borrow_mut().work;
            work.reads += 1;
            work.read_bytes += read_bytes as u64;
        }
        Ok(reader.records.into())
    }
}
