//! Appends to a partition's log, and the checks that guard them.
//!
//! Invariants: nothing is awaited between the check and queueing the append in the log; the check
//! is repeated before an append is acknowledged (R8).

use crate::partition::Partition;
use crate::partition::scheduling::due_times_in_batch;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::messages::{AppendFailure, WalSequencedBatch};
use narad_core::dispatch::is_new_wal_sequence;
use narad_core::ids::{Offset, Origin, WalId};
use narad_core::moves::{AppendConfirmRefusal, AppendRefusal};
use narad_storage::{AppendError, AppendedRange, Batch};
use narad_wire::error::WireFault;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::{Mutex, Notify};

/// The appends of a partition that are under way.
#[derive(Default)]
pub(crate) struct Appends {
    marked_opened: Cell<bool>,
    in_flight: Cell<usize>,
    idle: Notify,
    dispatching: RefCell<HashMap<WalId, Rc<Mutex<()>>>>,
    /// Group commits already added to the metrics.
    reported_commits: Cell<u64>,
}

impl Appends {
    pub(super) fn new(marked_opened: bool) -> Self {
        Self {
            marked_opened: Cell::new(marked_opened),
            ..Self::default()
        }
    }

    /// Whether Raft knows that this epoch's log was opened. No append is acknowledged before that.
    pub(crate) fn is_marked_opened(&self) -> bool {
        self.marked_opened.get()
    }

    pub(crate) fn mark_opened(&self) {
        self.marked_opened.set(true);
    }

    pub(super) fn enter(&self) -> InFlight<'_> {
        self.in_flight.update(|count| count + 1);
        InFlight(self)
    }
}

/// Counts an append as in flight, from its check to its acknowledgement.
pub(super) struct InFlight<'a>(&'a Appends);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let left = self.0.in_flight.get() - 1;
        self.0.in_flight.set(left);
        if left == 0 {
            self.0.idle.notify_waiters();
        }
    }
}

impl Partition {
    /// Whether an append may begin now.
    pub(crate) fn check_append_allowed(self: &Rc<Self>) -> Result<(), WireFault> {
        // Read the node's ownership lease before the metadata: the control core publishes applied
        // metadata before it extends the lease that waited for that metadata (R10).
        let lease_until = self.ctx.lease.valid_until();
        self.apply_latest_metadata();
        let durable_by = mono_ms().plus_ms(self.ctx.config.timings.append_margin_ms());
        let checked = self.source.machine().may_append(durable_by, lease_until);
        match checked {
            Ok(()) if self.appends.marked_opened.get() => Ok(()),
            Ok(()) => Err(faults::log_still_opening(&self.label())),
            Err(AppendRefusal::Frozen { .. }) => Err(faults::partition_frozen(&self.label())),
            Err(AppendRefusal::NotOwner) => {
                Err(faults::not_owner(&self.ctx.applied_metadata(), self.key()))
            }
            Err(AppendRefusal::NoLease) => Err(faults::move_write_lease_expired(&self.label())),
        }
    }

    pub(crate) fn check_may_confirm_append(self: &Rc<Self>) -> Result<(), WireFault> {
        let lease_until = self.ctx.lease.valid_until();
        self.apply_latest_metadata();
        match self
            .source
            .machine()
            .may_confirm_append(mono_ms(), lease_until)
        {
            Ok(()) => Ok(()),
            Err(AppendConfirmRefusal::NotOwner | AppendConfirmRefusal::NoLease) => {
                Err(faults::append_outcome_unknown(&self.label()))
            }
        }
    }

    /// Appends durably, without looking at dedup ids. A batch that is queued in the log is written
    /// even if this future is dropped.
    pub(crate) async fn append(
        self: &Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
    ) -> Result<AppendedRange, AppendFailure> {
        self.append_reporting_durability(batch, origin, &mut false)
            .await
    }

