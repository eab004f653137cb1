//! One open partition: its log, its lease table, and the parts that hold the rest of its state.
//!
//! Invariants: the source state machine sees the applied metadata before every check.

mod append;
mod claims;
mod counters;
pub(crate) mod deadlines;
pub(crate) mod dedup;
mod delivery;
pub(crate) mod feeders;
mod kept_records;
pub(crate) mod key_purge;
pub(crate) mod leases;
mod memory;
pub(crate) mod prepared;
pub mod read_failures;
pub(crate) mod readiness;
pub(crate) mod saving;
mod scattered_reads;
pub(crate) mod scheduling;
pub(crate) mod source;
pub mod stall;
pub(crate) mod takeover;
mod write_rate;

use crate::partition_queue::PartitionQueue;
use append::Appends;
use claims::RedriveClaims;
use deadlines::{LeaseExpiryTimers, PartitionTimer};
use dedup::DedupState;
use delivery::Delivery;
use feeders::ChildFeeders;
use leases::LeaseCell;
use memory::TableAccount;
use narad_base::boards::ReadinessMark;
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::messages::{ReplayBatch, ReplayRange};
use narad_base::names::PartitionLabel;
use narad_base::{failpoint, faults};
use narad_core::ids::{CopyId, PartitionKey, RaftIndex, WallMs};
use narad_core::leases::{LeaseTable, LeaseUpdateReceiver, OffsetRange};
use narad_core::load::LoadMeter;
use narad_core::moves::{MoveSourceInput, MoveSourceMachine};
use narad_core::retention::SizeLimit;
use narad_storage::{Log, StorageError};
use narad_wire::error::WireFault;
use saving::TableSaving;
use source::MoveSource;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use takeover::Takeover;
use tokio::sync::Semaphore;

/// The shard's signals and counters that an open partition uses.
#[derive(Clone)]
pub(crate) struct SharedShardHandles {
    /// The topic's counters.
    pub(crate) flow: Rc<narad_base::metrics::TopicEventCounts>,
    pub(crate) topic: Rc<readiness::TopicSignals>,
    pub(crate) reconcile_queue: Rc<PartitionQueue>,
    pub(crate) saves: Rc<PartitionQueue>,
    pub(crate) deadlines: Rc<LeaseExpiryTimers>,
    pub(crate) opens: Rc<Semaphore>,
    pub(crate) metadata: Rc<crate::metadata::ShardMetadataCache>,
}

