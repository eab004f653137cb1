//! One open partition: its log, its leases, the source side of a move, and the checks that guard an
//! append.
//!
//! Invariants: the source state machine sees the applied metadata before every check; nothing is
//! awaited between the check and queueing the append in the log; the check is repeated before an
//! append is acknowledged (R8).

pub(super) mod deadlines;
pub(super) mod dedup;
pub(super) mod dirty_frontier;
pub(super) mod feeders;
pub mod read_failures;
pub(crate) mod readiness;
pub(super) mod scheduling;
pub(super) mod sessions;
pub mod stall;
pub(super) mod write_rate;

use crate::reconcile_queue::ReconcileQueue;
use deadlines::LeaseExpiryTimers;
use dirty_frontier::UnsavedAckFrontier;
use narad_base::boards::ReadinessMark;
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::context::NodeContext;
use narad_base::faults;
use narad_base::messages::{
    AppendFailure, PartitionCounters, ReplayBatch, ReplayRange, WalSequencedBatch,
};
use narad_core::dispatch::is_new_wal_sequence;
use narad_core::ids::{CopyId, MonoMs, Offset, Origin, PartitionKey, RaftIndex, WalId, WallMs};
use narad_core::leases::{Backlog, LeaseTable, LeaseUpdateReceiver, OffsetRange};
use narad_core::moves::{
    AppendConfirmRefusal, AppendRefusal, MoveSourceInput, MoveSourceMachine, OwnershipEndReason,
};
use narad_core::retention::{Retention, SizeLimit, estimate_acked_bytes, expiry_cutoff_time};
use narad_storage::{AppendError, AppendedRange, Batch, Log};
use narad_wire::error::WireFault;
use read_failures::LogReadFailures;
use scheduling::due_times_in_batch;
use sessions::CopySessionState;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Mutex, Notify, Semaphore};
use write_rate::RateMeter;

/// The shard's signals and counters that an open partition uses.
#[derive(Clone)]
pub(crate) struct SharedShardHandles {
    /// The topic's counters.
    pub(crate) flow: Rc<narad_base::metrics::TopicEventCounts>,
    pub(crate) topic: Rc<readiness::TopicSignals>,
    pub(crate) reconcile_queue: Rc<ReconcileQueue>,
    /// Wakes the task that saves the partitions' ack positions to disk.
    pub(crate) flush: Rc<Notify>,
    pub(crate) deadlines: Rc<LeaseExpiryTimers>,
    pub(crate) opens: Rc<Semaphore>,
    pub(crate) metadata: Rc<crate::metadata::ShardMetadataCache>,
}

/// An open partition of this shard.
pub(crate) struct Partition {
    pub(crate) copy: CopyId,
    pub(crate) log: Log,
    pub(crate) opened_at: Instant,
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) source: RefCell<MoveSourceMachine>,
    /// After a move, the lease table outlives the partition until it has been handed over.
    pub(crate) leases: Rc<RefCell<LeaseTable>>,
    /// Locked while records that have reached their delivery limit are written to the ingress WAL as dead letters.
    pub(super) dead_lettering: Rc<Mutex<()>>,
    /// Locked while records are taken out of the lease table and read.
    pub(crate) delivery: Mutex<()>,
    pub(crate) sessions: RefCell<CopySessionState>,
    pub(crate) writes: RefCell<RateMeter>,
    pub(crate) signals: SharedShardHandles,
    /// Tells the consumers of all shards what the partition has for them.
    pub(super) mark: ReadinessMark,
    pub(super) ids: dedup::DedupState,
    pub(super) feeders: feeders::ChildFeederTasks,
    pub(crate) dirty_frontier: UnsavedAckFrontier,
    /// The time for which this partition's timer is set in the shard's [`LeaseExpiryTimers`].
    pub(super) deadline: Cell<Option<MonoMs>>,
    /// When the latest process stall ended for which this partition's leases were extended.
    resumed_at: Cell<MonoMs>,
    /// Whether a task is moving this partition's exhausted records to the dead-letter topic.
    pub(super) is_moving_exhausted: Cell<bool>,
    /// A task is reading the keys or due times that the lease table needs before it can deliver.
    pub(super) reads_ahead: Cell<bool>,
    /// Due times were recomputed without a trusted clock, as just after a start, so their records count as due.
    pub(super) was_reviewed_in_doubt: Cell<bool>,
    /// After a move, the leases are not fully fetched and saved yet, so the previous owner has to keep its lease
    /// table.
    pub(super) needs_source: Cell<bool>,
    /// Whether saving the lease table has failed. Like `was_full`, it suppresses repeated warnings.
    pub(super) save_failed: Cell<bool>,
    pub(super) was_full: Cell<bool>,
    /// The bytes charged for this partition to the node's memory budget for delivery state.
    pub(super) counted_bytes: Cell<u64>,
    /// Raft knows that this epoch's log was opened. No append is acknowledged before that.
    pub(crate) marked_opened: Cell<bool>,
    /// Set once, when this node stops serving this copy of the partition.
    pub(crate) stopped: RefCell<Option<OwnershipEndReason>>,
    /// Caches the offset of the first never-delivered record, and when it was stored.
    pub(super) first_stored: Cell<Option<(Offset, WallMs)>>,
    pub(crate) read_failures: RefCell<LogReadFailures>,
    /// Group commits already added to the metrics.
    reported_commits: Cell<u64>,
    applied_index: Cell<RaftIndex>,
    in_flight: Cell<usize>,
    idle: Notify,
    dispatching: RefCell<HashMap<WalId, Rc<Mutex<()>>>>,
}

