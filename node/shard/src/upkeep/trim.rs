//! Frees the disk space of acked records: on request, and by itself for topics with `delete_acked`.
//!
//! Invariants: records that a child lacks stay, however full the disk is; what is deleted was
//! stored before a read barrier, and the children and settings that allow it were read after that
//! barrier.

use super::trim_obstacles;
use crate::limits::{CONCURRENT_LOG_TRIMS_MAX, DELETE_ACKED_TICK_MS};
use crate::partition::Partition;
use crate::{Shard, sleep_ms};
use narad_base::barrier::RaftReadBarrier;
use narad_base::clock::mono_ms;
use narad_base::failpoint::sweep_speedup;
use narad_base::faults;
use narad_base::lookup::{read_barrier_before_delete, read_barrier_with_timeout};
use narad_base::messages::trim::TrimOutcome;
use narad_base::task;
use narad_core::ids::{CopyId, MonoMs, Offset, TopicId};
use narad_core::meta::{Topic, TopicKind};
use narad_core::retention::{deletable_end_offset, should_delete_acked_now};
use narad_storage::StorageError;
use narad_wire::error::WireFault;
use narad_wire::runtime::slices::give_way;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Semaphore;

impl Partition {
    pub(super) fn deletable_end_offset(&self, topic: &Topic, acked_end: Offset) -> Offset {
        deletable_end_offset(acked_end, &self.log.cursors(), &topic.children)
    }

    /// Deletes the segments below `end`, and returns the number of their records.
    async fn delete_before(
        &self,
        barrier: RaftReadBarrier,
        end: Offset,
    ) -> Result<u64, StorageError> {
        let _pin = self.pin_log_for_dedup();
        let records = barrier.delete_records_before(&self.log, end).await?;
        self.trim_leases_to_log_start();
        Ok(records)
    }

    /// The end offset of the records below `hwm` that count as acked because the topic only feeds
    /// its children.
    fn fed_end(&self, topic: &Topic, hwm: Offset) -> Option<Offset> {
        topic
            .only_feeds_children()
            .then(|| self.deletable_end_offset(topic, hwm))
    }

    /// Acks and deletes what the topic's settings allow of the records below `hwm`.
    async fn reclaim_acked(
        self: &Rc<Self>,
        barrier: RaftReadBarrier,
        hwm: Offset,
        may_delete: bool,
    ) -> Result<(), StorageError> {
        let state = self.ctx.applied_metadata();
        let Some(topic) = state
            .topics
            .get(&self.key().topic)
            .filter(|_| self.may_consume())
        else {
            return Ok(());
        };

        // In a topic that only feeds its children, what they have copied counts as acked.
        if let Some(end) = self.fed_end(topic, hwm) {
            // During a handover this does nothing, and a later round does it.
            let _ = self.change_leases().table().purge(end);
        }

        // A moving partition's segments cannot be deleted here. The move's target deletes the acked
        // ones later.
        if may_delete && topic.settings.delete_acked && self.source.is_idle() {
            let end = self.deletable_end_offset(topic, self.log.frontier().min(hwm));
            let end = self.limit_deletion_by_dedup(end);
            self.seal_for_deletion(end).await;
            self.delete_before(barrier, end).await?;
        }

        Ok(())
    }
}