    /// Appends like [`Self::append`], and sets `is_durable`: a batch may be on disk although its
    /// append returns an error.
    pub(crate) async fn append_reporting_durability(
        self: &Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
        is_durable: &mut bool,
    ) -> Result<AppendedRange, AppendFailure> {
        if let Err(fault) = self.check_append_allowed() {
            return Err(AppendFailure::reroutable(fault, batch.to_records()));
        }

        if let Some(reason) = self.log.failed() {
            // The reconcile loop recovers the failed log. Until then, produced records are
            // rerouted.
            self.signals.reconcile_queue.add(self.key());
            let fault = faults::append_failed(&self.label(), &AppendError::Closed { reason });
            return Err(AppendFailure::reroutable(fault, batch.to_records()));
        }

        // During a move, ownership or the lease may be lost before the ack. Keep a copy of the
        // records to reroute, so that no produce fails because of a move.
        let reroutable_records = (origin.is_none() && self.source.machine().needs_write_lease())
            .then(|| batch.to_records());

        // Nothing is awaited before the batch is queued in the log, so the permission to append
        // still holds.
        let _in_flight = self.appends.enter();
        let to_failure = |error: AppendError| {
            if matches!(error, AppendError::Closed { .. }) {
                self.signals.reconcile_queue.add(self.key());
            }
            AppendFailure::not_reroutable(faults::append_failed(&self.label(), &error))
        };

        // Record the storage time even without child topics: this node may not know of a newly
        // attached child yet.
        let batch = batch.stamped(self.ctx.clock.timestamp_for_record());
        let policy = self.leases.borrow().policy();
        let due_times = due_times_in_batch(&batch, &policy);
        let ticket = self.log.submit(batch, origin).map_err(to_failure)?;

        let began = Instant::now();
        let appended = ticket.durable().await.map_err(to_failure)?;
        *is_durable = true;

        self.schedule_new_delayed_records(appended.base, due_times, policy.queue_delay_ms);
        self.signals
            .flow
            .appended
            .update(|sum| sum + (appended.end.0 - appended.base.0));
        self.ctx.metrics.commit_seconds.observe(began.elapsed());
        self.ctx.metrics.work.frames.inc_by(1);

        if let Err(fault) = self.check_may_confirm_append() {
            // Only appends that were already in flight can fail here, so this cannot flood the
            // node's log.
            tracing::warn!(
                copy = %self.copy, from = %appended.base, to = %appended.end,
                "failed to confirm written records, because this node lost the partition or its \
                 write lease; they may be stored twice"
            );
            return Err(AppendFailure {
                fault: Box::new(fault),
                records: reroutable_records,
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
            let mut dispatching = self.appends.dispatching.borrow_mut();
            // Drop unused locks: peers choose the WAL ids, so the map would grow without bound.
            dispatching.retain(|_, lock| Rc::strong_count(lock) > 1);
            dispatching.entry(wal).or_default().clone()
        };
        let _dispatch_guard = lock.lock().await;

        self.check_append_allowed()?;
        self.refuse_if_steering_writes()?;
        if let Some(reason) = self.log.failed() {
            return Err(faults::log_open_failed(&self.label(), &reason));
        }

        // The sequence numbers ascend, so the records that the log already has are at the front.
        let wal_mark = self.log.mark(wal);
        let last_seq = seqs.last().copied().unwrap_or_default();
        let duplicate_count = seqs.partition_point(|seq| !is_new_wal_sequence(*seq, wal_mark));
        let new_records = if duplicate_count == 0 {
            batch
        } else {
            batch.iter().skip(duplicate_count).collect()
        };
        let duplicates = u32::try_from(duplicate_count).unwrap_or(u32::MAX);

        if new_records.is_empty() {
            self.check_may_confirm_append()?;
            return Ok((self.log.end(), duplicates));
        }

        let origin = Origin { wal, seq: last_seq };
        let appended = self.append_deduplicated(new_records, Some(origin)).await;
        appended.map_err(|failure| *failure.fault)?;
        Ok((self.log.end(), duplicates))
    }

    /// Waits until no append is in flight. The caller has made sure that new appends are refused.
    pub(crate) async fn wait_for_appends(&self) {
        loop {
            let idle = self.appends.idle.notified();
            if self.appends.in_flight.get() == 0 {
                break;
            }
            idle.await;
        }
        self.log.wait_idle().await;
    }

    /// Adds the group commits since the last call to the metrics.
    pub(crate) fn record_group_commit_metrics(&self) {
        let commits = self.log.stats().syncs;
        let reported = self.appends.reported_commits.replace(commits);
        self.ctx
            .metrics
            .commits
            .inc_by(commits.saturating_sub(reported));
    }
}
