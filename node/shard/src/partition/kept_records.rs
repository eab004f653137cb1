//! The records that a fair topic has read for later turns.
//!
//! Turns scatter the reads over the log, and each one fetches and verifies far more than one small
//! job. So a read takes some following records too, and keeps those that still wait.
//!
//! Invariants: this only saves reads, since a stored record never changes. Its memory is bounded,
//! and counts towards the share of the key indexes.

use super::Partition;
use crate::limits::{
    KEPT_RECORDS_MAX_BYTES, KEY_INDEX_MEMORY_PERCENT, TURN_READ_BYTES, TURN_READ_RECORDS,
};
use narad_core::ids::Offset;
use narad_core::leases::{LeaseTable, OffsetRange};
use narad_storage::{ReadBatch, StorageError, StoredRecord};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// What a kept record costs beside its own batch.
const ENTRY_BYTES: u64 = 192;

/// The kept records of one partition.
#[derive(Default)]
pub(crate) struct KeptRecords {
    records: RefCell<BTreeMap<Offset, StoredRecord>>,
    bytes: Cell<u64>,
    /// How many records of the last read's size are worth adding to a read.
    spare_count: Cell<usize>,
}

fn cost_bytes(record: &StoredRecord) -> u64 {
    record.retained_bytes() as u64 + ENTRY_BYTES
}

impl KeptRecords {
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.bytes.get()
    }

    fn keep(&self, offset: Offset, record: &StoredRecord) {
        // Without a copy, the last record of a frame would keep the whole frame in memory.
        let copy = StoredRecord::from(record.to_record());
        self.bytes.update(|sum| sum + cost_bytes(&copy));

        let former = self.records.borrow_mut().insert(offset, copy);
        debug_assert!(former.is_none(), "a read ends before the next kept record");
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

        // The keys come first: records are kept only while the indexes are far from their limit.
        let has_room = kept.memory_bytes() < KEPT_RECORDS_MAX_BYTES
            && self.has_index_memory(KEY_INDEX_MEMORY_PERCENT * 3 / 4);
        let spare_count = if has_room { kept.spare_count.get() } else { 0 };
        let end = range.to.plus(spare_count as u64);
        let end = kept
            .first_from(range.from)
            .map_or(end, |next| next.min(end));

        let count = usize::try_from(end.0 - range.from.0).unwrap_or(usize::MAX);
        let mut batch = self.read_for_delivery(range.from, count, max_bytes).await?;

        let read_bytes: usize = batch.records.iter().map(|(_, record)| record.bytes()).sum();
        let mean_bytes = read_bytes / batch.records.len().max(1);
        let fitting = TURN_READ_BYTES / mean_bytes.max(1);
        kept.spare_count.set(fitting.min(TURN_READ_RECORDS));

        let reserved_count = batch.records.partition_point(|(at, _)| *at < range.to);
        let table = self.leases.borrow();
        for (offset, record) in batch.records.drain(reserved_count..) {
            if offset < end && table.is_fresh(offset) {
                kept.keep(offset, &record);
            }
        }

        batch.next = batch.next.min(range.to);
        Ok(batch)
    }
}