/// An open partition of this shard. Each part keeps its own fields private.
pub(crate) struct Partition {
    pub(crate) copy: CopyId,
    pub(crate) log: Log,
    pub(crate) opened_at: Instant,
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) signals: SharedShardHandles,
    pub(crate) leases: LeaseCell,
    pub(crate) appends: Appends,
    pub(crate) delivery: Delivery,
    pub(crate) claims: RedriveClaims,
    pub(crate) source: MoveSource,
    pub(crate) saving: TableSaving,
    pub(crate) feeders: ChildFeeders,
    pub(crate) dedup: DedupState,
    pub(crate) takeover: Takeover,
    pub(crate) load_meter: RefCell<LoadMeter>,
    memory: TableAccount,
    timer: PartitionTimer,
    /// Tells the consumers of all shards what the partition has for them.
    mark: ReadinessMark,
    applied_index: Cell<RaftIndex>,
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
            leases.set_rate(topic.rate_share(copy.key.partition), mono_ms());
            log.set_size_limit(topic.settings.retention_bytes.map(SizeLimit));
        }

        let partition = Rc::new(Self {
            copy,
            load_meter: LoadMeter::new(mono_ms(), log.end()).into(),
            log,
            opened_at: Instant::now(),
            signals,
            saving: TableSaving::new(ctx.clone(), leases.awaits_handover()),
            delivery: Delivery::new(leases.replaced_count()),
            leases: LeaseCell::new(leases),
            appends: Appends::new(marked_opened),
            claims: RedriveClaims::default(),
            source: MoveSource::new(source),
            feeders: ChildFeeders::default(),
            dedup: DedupState::default(),
            takeover: Takeover::default(),
            memory: TableAccount::new(ctx.clone()),
            timer: PartitionTimer::new(mono_ms()),
            mark,
            applied_index: Cell::new(state.applied),
            ctx,
        });

        // The log reports durability itself, because the appending call may be dropped before then.
        let weak = Rc::downgrade(&partition);
        partition.log.on_durable(move |bytes| {
            if let Some(partition) = weak.upgrade() {
                partition.source.count_written(bytes);
                partition.load_meter.borrow_mut().count_written(bytes);
                partition.publish_durable_group();
                partition.publish_readiness();
                partition.follow_log();
            }
        });

        partition
    }

    pub(crate) fn key(&self) -> PartitionKey {
        self.copy.key
    }

    pub(crate) fn label(&self) -> PartitionLabel {
        self.ctx.label(self.key())
    }

    /// Feeds the applied metadata to the lease table and the source state machine, if it has
    /// changed.
    pub(crate) fn apply_latest_metadata(self: &Rc<Self>) {
        let state = self.signals.metadata.get();
        if state.applied == self.applied_index.get() {
            return;
        }

        self.applied_index.set(state.applied);
        let assignment = state.assignment(self.key()).cloned();
        let epoch_assignment = assignment
            .as_ref()
            .filter(|assignment| assignment.epoch == self.copy.epoch);
        if epoch_assignment
            .is_some_and(|assignment| assignment.owner == self.ctx.id && assignment.opened)
        {
            self.appends.mark_opened();
        }

        let change = self.change_leases();
        if let Some(topic) = state.topics.get(&self.key().topic) {
            self.log
                .set_size_limit(topic.settings.retention_bytes.map(SizeLimit));
            let rate_share = topic.rate_share(self.key().partition);
            change.table().set_rate(rate_share, mono_ms());
            let policy = topic.delivery_policy();
            if self.leases.borrow().policy().paused && !policy.paused {
                change.table().await_rate_window(mono_ms());
            }
            if self.leases.borrow().policy() != policy {
                change.table().set_policy(policy);
                self.delivery.forget_ready_since();
                self.start_lease_table_indexing();
            }
        }

        // Without a move, no target will ask for the lease table's changes.
        if epoch_assignment.is_some_and(|assignment| assignment.target.is_none()) {
            let receiver = LeaseUpdateReceiver::Target;
            change.table().stop_tracking_changes(receiver);
        }
        drop(change);

        self.step_move_source(MoveSourceInput::AssignmentApplied {
            index: state.applied,
            assignment,
        });
    }

    /// Whether this node may deliver the partition's records to consumers now.
    pub(crate) fn may_consume(self: &Rc<Self>) -> bool {
        self.apply_latest_metadata();
        self.source.machine().may_consume() && !self.is_closed()
    }

    /// Reads stored records for a replay, without leasing them.
    pub(crate) async fn replay(
        self: &Rc<Self>,
        range: ReplayRange,
    ) -> Result<ReplayBatch, WireFault> {
        let not_owner = || faults::not_owner(&self.ctx.applied_metadata(), self.key());
        if !self.may_consume() {
            return Err(not_owner());
        }

        // The files of a copy that has moved or was deleted may vanish under a read.
        let outcome = self.read_range(range).await;
        let is_whole = outcome.as_ref().is_ok_and(|batch| batch.skipped == 0);
        if !is_whole && self.is_closed() {
            return Err(not_owner());
        }
        outcome.map_err(|error| faults::read_failed(&self.label(), &error))
    }

    /// Whether this opening of the partition has ended for good.
    pub(crate) fn is_closed(&self) -> bool {
        self.leases.borrow().is_closed()
    }

    async fn read_range(&self, range: ReplayRange) -> Result<ReplayBatch, StorageError> {
        let mut from = range.from.max(self.log.start());
        if range.from_time > WallMs(0) {
            from = from.max(self.log.offset_at(range.from_time).await?);
        }

        let hwm = self.log.hwm();
        let mut end = range.to.min(hwm);
        if range.waiting_only {
            let waiting = self
                .leases
                .borrow()
                .first_unleased_unfinished_range(OffsetRange { from, to: end }, mono_ms());
            from = waiting.from;
            end = waiting.to;
        }

        let mut batch = ReplayBatch {
            next: from,
            start: self.log.start(),
            hwm,
            ..ReplayBatch::default()
        };
        if from >= end {
            return Ok(batch);
        }

        let records_in_range = usize::try_from(end.0 - from.0).unwrap_or(usize::MAX);
        let max_records = range.max_records.min(records_in_range);
        let read = pin!(self.log.read(from, max_records, range.max_bytes));
        let read = failpoint::hold_read(read).await?;

        batch.start = read.start;
        batch.next = read.next.min(end);
        // A read that passes gaps can find damage beyond the range.
        let expected_count = read.stored_within(OffsetRange {
            from: from.max(read.start).min(batch.next),
            to: batch.next,
        });
        batch.records = read.records;
        batch.records.retain(|(offset, _)| *offset < end);
        batch.skipped = expected_count.saturating_sub(batch.records.len() as u64);
        Ok(batch)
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
        let unacked = self.change_leases().table().mark_done_below(start);
        self.ctx.metrics.expired_records.inc_by(unacked);
        self.signals.flow.expired.update(|sum| sum + unacked);
    }
}
