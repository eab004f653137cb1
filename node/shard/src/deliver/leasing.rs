//! Leases records to consumers.
//!
//! Invariants: every reserved offset is granted, deferred, skipped or given back, even if its
//! consumer goes away during the read; a failed read is retried after a pause and holds no other
//! record back; no answer is empty while records cannot be read; a record's own due time is read
//! from the log before every lease.

use crate::Shard;
use crate::limits::{
    DEAD_LETTER_WAIT_MS, DELIVERY_BUDGET_MS, DUE_SCAN_BUDGET_MS, RECONCILE_RETRY_MS,
};
use crate::partition::Partition;
use crate::partition::leases::LeaseChange;
use crate::partition::read_failures::unreadable_partition_error;
use crate::partition::scheduling::due_time_of_record;
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::messages::{DeliveredRecord, LeaseRef, LeaseRequest};
use narad_base::{failpoint, faults};
use narad_core::ids::{MonoMs, Offset, PartitionKey};
use narad_core::leases::{OffsetRange, Purpose, ReserveRequest};
use narad_core::meta::Topic;
use narad_core::reclaim::partition_log_was_created;
use narad_storage::{ReadBatch, StorageError};
use narad_wire::error::WireFault;
use narad_wire::runtime::slices::give_way;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// The result of reading and leasing one set of reserved offsets.
#[derive(Default)]
struct Taken {
    delivered: Vec<DeliveredRecord>,
    /// Some records were not due yet.
    has_deferred: bool,
    /// Some records are damaged, claimed for a redrive, or were removed by compaction.
    has_skipped: bool,
}

/// Offsets reserved in the lease table. Dropping this gives back those not yet granted or skipped.
struct ReservedRuns<'a> {
    partition: &'a Partition,
    change: &'a LeaseChange<'a>,
    /// The reserved offset ranges. Each range's `from` advances as its offsets are handled.
    runs: Vec<OffsetRange>,
}

impl Drop for ReservedRuns<'_> {
    fn drop(&mut self) {
        for run in self.runs.iter_mut().filter(|run| run.from < run.to) {
            self.partition.drop_kept_if_out_of_room(*run);
            give_back(self.change, run, mono_ms());
        }
    }
}

/// Releases the rest of a reserved offset range, to become deliverable again at `at`.
fn give_back(change: &LeaseChange, run: &mut OffsetRange, at: MonoMs) {
    for offset in run.from.0..run.to.0 {
        change.table().release_reservation(Offset(offset), at);
    }
    run.from = run.to;
}

impl Partition {
    /// Skips offsets for which a read has found no record.
    pub(super) fn skip_missing_offsets(
        &self,
        change: &LeaseChange,
        read: &ReadBatch,
        from: Offset,
        to: Offset,
    ) {
        // A closed partition's files may have been deleted under the read.
        if from >= to || self.is_closed() {
            return;
        }
        // Records that retention has deleted count as expired. Neither they nor acked ones count as
        // damaged.
        self.trim_leases_to_log_start();
        let run = OffsetRange { from, to };
        let unfinished = self.leases.borrow().unfinished_count_within(run);
        let damaged = read.stored_within(run).min(unfinished);
        if damaged > 0 {
            tracing::error!(copy = %self.copy, %from, %to, "failed to read corrupt records; skipping them. narad verify lists them");
            self.ctx.metrics.skipped_records.inc_by(damaged);
        }
        change.table().mark_done(run);
    }

    /// Leases ready records, passing over those that are damaged, not due, or blocked by an earlier
    /// record with the same key.
    async fn deliver(
        self: &Rc<Self>,
        request: &LeaseRequest,
        topic: &Topic,
        answer_by: MonoMs,
    ) -> Vec<DeliveredRecord> {
        let hwm_at_start = self.log.hwm();
        let mut deadline = None;
        while self.may_consume() {
            let has_reviewed = self.recompute_due_times().await;
            let has_indexed = self.index_keys(self.log.hwm(), request.max_records).await;
            let end = self.delivery_end(request, hwm_at_start);
            let taken = self.take(request, topic, end, answer_by).await;

            let has_advanced =
                taken.has_deferred || taken.has_skipped || has_indexed || has_reviewed;
            // Another source has keys whose turn has come, so the consume need not wait here.
            let is_refused = || {
                self.leases
                    .borrow()
                    .is_above_ceiling(request.turn_ceiling, end)
            };
            if !has_advanced || !taken.delivered.is_empty() || is_refused() {
                return taken.delivered;
            }
            // The records were not due. Reading ahead finds the next ready one with few reads.
            if taken.has_deferred && !has_indexed {
                self.scan_due_times().await;
            }

            give_way().await;
            if mono_ms() >= *deadline.get_or_insert_with(|| mono_ms().plus_ms(DUE_SCAN_BUDGET_MS)) {
                // The partition stays ready, so a waiting consumer continues the search.
                break;
            }
        }

        Vec::new()
    }

