//! The frame: the write unit of a segment, several records after one header.
//!
//! Invariants: the header has its own CRC, so its length can be trusted even when the payload is
//! damaged. Both CRCs are seeded with the segment's identity.

use super::record::Encoding;
use crate::format::crc;
use crate::limits::{
    FRAME_ALIGN_BYTES, FRAME_HEADER_BYTES, MAX_FRAME_PAYLOAD_BYTES, MAX_FRAME_RECORDS, MAX_OFFSET,
};
use narad_core::ids::{Offset, Origin, WalId, WalSeq, WallMs};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes};

/// First four bytes of a frame.
pub const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"NRF1");

const FLAG_ORIGIN: u16 = 1;
const FLAG_EXTRAS: u16 = 2;
const FLAG_DUE_STAMP: u16 = 4;
const FLAG_IDS: u16 = 8;
const FLAG_SPARSE: u16 = 16;
const KNOWN_FLAGS: u16 = FLAG_ORIGIN | FLAG_EXTRAS | FLAG_DUE_STAMP | FLAG_IDS | FLAG_SPARSE;

/// The header as it lies on the disk.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct StoredHeader {
    magic: U32,
    crc: U32,
    payload_len: U32,
    payload_crc: U32,
    record_count: U32,
    flags: U16,
    reserved: U16,
    base: U64,
    durable_end: U64,
    first_time: U64,
    last_time: U64,
    /// The end of a sparse frame takes the place of the origin; a frame never has both.
    wal_or_sparse_end: U64,
    wal_seq: U64,
}

impl StoredHeader {
    /// The header with which `bytes` begin, if it is intact and belongs to the segment with this
    /// seed.
    fn read_intact(bytes: &[u8], seed: u32) -> Option<Self> {
        let (header, _) = Self::read_from_prefix(bytes).ok()?;
        let is_intact = header.magic == FRAME_MAGIC && header.crc == header.expected_crc(seed);
        is_intact.then_some(header)
    }

    fn expected_crc(&self, seed: u32) -> u32 {
        let covered = &self.as_bytes()[core::mem::offset_of!(Self, payload_len)..];
        crc::append(seed, covered)
    }

    const fn has_unknown_flags(&self) -> bool {
        self.flags.get() & !KNOWN_FLAGS != 0
    }
}

/// Header of a frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameHeader {
    /// Length of the payload, in bytes.
    pub payload_len: u32,
    /// CRC32C of the payload, seeded with the segment's identity.
    pub payload_crc: u32,
    /// Records in the payload, at least one unless the frame is sparse.
    pub record_count: u32,
    /// Offset of the first record.
    pub base: Offset,
    /// First offset that was not known to be durable when this frame was written.
    pub durable_end: Offset,
    /// Time of the first record.
    pub first_time: WallMs,
    /// Latest time of any record in the frame.
    pub last_time: WallMs,
    /// The WAL and sequence of a dispatched batch.
    pub origin: Option<Origin>,
    /// The records may have extras.
    pub has_extras: bool,
    /// The payload ends with the latest due time of its records, and the store time.
    pub has_due_stamp: bool,
    /// A record has a dedup id.
    pub has_ids: bool,
    /// In a [sparse](super::sparse) frame, the offset after the last one that it covers.
    pub sparse_end: Option<Offset>,
}

impl FrameHeader {
    /// How the payload is encoded.
    pub const fn encoding(&self) -> Encoding {
        Encoding {
            first_time: self.first_time,
            has_extras: self.has_extras,
        }
    }

    /// Offset after the last record.
    pub const fn end(&self) -> Offset {
        match self.sparse_end {
            Some(end) => end,
            None => Offset(self.base.0 + self.record_count as u64),
        }
    }

    /// Bytes that the frame takes in the file, with its padding to the frame alignment.
    pub const fn total_len(&self) -> u64 {
        frame_len(self.payload_len as usize) as u64
    }