/// Counts an append as in flight, from its check to its acknowledgement.
struct InFlight<'a>(&'a Partition);

impl<'a> InFlight<'a> {
    fn enter(partition: &'a Partition) -> Self {
        partition.in_flight.set(partition.in_flight.get() + 1);
        Self(partition)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let left = self.0.in_flight.get() - 1;
        self.0.in_flight.set(left);
        if left == 0 {
            self.0.idle.notify_waiters();
        }
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        let counted = &self.ctx.metrics.memory.delivery_bytes;
        counted.dec_by(self.counted_bytes.get() as i64);
    }
}

impl Partition {
    /// Wraps an opened log, under the currently applied metadata.
    pub(crate) fn new(
        ctx: Arc<NodeContext>,
        log: Log,
        mut leases: LeaseTable,
        signals: SharedShardHandles,
        mark: ReadinessMark,
        marked_opened: bool,
    ) -> Rc<Self> {
        let copy = log.copy();
        let state = ctx.applied_metadata();
        let source = MoveSourceMachine::open(
            ctx.id.clone(),
            copy,
            state.applied,
            state.assignment(copy.key),
            mono_ms(),
        )
        .with_freeze_ttl_ms(ctx.config.moves.freeze_ttl_ms);
        if let Some(topic) = state.topics.get(&copy.key.topic) {
            leases.set_policy(topic.delivery_policy());
            log.set_size_limit(topic.settings.retention_bytes.map(SizeLimit));
        }
        let partition = Rc::new(Self {
            copy,
            log,
            opened_at: Instant::now(),
            source: RefCell::new(source),
            needs_source: Cell::new(leases.awaits_handover()),
            leases: Rc::new(RefCell::new(leases)),
            dead_lettering: Rc::default(),
            delivery: Mutex::new(()),
            sessions: RefCell::default(),
            ids: Default::default(),
            feeders: RefCell::default(),
            writes: RefCell::default(),
            mark,
            dirty_frontier: UnsavedAckFrontier::new(ctx.clone()),
            signals,
            deadline: Cell::default(),
            resumed_at: Cell::new(mono_ms()),
            is_moving_exhausted: Cell::default(),
            reads_ahead: Cell::default(),
            was_reviewed_in_doubt: Cell::default(),
            save_failed: Cell::default(),
            was_full: Cell::default(),
            counted_bytes: Cell::default(),
            marked_opened: Cell::new(marked_opened),
            stopped: RefCell::new(None),
            read_failures: RefCell::default(),
            first_stored: Cell::default(),
            reported_commits: Cell::default(),
            applied_index: Cell::new(state.applied),
            in_flight: Cell::new(0),
            idle: Notify::new(),
            dispatching: RefCell::default(),
            ctx,
        });
        // The log reports durability itself, because the appending call may be dropped before then.
        let weak = Rc::downgrade(&partition);
        partition.log.on_durable(move |bytes| {
            if let Some(partition) = weak.upgrade() {
                partition.writes.borrow_mut().add(mono_ms(), bytes);
                partition.publish_durable_group();
                partition.publish_readiness();
            }
        });
        partition
    }

    pub(crate) fn key(&self) -> PartitionKey {
        self.copy.key
    }