    /// The offset below which a request gets its records.
    fn delivery_end(&self, request: &LeaseRequest, hwm_at_start: Offset) -> Offset {
        let table = self.leases.borrow();
        let hwm = self.log.hwm();

        // A replacing topic delivers only once it has indexed all records below this offset. With
        // the present end, steady producers could keep it from ever getting there.
        let end = match table.policy().replaces {
            true => hwm_at_start.max(table.indexed_end()).min(hwm),
            false => hwm,
        };
        request.below.map_or(end, |below| below.min(end))
    }

    /// Reserves offsets in the lease table, reads their records, and leases them up to the
    /// request's limits. After `answer_by`, it begins no further read once it has a record.
    async fn take(
        self: &Rc<Self>,
        request: &LeaseRequest,
        topic: &Topic,
        end: Offset,
        answer_by: MonoMs,
    ) -> Taken {
        let clock = self.ctx.clock.time_for_lease_table();
        let now = clock.mono;
        self.leases.set_clock(clock);
        self.trim_leases_to_log_start();
        self.expire_leases(now);
        self.check_lease_table_limits();

        let change = &self.change_leases();
        let mut reserved = ReservedRuns {
            partition: self,
            change,
            runs: self.reserve(change, request, now, end),
        };
        let mut taken = Taken::default();
        let mut bytes = 0usize;
        for index in 0..reserved.runs.len() {
            while let runs @ [run, ..] = &reserved.runs[index..]
                && run.from < run.to
            {
                // At least one record is delivered, even if it exceeds the limits.
                let has_records = !taken.delivered.is_empty();
                if has_records && (bytes >= request.max_bytes || mono_ms() >= answer_by) {
                    break;
                }

                let bytes_left = request.max_bytes.saturating_sub(bytes).max(1);
                let read = self.read_reserved(runs, bytes_left, now).await;

                let run = &mut reserved.runs[index];
                match read {
                    // The read made no progress. Dropping `reserved` gives the rest of the run
                    // back.
                    Ok(batch) if batch.next <= run.from => break,
                    Ok(batch) => {
                        bytes += self.grant(change, run, batch, request, topic, &mut taken)
                    }
                    Err(error) => {
                        self.set_consumer_read_error(run.from, &error);
                        give_back(change, run, mono_ms().plus_ms(RECONCILE_RETRY_MS));
                    }
                }
            }
        }

        if let Some(mean_bytes) = bytes.checked_div(taken.delivered.len()) {
            let is_full = bytes >= request.max_bytes;
            self.delivery.note_answer(mean_bytes, is_full);
        }
        taken
    }

    /// Reserves the offsets for a request, but not many more than its limit of bytes will hold.
    /// Each one too many has to be given back, and is then reserved again by the next request.
    fn reserve(
        &self,
        change: &LeaseChange,
        request: &LeaseRequest,
        now: MonoMs,
        hwm: Offset,
    ) -> Vec<OffsetRange> {
        let fitting = self.records_fitting_in(request.max_bytes);
        let mut wanted = ReserveRequest {
            now,
            hwm,
            max: request.max_records.min(fitting),
            batch_is_empty: !request.has_records,
            turn_ceiling: request.turn_ceiling,
            purpose: match (request.runs, request.redrive) {
                (true, _) => Purpose::SameKeyBatches,
                (false, true) => Purpose::Redrive,
                (false, false) => Purpose::Consume,
            },
        };
        let mut runs = change.table().reserve(wanted);

        wanted.max = request.ahead.min(fitting - wanted.max);
        if wanted.max > 0 {
            change.table().reserve_ahead(&mut runs, wanted);
        }
        runs
    }

