//! How the lines store their records: an entry for each offset, and queues of offsets.
//!
//! Invariants: no chunk is empty; the front of a queue is a record that waits in it.

use crate::ids::Offset;
use crate::leases::OffsetRange;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};

/// Entries lie in chunks of consecutive offsets, so that a backlog costs 10 bytes a record.
pub(super) const CHUNK_RECORDS: u64 = 32;
/// A chunk with its share of the tree.
const CHUNK_BYTES: u64 = size_of::<Chunk>() as u64 + 64;
/// A queue is swept once it has so many more ranges than twice its records.
const STALE_RANGES_MAX: usize = 16;

/// What an unfinished record is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::leases::order::fair) enum Stage {
    /// It waits in its line, and has no job in the table.
    Fresh,
    /// It waits in its line as a retry or a delayed job.
    Due,
    /// It is reserved or leased.
    Held,
    /// It has come back without a delay, and is about to join its line again.
    Returned,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LineId(pub(super) u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) line: LineId,
    pub(super) stage: Stage,
}

type Chunk = [Option<Entry>; CHUNK_RECORDS as usize];

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Entries(BTreeMap<u64, Box<Chunk>>);

impl Entries {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.0.len() as u64 * CHUNK_BYTES
    }

    pub(super) fn get(&self, offset: Offset) -> Option<Entry> {
        self.0.get(&(offset.0 / CHUNK_RECORDS))?[(offset.0 % CHUNK_RECORDS) as usize]
    }

    pub(super) fn set(&mut self, offset: Offset, entry: Option<Entry>) {
        let number = offset.0 / CHUNK_RECORDS;
        let chunk = self.0.entry(number).or_default();
        chunk[(offset.0 % CHUNK_RECORDS) as usize] = entry;

        if entry.is_none() && chunk.iter().all(Option::is_none) {
            self.0.remove(&number);
        }
    }

    pub(super) fn first_from(&self, from: Offset) -> Option<Offset> {
        let mut chunks = self.0.range(from.0 / CHUNK_RECORDS..);
        chunks.find_map(|(number, chunk)| {
            let first = number * CHUNK_RECORDS;
            let mut indexes = from.0.saturating_sub(first)..CHUNK_RECORDS;
            let index = indexes.find(|index| chunk[*index as usize].is_some())?;
            Some(Offset(first + index))
        })
    }

    pub(super) fn within(&self, range: OffsetRange) -> impl Iterator<Item = (Offset, Entry)> {
        let chunks = self.0.range(range.from.0 / CHUNK_RECORDS..);
        let slots = chunks.flat_map(|(number, chunk)| {
            let offsets = (number * CHUNK_RECORDS..).map(Offset);
            offsets.zip(chunk.iter())
        });

        let slots = slots.skip_while(move |(offset, _)| *offset < range.from);
        let slots = slots.take_while(move |(offset, _)| *offset < range.to);
        slots.filter_map(|(offset, entry)| Some((offset, (*entry)?)))
    }
}

/// The records of one line that wait in one stage, in the order of their arrival.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct OffsetQueue {
    ranges: VecDeque<OffsetRange>,
    pub(super) record_count: usize,
}

impl OffsetQueue {
    pub(super) fn range_count(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn first(&self) -> Option<Offset> {
        Some(self.ranges.front()?.from)
    }

    pub(super) fn push(&mut self, offset: Offset) {
        self.record_count += 1;
        match self.ranges.back_mut() {
            Some(last) if last.to == offset => last.to = offset.plus(1),
            _ => self.ranges.push_back(OffsetRange::single_offset(offset)),
        }
    }

    /// Whether a record is about among the first `count`, in a queue that is in offset order.
    pub(super) fn is_among_first(&self, offset: Offset, count: usize) -> bool {
        if self.record_count <= count {
            return true;
        }

        let index = self.ranges.partition_point(|range| range.to <= offset);
        let before_range = index * self.record_count / self.ranges.len();
        let within_range = offset.0.saturating_sub(self.ranges[index].from.0);
        before_range as u64 + within_range < count as u64
    }

    /// Notes that a record has left. `is_waiting` tells which ones have not.
    pub(super) fn note_departure(&mut self, is_waiting: impl Fn(Offset) -> bool) {
        self.record_count -= 1;

        while let Some(front) = self.ranges.front_mut()
            && !is_waiting(front.from)
        {
            front.from = front.from.plus(1);
            if front.from == front.to {
                self.ranges.pop_front();
            }
        }

        if self.ranges.len() > 2 * self.record_count + STALE_RANGES_MAX {
            let is_in_use =
                |range: &OffsetRange| (range.from.0..range.to.0).map(Offset).any(&is_waiting);
            self.ranges.retain(is_in_use);
        }
        if self.ranges.capacity() > 4 * self.ranges.len() + 4 {
            self.ranges.shrink_to(2 * self.ranges.len());
        }
    }
}
