//! The records that were read for later deliveries. `scattered_reads` decides which those are.
//!
//! Invariants: this only saves reads, since a stored record never changes. All memory that the
//! records keep alive is counted, towards the share of the key indexes.

use narad_core::ids::Offset;
use narad_core::leases::{LeaseTable, OffsetRange};
use narad_storage::{Batch, ReadBatch, StoredRecord};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

/// A record's place in its window. It is empty once the record is taken.
type Slot = (Offset, Option<StoredRecord>);

/// What a copied record costs beside its content: its slot, its batch and two allocations.
pub(super) const COPY_OVERHEAD_BYTES: u64 = (size_of::<Slot>() + size_of::<Batch>() + 64) as u64;
/// A window with its share of the tree.
const WINDOW_BYTES: u64 = 2 * size_of::<(Offset, Window)>() as u64;

/// The records that are kept of one read.
struct Window {
    /// In offset order. The first one is never empty.
    slots: VecDeque<Slot>,
    /// Whether each record has memory of its own, which is freed when it is taken.
    has_copies: bool,
    bytes: u64,
    /// It was read, or has given a record, since the last look for idle windows.
    is_in_use: bool,
}

fn copy_bytes(record: &StoredRecord) -> u64 {
    record.bytes() as u64 + COPY_OVERHEAD_BYTES - size_of::<Slot>() as u64
}

impl Window {
    /// A record keeps its whole frame in memory, until the last one of that frame is taken. So the
    /// records are copied, unless they are most of their frames and memory `is_ample`, or are so
    /// small that copies take twice as much.
    fn new(records: Vec<(Offset, StoredRecord)>, is_ample: bool) -> Self {
        let frames = records.chunk_by(|(_, one), (_, next)| one.shares_memory_with(next));
        let frame_bytes: u64 = frames.map(|frame| frame[0].1.retained_bytes() as u64).sum();
        let copied_bytes: u64 = records.iter().map(|(_, record)| copy_bytes(record)).sum();
        let has_copies = match is_ample {
            true => 4 * copied_bytes < 3 * frame_bytes,
            false => copied_bytes < 2 * frame_bytes,
        };

        let keep = |(offset, record): (Offset, StoredRecord)| match has_copies {
            true => (offset, Some(record.detached())),
            false => (offset, Some(record)),
        };
        let mut slots = VecDeque::from_iter(records.into_iter().map(keep));
        slots.shrink_to_fit();

        let slot_bytes = (slots.len() * size_of::<Slot>()) as u64;
        let record_bytes = if has_copies {
            copied_bytes
        } else {
            frame_bytes
        };
        Self {
            slots,
            has_copies,
            bytes: WINDOW_BYTES + slot_bytes + record_bytes,
            is_in_use: true,
        }
    }

    fn index_of(&self, offset: Offset) -> Option<usize> {
        // A window without gaps needs no search, each step of which would miss the cache.
        let guess = offset.0.checked_sub(self.slots.front()?.0.0)? as usize;
        let found = match self.slots.get(guess) {
            Some((at, _)) if *at == offset => Ok(guess),
            _ => self.slots.binary_search_by_key(&offset, |(at, _)| *at),
        };
        found.ok().filter(|index| self.slots[*index].1.is_some())
    }

    fn take(&mut self, offset: Offset) -> Option<StoredRecord> {
        let index = self.index_of(offset)?;
        let record = self.slots[index].1.take()?;
        self.is_in_use = true;

        while self.slots.front().is_some_and(|(_, left)| left.is_none()) {
            self.slots.pop_front();
        }
        if self.slots.is_empty() {
            self.bytes = 0;
        } else if self.has_copies {
            self.bytes -= copy_bytes(&record);
        }
        Some(record)
    }
}

/// The kept records of one partition.
#[derive(Default)]
pub(crate) struct KeptRecords {
    /// By the offset at which their read began. They do not overlap.
    windows: RefCell<BTreeMap<Offset, Window>>,
    bytes: Cell<u64>,
}

