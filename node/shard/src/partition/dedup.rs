//! Deduplicates records by dedup id at a partition's owner: the I/O layer around
//! [`narad_core::dedup`].
//!
//! Invariants: a duplicate is answered under the same checks as an append; the id table is
//! completed in a task of its own, so no freeze waits for it; a partition without ids reads and
//! keeps nothing.

mod loading;
mod until_done;

use crate::limits::{DEDUP_FREED_INLINE_IDS, DEDUP_STEP_IDS, LEASE_HANDOVER_RETRY_MS};
use crate::partition::Partition;
use crate::sleep_ms;
use futures::future::select;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::invariants::CheckSchedule;
use narad_base::messages::{AppendFailure, AppendedOffsets};
use narad_base::summaries::id_of;
use narad_base::task;
use narad_core::budget::DELAY_AND_DEDUP_MEMORY_PERCENT;
use narad_core::dedup::{
    AdmitError, AdmittedBatch, AssignedOffset, DedupRule, DedupTable, EXPIRY_GRACE_MS, IdSummaries,
    PreparedIds, TimestampedIdHash,
};
use narad_core::defaults::DEDUP_WINDOW_MS;
use narad_core::ids::{MonoMs, Offset, Origin, WallMs};
use narad_core::leases::LeaseTable;
use narad_core::retention::should_seal_within_dedup_window;
use narad_storage::{Batch, Pin};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::runtime::slices::give_way;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::Notify;

/// The dedup ids of one open partition.
#[derive(Default)]
pub(crate) struct DedupState {
    /// The table of dedup ids; `None` until it has been read from the log.
    table: RefCell<Option<DedupTable>>,
    /// The deduplication rule that was in force when the ids were loaded.
    rule: Cell<DedupRule>,
    /// At the last load, the dedup ids of the unfinished records did not fit into memory.
    is_too_large: Cell<bool>,
    /// How many records were finished at the last full sweep for obsolete dedup ids.
    swept_at: Cell<u64>,
    /// The memory used by the dedup id table so far, while it is being loaded.
    loading: Cell<Option<u64>>,
    /// The start of the time range whose dedup ids did not all fit into memory at the last load.
    gave_up: Cell<Option<WallMs>>,
    /// Notified when an append or a load of the dedup id table ends.
    changed: Notify,
    /// When the log was last sealed for a deletion that the dedup window put off.
    sealed_at: Cell<Option<MonoMs>>,
    /// The number of duplicates that were dropped.
    dropped: Cell<u64>,
    checks: CheckSchedule,
}

impl DedupState {
    pub(super) fn dropped_count(&self) -> u64 {
        self.dropped.get()
    }

    pub(super) fn check_invariants_if_due(&self, leases: &LeaseTable) {
        if let Some(table) = &*self.table.borrow()
            && self.checks.is_due_after_change(table.entry_count())
        {
            table.check_invariants(self.rule.get().is_until_done.then_some(leases));
        }
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        let table = self.table.borrow();
        table.as_ref().map_or(0, DedupTable::memory_bytes) + self.loading.get().unwrap_or(0)
    }
}

impl Drop for DedupState {
    fn drop(&mut self) {
        if let Some(table) = self.table.take() {
            discard(table);
        }
    }
}

/// A table that is being loaded. It is [discarded](discard) unless the load gets to take it out.
struct LoadingTable(Option<DedupTable>);

impl Drop for LoadingTable {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(discard);
    }
}

/// The ids that a move has brought. They too are [discarded](discard) unless a load takes them.
#[derive(Default)]
pub(super) struct PreparedTable(pub(super) PreparedIds);

impl PreparedTable {
    pub(super) fn add(&mut self, summaries: IdSummaries) {
        self.0.add(summaries).into_iter().for_each(discard);
    }

    fn take_table(&mut self) -> DedupTable {
        std::mem::take(&mut self.0).into_table()
    }
}

