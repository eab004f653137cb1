//! What a read has told about the sizes of a segment's unfinished records.
//!
//! Sizes are kept for short parts of the segment. A finished record makes only its own part
//! uncertain, so only that part is ever read again.
//!
//! Invariants: the parts are in offset order and do not overlap; the true size lies between the two
//! bounds.

use crate::ids::Offset;
use crate::leases::OffsetRange;
use alloc::vec::Vec;

/// The most bytes in a part of several records. It is what one finished record can cost in reads.
const PART_BYTES: u64 = 256 << 10;

#[derive(Clone, Copy, Debug)]
struct Part {
    offsets: OffsetRange,
    /// The records that were unfinished at the read.
    records: u64,
    /// The space that those records would take in a compacted segment.
    bytes: u64,
    largest_bytes: u64,
    /// How many of those records have finished since.
    finished: u64,
}

impl Part {
    const fn is_uncertain(&self) -> bool {
        0 < self.finished && self.finished < self.records
    }

    fn least_bytes(&self) -> u64 {
        self.bytes
            .saturating_sub(self.finished * self.largest_bytes)
    }

    fn most_bytes(&self) -> u64 {
        self.bytes
            .min((self.records - self.finished) * self.largest_bytes)
    }
}

/// The sizes of unfinished records, which only a read can tell.
#[derive(Clone, Debug, Default)]
pub struct UnfinishedRecordSizes {
    parts: Vec<Part>,
    /// The sum of the parts' lower bounds.
    least_bytes: u64,
    /// The segment's unfinished records when the parts were last counted.
    counted: Option<u64>,
}

impl UnfinishedRecordSizes {
    /// Adds a record that follows all others.
    pub fn push(&mut self, offset: Offset, bytes: u64) {
        self.least_bytes += bytes;
        match self.parts.last_mut() {
            Some(last) if last.bytes + bytes <= PART_BYTES => {
                last.offsets.to = offset.plus(1);
                last.records += 1;
                last.bytes += bytes;
                last.largest_bytes = last.largest_bytes.max(bytes);
            }
            _ => self.parts.push(Part {
                offsets: OffsetRange::single_offset(offset),
                records: 1,
                bytes,
                largest_bytes: bytes,
                finished: 0,
            }),
        }
    }

    /// An upper bound on the space that the unfinished records would take in a compacted segment.
    pub fn most_bytes(&self) -> u64 {
        self.parts.iter().map(Part::most_bytes).sum()
    }

    pub(super) const fn least_bytes(&self) -> u64 {
        self.least_bytes
    }

    /// The parts of which some records have finished since the read, and others have not.
    pub(super) fn uncertain_ranges(&self) -> Vec<OffsetRange> {
        let uncertain = self.parts.iter().filter(|part| part.is_uncertain());
        uncertain.map(|part| part.offsets).collect()
    }

    /// Takes what a new read of these offsets has found.
    pub(super) fn replace(&mut self, offsets: OffsetRange, read: Self) {
        let [from, to] = [offsets.from, offsets.to]
            .map(|at| self.parts.partition_point(|part| part.offsets.from < at));
        let old = self.parts.splice(from..to, read.parts);
        self.least_bytes -= old.map(|part| part.least_bytes()).sum::<u64>();
        self.least_bytes += read.least_bytes;
        self.counted = None;
    }

    /// Counts each part's unfinished records, unless the segment still has as many as at the last
    /// count.
    pub(super) fn recount(&mut self, unfinished: u64, count: impl Fn(OffsetRange) -> u64) {
        if self.counted.replace(unfinished) == Some(unfinished) {
            return;
        }
        self.parts.retain_mut(|part| {
            part.finished = part.records.saturating_sub(count(part.offsets));
            part.finished < part.records
        });
        self.least_bytes = self.parts.iter().map(Part::least_bytes).sum();
    }
}
