//! Charges a partition's lease table and dedup ids to the node's memory budget for delivery state.
//!
//! Invariants: the charge is returned when the partition closes.

use crate::limits::{KEY_INDEX_MEMORY_PERCENT, SMALL_KEY_INDEX_BYTES};
use crate::partition::Partition;
use narad_base::context::NodeContext;
use narad_core::budget::{MemoryShareUsage, MemoryShares};
use narad_core::leases::LeaseTable;
use std::cell::Cell;
use std::sync::Arc;

/// A partition's charge.
pub(super) struct TableMemory {
    ctx: Arc<NodeContext>,
    counted_bytes: Cell<u64>,
    /// The part of that which counts towards [`KEY_INDEX_MEMORY_PERCENT`].
    index_bytes: Cell<u64>,
    /// The warning about a full table is logged once.
    was_full: Cell<bool>,
    was_index_full: Cell<bool>,
}

impl TableMemory {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Self {
        Self {
            ctx,
            counted_bytes: Cell::default(),
            index_bytes: Cell::default(),
            was_full: Cell::default(),
            was_index_full: Cell::default(),
        }
    }

    pub(super) fn charge(&self, bytes: u64) {
        let grown = bytes as i64 - self.counted_bytes.replace(bytes) as i64;
        if grown != 0 {
            self.ctx.metrics.memory.delivery_bytes.inc_by(grown);
        }
    }

    fn charge_index(&self, bytes: u64) {
        let grown = bytes as i64 - self.index_bytes.replace(bytes) as i64;
        if grown != 0 {
            self.ctx.metrics.memory.key_index_bytes.inc_by(grown);
        }
    }

    fn usage(&self, percent: u64) -> MemoryShareUsage {
        let config = &self.ctx.config;
        let share_bytes = MemoryShares::from_budget(config.memory_bytes, config.shards).delivery;

        MemoryShareUsage {
            limit: share_bytes / 100 * percent,
            used: self.ctx.metrics.memory.delivery_bytes.get() as u64,
            held: self.counted_bytes.get(),
            is_privileged: false,
        }
    }

    /// Whether every partition of the node, however large, may grow within `percent` of the budget.
    pub(super) fn has_room_for_all(&self, percent: u64) -> bool {
        let largest = MemoryShareUsage {
            held: u64::MAX,
            ..self.usage(percent)
        };
        largest.may_reserve(0)
    }
}

impl Drop for TableMemory {
    fn drop(&mut self) {
        self.charge(0);
        self.charge_index(0);
    }
}

impl Partition {
    /// Charges the lease table's bytes and the dedup ids, in place of the earlier charge.
    pub(crate) fn charge_table_memory(&self, table_bytes: u64) {
        let other_bytes = self.dedup.memory_bytes() + self.delivery.kept.memory_bytes();
        self.memory.charge(table_bytes + other_bytes);
    }

    /// Charges what a fair or replacing topic has read ahead to the share for that.
    pub(crate) fn charge_index_memory(&self, table: &LeaseTable) {
        let bytes = match table.policy().indexes_whole_log() {
            true => table.key_index_bytes() + self.delivery.kept.memory_bytes(),
            false => 0,
        };
        self.memory.charge_index(bytes);
    }

    /// Whether the partition may read further ahead, while all partitions together stay within
    /// `percent` of the memory for delivery state.
    pub(crate) fn has_index_memory(&self, percent: u64) -> bool {
        let standing = MemoryShareUsage {
            used: self.ctx.metrics.memory.key_index_bytes.get() as u64,
            held: self.memory.index_bytes.get(),
            ..self.memory.usage(percent)
        };

        // Other topics' backlogs must not turn off a small topic's replacing or fairness.
        let is_small =
            standing.held < SMALL_KEY_INDEX_BYTES && self.memory.has_room_for_all(2 * percent);
        standing.held == 0 || is_small || standing.may_reserve(0)
    }

    /// Tells a fair or replacing topic whether its index may grow, and warns once it cannot.
    fn check_index_limits(&self) {
        let has_memory =
            self.has_index_memory(KEY_INDEX_MEMORY_PERCENT) && self.is_within_memory_budget(100);
        let mut table = self.leases.borrow_mut();
        table.set_index_out_of_memory(!has_memory);

        if table.is_index_full(self.log.hwm()) && !self.memory.was_index_full.replace(true) {
            tracing::warn!(
                copy = %self.copy, for_memory = !has_memory,
                "the index of keys is full: new records neither replace waiting ones nor get fair \
                 scheduling until earlier jobs are done; add workers, or raise --memory if \
                 for_memory is true"
            );
        }
    }

    /// Whether this partition's tables may grow within `percent` of the node's memory budget for
    /// delivery state.
    pub(crate) fn is_within_memory_budget(&self, percent: u64) -> bool {
        let standing = self.memory.usage(percent);
        // A partition that uses no memory yet is always allowed one batch.
        standing.held == 0 || standing.may_reserve(0)
    }

    /// Updates and returns the lease table's flag that the node's memory for delivery state is used
    /// up.
    pub(crate) fn update_memory_pressure(&self) -> bool {
        let is_crowded = !self.is_within_memory_budget(100);
        self.leases.borrow_mut().set_out_of_memory(is_crowded);
        is_crowded
    }

    /// Stops first deliveries while the lease table is out of memory, and warns when it hits its
    /// memory or size limit.
    pub(crate) fn check_lease_table_limits(&self) {
        let is_crowded = self.update_memory_pressure();
        if self.leases.borrow().policy().indexes_whole_log() {
            self.check_index_limits();
        }

        let table = self.leases.borrow();
        if is_crowded {
            let shortages = &self.ctx.metrics.memory.shortages;
            shortages.get_or_create(&[("share", "delivery")]).inc();
        }
        if table.is_at_waiting_limit() && !self.memory.was_full.replace(true) {
            let records = table.tracked_job_count();
            let for_memory = is_crowded;
            tracing::warn!(
                copy = %self.copy, records, for_memory,
                "too many records wait for a retry, a delay or the dead-letter topic; new records \
                 are stored, but not delivered until fewer wait"
            );
        }
    }
}
