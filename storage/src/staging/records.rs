//! Shows the records of a copy to a visitor while their bytes are still in memory.
//!
//! The new owner needs the dedup ids and the keys of the copied records. Reading them back would
//! take as long as the copy did.
//!
//! Invariants: a visitor sees only whole frames, from chunks that were verified and accepted. It
//! may miss frames, such as those staged before a restart, and sees a frame again if that is copied
//! again. A frame that it does not want is neither copied nor decoded.

use crate::format::frame::FrameHeader;
use crate::format::record::{RecordRef, Records};
use crate::format::sparse;
use crate::limits::FRAME_HEADER_BYTES;
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;

/// What [`Staging::write_visiting`](super::Staging::write_visiting) shows the staged records to.
pub trait RecordVisitor {
    /// Whether to decode a frame, given whether any of its records has a dedup id.
    fn wants_frame(&self, has_ids: bool) -> bool;

    /// Takes one record of a wanted frame, and when it was stored. That time may be missing unless
    /// the record has a due time.
    fn visit(&mut self, offset: Offset, record: RecordRef<'_>, stored: Option<WallMs>);

    /// Takes the offsets of a frame that was not wanted, or whose records were all visited.
    fn pass(&mut self, offsets: OffsetRange);
}

/// A verified chunk of a segment.
pub(super) struct VerifiedChunk<'a> {
    pub(super) segment: SegmentId,
    pub(super) at: u64,
    pub(super) bytes: &'a [u8],
    /// The intact frames that end in this chunk, each with its position.
    pub(super) frames: &'a [(u64, FrameHeader)],
    /// The frame that goes on in the next chunk.
    pub(super) open_frame: Option<(u64, FrameHeader)>,
}

impl VerifiedChunk<'_> {
    /// The part of a frame's payload that lies in this chunk.
    fn payload_part(&self, frame_at: u64, header: &FrameHeader) -> &[u8] {
        let start = frame_at + FRAME_HEADER_BYTES as u64;
        let end = start + u64::from(header.payload_len);
        let index_of = |pos: u64| pos.saturating_sub(self.at).min(self.bytes.len() as u64) as usize;
        &self.bytes[index_of(start)..index_of(end)]
    }
}

/// Joins the parts of a frame that arrive in several chunks.
#[derive(Debug, Default)]
pub(super) struct FrameAssembler {
    /// The segment and the position at which the next chunk has to begin for `payload` to count.
    expected: Option<(SegmentId, u64)>,
    /// The payload so far of the frame inside which the last chunk ended.
    payload: Vec<u8>,
}

impl FrameAssembler {
    /// Forgets the incomplete frame, because the bytes of a segment were dropped.
    pub(super) fn reset(&mut self) {
        self.expected = None;
    }

    /// Shows the visitor the frames that end in this chunk.
    pub(super) fn visit(&mut self, chunk: &VerifiedChunk<'_>, visitor: &mut dyn RecordVisitor) {
        if self.expected != Some((chunk.segment, chunk.at)) {
            self.payload.clear();
        }
        self.expected = Some((chunk.segment, chunk.at + chunk.bytes.len() as u64));

        for (frame_at, header) in chunk.frames {
            let offsets = OffsetRange {
                from: header.base,
                to: header.end(),
            };

            if !visitor.wants_frame(header.has_ids)
                || visit_records(header, self.assemble(chunk, *frame_at, header), visitor)
            {
                visitor.pass(offsets);
            }
        }

        match chunk.open_frame {
            Some((frame_at, header)) if visitor.wants_frame(header.has_ids) => {
                if frame_at + FRAME_HEADER_BYTES as u64 >= chunk.at {
                    self.payload.clear();
                }
                let part = chunk.payload_part(frame_at, &header);
                self.payload.extend_from_slice(part);
            }
            Some(_) | None => self.payload.clear(),
        }
    }

    /// The payload of a frame that ends in this chunk. It is too short if its beginning was missed.
    fn assemble<'a>(
        &'a mut self,
        chunk: &'a VerifiedChunk<'_>,
        frame_at: u64,
        header: &FrameHeader,
    ) -> &'a [u8] {
        let part = chunk.payload_part(frame_at, header);
        if part.len() == header.payload_len as usize {
            return part;
        }

        self.payload.extend_from_slice(part);
        &self.payload
    }
}

/// Returns whether the payload was whole, so that every record was visited.
fn visit_records(header: &FrameHeader, payload: &[u8], visitor: &mut dyn RecordVisitor) -> bool {
    if payload.len() != header.payload_len as usize {
        return false;
    }

    if header.sparse_end.is_none() {
        let stamp = payload.last_chunk().filter(|_| header.has_due_stamp);
        let stored = stamp.map(|stamp| WallMs(u64::from_le_bytes(*stamp)));

        let records = Records::new(payload, header.encoding(), header.record_count);
        for (index, record) in (0..).zip(records) {
            visitor.visit(header.base.plus(index), record, stored);
        }
        return true;
    }

    let Some(records) = sparse::decode(header, payload) else {
        return false;
    };
    for (offset, record) in &records {
        visitor.visit(*offset, record.get(), record.stored());
    }
    true
}