impl KeptRecords {
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.bytes.get()
    }

    pub(super) fn contains(&self, offset: Offset) -> bool {
        let windows = self.windows.borrow();
        let window = windows.range(..=offset).next_back();
        window.is_some_and(|(_, window)| window.index_of(offset).is_some())
    }

    /// Keeps these records of a range that was read, in place of those that were kept of it.
    pub(super) fn replace(
        &self,
        read: OffsetRange,
        records: Vec<(Offset, StoredRecord)>,
        is_memory_ample: bool,
    ) {
        let mut windows = self.windows.borrow_mut();

        let reaches_in =
            |window: &Window| window.slots.back().is_some_and(|(at, _)| *at >= read.from);
        while let Some((&from, window)) = windows.range(..read.to).next_back()
            && reaches_in(window)
        {
            self.bytes.update(|sum| sum - window.bytes);
            windows.remove(&from);
        }

        if !records.is_empty() {
            let window = Window::new(records, is_memory_ample);
            self.bytes.update(|sum| sum + window.bytes);

            let replaced = windows.insert(read.from, window);
            assert!(replaced.is_none(), "overlapping windows are gone");
        }
    }

    fn take(&self, offset: Offset) -> Option<StoredRecord> {
        let mut windows = self.windows.borrow_mut();
        let (&from, window) = windows.range_mut(..=offset).next_back()?;

        let bytes_before = window.bytes;
        let record = window.take(offset)?;
        self.bytes.update(|sum| sum - (bytes_before - window.bytes));

        if window.slots.is_empty() {
            windows.remove(&from);
        }
        Some(record)
    }

    /// Takes the kept records with which a range begins, as a read would return them.
    pub(crate) fn take_front(&self, range: OffsetRange, max_bytes: usize) -> Option<ReadBatch> {
        if self.bytes.get() == 0 {
            return None;
        }

        let mut batch = ReadBatch::default();
        let mut bytes = 0;

        batch.next = range.from;
        while batch.next < range.to
            && bytes < max_bytes
            && let Some(record) = self.take(batch.next)
        {
            bytes += record.bytes();
            batch.records.push((batch.next, record));
            batch.next = batch.next.plus(1);
        }
        (!batch.records.is_empty()).then_some(batch)
    }

    /// Drops the records of a short range.
    pub(super) fn drop_range(&self, range: OffsetRange) {
        if self.bytes.get() > 0 {
            (range.from.0..range.to.0).for_each(|offset| drop(self.take(Offset(offset))));
        }
    }

    fn first_offset(&self) -> Option<Offset> {
        let windows = self.windows.borrow();
        let (_, window) = windows.first_key_value()?;
        window.slots.front().map(|(offset, _)| *offset)
    }

    /// Drops the windows that have not been used since the last call.
    pub(super) fn drop_idle(&self) {
        let mut windows = self.windows.borrow_mut();
        windows.retain(|_, window| std::mem::take(&mut window.is_in_use));
        self.bytes
            .set(windows.values().map(|window| window.bytes).sum());
    }

    /// Drops the first records while they are done.
    pub(crate) fn drop_unwanted(&self, table: &LeaseTable) {
        while let Some(first) = self.first_offset()
            && table.is_done(first)
        {
            let taken = self.take(first);
            assert!(taken.is_some(), "a window begins with a record");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_storage::Record;
    use std::sync::Arc;

    const FRAME: OffsetRange = OffsetRange {
        from: Offset(100),
        to: Offset(200),
    };

    /// Keeps every `step`th record of a frame with 100 kB.
    fn keep(kept: &KeptRecords, step: usize) {
        let record = Record {
            value: vec![7; 1_000],
            ..Record::default()
        };
        let frame = Arc::new(Batch::from_iter([record.as_ref(); 100]));

        let stored = |index| StoredRecord::new(&frame, index).unwrap();
        let indexes = (0..100).step_by(step);
        let records = indexes.map(|index| (FRAME.from.plus(index as u64), stored(index)));
        kept.replace(FRAME, records.collect(), true);
    }

    #[test]
    fn a_frame_that_is_kept_whole_counts_until_its_last_record_is_taken() {
        let kept = KeptRecords::default();
        keep(&kept, 1);

        assert_eq!(kept.take_front(FRAME, 99_000).unwrap().next, Offset(199));
        assert!(kept.memory_bytes() > 100_000);

        kept.drop_range(FRAME);
        assert_eq!(kept.memory_bytes(), 0);
    }

    #[test]
    fn a_few_records_do_not_keep_their_frame() {
        let kept = KeptRecords::default();
        keep(&kept, 10);

        assert!(kept.memory_bytes() < 15_000);
        assert!(kept.take(Offset(150)).unwrap().retained_bytes() < 1_500);
    }

    #[test]
    fn records_go_once_none_of_their_read_has_left_for_a_whole_interval() {
        let kept = KeptRecords::default();
        keep(&kept, 10);
        kept.drop_idle();
        kept.take(Offset(100));

        kept.drop_idle();
        assert!(kept.contains(Offset(110)));

        kept.drop_idle();
        assert_eq!(kept.memory_bytes(), 0);
    }

    #[test]
    fn a_second_read_takes_the_place_of_the_first() {
        let kept = KeptRecords::default();
        keep(&kept, 1);
        keep(&kept, 10);

        assert!(kept.contains(Offset(110)) && !kept.contains(Offset(111)));
        kept.drop_range(FRAME);
        assert_eq!(kept.memory_bytes(), 0);
    }
}