impl Shard {
    /// Deletes a topic's acked records, as far as nothing needs them.
    pub async fn delete_acked_records(&self, topic: TopicId) -> Result<TrimOutcome, WireFault> {
        let partitions = self.open_partitions_of_topic(topic);
        // Read the logs' end offsets before the Raft read barrier: a child topic attached after the
        // barrier may need the records stored from now on.
        let ends: Vec<_> = partitions
            .iter()
            .map(|partition| partition.log.hwm())
            .collect();
        let barrier = read_barrier_before_delete(&self.ctx).await?;

        let mut outcome = TrimOutcome::default();
        for (partition, hwm) in partitions
            .iter()
            .zip(ends)
            .filter(|(partition, _)| partition.may_consume())
        {
            let state = self.ctx.applied_metadata();
            let topic = state
                .topics
                .get(&topic)
                .ok_or_else(|| faults::topic_id_gone(topic))?;

            let segments_before = partition.log.manifest().segments;
            let end = partition.deletable_end_offset(topic, partition.log.frontier().min(hwm));
            let records = match partition.delete_before(barrier, end).await {
                // A move has closed the log. The caller repeats the deletion at the partition's new
                // owner.
                Err(_) if partition.has_moved_or_been_deleted() => continue,
                deleted => deleted.map_err(|error| faults::internal("trim", error))?,
            };

            let deleted_segments = segments_before
                .iter()
                .filter(|segment| segment.end <= partition.log.start());
            let bytes: u64 = deleted_segments.map(|segment| segment.durable_len).sum();
            outcome.records += records;
            outcome.bytes += bytes;
            outcome.kept.extend(trim_obstacles::find(partition, topic));
        }

        Ok(outcome)
    }
}

/// Periodically acks and deletes records as the topic settings `feed_only` and `delete_acked`
/// require.
pub(crate) async fn run_delete_acked_loop(shard: Rc<Shard>) {
    // Each partition's high-watermark at the last check, and the time of its last deletion.
    let mut last_checks: HashMap<CopyId, (Offset, MonoMs)> = HashMap::new();
    let permits = Arc::new(Semaphore::new(CONCURRENT_LOG_TRIMS_MAX));

    loop {
        sleep_ms(DELETE_ACKED_TICK_MS / sweep_speedup()).await;
        let state = shard.ctx.applied_metadata();
        let now = mono_ms();
        let previous_checks = std::mem::take(&mut last_checks);

        let mut due_partitions = Vec::new();
        for topic in state.topics_of_kind(TopicKind::DropsFinished) {
            for partition in shard.open_partitions_of_topic(topic.id) {
                let log = &partition.log;
                let hwm = partition.log.hwm();
                let (last_hwm, deleted_at) = previous_checks
                    .get(&partition.copy)
                    .copied()
                    .unwrap_or((Offset(0), now));

                let fed_end = partition.fed_end(topic, hwm).unwrap_or_default();
                let end = partition
                    .deletable_end_offset(topic, log.frontier())
                    .max(fed_end);
                let deletable_bytes = log
                    .bytes_from(log.start())
                    .saturating_sub(log.bytes_from(end));

                let is_quiet = last_hwm == hwm;
                let should_delete = topic.settings.delete_acked
                    && end > log.start()
                    && partition.limit_deletion_by_dedup(end) > log.start()
                    && should_delete_acked_now(deletable_bytes, is_quiet, now.since(deleted_at));
                let deleted_at = if should_delete { now } else { deleted_at };
                last_checks.insert(partition.copy, (hwm, deleted_at));
                if should_delete || fed_end > log.frontier() {
                    due_partitions.push((partition, hwm, should_delete));
                }
            }
            give_way().await;
        }

        if due_partitions.is_empty() {
            continue;
        }
        // Nothing is deleted on a local view. Without a barrier, a later round tries again.
        let Ok(barrier) = read_barrier_with_timeout(&shard.ctx).await else {
            tracing::debug!("no acked records are deleted: the state cannot be confirmed");
            continue;
        };

        for (partition, hwm, should_delete) in due_partitions {
            // Deleting segments is paced, so a deletion that is still running must not keep the
            // next from beginning.
            let permit = permits.clone().acquire_owned().await;
            task::spawn("deleting acked records", async move {
                let _permit = permit;
                match partition.reclaim_acked(barrier, hwm, should_delete).await {
                    Ok(()) | Err(StorageError::Closed { .. }) => {}
                    Err(error) => {
                        tracing::warn!(
                            copy = %partition.copy, %error,
                            "failed to delete acked records; retrying"
                        )
                    }
                }
            });
        }
    }
}