impl Drop for PreparedTable {
    fn drop(&mut self) {
        discard(self.take_table());
    }
}

/// Frees a table. A large one gets a thread, because a task cannot be started while the executor
/// ends. If there is no thread to be had, the table is freed here.
fn discard(table: DedupTable) {
    if table.ids_per_full_sweep() > DEDUP_FREED_INLINE_IDS {
        let _ = std::thread::Builder::new().spawn(|| {
            narad_storage::unpin_thread();
            drop(table);
        });
    }
}

impl Partition {
    fn window_ms(&self) -> u64 {
        let state = self.ctx.applied_metadata();
        let topic = state.topics.get(&self.key().topic);
        topic.map_or(DEDUP_WINDOW_MS, |topic| topic.settings.dedup_window_ms)
    }

    fn dedup_rule(&self) -> DedupRule {
        let state = self.ctx.applied_metadata();
        let Some(topic) = state.topics.get(&self.key().topic) else {
            return DedupRule::default();
        };

        let mut rule = topic.dedup_rule(self.key().partition);
        if rule.is_until_done {
            rule.hidden_end = self
                .log
                .fence()
                .map(|(_, end)| end)
                .filter(|end| self.log.hwm() < *end);
        }
        rule
    }

    /// The earliest time whose dedup ids are needed to check records that are accepted now.
    fn window_start(&self) -> WallMs {
        DedupTable::window_start(
            self.ctx.clock.mono_and_trusted_wall().1,
            self.window_ms() + EXPIRY_GRACE_MS,
        )
    }

    /// Appends the records of a batch that are not duplicates.
    pub(crate) async fn append_deduplicated(
        self: &Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
    ) -> Result<AppendedOffsets, AppendFailure> {
        if !batch.has_ids() {
            return Ok(AppendedOffsets::From(
                self.append(batch, origin).await?.base,
            ));
        }
        // Run to completion even if the caller is dropped: the id table must learn the append's
        // outcome.
        let work = self.clone().append_new(batch, origin);
        task::finish_even_if_cancelled("an append with dedup ids", work).await
    }

    /// Appends the records of a batch that are not duplicates, and returns an offset for every
    /// record.
    async fn append_new(
        self: Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
    ) -> Result<AppendedOffsets, AppendFailure> {
        let (slots, ticket) = self.admit(&batch).await?;
        let duplicate_count = slots.iter().filter(|slot| slot.is_duplicate).count();

        let (new_records, whole_batch) = match duplicate_count {
            0 => (batch, None),
            _ => {
                let new_records = batch
                    .iter()
                    .zip(&slots)
                    .filter(|(_, slot)| !slot.is_duplicate);
                (new_records.map(|(record, _)| record).collect(), Some(batch))
            }
        };

        // Nothing is awaited before the batch is queued in the log, so its records get the offsets
        // that the dedup table predicted.
        let mut is_durable = false;
        let outcome = match new_records.is_empty() {
            true => self
                .check_may_confirm_append()
                .map_err(|fault| AppendFailure::reroutable(fault, Vec::new())),
            false => self
                .append_reporting_durability(new_records, origin, &mut is_durable)
                .await
                .map(drop),
        };

        if let Some(table) = &mut *self.dedup.table.borrow_mut() {
            table.finish_append(ticket, is_durable);
        }
        self.dedup.changed.notify_waiters();
        self.on_lease_table_changed();

        if let Err(mut failure) = outcome {
            // Reroute the duplicates too, so that the next owner checks them again.
            if let Some(whole_batch) = whole_batch.filter(|_| failure.records.is_some()) {
                failure.records = Some(whole_batch.to_records());
            }
            return Err(failure);
        }

        self.dedup
            .dropped
            .update(|sum| sum + duplicate_count as u64);
        self.signals
            .flow
            .duplicates
            .update(|sum| sum + duplicate_count as u64);
        Ok(AppendedOffsets::Each(slots))
    }

