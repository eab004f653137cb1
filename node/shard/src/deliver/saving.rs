//! Writes lease tables and frontiers to the disk.
//!
//! Invariants: an idle shard writes nothing. A change is in the next round of saves, unless its
//! table has very many. A round visits only the partitions that have asked for it. Its saves run
//! concurrently, so one slow write does not delay the others, and they share flushes. The log's
//! frontier follows the acks and never runs ahead of them.

use crate::limits::{CONCURRENT_LEASE_SAVES_MAX, LEASE_SAVE_INTERVAL_MS, LEASE_SAVES_PER_ROUND};
use crate::partition::Partition;
use crate::{Shard, sleep_ms};
use futures::stream::{self, StreamExt};
use narad_core::leases::LeaseUpdateReceiver;
use narad_storage::{Flush, StorageError};
use std::rc::Rc;

impl Partition {
    /// Ends each [change](Self::change_leases) of the lease table, or of the ids: passes the
    /// frontier to the log, requests a save, counts the memory and publishes the readiness.
    pub(crate) fn on_lease_table_changed(&self) {
        let table = self.leases.borrow();
        if table.has_unsent_changes(LeaseUpdateReceiver::Journal) {
            self.log.set_frontier(table.ack_frontier());
            self.request_lease_table_save();
        }

        self.delivery.kept.drop_unwanted(&table);
        self.charge_memory(&table);
        self.count_replaced_jobs(table.replaced_count());
        self.publish_readiness();
    }

    pub(crate) fn request_lease_table_save(&self) {
        self.saving.mark_dirty();
        self.signals.saves.add(self.key());
    }

    /// Call after a change of the log's cursors.
    pub(super) fn request_meta_save(&self) {
        if self.log.meta_dirty() {
            self.signals.saves.add(self.key());
        }
    }
}

impl Shard {
    /// Saves up to `updates` updates of a partition's lease table. Returns whether more is to be
    /// saved.
    pub(crate) async fn save_leases(
        &self,
        partition: &Partition,
        updates: usize,
    ) -> Result<bool, StorageError> {
        self.save_leases_with(partition, updates, Flush::Own).await
    }

    /// Writes at most `max_updates` updates of the lease table to its journal. Returns whether
    /// changes are still unsaved.
    async fn save_leases_with(
        &self,
        partition: &Partition,
        max_updates: usize,
        flush: Flush,
    ) -> Result<bool, StorageError> {
        let Partition { log, leases, .. } = partition;
        for _ in 0..max_updates {
            leases.set_clock(self.ctx.clock.time_for_lease_table());
            let clock = || self.ctx.clock.mono_and_trusted_wall();
            let saved = log
                .save_leases_with(leases.for_copying(), clock, flush)
                .await;

            // A failed save of the lease table must not block the removal of the partition's
            // previous owner.
            let is_handover_over = !leases.borrow().awaits_handover();
            if saved.as_ref().map_or(is_handover_over, |saved| saved.whole) {
                partition.saving.release_source();
            }

            if !saved?.more {
                return Ok(false);
            }
        }

        Ok(true)
    }

    async fn flush_partition(&self, partition: Rc<Partition>, flush: Flush) {
        let flushing = partition.saving.begin_flush();
        let saving = self.save_leases_with(&partition, LEASE_SAVES_PER_ROUND, flush);
        match saving.await {
            Ok(false) => flushing.mark_durable(),
            Ok(true) => self.deliver.saves.add(partition.key()),
            // Closing a log writes its state, if the disk allows.
            Err(StorageError::Closed { reason, .. }) => {
                tracing::debug!(copy = %partition.copy, reason, "the delivery state of a closed log");
            }
            Err(error) => {
                if partition.saving.record_failure() {
                    tracing::warn!(
                        copy = %partition.copy, %error,
                        "failed to write the delivery state; retrying"
                    );
                }
                return self.deliver.saves.add(partition.key());
            }
        }
        partition.saving.clear_failure();
    }

    /// Takes the partitions that have asked for a save, and still need one. A closed one has saved
    /// itself, and a stopped one asks again when it is reopened.
    fn take_unsaved_partitions(&self) -> Vec<Rc<Partition>> {
        let keys = self.deliver.saves.take();
        keys.into_iter()
            .filter_map(|key| self.existing_partition_slot(key)?.partition_if_open())
            .filter(|partition| partition.log.meta_dirty() || partition.saving.is_dirty())
            .filter(|partition| partition.log.failed().is_none())
            .collect()
    }
}

/// The background loop that saves changed lease tables to disk.
pub(crate) async fn run_lease_save_loop(shard: Rc<Shard>) {
    loop {
        shard.deliver.saves.wait().await;
        sleep_ms(LEASE_SAVE_INTERVAL_MS).await;

        let unsaved = shard.take_unsaved_partitions();
        let flush = match unsaved.len() {
            1 => Flush::Own,
            _ => Flush::Shared,
        };
        stream::iter(unsaved)
            .for_each_concurrent(CONCURRENT_LEASE_SAVES_MAX, |partition| {
                shard.flush_partition(partition, flush)
            })
            .await;
    }
}
