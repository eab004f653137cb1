//! What a lease table takes of [its node's memory](crate::budget), and how far its index may grow.
//!
//! Invariants: an index that holds nothing can always take a key for a consumer; an ordered topic's
//! index can always take the keys of its delayed jobs.

use super::LeaseTable;
use super::lines::KeyLines;
use super::rate::TokenBucket;
use crate::budget::{
    FEW_KEYS, IndexRoom, MEMORY_PER_GAP_BYTES, MEMORY_PER_LEASE_BYTES,
    MEMORY_PER_ORDERED_KEY_BYTES, MEMORY_PER_REPLACING_KEY_BYTES, MEMORY_PER_RETRY_BYTES,
    MEMORY_PER_VERSION_BYTES, TableAllowance, TableMemory,
};
use crate::defaults::{NACK_REASON_MAX_BYTES, WAITING_RECORDS_MAX};

/// The most records that are read at a time to learn their keys: a millisecond or two of work.
const KEY_BATCH_RECORDS: usize = 1_024;

impl LeaseTable {
    /// About how much memory the table takes.
    pub fn memory_bytes(&self) -> u64 {
        self.job_bytes() + self.key_index_bytes()
    }

    /// What the node has to charge for the table.
    pub fn memory(&self) -> TableMemory {
        let delayed_count = self.delayed_job_count();
        let order_bytes = delayed_count * MEMORY_PER_ORDERED_KEY_BYTES;

        TableMemory {
            job_bytes: self.job_bytes(),
            index_bytes: self.key_index_bytes(),
            gap_bytes: self.gap_count() as u64 * MEMORY_PER_GAP_BYTES,
            reads_ahead: self.policy.indexes_whole_log(),
            waiting_key_bytes: self.waiting_key_bytes(),
            delayed_key_bytes: delayed_count * self.waiting_job_key_bytes(),
            indispensable_bytes: self.keys.memory_bytes().min(order_bytes),
            is_arriving: false,
        }
    }

    /// Sets what the node has memory for. Without any, the table takes no further records from the
    /// log. It still delivers the records that it tracks, because finishing them frees memory.
    pub const fn set_allowance(&mut self, allowance: TableAllowance) {
        self.allowance = allowance;
    }

    fn job_bytes(&self) -> u64 {
        let waiting_count = self.tracked_job_count() - self.held.len();
        let small_entry_count = waiting_count + self.later.len() + self.first_leases.len();

        small_entry_count as u64 * MEMORY_PER_RETRY_BYTES
            + self.held.len() as u64 * MEMORY_PER_LEASE_BYTES
            + (self.exhausted_reasons.len() * NACK_REASON_MAX_BYTES) as u64
            + self.retry_reasons.memory_bytes()
            + self.details.memory_bytes()
            + self.bucket.as_deref().map_or(0, TokenBucket::memory_bytes)
    }

    /// The part of [`Self::memory_bytes`] that is the index of keys.
    pub fn key_index_bytes(&self) -> u64 {
        self.keys.memory_bytes()
            + self.versions.memory_bytes()
            + self.lines.as_deref().map_or(0, KeyLines::memory_bytes)
    }

    /// The number of gaps between the fresh records. Records leave one if they go out of the log's
    /// order, as by a purge of their key, by a delay or by turns.
    pub(super) fn gap_count(&self) -> usize {
        self.unseen.range_count().saturating_sub(1)
    }

    const fn delayed_job_count(&self) -> u64 {
        (self.scheduled.len() + self.later.len()) as u64
    }

    /// What the index needs for a job that is not due, if no other job has its key.
    const fn waiting_job_key_bytes(&self) -> u64 {
        if self.policy.replaces {
            MEMORY_PER_ORDERED_KEY_BYTES + MEMORY_PER_REPLACING_KEY_BYTES + MEMORY_PER_VERSION_BYTES
        } else if self.policy.ordered {
            MEMORY_PER_ORDERED_KEY_BYTES
        } else {
            0
        }
    }

    const fn waiting_key_bytes(&self) -> u64 {
        let failed_count = (self.waiting.len() + self.exhausted.len()) as u64;
        (self.delayed_job_count() + failed_count) * self.waiting_job_key_bytes()
    }

    pub(super) fn has_ample_room(&self) -> bool {
        self.allowance.index_room == IndexRoom::Ample
    }

    /// Whether the index is smaller than what its waiting jobs have reserved.
    pub(super) fn has_unused_reservation(&self) -> bool {
        !self.allowance.is_overdrawn && self.key_index_bytes() < self.waiting_key_bytes()
    }

    /// Whether an ordered topic's index may take another record.
    pub(super) fn has_room_for_keys(&self) -> bool {
        let record_count = self.keys.queued_count() + self.tracked_job_count() as u64;
        let has_memory =
            !self.allowance.is_out_of_memory && self.allowance.index_room != IndexRoom::Exhausted;

        record_count < WAITING_RECORDS_MAX as u64 && (has_memory || self.assured_key_count() > 0)
    }

    /// How many more keys an ordered topic's index may take, whatever other partitions hold.
    fn assured_key_count(&self) -> u64 {
        if !self.policy.ordered {
            return 0;
        }

        let indexed_count = self.keys.memory_bytes() / MEMORY_PER_ORDERED_KEY_BYTES;
        let for_order = (self.delayed_job_count() + FEW_KEYS as u64).saturating_sub(indexed_count);
        if self.allowance.is_overdrawn {
            return for_order;
        }

        let key_bytes = self.waiting_job_key_bytes();
        let assured_bytes = self.waiting_key_bytes() + FEW_KEYS as u64 * key_bytes;
        let unused_bytes = assured_bytes.saturating_sub(self.key_index_bytes());
        for_order.max(unused_bytes / key_bytes)
    }

    /// How many records are worth reading at a time for their keys.
    pub fn key_batch_records(&self) -> usize {
        if self.has_ample_room() {
            return KEY_BATCH_RECORDS;
        }

        let assured_count = usize::try_from(self.assured_key_count()).unwrap_or(usize::MAX);
        assured_count.clamp(FEW_KEYS, KEY_BATCH_RECORDS)
    }
}
