//! Schedules delayed records: copies their due times from the log into the lease table.
//!
//! Times are noted when their records are appended. After a loss of delivery state they are found
//! again when a consumer meets the first such record. Either way this only saves reads: `leasing`
//! checks every record before its lease.

use crate::limits::{DUE_SCAN_RECORDS, LOG_SCAN_BATCH_BYTES, RETENTION_TICK_MS};
use crate::partition::Partition;
use narad_base::delays::DelayedRecordsLimitCause;
use narad_base::task;
use narad_core::defaults::DELAYED_RECORDS_MAX;
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::{DeliveryPolicy, LeaseTable};
use narad_sqs::message::sent_at;
use narad_storage::{Batch, ReadBatch, StoredRecord};
use std::rc::Rc;

const _: () = assert!(RETENTION_TICK_MS < narad_base::delays::LIMIT_REACHED_TTL_MS);

/// The time before which a record must not be delivered, if it is delayed.
pub(crate) fn due_time_of_record(
    table: &LeaseTable,
    offset: Offset,
    record: &StoredRecord,
) -> Option<WallMs> {
    match table.policy().queue_delay_ms {
        None => record.at(),
        Some(_) => table.due_time(offset, record.at(), sent_at(record.get().extras)),
    }
}

/// The due times in a batch that is to be appended, each with its record's index.
pub(crate) fn due_times_in_batch(batch: &Batch, policy: &DeliveryPolicy) -> Vec<(u64, WallMs)> {
    if batch.last_due() == WallMs(0) && policy.queue_delay_ms.unwrap_or(0) == 0 {
        return Vec::new();
    }
    let dues = batch.iter().map(|record| {
        let sent = policy.queue_delay_ms.and_then(|_| sent_at(record.extras));
        policy.due_time(record.extras.at(), sent)
    });
    let indexed = (0..).zip(dues);
    indexed
        .filter_map(|(index, at)| Some((index, at?)))
        .collect()
}

impl Partition {
    /// Schedules the delayed records of a batch appended at `base`. Their [`due_times_in_batch`]
    /// were computed with `queue_delay_ms`.
    pub(crate) fn schedule_new_delayed_records(
        self: &Rc<Self>,
        base: Offset,
        dues: Vec<(u64, WallMs)>,
        queue_delay_ms: Option<u64>,
    ) {
        if self.leases.borrow().policy().queue_delay_ms != queue_delay_ms {
            self.change_leases().table().restart_due_time_review();
            self.start_lease_table_indexing();
        } else if !dues.is_empty() {
            self.schedule(dues.into_iter().map(|(index, at)| (base.plus(index), at)));
            self.update_delayed_backpressure();
        }
    }

    /// Enters the due times of records read from the log into the lease table.
    pub(crate) fn schedule_due_times_of(&self, batch: &ReadBatch) {
        let table = self.leases.borrow();
        let records = batch.records.iter();
        let dues = records
            .filter_map(|(at, record)| Some((*at, due_time_of_record(&table, *at, record)?)));
        let dues: Vec<_> = dues.collect();
        drop(table);
        if !dues.is_empty() {
            self.schedule(dues.into_iter());
        }
    }

    /// Holds back the records that are not due yet.
    fn schedule(&self, dues: impl Iterator<Item = (Offset, WallMs)>) {
        self.check_lease_table_limits();
        let clock = self.ctx.clock.time_for_lease_table();
        let change = self.change_leases();
        for (offset, at) in dues {
            change.table().schedule_delayed_record(offset, at, clock);
        }
    }

    /// Reads ahead and schedules the due times of undelivered records, so that the next ready one
    /// takes few reads.
    pub(crate) async fn scan_due_times(&self) {
        let first = self.leases.borrow().first_undelivered(self.log.hwm());
        // Ignore a failed read-ahead: the error is reported when a consumer reaches that record.
        if let Some(first) = first
            && let Ok(batch) = self
                .read_for_delivery(first, DUE_SCAN_RECORDS, LOG_SCAN_BATCH_BYTES)
                .await
        {
            self.learn_from(&batch);
        }
    }

    /// Tells the lease table of the records that compaction has removed, and of the due times.
    pub(crate) fn learn_from(&self, batch: &ReadBatch) {
        let change = self.change_leases();
        for range in &batch.removed {
            change.table().mark_done(*range);
        }
        self.schedule_due_times_of(batch);
    }

    /// Makes the node refuse new delayed records well before the waiting ones would block the
    /// delivery of ready ones. The caller has just charged the partition's memory.
    pub(crate) fn update_delayed_backpressure(self: &Rc<Self>) {
        if !self.mark_delay_limit() {
            return;
        }
        let records = self.leases.borrow().tracked_job_count();
        tracing::warn!(
            copy = %self.copy, records,
            "a partition has too many delayed records and retries; it refuses new delayed records \
             until it has fewer"
        );
        let ctx = self.ctx.clone();
        let key = self.key();
        let partition = Rc::downgrade(self);
        task::spawn("watching a limit of delayed records", async move {
            let recheck = async || {
                let Some(partition) = partition.upgrade().filter(Self::may_consume) else {
                    return false;
                };

                // Keys that found no memory earlier may find it now.
                partition.charge_memory(&partition.leases.borrow());
                partition.mark_delay_limit();
                true
            };
            ctx.full_of_delays.watch(key, recheck).await;
        });
    }

    /// Marks the limit that the partition has reached, if any. Returns whether the mark is new.
    fn mark_delay_limit(&self) -> bool {
        let reached = match self.leases.borrow().tracked_job_count() >= DELAYED_RECORDS_MAX {
            true => Some(DelayedRecordsLimitCause::Records),
            false => self.delay_shortage().map(DelayedRecordsLimitCause::Memory),
        };
        self.ctx
            .full_of_delays
            .set_limit_reached(self.key(), reached)
    }
}
