//! Deduplication for topics with `dedup_until_done`: loading the ids, detecting duplicates, and
//! cancelling jobs by id.
//!
//! Invariants: the table has the ids of all unfinished records, or there is no table; a cancel is
//! answered after its save, under the checks of an append.

use super::LoadingTable;
use crate::limits::{
    DEDUP_LOAD_MEMORY_PERCENT, DEDUP_LOAD_RETRY_MS, DEDUP_STEP_IDS, DEDUP_SWEEP_FOR_ROOM_IDS,
    LOG_SCAN_BATCH_RECORDS,
};
use crate::partition::Partition;
use crate::sleep_ms;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::summaries::hash_id;
use narad_core::budget::DELAY_AND_DEDUP_MEMORY_PERCENT;
use narad_core::dedup::{AdmitError, AdmittedBatch, AssignedOffset, DedupTable, TimestampedIdHash};
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::{JobState, OffsetRange, UnfinishedJob};
use narad_storage::StorageError;
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::runtime::slices::give_way;
use narad_wire::view::CancelOutcome;
use std::rc::Rc;

/// A full sweep of the dedup id table waits until one in this many ids may be finished, so its cost
/// is proportional to acks.
const SWEEP_RATIO: u64 = 8;

impl Partition {
    pub(super) fn dedup_against_unfinished(
        &self,
        ids: &[Option<TimestampedIdHash>],
    ) -> Result<(Vec<AssignedOffset>, AdmittedBatch), AdmitError> {
        self.trim_leases_to_log_start();
        if !self.is_within_memory_budget(DELAY_AND_DEDUP_MEMORY_PERCENT) {
            self.sweep_some(DEDUP_SWEEP_FOR_ROOM_IDS);
        }
        let has_room = self.is_within_memory_budget(DELAY_AND_DEDUP_MEMORY_PERCENT);
        let mut table = self.dedup.table.borrow_mut();
        let table = table.as_mut().expect("the ids are known");
        table.deduplicate_against_unfinished(ids, self.log.next(), &self.leases.borrow(), has_room)
    }

    fn next_unfinished(&self, run: OffsetRange) -> Option<Offset> {
        let to = run.to.min(self.log.hwm());
        let leases = self.leases.borrow();
        let next = leases
            .list_unfinished_jobs(OffsetRange { to, ..run }, true, mono_ms())
            .next();
        next.map(|job| job.offset)
    }

    /// Loads the dedup ids of unfinished records. `None` if the partition has moved away, or they
    /// do not fit into memory.
    pub(super) async fn load_unfinished_dedup_ids(
        self: &Rc<Self>,
    ) -> Result<Option<DedupTable>, StorageError> {
        let (table, runs) = self.begin_table(WallMs(0)).await;
        let mut loading = LoadingTable(None);
        let table = loading.0.insert(table);

        for mut run in runs {
            while let Some(next_offset) = self.next_unfinished(run) {
                if !self.may_consume() {
                    return Ok(None);
                }
                // Keep loading a small dedup id table even if other partitions have used up the
                // memory.
                if table.ids_per_full_sweep() > LOG_SCAN_BATCH_RECORDS
                    && !self.is_within_memory_budget(DEDUP_LOAD_MEMORY_PERCENT)
                {
                    drop(loading);
                    self.give_up_reading().await;
                    return Ok(None);
                }

                let mut insert = |id, offset| {
                    table.insert_from_log_if_unfinished(id, offset, &self.leases.borrow())
                };
                run.from = next_offset;
                run.from = self.read_batch_of_ids(run, &mut insert).await?;

                self.dedup.loading.set(Some(table.memory_bytes()));
                self.on_lease_table_changed();
            }
        }

        self.dedup.is_too_large.set(false);
        Ok(loading.0.take())
    }

    async fn give_up_reading(&self) {
        if !self.dedup.is_too_large.replace(true) {
            tracing::warn!(
                copy = %self.copy,
                "failed to load the dedup ids of the unfinished records: not enough memory; \
                 records with ids and cancels are refused until more jobs are done"
            );
        }
        self.dedup.loading.set(Some(0));
        self.on_lease_table_changed();
        self.dedup.changed.notify_waiters();
        sleep_ms(DEDUP_LOAD_RETRY_MS).await;
    }

    fn sweep_some(&self, max_ids: usize) {
        if self.dedup.rule.get().is_until_done
            && let Some(table) = &mut *self.dedup.table.borrow_mut()
        {
            table.sweep_finished_ids(&self.leases.borrow(), max_ids);
        }
        self.on_lease_table_changed();
    }

