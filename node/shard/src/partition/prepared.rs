//! Holds the dedup ids and the keys that a move's target prepares, and charges their memory.
//!
//! Invariants: all of it only saves reads after the flip. So it gives way to the node's own
//! partitions when memory is short, and may be dropped at any time.

use super::dedup::PreparedTable;
use super::memory::TableAccount;
use crate::limits::{
    DEDUP_STEP_IDS, KEY_STEP_SUMMARIES, PREPARED_MEMORY_MAX_PERCENT, PREPARING_MEMORY_PERCENT,
};
use narad_base::context::NodeContext;
use narad_base::summaries::RecordSummaries;
use narad_core::budget::TableMemory;
use narad_core::ids::{CopyId, Offset};
use narad_core::leases::{ClockSnapshot, LeaseTable, PreparedKeys};
use std::sync::Arc;

/// What one standby lease table has been told of its log. Each method takes that table.
pub(crate) struct Prepared {
    source: CopyId,
    ids: PreparedTable,
    keys: PreparedKeys,
    memory: TableAccount,
    has_warned: bool,
}

impl Prepared {
    pub(crate) fn new(ctx: Arc<NodeContext>, source: CopyId) -> Self {
        Self {
            source,
            ids: PreparedTable::default(),
            keys: PreparedKeys::default(),
            memory: TableAccount::new(ctx),
            has_warned: false,
        }
    }

    /// Queues summaries for [`Self::step`], if there is memory for them.
    pub(crate) fn add(&mut self, summaries: RecordSummaries, standby: &LeaseTable) {
        if !self.has_room_within(PREPARING_MEMORY_PERCENT) {
            return self.warn_of_memory();
        }

        self.keys.add(&summaries.keys, standby);
        self.ids.add(summaries.ids);
        self.charge_with_index_of(standby);
    }

    /// Uses some queued summaries, and returns whether it did. Keys wait until the standby table
    /// `is_synced`, because until then every record looks unfinished.
    pub(crate) fn step(
        &mut self,
        standby: &mut LeaseTable,
        is_synced: bool,
        clock: ClockSnapshot,
    ) -> bool {
        standby.set_allowance(self.memory.allowance());

        let may_index = is_synced && self.has_room_within(PREPARING_MEMORY_PERCENT);
        let has_advanced = self.ids.0.insert_pending(standby, DEDUP_STEP_IDS)
            || (may_index
                && self
                    .keys
                    .index_on_standby(standby, clock, KEY_STEP_SUMMARIES));

        self.charge_with_index_of(standby);
        has_advanced
    }

    /// Drops the ids, the summaries and the standby table's key index.
    pub(crate) fn forget(&mut self, standby: &mut LeaseTable) {
        self.ids = PreparedTable::default();
        self.keys = PreparedKeys::default();
        standby.forget_keys();
        self.charge_summaries();
    }

    /// Drops everything if the node's own partitions are about to need the memory.
    pub(crate) fn forget_if_memory_is_short(&mut self, standby: &mut LeaseTable) {
        let used_bytes = self.summary_bytes() + standby.key_index_bytes();
        if used_bytes > 0 && !self.has_room_within(PREPARED_MEMORY_MAX_PERCENT) {
            self.warn_of_memory();
            self.forget(standby);
        }
    }

    /// Cuts the summaries to the log that has been opened. From now on, its partition is charged
    /// for the key index.
    pub(crate) fn truncate_to(&mut self, hwm: Offset) {
        self.ids.0.truncate_to(hwm);
        self.keys.truncate_to(hwm);
        self.charge_summaries();
    }

    pub(super) fn take_ids(&mut self) -> PreparedTable {
        let ids = std::mem::take(&mut self.ids);
        self.charge_summaries();
        ids
    }

    /// Indexes some of the remaining keys in the new owner's table, and returns whether it did.
    pub(super) fn index_keys(&mut self, leases: &mut LeaseTable, clock: ClockSnapshot) -> bool {
        let has_advanced = self.keys.index_at_owner(leases, clock, KEY_STEP_SUMMARIES);
        self.charge_summaries();
        has_advanced
    }

    fn summary_bytes(&self) -> u64 {
        self.ids.0.memory_bytes() + self.keys.memory_bytes()
    }

    fn has_room_within(&self, percent: u64) -> bool {
        self.memory.budget().has_room_for_all(percent)
    }

    fn charge_summaries(&self) {
        self.memory.charge(TableMemory {
            job_bytes: self.summary_bytes(),
            ..TableMemory::default()
        });
    }

    /// The standby's index counts as it will after the flip.
    fn charge_with_index_of(&self, standby: &LeaseTable) {
        self.memory.charge(TableMemory {
            job_bytes: self.summary_bytes(),
            ..standby.memory().as_far_as_indexed()
        });
    }

    fn warn_of_memory(&mut self) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                key = %self.source.key,
                "failed to preload the dedup ids and keys of an incoming partition: not enough \
                 memory; its clients will wait while they load after the move"
            );
        }
    }
}