    /// Feeds the applied metadata to the lease table and the source state machine, if it has changed.
    pub(crate) fn apply_latest_metadata(self: &Rc<Self>) {
        let state = self.signals.metadata.get();
        if state.applied == self.applied_index.get() {
            return;
        }
        self.applied_index.set(state.applied);
        let assignment = state.assignment(self.key()).cloned();
        if assignment
            .as_ref()
            .is_some_and(|a| a.owner == self.ctx.id && a.epoch == self.copy.epoch && a.opened)
        {
            self.marked_opened.set(true);
        }
        if let Some(topic) = state.topics.get(&self.key().topic) {
            self.log
                .set_size_limit(topic.settings.retention_bytes.map(SizeLimit));
            let policy = topic.delivery_policy();
            if self.leases.borrow().policy() != policy {
                self.leases.borrow_mut().set_policy(policy);
                self.first_stored.set(None);
                self.start_lease_table_indexing();
            }
            self.on_lease_table_changed();
        }
        if assignment
            .as_ref()
            .is_some_and(|a| a.epoch == self.copy.epoch && a.target.is_none())
        {
            self.leases
                .borrow_mut()
                .stop_tracking_changes(LeaseUpdateReceiver::Target);
        }
        self.step_move_source(MoveSourceInput::AssignmentApplied {
            index: state.applied,
            assignment,
        });
    }

    /// Whether this node may deliver the partition's records to consumers now.
    pub(crate) fn may_consume(self: &Rc<Self>) -> bool {
        self.apply_latest_metadata();
        self.source.borrow().may_consume() && !self.leases.borrow().is_closed()
    }

    /// Whether an append may begin now.
    pub(crate) fn check_append_allowed(self: &Rc<Self>) -> Result<(), WireFault> {
        // Read the node's ownership lease before the metadata: the control core publishes applied metadata before it
        // extends the lease that waited for that metadata (R10).
        let lease_until = self.ctx.lease.valid_until();
        self.apply_latest_metadata();
        let checked = self.source.borrow().may_append(mono_ms(), lease_until);
        match checked {
            Ok(()) if self.marked_opened.get() => Ok(()),
            Ok(()) => Err(faults::log_still_opening(self.key())),
            Err(AppendRefusal::Frozen { .. }) => Err(faults::partition_frozen(self.key())),
            Err(AppendRefusal::NotOwner) => {
                Err(faults::not_owner(&self.ctx.applied_metadata(), self.key()))
            }
            Err(AppendRefusal::NoLease) => Err(faults::move_write_lease_expired(self.key())),
        }
    }

    pub(super) fn check_may_confirm_append(self: &Rc<Self>) -> Result<(), WireFault> {
        let lease_until = self.ctx.lease.valid_until();
        self.apply_latest_metadata();
        match self
            .source
            .borrow()
            .may_confirm_append(mono_ms(), lease_until)
        {
            Ok(()) => Ok(()),
            Err(AppendConfirmRefusal::NotOwner | AppendConfirmRefusal::NoLease) => {
                Err(faults::append_outcome_unknown(self.key()))
            }
        }
    }

    /// Appends durably, without looking at dedup ids. A batch that is queued in the log is written even if this future is
    /// dropped.
    pub(crate) async fn append(
        self: &Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
    ) -> Result<AppendedRange, AppendFailure> {
        self.append_reporting_durability(batch, origin, &mut false)
            .await
    }

    /// Appends like [`Self::append`], and sets `is_durable`: a batch may be on disk although its append returns an
    /// error.
    pub(super) async fn append_reporting_durability(
        self: &Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
        is_durable: &mut bool,
    ) -> Result<AppendedRange, AppendFailure> {
        if let Err(fault) = self.check_append_allowed() {
            return Err(AppendFailure::reroutable(fault, batch.to_records()));
        }
        if let Some(reason) = self.log.failed() {
            // The reconcile loop recovers the failed log. Until then, produced records are rerouted.
            self.signals.reconcile_queue.add(self.key());
            let fault = faults::append_failed(self.key(), &AppendError::Closed { reason });
            return Err(AppendFailure::reroutable(fault, batch.to_records()));
        }
        // During a move, ownership or the lease may be lost before the ack. Keep a copy of the
        // records to reroute, so that no produce fails because of a move.
        let reroutable = (origin.is_none() && self.source.borrow().needs_write_lease())
            .then(|| batch.to_records());
        // Nothing is awaited before the batch is queued in the log, so the permission to append still holds.
        let _in_flight = InFlight::enter(self);
        let failed = |error: AppendError| {
            if matches!(error, AppendError::Closed { .. }) {
                self.signals.reconcile_queue.add(self.key());
            }
            AppendFailure::not_reroutable(faults::append_failed(self.key(), &error))
        };
        // Record the storage time even without child topics: this node may not know of a newly attached child yet.
        let batch = batch.stamped(self.ctx.clock.timestamp_for_record());
        let policy = self.leases.borrow().policy();
        let dues = due_times_in_batch(&batch, &policy);
        let ticket = self.log.submit(batch, origin).map_err(failed)?;
        let began = Instant::now();
        let appended = ticket.durable().await.map_err(failed)?;
        *is_durable = true;
        self.schedule_new_delayed_records(appended.base, dues, policy.queue_delay_ms);
        self.signals
            .flow
            .appended
            .update(|sum| sum + (appended.end.0 - appended.base.0));
        self.ctx.metrics.commit_seconds.observe(began.elapsed());
        self.ctx.metrics.work.frames.inc_by(1);
        if let Err(fault) = self.check_may_confirm_append() {
            // Only appends that were already in flight can fail here, so this cannot flood the node's log.
            tracing::warn!(copy = %self.copy, from = %appended.base, to = %appended.end, "the lease or the partition was lost before these records were acknowledged; they may be stored twice");
            return Err(AppendFailure {
                fault: Box::new(fault),
                records: reroutable,
            });
        }
        Ok(appended)
    }

