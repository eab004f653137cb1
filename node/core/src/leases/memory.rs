//! What a lease table takes of [its node's memory](crate::budget).

use super::LeaseTable;
use super::rate::TokenBucket;
use crate::budget::{
    MEMORY_PER_GAP_BYTES, MEMORY_PER_LEASE_BYTES, MEMORY_PER_RETRY_BYTES, TableAllowance,
    TableMemory,
};

impl LeaseTable {
    /// About how much memory the table takes.
    pub fn memory_bytes(&self) -> u64 {
        self.job_bytes() + self.key_index_bytes()
    }

    /// What the node has to charge for the table.
    pub fn memory(&self) -> TableMemory {
        let of_index = self.order.index().map(|index| index.memory(self.view()));
        TableMemory {
            job_bytes: self.job_bytes(),
            gap_bytes: self.jobs.gap_count() as u64 * MEMORY_PER_GAP_BYTES,
            ..of_index.unwrap_or_default()
        }
    }

    /// Sets what the node has memory for. Without any, the table takes no further records from the
    /// log. It still delivers the records that it tracks, because finishing them frees memory.
    pub const fn set_allowance(&mut self, allowance: TableAllowance) {
        self.limits.allowance = allowance;
    }

    fn job_bytes(&self) -> u64 {
        let held_count = self.jobs.held().len();
        let waiting_count = self.jobs.count() - held_count + self.jobs.fresh_due_times().len();

        waiting_count as u64 * MEMORY_PER_RETRY_BYTES
            + held_count as u64 * MEMORY_PER_LEASE_BYTES
            + self.jobs.notes.memory_bytes()
            + self.bucket.as_deref().map_or(0, TokenBucket::memory_bytes)
    }

    /// The part of [`Self::memory_bytes`] that is the index of keys.
    pub fn key_index_bytes(&self) -> u64 {
        self.memory().index_bytes
    }
}