    /// Checks a batch for duplicates, after waiting for the id table to be ready.
    async fn admit(
        self: &Rc<Self>,
        batch: &Batch,
    ) -> Result<(Vec<AssignedOffset>, AdmittedBatch), AppendFailure> {
        let reroutable = |fault| AppendFailure::reroutable(fault, batch.to_records());
        let deadline = mono_ms().plus_ms(self.ctx.lateness().dedup_ids_ms());

        loop {
            let changed = self.dedup.changed.notified();
            self.check_append_allowed().map_err(reroutable)?;
            if let Some(reason) = self.log.failed() {
                self.signals.reconcile_queue.add(self.key());
                return Err(reroutable(faults::log_open_failed(&self.label(), &reason)));
            }

            let rule = self.dedup_rule();
            let ids: Vec<Option<TimestampedIdHash>> = batch
                .iter()
                .map(|record| id_of(record, rule.scope))
                .collect();
            let oldest_accepted = ids
                .iter()
                .flatten()
                .map(|id| id.accepted)
                .min()
                .unwrap_or_default();
            let window_start = DedupTable::window_start(oldest_accepted, self.window_ms());

            let left_ms = deadline.since(mono_ms());
            if !self.knows_ids(rule, window_start) {
                self.load_ids(window_start);
                if rule.is_until_done && self.dedup.is_too_large.get() {
                    return Err(AppendFailure::not_reroutable(self.no_room_for_ids()));
                }
                if left_ms == 0 {
                    return Err(reroutable(faults::log_still_opening(&self.label())));
                }
                select(pin!(changed), pin!(sleep_ms(left_ms))).await;
                continue;
            }

            let admitted = match rule.is_until_done {
                true => self.dedup_against_unfinished(&ids),
                false => self.try_admit(&ids, oldest_accepted, window_start),
            };
            match admitted {
                Ok(admitted) => return Ok(admitted),
                // The original of a duplicate is being written, and that may still fail.
                Err(AdmitError::Writing) => changed.await,
                // Only the previous owner knows whether an original is finished, so wait for its
                // handover.
                Err(AdmitError::Uncertain) if left_ms > 0 => {
                    sleep_ms(LEASE_HANDOVER_RETRY_MS).await
                }
                Err(AdmitError::Uncertain) => {
                    return Err(reroutable(faults::awaiting_handover(&self.label())));
                }
                Err(AdmitError::NoRoom) => {
                    return Err(AppendFailure::not_reroutable(self.no_room_for_ids()));
                }
            }
        }
    }

    fn knows_ids(&self, rule: DedupRule, since: WallMs) -> bool {
        let has_tried = self.dedup.gave_up.get().is_some_and(|tried| tried <= since);
        let table = self.dedup.table.borrow();
        self.dedup.loading.get().is_none()
            && rule == self.dedup.rule.get()
            && table
                .as_ref()
                .is_some_and(|table| has_tried || table.has_all_ids_since(since))
    }

    /// Checks a batch's ids against the dedup window, and expires some old ids on the way.
    fn try_admit(
        &self,
        ids: &[Option<TimestampedIdHash>],
        oldest_accepted: WallMs,
        since: WallMs,
    ) -> Result<(Vec<AssignedOffset>, AdmittedBatch), AdmitError> {
        let clock = self.ctx.clock.time_for_lease_table();
        let window_ms = self.window_ms();
        let has_room = self.is_within_memory_budget(DELAY_AND_DEDUP_MEMORY_PERCENT);

        let mut table = self.dedup.table.borrow_mut();
        let table = table.as_mut().expect("the ids are known");
        let has_all_ids = table.has_all_ids_since(since);
        let admitted = table.deduplicate_batch(ids, self.log.next(), window_ms, has_room);

        if admitted.is_ok() && !has_all_ids {
            self.ctx
                .metrics
                .unchecked_ids
                .inc_by(ids.iter().flatten().count() as u64);
        }

        table.pause_expiry_if_late(oldest_accepted, clock.wall);
        if clock.is_trusted {
            // Expiring up to twice as many ids as the batch adds lets the table shrink.
            table.expire_old_ids(clock.wall, window_ms, !has_room, 2 * ids.len());
        }
        admitted
    }