    /// Appends the records of a dispatch that are not duplicates, and returns the log's end and the
    /// number of duplicates. Dispatches of one WAL are serialised, so a record that a retry reports
    /// as a duplicate is durable.
    pub(crate) async fn append_from_ingress_wal(
        self: &Rc<Self>,
        wal: WalId,
        WalSequencedBatch { seqs, batch }: WalSequencedBatch,
    ) -> Result<(Offset, u32), WireFault> {
        let lock = {
            let mut dispatching = self.dispatching.borrow_mut();
            // Drop unused locks: peers choose the WAL ids, so the map would grow without bound.
            dispatching.retain(|_, lock| Rc::strong_count(lock) > 1);
            dispatching.entry(wal).or_default().clone()
        };
        let _guard = lock.lock().await;
        self.check_append_allowed()?;
        self.refuse_if_steering_writes()?;
        if let Some(reason) = self.log.failed() {
            return Err(faults::log_open_failed(self.copy, &reason));
        }
        let mark = self.log.mark(wal);
        let last = seqs.last().copied().unwrap_or_default();
        let known = seqs.partition_point(|seq| !is_new_wal_sequence(*seq, mark));
        let fresh = if known == 0 {
            batch
        } else {
            batch.iter().skip(known).collect()
        };
        let duplicates = u32::try_from(known).unwrap_or(u32::MAX);
        if fresh.is_empty() {
            self.check_may_confirm_append()?;
            return Ok((self.log.end(), duplicates));
        }
        let origin = Origin { wal, seq: last };
        let appended = self.append_deduplicated(fresh, Some(origin)).await;
        appended.map_err(|failure| *failure.fault)?;
        Ok((self.log.end(), duplicates))
    }

    /// Waits until no append is in flight. The caller has made sure that new appends are refused.
    pub(crate) async fn wait_for_appends(&self) {
        loop {
            let idle = self.idle.notified();
            if self.in_flight.get() == 0 {
                break;
            }
            idle.await;
        }
        self.log.wait_idle().await;
    }

    /// Reads stored records for a replay, without leasing them.
    pub(crate) async fn replay(
        self: &Rc<Self>,
        range: ReplayRange,
    ) -> Result<ReplayBatch, WireFault> {
        if !self.may_consume() {
            return Err(faults::not_owner(&self.ctx.applied_metadata(), self.key()));
        }
        let mut from = range.from.max(self.log.start());
        if range.from_time > WallMs(0) {
            let found = self.log.offset_at(range.from_time).await;
            from = from.max(found.map_err(|error| faults::read_failed(self.key(), &error))?);
        }
        let hwm = self.log.hwm();
        let mut upper = range.to.min(hwm);
        if range.waiting_only {
            let waiting = self
                .leases
                .borrow()
                .first_unleased_unfinished_range(OffsetRange { from, to: upper }, mono_ms());
            (from, upper) = (waiting.from, waiting.to);
        }
        let mut batch = ReplayBatch {
            next: from,
            start: self.log.start(),
            hwm,
            ..ReplayBatch::default()
        };
        if from >= upper {
            return Ok(batch);
        }
        let wanted = usize::try_from(upper.0 - from.0).unwrap_or(usize::MAX);
        let read = self
            .log
            .read(from, range.max_records.min(wanted), range.max_bytes)
            .await
            .map_err(|error| faults::read_failed(self.key(), &error))?;
        batch.next = read.next.min(upper);
        // A read that passes gaps can find damage beyond the range.
        let expected = read.stored_within(OffsetRange {
            from,
            to: batch.next,
        });
        batch.records = read.records;
        batch.records.retain(|(offset, _)| *offset < upper);
        batch.skipped = expected.saturating_sub(batch.records.len() as u64);
        Ok(batch)
    }