    /// Leases the records read from the front of a reserved offset range, and returns their bytes.
    fn grant(
        &self,
        change: &LeaseChange,
        run: &mut OffsetRange,
        mut batch: ReadBatch,
        request: &LeaseRequest,
        topic: &Topic,
        taken: &mut Taken,
    ) -> usize {
        let now = mono_ms();
        let mut bytes = 0;
        let mut clock = None;
        let visibility_ms = topic.effective_lease_ms(request.visibility_ms);
        // SQS queues track the time of each message's first delivery.
        let sqs_receive_time = topic.sqs_queue().is_some().then(wall_ms);

        taken.delivered.reserve(batch.records.len());
        taken.has_skipped |= batch.skipped > 0 || !batch.removed.is_empty();
        let mut gap_end = batch.next;
        for (offset, record) in std::mem::take(&mut batch.records) {
            if offset >= run.to {
                gap_end = offset;
                break;
            }
            self.skip_missing_offsets(change, &batch, run.from, offset);
            run.from = offset.plus(1);

            let mut leases = change.table();
            if let Some(due_time) = due_time_of_record(&leases, offset, &record)
                && leases.defer_if_not_due(
                    offset,
                    due_time,
                    *clock.get_or_insert_with(|| self.ctx.clock.time_for_lease_table()),
                )
            {
                taken.has_deferred = true;
                continue;
            }
            // A redrive has claimed the record, so it is offered again a little later.
            if self.claims.contains(offset, now) {
                leases.release_reservation(offset, now.plus_ms(RECONCILE_RETRY_MS));
                taken.has_skipped = true;
                continue;
            }

            bytes += record.bytes();
            let grant =
                leases.grant_to_holder(request.holder, offset, now, visibility_ms, request.redrive);
            let Some(grant) = grant else {
                // Retention deleted the record during the read, the partition was handed over, a
                // key's run has ended, or the rate was lowered.
                continue;
            };

            taken.delivered.push(DeliveredRecord {
                lease: LeaseRef {
                    partition: self.key().partition,
                    offset,
                    nonce: grant.nonce,
                },
                record,
                deliveries: grant.deliveries,
                alone: grant.alone,
                first: sqs_receive_time
                    .and_then(|now| leases.track_first_lease_time(offset, grant.deliveries, now)),
            });
        }

        let next = batch.next.min(run.to);
        self.skip_missing_offsets(change, &batch, run.from, next);
        run.from = run.from.max(next);

        // Skip the whole gap in the log, or a consumer of single records would need one read per
        // lost record.
        if gap_end > run.to {
            let undelivered = self.leases.borrow().undelivered_range_from(run.to);
            self.skip_missing_offsets(change, &batch, run.to, undelivered.to.min(gap_end));
        }
        bytes
    }

    /// Reads records for consumers, skipping disk blocks whose reads have failed for too long.
    /// Reads of the following records do not retry those blocks.
    pub(crate) async fn read_for_delivery(
        &self,
        at: Offset,
        count: usize,
        left: usize,
    ) -> Result<ReadBatch, StorageError> {
        let lost = self
            .delivery
            .read_failures()
            .has_failed_too_long(mono_ms(), at);
        if lost {
            return self.log.read_skipping_bad_blocks(at, count, left).await;
        }
        failpoint::hold_read(pin!(self.log.read_without_retry(at, count, left))).await
    }

    /// Records a failed read, so that consumers get its error instead of an empty response.
    pub(super) fn set_consumer_read_error(&self, at: Offset, error: &StorageError) {
        if self.is_closed() {
            return;
        }

        self.record_read_failure(at, error);
        let fault = unreadable_partition_error(faults::read_failed(&self.label(), error));
        self.delivery.set_consumer_error(at, fault);
    }

    /// The read error that a consumer gets instead of an empty response, while a failed read of
    /// unacked records awaits its retry.
    pub(crate) fn read_fault(&self) -> Option<WireFault> {
        let failures =
            Some(self.delivery.read_failures()).filter(|failures| failures.has_consumer_error())?;
        let now = mono_ms();
        let (at, fault) = failures.consumer_error(now)?;
        let from = OffsetRange {
            from: at,
            to: self.log.hwm(),
        };
        let is_unfinished = self
            .leases
            .borrow()
            .list_unfinished_jobs(from, true, now)
            .next()
            .is_some();
        is_unfinished.then(|| fault.clone())
    }

    /// Records that a read at `at` has failed, unless the partition and its files have gone.
    pub(crate) fn record_read_failure(&self, at: Offset, error: &StorageError) {
        if self.is_closed() {
            return;
        }

        self.ctx.metrics.failed_reads.inc();
        // The reconcile loop notes the failure for the node's readiness.
        self.signals.reconcile_queue.add(self.key());

        let cause = error.to_string();
        // Log each cause once, not each retry.
        if self.delivery.record_read_failure(at, &cause) {
            tracing::error!(copy = %self.copy, %error, "failed to read records; delivering the others, and retrying these every second for a minute before skipping them");
        }
    }
}

