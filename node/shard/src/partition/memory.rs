//! Charges a partition's lease table and dedup ids to the node's memory budget for delivery state.
//! [`DeliveryBudget`] decides; this file keeps the node's sums, which all shards share.
//!
//! Invariants: the charge is returned when the partition closes.

use crate::partition::Partition;
use narad_base::context::NodeContext;
use narad_base::invariants::CheckSchedule;
use narad_core::budget::{
    DelayShortage, DeliveryBudget, DeliveryCharge, DeliveryUsage, GapShortage, MemoryShares,
    TableAllowance, TableMemory,
};
use narad_core::leases::LeaseTable;
use std::cell::Cell;
use std::sync::Arc;

/// The charge of one lease table.
pub(super) struct TableAccount {
    ctx: Arc<NodeContext>,
    limit_bytes: u64,
    charge: Cell<DeliveryCharge>,
    /// The warning about a full table is logged once.
    was_full: Cell<bool>,
    was_index_full: Cell<bool>,
    checks: CheckSchedule,
}

impl TableAccount {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Self {
        let shares = MemoryShares::from_budget(ctx.config.memory_bytes, ctx.config.shards);

        Self {
            ctx,
            limit_bytes: shares.delivery,
            charge: Cell::default(),
            was_full: Cell::default(),
            was_index_full: Cell::default(),
            checks: CheckSchedule::default(),
        }
    }

    pub(super) fn budget(&self) -> DeliveryBudget {
        let sums = &self.ctx.metrics.memory;
        let used = DeliveryUsage {
            total_bytes: sums.delivery_bytes.get() as u64,
            index_bytes: sums.key_index_bytes.get() as u64,
            read_ahead_bytes: sums.read_ahead_bytes.get() as u64,
            gap_bytes: sums.gap_bytes.get() as u64,
            overdraft_bytes: sums.overdraft_bytes.get() as u64,
        };

        DeliveryBudget {
            limit_bytes: self.limit_bytes,
            used,
        }
    }

    /// Takes the place of the earlier charge.
    pub(super) fn charge(&self, table: TableMemory) {
        let charge = self.budget().charge(&self.charge.get(), table);
        let before = self.charge.replace(charge).usage;
        let after = charge.usage;

        let sums = &self.ctx.metrics.memory;
        let changes = [
            (&sums.delivery_bytes, before.total_bytes, after.total_bytes),
            (&sums.key_index_bytes, before.index_bytes, after.index_bytes),
            (
                &sums.read_ahead_bytes,
                before.read_ahead_bytes,
                after.read_ahead_bytes,
            ),
            (&sums.gap_bytes, before.gap_bytes, after.gap_bytes),
            (
                &sums.overdraft_bytes,
                before.overdraft_bytes,
                after.overdraft_bytes,
            ),
        ];
        for (sum, before_bytes, after_bytes) in changes {
            if after_bytes != before_bytes {
                sum.inc_by(after_bytes as i64 - before_bytes as i64);
            }
        }
    }

    pub(super) fn allowance(&self) -> TableAllowance {
        self.budget().allowance(&self.charge.get())
    }
}

impl Drop for TableAccount {
    fn drop(&mut self) {
        self.charge(TableMemory::default());
    }
}

impl Partition {
    /// Charges the lease table, the dedup ids and the kept records. This follows each change of the
    /// table or the ids, so a debug build checks them here.
    pub(crate) fn charge_memory(&self, table: &LeaseTable) {
        if self.memory.checks.is_due_after_change(table.entry_count()) {
            table.check_invariants();
        }
        self.dedup.check_invariants_if_due(table);

        let mut memory = table.memory();
        memory.job_bytes += self.dedup.memory_bytes();
        memory.kept_bytes = self.delivery.kept.memory_bytes();
        memory.is_arriving = self.takeover.is_running();
        self.memory.charge(memory);
    }

    /// Whether this partition's jobs and ids may grow within `percent` of the node's memory budget
    /// for delivery state.
    pub(crate) fn is_within_memory_budget(&self, percent: u64) -> bool {
        let own = self.memory.charge.get();
        self.memory.budget().has_room_for_jobs(&own, percent)
    }

    pub(super) fn free_bytes_for_kept_records(&self) -> u64 {
        let own = self.memory.charge.get();
        self.memory.budget().free_bytes_for_kept_records(&own)
    }

    pub(super) fn gap_shortage(&self, added_count: u64) -> Option<GapShortage> {
        let own = self.memory.charge.get();
        self.memory.budget().gap_shortage(&own, added_count)
    }

    pub(super) fn delay_shortage(&self) -> Option<DelayShortage> {
        let own = self.memory.charge.get();
        self.memory.budget().delay_shortage(&own)
    }

    /// Tells the lease table what the node has memory for, and returns that.
    pub(crate) fn update_memory_pressure(&self) -> TableAllowance {
        let allowance = self.memory.allowance();
        self.leases.set_allowance(allowance);
        allowance
    }

    /// Stops first deliveries while the lease table is out of memory, and warns when it or its
    /// index hits a limit.
    pub(crate) fn check_lease_table_limits(&self) {
        let allowance = self.update_memory_pressure();
        let table = self.leases.borrow();

        if allowance.is_out_of_memory {
            let shortages = &self.ctx.metrics.memory.shortages;
            shortages.get_or_create(&[("share", "delivery")]).inc();
        }
        if table.is_at_waiting_limit() && !self.memory.was_full.replace(true) {
            let records = table.tracked_job_count();
            let for_memory = allowance.is_out_of_memory;
            tracing::warn!(
                copy = %self.copy, records, for_memory,
                "too many records wait for a retry, a delay or the dead-letter topic; new records \
                 are stored, but not delivered until fewer wait"
            );
        }

        if table.is_index_full(self.log.hwm()) && !self.memory.was_index_full.replace(true) {
            tracing::warn!(
                copy = %self.copy, for_memory = allowance != TableAllowance::default(),
                "the index of keys is full: later records wait, and neither replace waiting ones \
                 nor get fair scheduling, until earlier jobs are done; add workers, or raise \
                 --memory if for_memory is true"
            );
        }
    }
}
