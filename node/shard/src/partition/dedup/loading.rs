//! Builds a partition's table of dedup ids from what a move has prepared, and from its log.
//!
//! A load gives way to other work, so the settings may change or the topic may be purged meanwhile.
//! The table keeps the rule that it was loaded under, and is loaded again if that is outdated.

use super::{LoadingTable, discard};
use crate::limits::{
    DEDUP_STEP_IDS, LOG_SCAN_BATCH_BYTES, LOG_SCAN_BATCH_RECORDS, RECONCILE_RETRY_MS,
};
use crate::partition::Partition;
use crate::sleep_ms;
use narad_base::summaries::id_of;
use narad_base::task;
use narad_core::budget::DELAY_AND_DEDUP_MEMORY_PERCENT;
use narad_core::dedup::{DedupTable, EXPIRY_GRACE_MS, TimestampedIdHash};
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::OffsetRange;
use narad_core::retention::CLOCK_JUMP_MS;
use narad_storage::StorageError;
use narad_wire::runtime::slices::give_way;
use std::rc::Rc;
use std::time::Instant;

/// The earliest time at which a record that was accepted at `accepted` may have been stored. The
/// accepting node's clock may be ahead of the one that stamped the log.
const fn stored_since(accepted: WallMs) -> WallMs {
    WallMs(accepted.0.saturating_sub(CLOCK_JUMP_MS))
}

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
        let step = self.begin_takeover_step();
        task::spawn("reading dedup ids", async move {
            let _step = step;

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
            if !matches!(loaded_table, Ok(Some(_))) {
                partition.takeover.note_failure();
            }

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

    /// The table from which a load of the ids since this time starts, and the offsets that are left
    /// to read. Only the first load after a move starts with any ids, and may reach further back.
    pub(super) async fn begin_table(&self, since: WallMs) -> (DedupTable, Vec<OffsetRange>) {
        let rule = self.dedup.rule.get();
        let prepared = self.takeover.take_prepared_ids();
        let Some(mut prepared) = prepared.filter(|ids| ids.0.is_valid_for(rule, since)) else {
            return (
                DedupTable::new(since),
                self.log.with_ids(stored_since(since)),
            );
        };

        self.dedup.loading.set(Some(prepared.0.memory_bytes()));
        self.on_lease_table_changed();
        while prepared
            .0
            .insert_pending(&self.leases.borrow(), DEDUP_STEP_IDS)
        {
            give_way().await;
        }

        let with_ids = self.log.with_ids(stored_since(prepared.0.since()));
        let unread = prepared.0.uncovered_within(&with_ids);
        let mut table = prepared.take_table();

        // The records that have waited in ingress WALs during the move come next.
        table.pause_expiry(self.ctx.clock.mono_and_trusted_wall().1);
        (table, unread)
    }

    /// Passes the ids of one read at the front of `run` to `insert`, and returns the offset for the
    /// next read.
    pub(super) async fn read_batch_of_ids(
        &self,
        run: OffsetRange,
        insert: &mut dyn FnMut(TimestampedIdHash, Offset),
    ) -> Result<Offset, StorageError> {
        let scope = self.dedup.rule.get().scope;
        let from = run.from;
        let count = (run.to.0 - from.0).min(LOG_SCAN_BATCH_RECORDS as u64);
        let read = self
            .read_for_delivery(from, count as usize, LOG_SCAN_BATCH_BYTES)
            .await;
        let batch = read.inspect_err(|error| self.record_read_failure(from, error))?;
        self.takeover.count_read(&batch);

        for step in batch.records.chunks(DEDUP_STEP_IDS) {
            give_way().await;
            for (offset, record) in step {
                if let Some(id) = id_of(record.get(), scope) {
                    insert(id, *offset);
                }
            }
        }
        Ok(batch.next)
    }

    /// Builds the dedup id table from the log. Returns `None` if the partition has moved away
    /// meanwhile.
    async fn read_ids(self: &Rc<Self>, since: WallMs) -> Result<Option<DedupTable>, StorageError> {
        let (table, runs) = self.begin_table(since).await;
        let mut loading = LoadingTable(None);
        let table = loading.0.insert(table);
        if runs.is_empty() {
            return Ok(loading.0.take());
        }
        let mut next_offset = self
            .log
            .stored_since(stored_since(table.since()))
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
                let rest = OffsetRange {
                    from: next_offset,
                    ..run
                };
                next_offset = self.read_batch_of_ids(rest, &mut insert).await?;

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
            tracing::warn!(
                copy = %self.copy,
                "failed to load all dedup ids: not enough memory; records that have waited long in \
                 an ingress WAL may be stored twice"
            );
        }
        Ok(loading.0.take())
    }
}