impl Shard {
    /// Leases records of this shard's open partitions. The future must not be dropped, but it
    /// begins no read once the consumer `has_left`.
    pub async fn lease_records(
        self: &Rc<Self>,
        request: LeaseRequest,
        has_left: &dyn Fn() -> bool,
    ) -> Result<Vec<DeliveredRecord>, WireFault> {
        let state = self.applied_metadata();
        let Some(topic) = state.topics.get(&request.topic) else {
            return Err(faults::topic_id_gone(request.topic));
        };
        if topic.settings.feed_only {
            return Ok(Vec::new());
        }

        let is_requested =
            |key: PartitionKey| request.partition.is_none_or(|only| only == key.partition);
        let mut partitions = self.open_partitions_of_topic(request.topic);
        partitions.retain(|partition| is_requested(partition.key()));
        // Rotate the partitions, so that the backlog of one does not starve the others.
        let first = self.next_rotating_index(partitions.len());
        partitions.rotate_left(first);

        let mut delivered = deliver_from(&partitions, topic, request, has_left).await;

        // As in SQS, an otherwise empty receive first moves the dead letters, then gets the records
        // that they blocked.
        let deadline = delivered
            .is_empty()
            .then(|| mono_ms().plus_ms(DEAD_LETTER_WAIT_MS));
        while let Some(deadline) =
            deadline.filter(|_| delivered.is_empty() && topic.sqs_queue().is_some())
            && Box::pin(self.dead_letter_exhausted_records(&partitions, deadline)).await
        {
            delivered = Box::pin(deliver_from(&partitions, topic, request, has_left)).await;
        }

        if !delivered.is_empty() || topic.settings.paused {
            self.count_delivered(&delivered);
            return Ok(delivered);
        }

        // Nothing was delivered. If a partition cannot be opened or read, say so instead of looking
        // empty.
        let has_log = |key| {
            state.assignment(key).is_some_and(|assignment| {
                self.node_owns_partition(assignment) && partition_log_was_created(assignment)
            })
        };
        let open_error = self.slots_of(Some(request.topic)).iter().find_map(|slot| {
            slot.last_open_error()
                .filter(|_| slot.partition_if_open().is_none())
                .filter(|_| is_requested(slot.key) && has_log(slot.key))
        });
        let read_fault = || {
            partitions
                .iter()
                .find_map(|partition| partition.read_fault())
        };
        let fault = open_error
            .map(unreadable_partition_error)
            .or_else(read_fault);
        fault.map_or(Ok(delivered), Err)
    }

    fn count_delivered(&self, records: &[DeliveredRecord]) {
        let metrics = &self.ctx.metrics;
        metrics.delivered_records.inc_by(records.len() as u64);
        for again in records.iter().filter(|record| record.deliveries > 1) {
            metrics.redelivered_records.inc();
            let age = Duration::from_millis(wall_ms().0.saturating_sub(again.record.get().time.0));
            metrics.redelivery_age_seconds.observe(age.as_secs_f64());
        }
    }
}

/// Leases from one partition after another. One that cannot be read does not hold back the others.
async fn deliver_from(
    partitions: &[Rc<Partition>],
    topic: &Topic,
    mut request: LeaseRequest,
    has_left: &dyn Fn() -> bool,
) -> Vec<DeliveredRecord> {
    let mut delivered = Vec::new();
    let now = mono_ms();
    let answer_by = now.plus_ms(DELIVERY_BUDGET_MS);

    for partition in partitions {
        partition.apply_latest_metadata();
        if partition
            .leases
            .borrow()
            .has_nothing_to_deliver(now, partition.log.hwm())
        {
            // A handover closes the table without telling its partition.
            if partition.has_published_records() {
                partition.publish_readiness();
            }
            continue;
        }

        let _delivery_guard = partition.delivery.lock().await;
        // On a slow disk, reads for consumers that have given up would make their next calls time
        // out too.
        if has_left() {
            break;
        }

        let records = partition.deliver(&request, topic, answer_by).await;
        if records.is_empty() {
            partition.publish_readiness();
        }

        let wants_more = request.subtract_delivered_from_limits(&records);
        // The first partition's records are taken over without a copy.
        match delivered.is_empty() {
            true => delivered = records,
            false => delivered.extend(records),
        }
        if !wants_more || (!delivered.is_empty() && mono_ms() >= answer_by) {
            break;
        }
    }

    delivered
}
