//! Reads single records of a large frame without the rest of that frame.
//!
//! A frame has one checksum, so its first read takes all of it. That read notes a checksum for each
//! piece of the frame. Jobs that fall due or are retried out of order then cost one piece each.
//!
//! Invariants: pieces come only from verified frames, and live only in memory. A piece that does
//! not match its checksum is not used.

use super::cache::{BudgetGuard, REQUESTED_BYTES, limit_bytes};
use crate::disk::DiskFile;
use crate::format::batch::{Batch, StoredRecord};
use crate::format::crc;
use crate::format::frame::FrameHeader;
use crate::format::record::{Encoding, Records};
use crate::limits::{FRAME_HEADER_BYTES, PAGE_BYTES, PIECE_BYTES, PIECES_MAX};
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::OffsetRange;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Consecutive records of one frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece {
    pub(super) offsets: OffsetRange,
    /// The position of the frame's header in its segment.
    pub(super) frame_pos: u64,
    /// The position of the piece in the frame's payload.
    start: u32,
    len: u32,
    crc: u32,
    encoding: Encoding,
    stored: Option<WallMs>,
}

impl Piece {
    /// Divides a verified frame. A record that is larger than a piece becomes a piece of its own.
    pub(super) fn split(
        header: &FrameHeader,
        frame_pos: u64,
        payload: &[u8],
        stored: Option<WallMs>,
    ) -> Vec<Self> {
        let mut records = Records::new(payload, header.encoding(), header.record_count);
        let mut pieces = Vec::<Self>::new();
        let mut offset = header.base;
        let mut start = 0;
        while records.next().is_some() {
            let end = (payload.len() - records.rest_len()) as u32;
            match pieces.last_mut() {
                Some(last) if (end - last.start) as usize <= PIECE_BYTES => {
                    last.offsets.to = offset.plus(1);
                    last.len = end - last.start;
                }
                _ => pieces.push(Self {
                    offsets: OffsetRange::single_offset(offset),
                    frame_pos,
                    start,
                    len: end - start,
                    crc: 0,
                    encoding: header.encoding(),
                    stored,
                }),
            }
            offset = offset.plus(1);
            start = end;
        }

        for piece in &mut pieces {
            piece.crc = crc::of(&payload[piece.start as usize..][..piece.len as usize]);
        }
        pieces
    }

    /// Reads the piece's records, and tells the bytes read. After `None`, a read of the whole frame
    /// finds the cause.
    pub(super) async fn read(
        &self,
        file: &DiskFile,
    ) -> Option<(Vec<(Offset, StoredRecord)>, usize)> {
        let pos = self.frame_pos + FRAME_HEADER_BYTES as u64 + u64::from(self.start);
        let skip = (pos % PAGE_BYTES) as usize;
        let len = self.len as usize;
        let pages = (skip + len).next_multiple_of(PAGE_BYTES as usize);
        let read = file.read(pos - skip as u64, pages).await.ok()?;
        let bytes = read.get(skip..skip + len)?;
        if crc::of(bytes) != self.crc {
            return None;
        }
        let count = (self.offsets.to.0 - self.offsets.from.0) as u32;
        let batch = Arc::new(Batch::decode(bytes, self.encoding, count));
        let records = (0..count).map(|index| {
            let record = StoredRecord::new(&batch, index as usize)?;
            let record = record.with_store_time(self.stored.unwrap_or_default());
            Some((self.offsets.from.plus(index.into()), record))
        });
        Some((records.collect::<Option<_>>()?, read.len()))
    }
}

/// The pieces that one log knows.
#[derive(Debug, Default)]
pub(crate) struct Pieces {
    by_end: BTreeMap<Offset, Piece>,
    memory: BudgetGuard,
}

impl Pieces {
    pub(super) fn is_empty(&self) -> bool {
        self.by_end.is_empty()
    }

    pub(super) fn containing(&self, offset: Offset) -> Option<Piece> {
        let (_, piece) = self.by_end.range(offset.plus(1)..).next()?;
        (piece.offsets.from <= offset).then_some(*piece)
    }

    /// Remembers pieces, and forgets those below the `frontier`. Half of the executor's memory
    /// stays for read-ahead.
    pub(super) fn extend(&mut self, pieces: Vec<Piece>, frontier: Offset) {
        self.by_end = self.by_end.split_off(&frontier.plus(1));
        // A piece of one large record would exceed the largest request to the disk, and saves
        // little.
        let small = pieces
            .into_iter()
            .filter(|piece| piece.len as usize <= PIECE_BYTES);
        if self.by_end.len() < PIECES_MAX && REQUESTED_BYTES.get() < limit_bytes() as u64 / 2 {
            self.by_end
                .extend(small.map(|piece| (piece.offsets.to, piece)));
        }
        // The nodes of a tree are at least half full.
        let bytes = self.by_end.len() * 2 * size_of::<(Offset, Piece)>();
        self.memory = BudgetGuard::new(bytes as u64);
    }
}
