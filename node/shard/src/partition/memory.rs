//! Charges a partition's lease table and dedup ids to the node's memory budget for delivery state.
//!
//! Invariants: the charge is returned when the partition closes.

use crate::partition::Partition;
use narad_base::context::NodeContext;
use narad_core::budget::{MemoryShareUsage, MemoryShares};
use std::cell::Cell;
use std::sync::Arc;

/// A partition's charge.
pub(super) struct TableMemory {
    ctx: Arc<NodeContext>,
    counted_bytes: Cell<u64>,
    /// The warning about a full table is logged once.
    was_full: Cell<bool>,
}

impl TableMemory {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Self {
        Self {
            ctx,
            counted_bytes: Cell::default(),
            was_full: Cell::default(),
        }
    }

    pub(super) fn charge(&self, bytes: u64) {
        let grown = bytes as i64 - self.counted_bytes.replace(bytes) as i64;
        if grown != 0 {
            self.ctx.metrics.memory.delivery_bytes.inc_by(grown);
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
    }
}

impl Partition {
    /// Charges the lease table's bytes and the dedup ids, in place of the earlier charge.
    pub(crate) fn charge_table_memory(&self, table_bytes: u64) {
        self.memory.charge(table_bytes + self.dedup.memory_bytes());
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
        let table = self.leases.borrow();
        if is_crowded {
            let shortages = &self.ctx.metrics.memory.shortages;
            shortages.get_or_create(&[("share", "delivery")]).inc();
        }
        if table.is_at_waiting_limit() && !self.memory.was_full.replace(true) {
            let records = table.tracked_job_count();
            let for_memory = is_crowded;
            tracing::warn!(copy = %self.copy, records, for_memory, "too many records wait for a retry, for their time or for the dead-letter topic: fresh ones are kept, and delivered as those become fewer");
        }
    }
}
