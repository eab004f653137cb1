//! Frees the space of acked records that lie behind unfinished ones, for topics with
//! `delete_acked`.
//!
//! Invariants: a removed record was stored before a read barrier, the children and settings that
//! allow its removal were read after that barrier, and its ack is saved. A cluster's first
//! compaction follows an entry in Raft.

use crate::limits::{
    COMPACTION_RETRY_MS, CONCURRENT_LOG_TRIMS_MAX, DELETE_ACKED_TICK_MS, DUE_SCAN_RECORDS,
    LEASE_SAVES_BEFORE_COMPACTION_MAX, LOG_SCAN_BATCH_BYTES,
};
use crate::partition::Partition;
use crate::{Shard, sleep_ms};
use narad_base::barrier::RaftReadBarrier;
use narad_base::clock::mono_ms;
use narad_base::failpoint::sweep_speedup;
use narad_base::lookup::read_barrier_with_timeout;
use narad_base::task;
use narad_core::compaction::{CompactionPlanner, PlanningContext, SegmentUsage};
use narad_core::ids::{CopyId, MonoMs, Offset};
use narad_core::leases::OffsetRange;
use narad_core::meta::Command;
use narad_core::meta::TopicKind;
use narad_core::retention::SizeLimit;
use narad_storage::{Compacted, StorageError};
use narad_wire::runtime::slices::give_way;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Mutex, Semaphore};

/// The state of one open partition's compactions.
#[derive(Default)]
struct Compactor {
    planner: CompactionPlanner,
    /// The earliest time to retry a failed compaction, since the failure is likely to last.
    retry_at: MonoMs,
    /// The lease table has been checked against the compacted segments since the log was opened.
    is_reconciled: bool,
    /// The segments as they were last counted, and the number of done offsets before that count.
    counted: (Vec<SegmentUsage>, u64),
}

impl Partition {
    /// The segments with the numbers of their unfinished records, of which the planner is told too.
    /// While no record finishes, only new and grown segments are counted.
    async fn usage(&self, compactor: &mut Compactor) -> Vec<SegmentUsage> {
        let done = {
            let table = self.leases.borrow();
            table.ack_frontier().0 + table.done_count_above_frontier()
        };
        let mut segments = self.log.usage();
        let (before, done_before) = &compactor.counted;
        let count = |run| self.leases.borrow().unfinished_count_within(run);
        for segment in &mut segments {
            let known = before.binary_search_by_key(&segment.id, |counted| counted.id);
            segment.unfinished = match known.map(|at| before[at]) {
                Ok(known) if done == *done_before && known.end == segment.end => known.unfinished,
                _ => count(segment.offset_range()),
            };
            compactor.planner.recount(segment, count);
            give_way().await;
        }
        compactor.counted = (segments.clone(), done);
        segments
    }

    /// Adds a compaction to the metrics.
    pub(super) fn count_compaction(&self, compacted: &Compacted) {
        let metrics = &self.ctx.metrics;
        metrics
            .compaction_written_bytes
            .inc_by(compacted.written_bytes);
        metrics.compaction_freed_bytes.inc_by(compacted.freed_bytes);
    }

    /// Marks the records that compaction has removed as done, if their acks were lost with the
    /// journal or in a promotion.
    async fn mark_removed_records_done(&self, compactor: &mut Compactor) {
        for segment in self.usage(compactor).await {
            let lacks_acks = segment.id.is_compacted() && segment.unfinished > segment.records;
            let mut at = segment.id.base;
            // A failed read is reported when a consumer reaches that record.
            while lacks_acks
                && at < segment.end
                && let Ok(batch) = self
                    .log
                    .read(at, DUE_SCAN_RECORDS, LOG_SCAN_BATCH_BYTES)
                    .await
                && batch.next > at
            {
                self.learn_from(&batch);
                at = batch.next;
                give_way().await;
            }
        }
    }

    /// Whether the log is large enough to be compacted, or has been compacted before.
    fn is_subject_to_compaction(&self) -> bool {
        let all = OffsetRange {
            from: Offset(0),
            to: self.log.hwm(),
        };
        CompactionPlanner::is_log_large_enough(self.log.stats().bytes)
            || self.log.removed_within(all) > 0
    }

    fn unfinished_runs(&self, within: OffsetRange) -> Vec<OffsetRange> {
        self.leases.borrow().unfinished_ranges(within).collect()
    }

