//! Rebuilds a partition's table of dedup ids from its log.
//!
//! A load gives way to other work, so the settings may change or the topic may be purged meanwhile.
//! The table keeps the rule that it was loaded under, and is loaded again if that is outdated.

use super::{LoadingTable, discard, id_of};
use crate::limits::{
    DEDUP_STEP_IDS, DELAY_AND_DEDUP_MEMORY_PERCENT, LOG_SCAN_BATCH_BYTES, LOG_SCAN_BATCH_RECORDS,
    RECONCILE_RETRY_MS,
};
use crate::partition::Partition;
use crate::sleep_ms;
use narad_base::task;
use narad_core::dedup::{DedupTable, EXPIRY_GRACE_MS, TimestampedIdHash};
use narad_core::ids::{Offset, WallMs};
use narad_core::retention::CLOCK_JUMP_MS;
use narad_storage::StorageError;
use narad_wire::runtime::slices::give_way;
use std::rc::Rc;
use std::time::Instant;

impl Partition {
    /// Preloads the dedup ids that are in force, so that the first produce after a start or a move
    /// finds them.
    pub(crate) fn preload_dedup_ids(self: &Rc<Self>) {
        let since = match self.dedup_rule().is_until_done {
            true => WallMs(0),
            false => self.window_start(),
        };
        if !self.log.with_ids(since).is_empty() {
            self.load_ids(since);
        }
    }

    /// Starts reloading the dedup id table from the log, covering at least the time from `since`
    /// on.
    pub(super) fn load_ids(self: &Rc<Self>, since: WallMs) {
        if self.dedup.loading.get().is_some() {
            return;
        }

        self.dedup.loading.set(Some(0));
        let since = WallMs(since.0.saturating_sub(EXPIRY_GRACE_MS)).min(self.window_start());

        let partition = self.clone();
        task::spawn("reading dedup ids", async move {
            // Wait for appends in flight, so that their ids can be read from the log.
            loop {
                let changed = partition.dedup.changed.notified();
                let is_idle = partition
                    .dedup
                    .table
                    .borrow()
                    .as_ref()
                    .is_none_or(DedupTable::has_no_pending_append);
                if is_idle {
                    break;
                }
                changed.await;
            }

            let began = Instant::now();
            if let Some(outdated) = partition.dedup.table.take() {
                discard(outdated);
            }

            partition.dedup.rule.set(partition.dedup_rule());
            let loaded_table = match partition.dedup.rule.get().is_until_done {
                true => partition.load_unfinished_dedup_ids().await,
                false => partition.read_ids(since).await,
            };
            match loaded_table {
                Ok(table) => {
                    if let ids @ 1.. = table.as_ref().map_or(0, DedupTable::ids_per_full_sweep) {
                        let took_ms = began.elapsed().as_millis() as u64;
                        tracing::info!(copy = %partition.copy, ids, took_ms, "dedup ids loaded");
                    }
                    partition.dedup.table.replace(table);
                }
                Err(error) => {
                    tracing::debug!(copy = %partition.copy, %error, "dedup ids are read again");
                    sleep_ms(RECONCILE_RETRY_MS).await;
                }
            }

            partition.dedup.loading.set(None);
            partition.on_lease_table_changed();
            partition.dedup.changed.notify_waiters();
        });
    }

    /// Passes the ids of one read to `insert`, and returns the offset for the next read.
    pub(super) async fn read_batch_of_ids(
        &self,
        from: Offset,
        insert: &mut dyn FnMut(TimestampedIdHash, Offset),
    ) -> Result<Offset, StorageError> {
        let scope = self.dedup.rule.get().scope;
        let read = self
            .read_for_delivery(from, LOG_SCAN_BATCH_RECORDS, LOG_SCAN_BATCH_BYTES)
            .await;
        let batch = read.inspect_err(|error| self.record_read_failure(from, error))?;

        for step in batch.records.chunks(DEDUP_STEP_IDS) {
            give_way().await;
            for (offset, record) in step {
                if let Some(id) = id_of(record.get(), scope) {
                    insert(id, *offset);
                }
            }
        }
        Ok(batch.next.max(from.plus(1)))
    }

    /// Builds the dedup id table from the log. Returns `None` if the partition has moved away
    /// meanwhile.
    async fn read_ids(self: &Rc<Self>, since: WallMs) -> Result<Option<DedupTable>, StorageError> {
        // The accepting node's clock may be ahead of the one that stamped the log.
        let stored_since = WallMs(since.0.saturating_sub(CLOCK_JUMP_MS));
        let mut loading = LoadingTable(None);
        let table = loading.0.insert(DedupTable::new(since));
        let runs = self.log.with_ids(stored_since);
        if runs.is_empty() {
            return Ok(loading.0.take());
        }
        let mut next_offset = self
            .log
            .stored_since(stored_since)
            .await
            .unwrap_or_default();

        let rule = self.dedup.rule.get();
        for run in runs {
            next_offset = next_offset.max(run.from);
            while next_offset < run.to.min(self.log.hwm()) {
                if !self.may_consume() {
                    return Ok(None);
                }

                let mut insert = |id: TimestampedIdHash, offset| {
                    if !rule.forgets(offset, id.accepted) {
                        table.insert_from_log(id, offset);
                    }
                };
                next_offset = self.read_batch_of_ids(next_offset, &mut insert).await?;

                let is_memory_short = !self.is_within_memory_budget(DELAY_AND_DEDUP_MEMORY_PERCENT);
                if is_memory_short {
                    let (_, now) = self.ctx.clock.mono_and_trusted_wall();
                    for _ in 0..2 * LOG_SCAN_BATCH_RECORDS / DEDUP_STEP_IDS {
                        give_way().await;
                        table.expire_old_ids(
                            now,
                            self.window_ms(),
                            is_memory_short,
                            DEDUP_STEP_IDS,
                        );
                    }
                }

                self.dedup.loading.set(Some(table.memory_bytes()));
                self.on_lease_table_changed();
            }
        }

        let has_all_ids = table.has_all_ids_since(since);
        self.dedup.gave_up.set((!has_all_ids).then_some(since));
        if !has_all_ids {
            tracing::warn!(copy = %self.copy, "memory is too short for the dedup ids of records that have waited long in an ingress WAL: those may be stored twice");
        }
        Ok(loading.0.take())
    }
}
