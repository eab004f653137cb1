//! Reads what a lease table has to learn from the log: the keys of an ordered or fair topic, and
//! the due times of a FIFO queue whose delay may have changed.
//!
//! Consumers do this as they go. A task does it where they would otherwise wait long: after an
//! opening, a handover or a change of the settings. A fair or replacing topic needs the keys of all
//! records, so another task follows the end of its log.
//!
//! Invariants: the partition's lock for deliveries is held for each read, so keys are indexed
//! without a gap.

use crate::limits::{
    DUE_SCAN_RECORDS, LOG_SCAN_BATCH_BYTES, RECONCILE_RETRY_MS, SENT_TIMESTAMP_TOLERANCE_MS,
};
use crate::partition::Partition;
use crate::partition::leases::LeaseChange;
use crate::partition::scheduling::due_time_of_record;
use crate::partition::takeover::TakeoverStep;
use narad_base::clock::mono_ms;
use narad_base::summaries::summarize_key;
use narad_base::task;
use narad_core::defaults::LEASES_MAX;
use narad_core::ids::{Offset, WallMs};
use narad_storage::{ReadBatch, StorageError};
use narad_wire::runtime::slices::give_way;
use std::rc::{Rc, Weak};

impl Partition {
    /// Starts the read-ahead task, if the lease table needs keys or due times from the log before
    /// it can deliver.
    pub(crate) fn start_lease_table_indexing(self: &Rc<Self>) {
        let table = self.leases.borrow();
        // Otherwise the time until a new owner is ready would depend on when consumers come.
        let has_moved_in = table.needs_keys() && self.takeover.follows_move();
        let is_needed = has_moved_in
            || table.policy().replaces
            || table.due_time_review_offset().is_some()
            || table.has_unindexed_job();
        drop(table);

        if is_needed && self.delivery.begin_reading_ahead() {
            let work = Self::read_until_ready(Rc::downgrade(self), self.begin_takeover_step());
            task::spawn_unboxed("reading ahead of consumers", work);
        }
        self.follow_log();
    }

    /// Starts the task that indexes new records, if the topic is fair or replaces jobs.
    pub(crate) fn follow_log(self: &Rc<Self>) {
        let is_needed = self.leases.borrow().indexes_whole_log();
        if is_needed && self.delivery.begin_following_log() {
            task::spawn(
                "indexing new records",
                Self::index_to_end(Rc::downgrade(self)),
            );
        }
    }

    async fn index_to_end(partition: Weak<Self>) {
        // As in `read_until_ready`.
        glommio::executor().yield_now().await;

        while let Some(partition) = partition.upgrade() {
            // After a start, thousands of partitions would otherwise read at once.
            let permit = partition.signals.opens.acquire().await;
            let guard = partition.delivery.lock().await;
            partition.check_lease_table_limits();

            let has_advanced =
                partition.may_consume() && partition.index_keys(partition.log.hwm(), 0).await;
            partition.on_lease_table_changed();
            if !has_advanced {
                return partition.delivery.end_following_log();
            }

            drop((guard, permit));
            give_way().await;
        }
    }

    async fn read_until_ready(partition: Weak<Self>, _step: TakeoverStep) {
        // A new task runs at once, while its spawner may be halfway through a change of the
        // partition.
        glommio::executor().yield_now().await;
        // Fix the end offset now, so that new records cannot prolong this task and with it the
        // node's startup.
        let Some(end) = partition.upgrade().map(|partition| partition.log.hwm()) else {
            return;
        };
        while let Some(partition) = partition.upgrade() {
            let permit = partition.signals.opens.acquire().await;
            let guard = partition.delivery.lock().await;
            partition.check_lease_table_limits();

            // After a move, one deliverable record is not enough. The next consumer would have to
            // read on, although the partition has been reported ready.
            let wanted = match partition.takeover.follows_move() {
                true => LEASES_MAX,
                false => 1,
            };
            let has_advanced = partition.may_consume()
                && (partition.recompute_due_times().await
                    || partition.index_keys(end, wanted).await);
            partition.on_lease_table_changed();
            if !has_advanced {
                return partition.delivery.end_reading_ahead();
            }

            // Neither consumers nor a move should wait for this task's next slice.
            drop((guard, permit));
            give_way().await;
        }
    }

    /// Finishes recomputing due times after a change of the queue's delay, so that the message
    /// counts reflect the new delay.
    pub(crate) async fn finish_recomputing_due_times(self: &Rc<Self>) {
        if self
            .delivery
            .take_doubt(|| self.ctx.clock.time_for_lease_table().is_trusted)
        {
            self.change_leases().table().restart_due_time_review();
        }
        while self.may_consume() && self.leases.borrow().due_time_review_offset().is_some() {
            let guard = self.delivery.lock().await;
            if !self.recompute_due_times().await {
                return;
            }
            drop(guard);
            give_way().await;
        }
    }