    /// An ordered topic's ranges for a plan, each with the records that it keeps. Later segments
    /// are looked at first, so a record counts as finished only if all do that had finished before
    /// it.
    async fn in_key_order(
        &self,
        planner: &CompactionPlanner,
        plan: &[OffsetRange],
        conditions: PlanningContext,
    ) -> Vec<(OffsetRange, Option<Vec<OffsetRange>>)> {
        let mut segments = self.log.usage();
        let mut kept_runs = Vec::new();
        let end = plan.iter().map(|offsets| offsets.to).max();
        segments.retain(|segment| Some(segment.end) <= end);

        for segment in segments.iter_mut().rev() {
            let runs = self.unfinished_runs(segment.offset_range());
            segment.unfinished = runs.iter().map(|run| run.to.0 - run.from.0).sum();
            kept_runs.extend(runs.into_iter().rev());
            give_way().await;
        }
        kept_runs.reverse();

        let with_kept_runs = |offsets: OffsetRange| {
            let [from, to] = [offsets.from, offsets.to]
                .map(|offset| kept_runs.partition_point(|run| run.from < offset));
            (offsets, Some(kept_runs[from..to].to_vec()))
        };
        let ranges = planner.in_key_order(plan, &segments, conditions);
        ranges.into_iter().map(with_kept_runs).collect()
    }

    /// The compaction planner's inputs for the records below `end`; `None` if the partition may not
    /// be compacted now.
    fn conditions(
        self: &Rc<Self>,
        end: Offset,
        now: MonoMs,
        is_disk_full: bool,
    ) -> Option<PlanningContext> {
        let state = self.ctx.applied_metadata();
        let topic = state.topics.get(&self.key().topic)?;
        // Do not compact a moving partition: the target would have to copy the rewritten segments
        // again.
        let is_moving =
            state.assignment(self.key())?.target.is_some() || self.saving.needs_source();

        // Near means above three quarters of the limit.
        let is_near_retention = topic
            .settings
            .retention_bytes
            .is_some_and(|max| self.log.stats().bytes > max - max / 4);

        // The pin exists only so that `pinned_from` below includes the dedup window.
        let _pin = self.pin_log_for_dedup();
        (topic.settings.delete_acked && !is_moving && self.may_consume()).then(|| PlanningContext {
            now,
            held_from: self
                .deletable_end_offset(topic, end)
                .min(self.log.pinned_from()),
            is_short_of_space: is_disk_full
                || is_near_retention
                || state.at_quota.contains(&topic.id),
            retention_ms: topic.settings.retention_ms,
            size_limit: topic.settings.retention_bytes.map(SizeLimit),
        })
    }

    /// Updates the compaction planner, and seals the active segment if it is to be rewritten.
    /// Returns the conditions if there is work.
    async fn look_for_compaction(
        self: &Rc<Self>,
        compactor: &mut Compactor,
        is_disk_full: bool,
    ) -> Option<PlanningContext> {
        // Once after each opening, the lease table is checked against the compacted segments.
        if self.may_consume() && !self.saving.needs_source() && !compactor.is_reconciled {
            compactor.is_reconciled = true;
            self.mark_removed_records_done(compactor).await;
        }

        let segments = self.usage(compactor).await;
        // The planner uses this time only to tell how long it has left a segment to its consumers.
        let now = MonoMs(mono_ms().0 * sweep_speedup());
        let planner = &mut compactor.planner;
        let (frontier, acked_ahead) = {
            let table = self.leases.borrow();
            (table.ack_frontier(), table.done_count_above_frontier())
        };
        planner.observe_log(&segments, frontier, acked_ahead, now);

        let conditions = self.conditions(self.log.hwm(), now, is_disk_full)?;
        let last = segments.last()?;
        let candidates = planner.candidate_segments(&segments, conditions);
        if planner.should_seal_active_segment(last) || candidates.last() == Some(&last.id) {
            self.log.seal_below(last.end).await;
        }

        // Only sealed segments are compacted, so the limit is the start of the active one.
        let held_from = self
            .log
            .usage()
            .get(self.log.stats().sealed)
            .map_or(self.log.hwm(), |active| active.id.base);
        (!candidates.is_empty()).then_some(PlanningContext {
            held_from,
            ..conditions
        })
    }
}

impl Shard {
    /// Enables compaction through Raft if necessary, then runs a read barrier.
    pub(super) async fn barrier_to_compact(&self) -> Option<RaftReadBarrier> {
        if !self.ctx.applied_metadata().allows_compaction
            && let Ok((_, reply)) = self
                .ctx
                .propose_metadata_command(Command::AllowCompaction)
                .await
            && narad_base::faults::refusal::applied_index_or_fault(reply).is_ok()
        {
            tracing::info!("segments may be compacted from now on");
        }
        let barrier = read_barrier_with_timeout(&self.ctx).await.ok();
        barrier.filter(|_| self.ctx.applied_metadata().allows_compaction)
    }