    /// Frees the memory of dedup ids whose records are finished.
    pub(super) async fn drop_finished_dedup_ids(&self) {
        if !self.dedup.rule.get().is_until_done {
            return;
        }
        let ids = self
            .dedup
            .table
            .borrow()
            .as_ref()
            .map_or(0, DedupTable::ids_per_full_sweep);
        let done = self.leases.borrow().ack_frontier().0
            + self.leases.borrow().done_count_above_frontier();
        if done.saturating_sub(self.dedup.swept_at.get()) < (ids as u64).div_ceil(SWEEP_RATIO) {
            return;
        }
        self.dedup.swept_at.set(done);
        for _ in 0..ids.div_ceil(DEDUP_STEP_IDS) {
            if self.is_closed() {
                return;
            }
            self.sweep_some(DEDUP_STEP_IDS);
            give_way().await;
        }
    }

    /// Cancels the unfinished records with this key and dedup id. `save` makes the lease table
    /// durable.
    pub(crate) async fn cancel_by_dedup_id(
        self: &Rc<Self>,
        key: Option<&[u8]>,
        id: &[u8],
        save: impl Future<Output = bool>,
    ) -> Result<CancelOutcome, WireFault> {
        // Wait for dead letters in flight, which would otherwise arrive after the cancel has
        // returned.
        let dead_letter_guard = self.delivery.dead_letter_lock().lock().await;
        self.check_append_allowed()?;
        let cancelled_jobs = self.end_by_id(key, id)?;
        // A move's write freeze waits until this cancel is saved, so a move never leaves its
        // outcome unknown.
        let _in_flight = self.appends.enter();
        drop(dead_letter_guard);

        self.ctx
            .metrics
            .cancelled_records
            .inc_by(cancelled_jobs.len() as u64);

        // Save the lease table even if no job was found to cancel: that result may rest on an ack
        // or a cancel that a crash would undo.
        if !save.await || self.check_may_confirm_append().is_err() {
            let message = format!(
                "the owner of {} could not save the cancel, or may have lost the partition",
                self.label()
            );
            return Err(WireFault::new(ErrorCode::UnknownOutcome, message)
                .hint("the job may still be delivered; cancel it again"));
        }

        // If several jobs had the id, one that is running decides the outcome.
        let outcomes = cancelled_jobs.iter().map(|job| match job.state {
            JobState::InFlight => CancelOutcome::Running,
            JobState::Waiting | JobState::Delayed => CancelOutcome::Waiting,
        });
        Ok(outcomes.max().unwrap_or_default())
    }

    /// Ends the unfinished jobs with this key and dedup id in the lease table, and returns them.
    fn end_by_id(
        self: &Rc<Self>,
        key: Option<&[u8]>,
        id: &[u8],
    ) -> Result<Vec<UnfinishedJob>, WireFault> {
        let rule = self.dedup_rule();
        let now = mono_ms();
        if !rule.is_until_done {
            let state = self.ctx.applied_metadata();
            return Err(match state.topics.get(&self.key().topic) {
                Some(topic) => faults::cancel_needs_dedup_until_done(topic),
                None => faults::partition_topic_deleted(self.key()),
            });
        }

        if !self.knows_ids(rule, WallMs(0)) {
            self.load_ids(WallMs(0));
            let (problem, hint, detail) = match self.dedup.is_too_large.get() {
                true => (
                    "has no memory for",
                    "wait until some jobs are done, or give the node more memory",
                    Subcode::DedupIds.as_str(),
                ),
                false => ("is still reading", "try again shortly", ""),
            };
            let place = self.label();
            let message = format!("the owner of {place} {problem} the ids of its unfinished jobs");
            return Err(WireFault::new(ErrorCode::Unavailable, message)
                .hint(hint)
                .detail(detail));
        }

        self.trim_leases_to_log_start();
        self.expire_leases(now);

        // Publishing reads the ids, so the change ends after their borrow.
        let change = self.change_leases();
        let mut table = self.dedup.table.borrow_mut();
        let mut leases = change.table();
        let table = table.as_mut().expect("the ids are known");
        let id = hash_id(rule.scope, key, id, WallMs(0));
        let cancelled_jobs = table.cancel_by_dedup_id(id, self.log.hwm(), &mut leases, now);
        let cancelled_jobs =
            cancelled_jobs.ok_or_else(|| faults::awaiting_handover(&self.label()))?;

        // "Not found" would be wrong if the job is among records above the high-watermark.
        let hides_ids = |run: &OffsetRange| run.to > self.log.hwm();
        if cancelled_jobs.is_empty()
            && rule.hidden_end.is_some()
            && self.log.with_ids(WallMs(0)).iter().any(hides_ids)
        {
            let place = self.label();
            let message = format!(
                "the job may be among the records of {place} that a forced promotion has hidden"
            );
            return Err(WireFault::new(ErrorCode::Unavailable, message)
                .hint("cancel it again after the next produce to that partition, which shows them")
                .detail(Subcode::HiddenRecords));
        }

        Ok(cancelled_jobs)
    }
}