    /// Indexes more keys below `end`, if the lease table needs them to deliver `wanted` records,
    /// and lets it act on them. Returns whether that made progress.
    pub(super) async fn index_keys(&self, end: Offset, wanted: usize) -> bool {
        if !self.leases.borrow().needs_keys() {
            return false;
        }

        self.update_memory_pressure();
        let change = self.change_leases();
        let has_indexed = self.index_prepared_keys(&change)
            || Box::pin(self.read_keys(&change, end, wanted)).await;
        let has_caught_up = change.table().catch_up(mono_ms());
        change.end(has_indexed || has_caught_up);
        has_indexed || has_caught_up
    }

    /// Reads the keys that the lease table needs next, and returns whether there were any. Jobs and
    /// fresh records get a read each, so that neither can keep the other waiting.
    async fn read_keys(&self, change: &LeaseChange<'_>, end: Offset, wanted: usize) -> bool {
        let mut has_advanced = false;

        let jobs = self.leases.borrow().jobs_to_index(mono_ms(), wanted);
        if let Some(jobs) = jobs {
            let count = (jobs.to.0 - jobs.from.0) as usize;
            // The next read has to know what these keys take of the memory.
            let change = self.change_leases();
            has_advanced = self.index_records(&change, jobs.from, count).await;

            if !has_advanced {
                let retry_at = mono_ms().plus_ms(RECONCILE_RETRY_MS);
                change.table().retry_key_later(jobs.from, retry_at);
            }
        }

        let first = self.leases.borrow().next_key_index_offset(end, wanted);
        if let Some(first) = first {
            let count = self.leases.borrow().key_batch_records();
            has_advanced |= self.index_records(change, first, count).await;
        }
        has_advanced
    }

    /// Offers records to the lease table's index, and returns whether the read has passed any.
    async fn index_records(&self, change: &LeaseChange<'_>, first: Offset, count: usize) -> bool {
        let read = self
            .read_for_delivery(first, count, LOG_SCAN_BATCH_BYTES)
            .await;
        let Ok(batch) = read.inspect_err(|error| self.set_consumer_read_error(first, error)) else {
            self.takeover.note_failure();
            return false;
        };
        self.takeover.count_read(&batch);

        // Other partitions may have taken the memory during the read.
        self.trim_leases_to_log_start();
        self.check_lease_table_limits();
        let clock = self.ctx.clock.time_for_lease_table();
        let mut at = first;
        let mut is_accepted = true;
        for (offset, record) in &batch.records {
            self.skip_missing_offsets(change, &batch, at, *offset);
            at = offset.plus(1);

            let mut table = change.table();
            is_accepted = is_accepted && table.accepts_next_key();
            if is_accepted {
                table.index_record(summarize_key(*offset, record.get(), record.stored()), clock);
            }
        }
        self.skip_missing_offsets(change, &batch, at, batch.next);

        self.schedule_due_times_of(&batch);
        batch.next > first
    }

    /// Corrects the due times of further messages, if the queue's delay may have changed. Returns
    /// whether it made progress.
    pub(super) async fn recompute_due_times(&self) -> bool {
        let pending_review = || {
            let table = self.leases.borrow();
            table
                .due_time_review_offset()
                .zip(table.policy().queue_delay_ms)
        };
        let Some(review @ (from, delay_ms)) = pending_review() else {
            return false;
        };

        let hwm = self.log.hwm();
        let read = Box::pin(self.read_to_review(delay_ms, hwm)).await;
        let batch = match read {
            Ok(batch) => batch,
            Err(error) => {
                let frontier = self.leases.borrow().ack_frontier();
                self.set_consumer_read_error(from.max(frontier), &error);
                return false;
            }
        };

        // The queue's delay setting may have changed once more during the read.
        if pending_review() == Some(review) {
            self.check_lease_table_limits();
            let clock = self.ctx.clock.time_for_lease_table();
            let change = self.change_leases();
            let mut table = change.table();
            self.delivery.record_due_time_review(clock.is_trusted);
            for (offset, record) in batch.iter().flat_map(|batch| &batch.records) {
                let due_time = due_time_of_record(&table, *offset, record);
                table.reschedule(*offset, due_time, clock);
            }

            // The review goes on after this batch, unless it has reached the log's end or made no
            // progress.
            let next = batch.map(|batch| batch.next);
            table.set_due_time_review_offset(next.filter(|next| from < *next && *next < hwm));
        }

        true
    }

    async fn read_to_review(
        &self,
        delay_ms: u64,
        hwm: Offset,
    ) -> Result<Option<ReadBatch>, StorageError> {
        let now = self.ctx.clock.time_for_lease_table().wall;
        let since = WallMs(now.0.saturating_sub(delay_ms + SENT_TIMESTAMP_TOLERANCE_MS));
        let recent = match delay_ms {
            0 => hwm,
            _ => self.log.offset_at(since).await?,
        };
        let next = self.leases.borrow().next_due_time_to_review(recent);
        match next < hwm {
            true => self
                .read_for_delivery(next, DUE_SCAN_RECORDS, LOG_SCAN_BATCH_BYTES)
                .await
                .map(Some),
            false => Ok(None),
        }
    }
}