    /// Compacts the ranges that the planner chooses below the offset `context.held_from`. A range
    /// that fails stops the others only in an ordered topic.
    async fn compact(
        &self,
        partition: &Rc<Partition>,
        compactor: &mut Compactor,
        context: PlanningContext,
    ) -> Result<(), StorageError> {
        let conditions =
            || partition.conditions(context.held_from, context.now, context.is_short_of_space);
        self.ctx
            .clock
            .now()
            .inspect(|current| partition.log.stamp(*current));

        let segments = partition.usage(compactor).await;
        let mut outcome = Ok(());
        let planner = &mut compactor.planner;
        let Some(initial_conditions) = conditions() else {
            return outcome;
        };
        let candidates = planner.candidate_segments(&segments, initial_conditions);

        // Measure the unfinished records of the candidates, which the plan depends on.
        for segment in &segments {
            for run in planner.ranges_to_measure(segment, &candidates) {
                let unfinished = partition.unfinished_runs(run);
                match partition.log.record_sizes(&unfinished).await {
                    Ok(sizes) => planner.set_record_sizes(segment.id, run, sizes),
                    Err(error) => {
                        planner.forget_record_sizes(segment.offset_range());
                        // Retention may have deleted the segment during the read.
                        if segment.end > partition.log.start() {
                            outcome = outcome.and(Err(error));
                        }
                        break;
                    }
                }
            }
        }

        let plan = planner.plan(&segments, initial_conditions);
        let is_ordered = partition.leases.borrow().is_sequential();
        let steps = match is_ordered {
            true => {
                partition
                    .in_key_order(planner, &plan, initial_conditions)
                    .await
            }
            false => plan.into_iter().map(|offsets| (offsets, None)).collect(),
        };

        if !steps.is_empty()
            && let Some(barrier) = self.barrier_to_compact().await
        {
            for (offsets, kept) in steps {
                let mut compacted = Ok(false);
                // A move or a pin may have begun since the plan was made.
                if conditions().is_some_and(|current| offsets.to <= current.held_from) {
                    let kept = kept.unwrap_or_else(|| partition.unfinished_runs(offsets));
                    compacted = self.compact_range(partition, barrier, offsets, &kept).await;
                }

                let is_done = matches!(compacted, Ok(true));
                let compacted = compacted.inspect_err(|_| planner.forget_record_sizes(offsets));
                outcome = outcome.and(compacted.map(drop));
                // In an ordered topic, no finished record may stay before one that is removed.
                if is_ordered && !is_done {
                    break;
                }
            }
        }

        outcome
    }

    /// Returns whether the range now holds only the `kept` records.
    async fn compact_range(
        &self,
        partition: &Partition,
        barrier: RaftReadBarrier,
        offsets: OffsetRange,
        kept: &[OffsetRange],
    ) -> Result<bool, StorageError> {
        // Save the acks first: after a crash, a key's earlier record must not be redelivered once a
        // later one is gone.
        let has_unsaved = self
            .save_leases(partition, LEASE_SAVES_BEFORE_COMPACTION_MAX)
            .await?;
        if has_unsaved {
            return Ok(false);
        }
        let compacted = barrier.compact_log(&partition.log, offsets, kept).await?;
        Ok(compacted
            .inspect(|result| partition.count_compaction(result))
            .is_some())
    }
}

/// Compacts the shard's partitions as their planners ask.
pub(crate) async fn run_compaction_loop(shard: Rc<Shard>) {
    let mut compactors: HashMap<(CopyId, Instant), Arc<Mutex<Compactor>>> = HashMap::new();
    let permits = Arc::new(Semaphore::new(CONCURRENT_LOG_TRIMS_MAX));

    loop {
        sleep_ms(DELETE_ACKED_TICK_MS / sweep_speedup()).await;
        let state = shard.ctx.applied_metadata();
        // The map is rebuilt in each round, which drops the compactors of closed partitions.
        let mut previous_compactors = std::mem::take(&mut compactors);

        let topics = state
            .topics_of_kind(TopicKind::DropsFinished)
            .into_iter()
            .filter(|topic| topic.settings.delete_acked);
        let partitions = topics.flat_map(|topic| shard.open_partitions_of_topic(topic.id));
        let partitions: Vec<_> = partitions
            .filter(|partition| partition.is_subject_to_compaction())
            .collect();
        let Some(first_partition) = partitions.first() else {
            continue;
        };

        let is_disk_full = first_partition.log.is_near_reserve().await.unwrap_or(false);
        for partition in partitions {
            let opening_id = (partition.copy, partition.opened_at);
            let compactor = previous_compactors.remove(&opening_id).unwrap_or_default();
            compactors.insert(opening_id, compactor.clone());

            // A compactor stays locked while its compaction runs.
            if let Ok(mut compactor) = compactor.try_lock_owned()
                && compactor.retry_at <= mono_ms()
                && let Some(conditions) = partition
                    .look_for_compaction(&mut compactor, is_disk_full)
                    .await
            {
                let shard = shard.clone();
                let permits = permits.clone();
                task::spawn("compacting a log", async move {
                    let _permit = permits.acquire().await;
                    match shard.compact(&partition, &mut compactor, conditions).await {
                        Ok(()) | Err(StorageError::Closed { .. }) => {}
                        Err(error) => {
                            compactor.retry_at = mono_ms().plus_ms(COMPACTION_RETRY_MS);
                            tracing::warn!(
                                copy = %partition.copy, %error,
                                "failed to compact a segment; retrying"
                            );
                        }
                    }
                });
            }
        }
    }
}
