//! The records that a fair topic has read for later turns.
//!
//! Turns scatter the reads over the log, and each one fetches and verifies far more than one small
//! job. So the log is read in aligned *windows*, and the records that still wait are kept. Reading
//! only forwards from each job would leave ever smaller gaps, which cost a read each.
//!
//! Invariants: this only saves reads, since a stored record never changes. Its memory is bounded,
//! and counts towards the share of the key indexes.

use super::Partition;
use crate::limits::{KEPT_RECORDS_MAX_BYTES, TURN_READ_BYTES, TURN_READ_RECORDS};
use narad_base::clock::mono_ms;
use narad_core::ids::Offset;
use narad_core::leases::{JobState, LeaseTable, OffsetRange};
use narad_storage::{ReadBatch, StorageError, StoredRecord};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// What a kept record costs beside its own batch.
const ENTRY_BYTES: u64 = 192;

/// The kept records of one partition.
#[derive(Default)]
pub(crate) struct KeptRecords {
    records: RefCell<BTreeMap<Offset, StoredRecord>>,
    bytes: Cell<u64>,
    /// The records of a window, going by the size of the last ones; 0 before the first read.
    window_records: Cell<u64>,
}

fn cost_bytes(record: &StoredRecord) -> u64 {
    record.retained_bytes() as u64 + ENTRY_BYTES
}

impl KeptRecords {
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.bytes.get()
    }

    fn keep(&self, offset: Offset, record: &StoredRecord) {
        if let Entry::Vacant(entry) = self.records.borrow_mut().entry(offset) {
            // Without a copy, the last record of a frame would keep the whole frame in memory.
            let copy = StoredRecord::from(record.to_record());
            self.bytes.update(|sum| sum + cost_bytes(&copy));
            entry.insert(copy);
        }
    }

    fn note_sizes(&self, batch: &ReadBatch) {
        let bytes: usize = batch.records.iter().map(|(_, record)| record.bytes()).sum();
        if let Some(mean_bytes) = bytes.checked_div(batch.records.len()) {
            // A power of two keeps the windows in place while the sizes vary a little.
            let fitting = (TURN_READ_BYTES / mean_bytes.max(1)).clamp(1, TURN_READ_RECORDS);
            self.window_records.set(fitting.next_power_of_two() as u64);
        }
    }

    fn take(&self, offset: Offset) -> Option<StoredRecord> {
        let record = self.records.borrow_mut().remove(&offset)?;
        self.bytes.update(|sum| sum - cost_bytes(&record));
        Some(record)
    }

    fn first_from(&self, from: Offset) -> Option<Offset> {
        let records = self.records.borrow();
        records.range(from..).next().map(|(offset, _)| *offset)
    }

    /// Takes the kept records with which a range begins, as a read would return them.
    fn take_front(&self, range: OffsetRange, max_bytes: usize) -> Option<ReadBatch> {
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

    /// Drops the first records while they are done, and all if the topic is no longer fair.
    pub(crate) fn drop_unwanted(&self, table: &LeaseTable) {
        while let Some(first) = self.first_from(Offset(0))
            && (!table.policy().takes_turns() || table.is_done(first))
        {
            self.take(first);
        }
    }
}

impl Partition {
    /// Reads the front of a reserved range of a fair topic.
    pub(crate) async fn read_for_turn(
        &self,
        range: OffsetRange,
        max_bytes: usize,
    ) -> Result<ReadBatch, StorageError> {
        let kept = &self.delivery.kept;
        if let Some(batch) = kept.take_front(range, max_bytes) {
            return Ok(batch);
        }

        if let Some(window) = self.window_around(range) {
            self.keep_window(window).await;
            if let Some(batch) = kept.take_front(range, max_bytes) {
                return Ok(batch);
            }
        }

        let next_kept = kept.first_from(range.from);
        let end = next_kept.map_or(range.to, |next| next.min(range.to));
        let count = usize::try_from(end.0 - range.from.0).unwrap_or(usize::MAX);
        let batch = self.read_for_delivery(range.from, count, max_bytes).await?;

        kept.note_sizes(&batch);
        Ok(batch)
    }

    /// The window in which a range begins, if it has other waiting records and there is room.
    fn window_around(&self, range: OffsetRange) -> Option<OffsetRange> {
        let kept = &self.delivery.kept;
        let window_records = kept.window_records.get();
        let range_records = range.to.0 - range.from.0;

        // The keys come first: records are kept only while the indexes are far from their limit.
        let has_room = kept.memory_bytes() < KEPT_RECORDS_MAX_BYTES && self.may_keep_records();
        if !has_room || range_records >= window_records {
            return None;
        }

        let from = Offset(range.from.0 - range.from.0 % window_records);
        let to = from.plus(window_records).min(self.log.hwm());
        let table = self.leases.borrow();
        let first = table.first_unleased_unfinished_range(OffsetRange { from, to }, mono_ms());

        let window = OffsetRange {
            from: first.from,
            to,
        };
        (table.unfinished_count_within(window) > range_records).then_some(window)
    }

    /// A failure is ignored here. The read of the reserved range meets it again, and reports it.
    async fn keep_window(&self, window: OffsetRange) {
        let count = (window.to.0 - window.from.0) as usize;
        let read = self.read_for_delivery(window.from, count, 4 * TURN_READ_BYTES);
        let Ok(batch) = read.await else {
            return;
        };

        let kept = &self.delivery.kept;
        kept.note_sizes(&batch);

        let table = self.leases.borrow();
        let now = mono_ms();
        for (offset, record) in &batch.records {
            let is_reserved_or_due = || {
                let single = OffsetRange::single_offset(*offset);
                let mut jobs = table.list_unfinished_jobs(single, false, now);
                jobs.any(|job| job.state == JobState::Waiting)
            };
            if table.is_fresh(*offset) || is_reserved_or_due() {
                kept.keep(*offset, record);
            }
        }
    }
}
