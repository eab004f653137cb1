//! Moves exhausted records, which have been delivered as often as their topic allows, to the
//! dead-letter topic.
//!
//! Invariants: a record leaves its partition only after it is durable in the dead-letter topic or
//! in the ingress WAL; until then it stays and is not delivered again; a partition has one task for
//! this, for which no delivery waits.

use crate::limits::{DEAD_LETTER_BATCH, LOG_SCAN_BATCH_BYTES, RECONCILE_RETRY_MS};
use crate::partition::Partition;
use crate::placed::ProducedRecordOutcome;
use crate::produce::store_accepted_records;
use crate::{Shard, sleep_ms};
use futures::future::select;
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::task;
use narad_core::ids::{MonoMs, Offset};
use narad_core::leases::{FailureReason, OffsetRange, UnfinishedJob};
use narad_core::meta::Topic;
use narad_core::record::DeadLetterHeaders;
use narad_storage::Record;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::slices::give_way;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;

/// Why exhausted records cannot be moved to the dead-letter topic yet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("it does not exist; they wait until it is created or the setting is altered")]
    TopicMissing,
    #[error("this node is leaving; the partition's next owner moves them")]
    Leaving,
    #[error("{0}")]
    Other(String),
}

impl Shard {
    /// Starts the partition's dead-letter task if exhausted records are due.
    pub(crate) fn start_dead_letter_task(self: &Rc<Self>, partition: &Rc<Partition>, now: MonoMs) {
        let due = partition.leases.borrow().next_dead_letter_time();
        if due.is_some_and(|due| due <= now) && partition.delivery.begin_moving_dead_letters() {
            let work = self.clone().move_all_spent(Rc::downgrade(partition));
            task::spawn("moving dead letters", work);
        }
    }

    /// Dead-letters the exhausted records of these partitions of one topic. Returns whether any
    /// moved before `until`.
    pub(super) async fn dead_letter_exhausted_records(
        self: &Rc<Self>,
        partitions: &[Rc<Partition>],
        until: MonoMs,
    ) -> bool {
        let now = mono_ms();
        // Do not wait if the dead-letter topic is missing.
        let may_move = |partition: &&Rc<Partition>| {
            let due = partition.leases.borrow().next_dead_letter_time();
            due.is_some_and(|due| due <= now)
                && partition.may_consume()
                && self.dead_letter_route(partition).is_ok()
        };
        let due_partitions: Vec<_> = partitions.iter().filter(may_move).collect();

        for partition in &due_partitions {
            self.start_dead_letter_task(partition, now);
        }

        // Wait until each partition's task has ended, or the time is up.
        for partition in &due_partitions {
            loop {
                let changed = partition.signals.topic.changes.notified();
                let left_ms = until.since(mono_ms());
                if left_ms == 0 {
                    return false;
                }
                if !partition.delivery.is_moving_dead_letters() {
                    break;
                }
                select(pin!(changed), pin!(sleep_ms(left_ms))).await;
            }
        }

        !due_partitions.is_empty()
    }

    async fn move_all_spent(self: Rc<Self>, partition: Weak<Partition>) {
        let mut logged = None;
        while let Some(partition) = partition.upgrade() {
            let moved = self.move_exhausted_batch(&partition).await;
            if moved == Ok(false) {
                partition.delivery.end_moving_dead_letters();
            }
            partition.on_lease_table_changed();
            match moved {
                Ok(false) => return partition.signals.topic.changes.notify_waiters(),
                Ok(true) => give_way().await,
                Err(obstacle) => {
                    if logged.as_ref() != Some(&obstacle) {
                        tracing::warn!(
                            copy = %partition.copy, %obstacle,
                            "failed to move exhausted records to the dead-letter topic; retrying"
                        );
                    }
                    logged = Some(obstacle);
                    drop(partition);
                    sleep_ms(RECONCILE_RETRY_MS).await;
                }
            }
        }
    }

    /// Dead-letters records that have reached their delivery limit, and returns whether there were
    /// any.
    async fn move_exhausted_batch(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
    ) -> Result<bool, Obstacle> {
        self.allow_headers().await?;
        let _dead_letter_guard = partition.delivery.dead_letter_lock().lock().await;
        if !partition.may_consume() || partition.leases.borrow().next_dead_letter_time().is_none() {
            return Ok(false);
        }
        let topics = self.dead_letter_route(partition)?;

        partition.trim_leases_to_log_start();
        let now = mono_ms();
        partition.expire_leases(now);
        let runs = partition
            .change_leases()
            .table()
            .reserve_for_dead_letter(now, DEAD_LETTER_BATCH);
        if runs.is_empty() {
            return Ok(false);
        }

        // A raised delivery limit may make a record deliverable again during the read.
        let last_failure = |offset| {
            let table = partition.leases.borrow();
            let (deliveries, reason) = table.last_failure(offset)?;
            Some((deliveries, reason.map(String::from)))
        };
        let sending = self.send_dead_letters(partition, &topics, runs, last_failure);
        sending.await.map(|()| true)
    }