    /// The header's bytes.
    pub fn encode(&self, seed: u32) -> [u8; FRAME_HEADER_BYTES] {
        let flags = u16::from(self.origin.is_some()) * FLAG_ORIGIN
            + u16::from(self.has_extras) * FLAG_EXTRAS
            + u16::from(self.has_due_stamp) * FLAG_DUE_STAMP
            + u16::from(self.has_ids) * FLAG_IDS
            + u16::from(self.sparse_end.is_some()) * FLAG_SPARSE;
        let (wal_or_sparse_end, wal_seq) = match (self.sparse_end, self.origin) {
            (Some(end), _) => (end.0, 0),
            (None, Some(origin)) => (origin.wal.0, origin.seq.0),
            (None, None) => (0, 0),
        };

        let mut stored = StoredHeader {
            magic: FRAME_MAGIC.into(),
            crc: U32::ZERO,
            payload_len: self.payload_len.into(),
            payload_crc: self.payload_crc.into(),
            record_count: self.record_count.into(),
            flags: flags.into(),
            reserved: U16::ZERO,
            base: self.base.0.into(),
            durable_end: self.durable_end.0.into(),
            first_time: self.first_time.0.into(),
            last_time: self.last_time.0.into(),
            wal_or_sparse_end: wal_or_sparse_end.into(),
            wal_seq: wal_seq.into(),
        };
        stored.crc = stored.expected_crc(seed).into();

        zerocopy::transmute!(stored)
    }

    /// Whether a header is intact, and has a flag of a later release.
    pub(crate) fn is_newer(bytes: &[u8], seed: u32) -> bool {
        StoredHeader::read_intact(bytes, seed).is_some_and(|stored| stored.has_unknown_flags())
    }

    /// Reads a header; `None` unless it is intact, belongs to the segment with this seed, and has
    /// only known flags.
    pub fn decode(bytes: &[u8], seed: u32) -> Option<Self> {
        let stored = StoredHeader::read_intact(bytes, seed)?;
        if stored.has_unknown_flags() {
            return None;
        }

        let flags = stored.flags.get();
        let header = Self {
            payload_len: stored.payload_len.get(),
            payload_crc: stored.payload_crc.get(),
            record_count: stored.record_count.get(),
            base: Offset(stored.base.get()),
            durable_end: Offset(stored.durable_end.get()),
            first_time: WallMs(stored.first_time.get()),
            last_time: WallMs(stored.last_time.get()),
            has_extras: flags & FLAG_EXTRAS != 0,
            has_ids: flags & FLAG_IDS != 0,
            sparse_end: (flags & FLAG_SPARSE != 0).then(|| Offset(stored.wal_or_sparse_end.get())),
            has_due_stamp: flags & FLAG_DUE_STAMP != 0,
            origin: (flags & FLAG_ORIGIN != 0).then(|| Origin {
                wal: WalId(stored.wal_or_sparse_end.get()),
                seq: WalSeq(stored.wal_seq.get()),
            }),
        };

        let covers_its_records = header.sparse_end.map_or(header.record_count > 0, |end| {
            let min_end = header
                .base
                .0
                .saturating_add(header.record_count.max(1).into());
            header.origin.is_none() && (min_end..=MAX_OFFSET).contains(&end.0)
        });
        let is_plausible = covers_its_records
            && header.record_count as usize <= MAX_FRAME_RECORDS
            && header.payload_len as usize <= MAX_FRAME_PAYLOAD_BYTES
            && header.base.0 <= MAX_OFFSET
            && header.durable_end <= header.base;
        is_plausible.then_some(header)
    }
}

/// Bytes that a frame with this payload takes in the file.
pub const fn frame_len(payload_len: usize) -> usize {
    (FRAME_HEADER_BYTES + payload_len).next_multiple_of(FRAME_ALIGN_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_bound_to_its_segment_and_no_flipped_bit_passes() {
        let header = FrameHeader {
            payload_len: 10,
            payload_crc: 77,
            record_count: 2,
            base: Offset(50),
            durable_end: Offset(48),
            first_time: WallMs(1),
            last_time: WallMs(2),
            has_extras: true,
            has_due_stamp: false,
            has_ids: true,
            sparse_end: None,
            origin: Some(Origin {
                wal: WalId(3),
                seq: WalSeq(4),
            }),
        };

        let bytes = header.encode(9);
        assert_eq!(FrameHeader::decode(&bytes, 9), Some(header));
        assert_eq!(FrameHeader::decode(&bytes, 10), None);

        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(FrameHeader::decode(&bad, 9), None, "bit {bit}");
        }
    }
}