    fn no_room_for_ids(&self) -> WireFault {
        self.on_lease_table_changed();
        let shortages = &self.ctx.metrics.memory.shortages;
        shortages.get_or_create(&[("share", "delivery")]).inc();
        let message = format!(
            "the owner of partition {} has no memory for more dedup ids",
            self.key().partition
        );
        let hint = match self.dedup.rule.get().is_until_done {
            true => "wait until some jobs are done, or give the node more memory",
            false => {
                "wait until some leave their window, shorten --dedup-window, or give the node more memory"
            }
        };
        WireFault::new(ErrorCode::Refused, message)
            .hint(hint)
            .detail(Subcode::DedupIds)
    }

    /// Frees the memory of expired dedup ids, also while nobody produces.
    pub(crate) async fn expire_dedup_ids(&self) {
        self.drop_finished_dedup_ids().await;
        let Some(now) = self.ctx.clock.now() else {
            return;
        };

        // The table and the window are looked up anew after each pause.
        while !self.dedup.rule.get().is_until_done && !self.is_closed() {
            let before = self.dedup.memory_bytes();
            let is_short = !self.is_within_memory_budget(DELAY_AND_DEDUP_MEMORY_PERCENT);
            if let Some(table) = &mut *self.dedup.table.borrow_mut() {
                table.expire_old_ids(now, self.window_ms(), is_short, DEDUP_STEP_IDS);
            }
            if self.dedup.memory_bytes() == before {
                return;
            }
            self.on_lease_table_changed();
            give_way().await;
        }
    }

    /// The start of the first segment with ids inside the dedup window, even if their records are
    /// acked.
    pub(crate) fn dedup_window_start_offset(&self) -> Option<Offset> {
        let rule = Some(self.dedup_rule()).filter(|rule| !rule.is_until_done)?;
        let since = self.window_start();
        let mut recent = self.log.with_ids(since).into_iter();
        let first = recent.find(|run| !rule.forgets(Offset(run.to.0.saturating_sub(1)), since));
        first.map(|run| run.from)
    }

    /// How much longer the ids of records that were stored by this time keep their segment.
    pub(crate) fn dedup_window_left_ms(&self, stored_at: WallMs) -> u64 {
        let left_ms = stored_at.0.saturating_sub(self.window_start().0);
        left_ms.min(self.window_ms() + EXPIRY_GRACE_MS)
    }

    /// How far acked records below `end` are worth deleting now. That reaches into the dedup window
    /// only when it is time to seal the active segment.
    pub(crate) fn limit_deletion_by_dedup(&self, end: Offset) -> Offset {
        let waited_ms = self.dedup.sealed_at.get().map(|at| mono_ms().since(at));
        if should_seal_within_dedup_window(waited_ms, self.window_ms()) {
            return end;
        }
        self.dedup_window_start_offset()
            .map_or(end, |kept| kept.min(end))
    }

    /// Seals the active segment if it has a record below `end`, since only sealed ones are deleted.
    pub(crate) async fn seal_for_deletion(&self, end: Offset) {
        if self
            .dedup_window_start_offset()
            .is_some_and(|kept| kept < end)
        {
            self.dedup.sealed_at.set(Some(mono_ms()));
        }
        self.log.seal_below(end).await;
    }

    /// Pins the segments with ids inside the dedup window, since the next owner rebuilds its id
    /// table from them.
    pub(crate) fn pin_log_for_dedup(&self) -> Option<Pin> {
        self.dedup_window_start_offset()
            .map(|first| self.log.pin(first))
    }
}