    /// Makes a dead letter of an unfinished record. The caller holds the partition's lock for dead
    /// letters.
    pub(crate) async fn dead_letter_by_operator(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        job: &UnfinishedJob,
        by: &str,
    ) -> Result<(), WireFault> {
        let sending = async {
            let topics = self.dead_letter_route(partition)?;
            let reason = match partition.leases.borrow().failure_reason(job.offset) {
                Some(FailureReason::Text(last_reason)) => {
                    format!("ordered by {by}, after: {last_reason}")
                }
                Some(FailureReason::NotKept) | None => format!("ordered by {by}"),
            };
            let failure = |_| Some((job.deliveries, Some(reason.clone())));
            let runs = vec![OffsetRange::single_offset(job.offset)];
            self.allow_headers().await?;
            self.send_dead_letters(partition, &topics, runs, failure)
                .await
        };

        let dead_letter_topic_name = || {
            self.ctx
                .applied_metadata()
                .topics
                .get(&partition.key().topic)?
                .settings
                .dead_letter
                .clone()
        };
        sending.await.map_err(|obstacle| match obstacle {
Obstacle::TopicMissing if let Some(name) = dead_letter_topic_name() => {
let message = format!("the dead-letter topic {name} does not exist");
WireFault::new(ErrorCode::Refused, message).hint("create it, or discard the record")
}
Obstacle::TopicMissing => {
let hint = "name one with narad topic alter --dead-letter and --max-deliveries, or discard the record";
WireFault::new(ErrorCode::Refused, "the topic has no dead-letter topic").hint(hint)
}
other => {
let message = format!("the record cannot go to the dead-letter topic: {other}");
WireFault::new(ErrorCode::Unavailable, message).hint("try again shortly")
}
})
    }

    /// A dead letter has headers, which the cluster must have allowed.
    async fn allow_headers(self: &Rc<Self>) -> Result<(), Obstacle> {
        let allowed = self.ensure_record_extras_enabled().await;
        allowed.map_err(|fault| Obstacle::Other(fault.message))
    }

    /// The partition's topic, and that one's dead-letter topic.
    fn dead_letter_route(
        &self,
        partition: &Partition,
    ) -> Result<(Arc<Topic>, Arc<Topic>), Obstacle> {
        let state = self.ctx.applied_metadata();
        let source = state.topics.get(&partition.key().topic);
        let name = source.and_then(|source| source.settings.dead_letter.as_ref());
        let topic = name.and_then(|name| state.topic_by_name(name));
        let topics = source
            .cloned()
            .zip(topic.cloned())
            .ok_or(Obstacle::TopicMissing)?;
        if self.is_node_leaving() {
            return Err(Obstacle::Leaving);
        }
        Ok(topics)
    }

    /// Dead-letters each record of `runs` for which `failure` returns a delivery count and reason.
    async fn send_dead_letters(
        self: &Rc<Self>,
        partition: &Partition,
        (source, topic): &(Arc<Topic>, Arc<Topic>),
        runs: Vec<OffsetRange>,
        failure: impl Fn(Offset) -> Option<(u32, Option<String>)>,
    ) -> Result<(), Obstacle> {
        let (letters, mut result) = partition.read_exhausted(runs).await;
        let letters = letters.into_iter().filter_map(|(offset, record)| {
            let (deliveries, reason) = failure(offset)?;
            let table = partition.leases.borrow();
            let headers = DeadLetterHeaders {
                topic: source.name.as_str(),
                partition: partition.key().partition,
                offset,
                deliveries,
                dead_at: wall_ms(),
                reason: reason.as_deref(),
                detail: table.failure_detail(offset),
            };
            let letter = record.with_dead_letter_headers(headers);
            Some((offset, letter.late_for(source.settings.replace_waiting)))
        });
        let (read_offsets, records): (Vec<Offset>, Vec<Record>) = letters.unzip();

        // Only a record that the dead-letter topic has taken is marked done here.
        let mut offsets = Vec::with_capacity(read_offsets.len());
        let outcomes = store_accepted_records(self, topic, records).await;
        for (index, outcome) in outcomes.into_iter().enumerate() {
            match outcome {
                ProducedRecordOutcome::Refused(fault) => {
                    result = Err(Obstacle::Other(fault.message))
                }
                ProducedRecordOutcome::Committed { .. } | ProducedRecordOutcome::Accepted => {
                    offsets.push(read_offsets[index])
                }
            }
        }

        offsets.sort_unstable();
        let dead_letter_count = &partition.signals.flow.dead_letters;
        dead_letter_count.update(|sum| sum + offsets.len() as u64);
        let change = partition.change_leases();
        for run in OffsetRange::from_sorted_offsets(offsets) {
            change.table().mark_done(run);
        }
        result
    }
}

impl Partition {
    /// Reads one write's worth of records for the dead-letter topic. If a read fails, the records
    /// read so far are returned too.
    async fn read_exhausted(
        &self,
        mut runs: Vec<OffsetRange>,
    ) -> (Vec<(Offset, Record)>, Result<(), Obstacle>) {
        let change = self.change_leases();
        let now = mono_ms();
        let mut letters = Vec::new();
        let mut bytes = 0;

        for index in 0..runs.len() {
            let OffsetRange { mut from, to } = runs[index];
            while from < to && bytes < LOG_SCAN_BATCH_BYTES {
                runs[index].from = from;
                let read = self.read_reserved(&runs[index..], LOG_SCAN_BATCH_BYTES - bytes, now);
                let batch = match read.await {
                    Ok(batch) if batch.next > from => batch,
                    Ok(_) => {
                        let obstacle = Obstacle::Other(format!("no record at {from}"));
                        return (letters, Err(obstacle));
                    }
                    Err(error) => {
                        self.record_read_failure(from, &error);
                        return (letters, Err(Obstacle::Other(error.to_string())));
                    }
                };

                for (offset, record) in batch.records.iter().filter(|(offset, _)| *offset < to) {
                    self.skip_missing_offsets(&change, &batch, from, *offset);
                    from = offset.plus(1);
                    bytes += record.bytes();
                    letters.push((*offset, record.to_record()));
                }

                let next = batch.next.min(to);
                self.skip_missing_offsets(&change, &batch, from, next);
                from = from.max(next);
            }
        }

        (letters, Ok(()))
    }
}