    /// Adds the group commits since the last call to the metrics.
    pub(crate) fn record_group_commit_metrics(&self) {
        let commits = self.log.stats().syncs;
        let reported = self.reported_commits.replace(commits);
        self.ctx
            .metrics
            .commits
            .inc_by(commits.saturating_sub(reported));
    }

    /// The partition's counters, with a preview of what the retention `asked` would delete.
    pub(crate) fn counters(&self, asked: Retention) -> PartitionCounters {
        self.leases
            .borrow_mut()
            .set_clock(self.ctx.clock.time_for_lease_table());
        let expiring = (asked != Retention::default()).then(|| {
            // Records that the next retention tick would delete count as expiring.
            self.ctx.clock.now().inspect(|now| self.log.stamp(*now));
            let next = wall_ms().0.saturating_add(crate::limits::RETENTION_TICK_MS);
            let policy = self.leases.borrow().policy();
            let before =
                (asked.ms > 0).then(|| expiry_cutoff_time(&policy, WallMs(next), asked.ms));
            let mut expiring = self
                .log
                .expiring(before, (asked.bytes > 0).then_some(asked.bytes));
            let end = self.log.start().plus(expiring.records);
            expiring.records =
                expiring
                    .records
                    .saturating_sub(self.log.removed_within(OffsetRange {
                        from: self.log.start(),
                        to: end,
                    }));
            expiring.unread = self.leases.borrow().unfinished_count_below(end);
            // Retention by age deletes a delayed record only after its due time.
            let end = if asked.bytes > 0 { end } else { Offset(0) };
            expiring.not_due = self.leases.borrow().not_due_count_below(end, mono_ms());
            expiring
        });
        let now = mono_ms();
        self.expire_leases(now);
        self.trim_leases_to_log_start();
        self.update_memory_pressure();
        self.publish_readiness();
        let mut backlog = self.leases.borrow().backlog_breakdown(now, self.log.hwm());
        backlog.duplicates = self.ids.dropped.get();
        backlog.oldest_ready_ms = backlog
            .oldest_ready_ms
            .max(self.oldest_undelivered_age_ms());
        let (state, hwm, mut frontier) = (
            self.ctx.applied_metadata(),
            self.log.hwm(),
            self.log.frontier(),
        );
        match state.topics.get(&self.key().topic) {
            // A topic that only feeds child topics has no backlog: records not yet copied count as the children's
            // lag.
            Some(topic) if topic.only_feeds_children() => {
                frontier = hwm;
                backlog = Backlog {
                    duplicates: backlog.duplicates,
                    ..Backlog::default()
                };
            }
            Some(topic) if topic.settings.delete_acked => {
                let (bytes, records) = (
                    self.log.bytes_from(frontier),
                    hwm.0.saturating_sub(frontier.0),
                );
                let removed = self.log.removed_within(OffsetRange {
                    from: frontier,
                    to: hwm,
                });
                let [acked, records] =
                    [backlog.acked_ahead, records].map(|count| count.saturating_sub(removed));
                backlog.pinned_bytes = estimate_acked_bytes(bytes, acked, records);
            }
            _ => {}
        }
        PartitionCounters {
            expiring,
            backlog,
            start: self.log.start(),
            hwm,
            frontier,
            bytes: self.log.stats().bytes,
            segments: self.log.stats().segments as u64,
        }
    }

    /// Removes deleted records from the lease table, and counts the unacked ones as expired.
    pub(crate) fn trim_leases_to_log_start(&self) {
        let start = self.log.start();
        if start <= self.leases.borrow().ack_frontier() {
            return;
        }
        let not_due = self.leases.borrow().not_due_count_below(start, mono_ms());
        if not_due > 0 {
            self.ctx.metrics.expired_delayed_records.inc_by(not_due);
            tracing::warn!(copy = %self.copy, records = not_due, "the topic's retention_bytes has deleted delayed records before they were due");
        }
        let unacked = self.leases.borrow_mut().mark_done_below(start);
        if unacked > 0 {
            self.ctx.metrics.expired_records.inc_by(unacked);
            self.signals.flow.expired.update(|sum| sum + unacked);
            self.on_lease_table_changed();
        }
    }
}
