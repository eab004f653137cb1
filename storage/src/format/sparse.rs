//! The frames of a compacted segment, which hold only some records of the offsets that they cover.
//!
//! Invariants: the frames of a segment cover its offsets without a gap, so a missing frame is
//! damage as in any segment. A record keeps its offset, its bytes and its store time.

use super::batch::{Batch, STAMP_BYTES, StoredRecord};
use super::frame::FrameHeader;
use super::record::{put_varint, unzigzag, varint, zigzag};
use crate::format::crc;
use crate::limits::FRAME_ALIGN_BYTES;
use narad_core::ids::{Offset, WallMs};
use std::sync::Arc;

/// A sparse frame that is being filled.
#[derive(Debug, Default)]
pub(crate) struct SparseFrame {
    base: Offset,
    /// The offset after the last record.
    next: Offset,
    /// The store time of the last record.
    stored: WallMs,
    /// For each record, its offset and its store time, as differences.
    table: Vec<u8>,
    records: Batch,
}

impl SparseFrame {
    pub(crate) fn new(base: Offset) -> Self {
        Self {
            base,
            next: base,
            ..Self::default()
        }
    }

    pub(crate) const fn payload_bytes(&self) -> usize {
        self.table.len() + self.records.payload_len()
    }

    pub(crate) fn push(&mut self, offset: Offset, record: &StoredRecord) {
        assert!(offset >= self.next, "records are compacted in offset order");
        let stored = record.stored().unwrap_or_default();
        let mut entry = [0; 20];
        let at = put_varint(&mut entry, 0, offset.0 - self.next.0);
        let len = put_varint(&mut entry, at, zigzag(stored.0.wrapping_sub(self.stored.0)));
        self.table.extend_from_slice(&entry[..len]);
        self.records.push(record.get());
        self.next = offset.plus(1);
        self.stored = stored;
    }

    /// Appends the frame, which covers the offsets up to `end`, to `out`, and begins the next one
    /// there.
    pub(crate) fn finish(&mut self, end: Offset, seed: u32, out: &mut Vec<u8>) {
        assert!(
            self.base < end && self.next <= end,
            "a frame covers its records"
        );

        let Self {
            base,
            stored,
            table: mut payload,
            records,
            ..
        } = std::mem::replace(self, Self::new(end));
        // The payload is the table, then the records, then the due stamp.
        payload.extend_from_slice(records.payload());
        payload.extend(
            [records.last_due().0, stored.0]
                .map(u64::to_le_bytes)
                .as_flattened(),
        );

        let header = FrameHeader {
            payload_len: payload.len() as u32,
            payload_crc: crc::append(seed, &payload),
            record_count: records.len() as u32,
            base,
            durable_end: base,
            first_time: records.encoding().first_time,
            last_time: records.last_time(),
            origin: None,
            has_extras: records.encoding().has_extras,
            has_due_stamp: true,
            has_ids: records.has_ids(),
            sparse_end: Some(end),
        };

        out.extend_from_slice(&header.encode(seed));
        out.append(&mut payload);
        out.resize(out.len().next_multiple_of(FRAME_ALIGN_BYTES), 0);
    }
}

/// The records of a sparse frame with their offsets; `None` if the payload does not match the
/// header.
pub fn decode(header: &FrameHeader, payload: &[u8]) -> Option<Vec<(Offset, StoredRecord)>> {
    let mut rest = &payload[..payload.len().checked_sub(STAMP_BYTES)?];
    let mut next = header.base.0;
    let mut stored = 0u64;
    let mut table = Vec::new();
    for _ in 0..header.record_count {
        let offset = next
            .checked_add(varint(&mut rest)?)
            .filter(|at| *at < header.end().0)?;
        stored = stored.wrapping_add(unzigzag(varint(&mut rest)?));
        table.push((Offset(offset), WallMs(stored)));
        next = offset + 1;
    }

    let batch = Arc::new(Batch::decode(rest, header.encoding(), header.record_count));
    let entries = table.into_iter().enumerate();
    entries
        .map(|(index, (offset, stored))| {
            Some((
                offset,
                StoredRecord::new(&batch, index)?.with_store_time(stored),
            ))
        })
        .collect()
}
