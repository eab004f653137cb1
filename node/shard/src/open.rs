//! Opens the logs of owned partitions, and records in Raft that a log exists.
//!
//! Invariants: no log is opened before a read barrier has confirmed this start of the node; an
//! empty log is created only for an epoch that Raft says never had one, or after a restore; no
//! append to a new log is acknowledged before Raft knows that the log exists.

mod close;
mod on_demand;
mod reopen;

use crate::limits::RECONCILE_RETRY_MS;
use crate::partition::Partition;
use crate::upkeep::scrub::count_recovered_damage;
use crate::{PartitionOpenState, PartitionSlot, Shard};
use futures::future::Either;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::task;
use narad_core::ids::{CopyId, MoveId, PartitionKey, ShardIndex};
use narad_core::leases::{LeaseTable, Readiness};
use narad_core::meta::{Assignment, Command, Reply};
use narad_core::reclaim::{
    copy_lacks_final_records, owner_may_open_copy, partition_log_was_created,
};
use narad_storage::{Log, RecoveryReport, StorageError, layout};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::cold;
use std::rc::Rc;
use std::time::{Duration, Instant};

impl Shard {
    /// Opens the partition's log for the current ownership epoch, unless it is open already. A log
    /// that has stopped is recovered.
    pub(crate) async fn open_partition_in_slot(
        self: &Rc<Self>,
        slot: &Rc<PartitionSlot>,
    ) -> Result<Rc<Partition>, WireFault> {
        let still_opening = || faults::log_still_opening(&self.ctx.label(slot.key));
        if !*self.ctx.confirmed.borrow() {
            return Err(still_opening());
        }

        let _slot_guard = slot.mutex.lock().await;
        let state = self.ctx.applied_metadata();
        let Some(assignment) = state.assignment(slot.key) else {
            return Err(faults::partition_topic_deleted(slot.key));
        };
        if !self.node_owns_partition(assignment) {
            return Err(faults::not_owner(&state, slot.key));
        }
        let copy = CopyId {
            key: slot.key,
            epoch: assignment.epoch,
        };

        let stopped = match slot.partition_if_open() {
            // The partition's log from an earlier ownership epoch must be retired first.
            Some(open) if open.copy != copy => {
                self.upkeep.reconcile_queue.add(slot.key);
                return Err(still_opening());
            }
            Some(open) if open.log.failed().is_none() => return Ok(open),
            // The handover ends within seconds, and needs no write.
            Some(open) if open.leases.borrow().awaits_handover() => return Err(still_opening()),
            stopped => stopped,
        };

        // After a failure, the same fault is returned for a while without another attempt.
        let retry_at = slot.failed_at.get().plus_ms(RECONCILE_RETRY_MS);
        if let Some(fault) = slot.last_open_error()
            && mono_ms() < retry_at
        {
            return Err(fault);
        }

        let is_on_disk = self.logs.installed.borrow().contains_key(&copy)
            || layout::partition_dir(&self.root, copy).exists();
        if is_on_disk && !self.may_open_copy(copy, assignment).await? {
            return Err(still_opening());
        }

        let outcome = match &stopped {
            Some(stopped) => self.reopen_partition(stopped, assignment, is_on_disk).await,
            None => self.open_partition(copy, assignment, is_on_disk).await,
        };
        match &outcome {
            Ok(partition) => self.start_serving(slot, partition),
            Err(fault) => self.note_failed_opening(slot, copy, fault.clone()),
        }
        outcome
    }

    fn set_open_state(&self, slot: &PartitionSlot, state: PartitionOpenState) {
        let open_partitions = &self.ctx.metrics.open_partitions;
        if matches!(state, PartitionOpenState::Open(_)) {
            open_partitions.inc();
        }
        if matches!(slot.state.replace(state), PartitionOpenState::Open(_)) {
            open_partitions.dec();
        }
    }

    fn start_serving(self: &Rc<Self>, slot: &PartitionSlot, partition: &Rc<Partition>) {
        self.set_open_state(slot, PartitionOpenState::Open(partition.clone()));
        self.logs.copies.borrow_mut().insert(partition.copy, None);
        // The mover's description of the copied log may have arrived during the open, and is stale
        // from now on.
        self.logs.installed.borrow_mut().remove(&partition.copy);

        self.pin_new_log_for_backups(partition);
        partition.publish_readiness();
        partition.signals.topic.changes.notify_waiters();
        self.dispatchers.notify_metadata_changed();
        self.reconcile_child_feeders(partition);
    }

    fn note_failed_opening(&self, slot: &PartitionSlot, copy: CopyId, fault: WireFault) {
        let stopped = slot.partition_if_open();

        // Log each cause once, not each retry.
        if slot.last_open_error().as_ref() != Some(&fault) {
            let consequence = match stopped {
                Some(_) => "it delivers its stored jobs, but takes no new ones",
                None => "it is unavailable",
            };
            tracing::error!(
                %copy, %fault, path = %layout::partition_dir(&self.root, copy).display(),
                "failed to open a partition of this node; {consequence} until a retry succeeds"
            );
        }

        let state = match stopped {
            Some(partition) => PartitionOpenState::Stopped { partition, fault },
            None => {
                let mark = self.new_readiness_mark(slot.key);
                mark.publish(Readiness::Blocked);
                PartitionOpenState::Failed { fault, _mark: mark }
            }
        };
        slot.failed_at.set(mono_ms());
        self.set_open_state(slot, state);
        self.note_if_failed(slot.key);
    }

    /// A node that inherits a partition waits until the mover has finished its copy or rolled it
    /// back (R15).
    async fn may_open_copy(
        &self,
        copy: CopyId,
        assignment: &Assignment,
    ) -> Result<bool, WireFault> {
        if partition_log_was_created(assignment) {
            return Ok(true);
        }
        let found = layout::copies_of(&self.root, copy.key)
            .await
            .map_err(|error| {
                faults::log_open_failed(&self.ctx.label(copy.key), &error.to_string())
            })?;
        let mark = found
            .iter()
            .find(|found| found.copy == copy)
            .and_then(|found| found.install);
        Ok(owner_may_open_copy(assignment, mark))
    }

    /// Undoes a move's installation of a partition copy, making it a staging directory again. Takes
    /// the slot's mutex, because this node may inherit and open the copy at any moment. An
    /// inherited whole copy stays, since it may be the last one (P9).
    pub(super) async fn roll_back_installed_copy(
        &self,
        copy: CopyId,
        move_id: MoveId,
    ) -> Result<(), WireFault> {
        let slot = self.get_or_create_slot(copy.key);
        let _guard = slot.mutex.lock().await;
        self.logs.installed.borrow_mut().remove(&copy);
        let state = self.ctx.applied_metadata();
        if let Some(assignment) = state.assignment(copy.key)
            && self.node_owns_partition(assignment)
            && assignment.epoch == copy.epoch
            && layout::partition_dir(&self.root, copy).exists()
            && self.may_open_copy(copy, assignment).await?
        {
            return Err(faults::log_still_opening(&self.ctx.label(copy.key)));
        }
        narad_storage::roll_back_install(&self.root, copy, move_id)
            .await
            .map_err(|error| WireFault::new(ErrorCode::Closed, error.to_string()))
    }

    /// Opens the copy's log, and builds the partition with the lease table that is saved there or
    /// that a move has brought.
    async fn open_partition(
        self: &Rc<Self>,
        copy: CopyId,
        assignment: &Assignment,
        is_on_disk: bool,
    ) -> Result<Rc<Partition>, WireFault> {
        let log = self.open_log(copy, assignment, is_on_disk).await?;
        let (standby, prepared) = self.take_standby(&log, assignment).unzip();
        let (leases, previous_owner) = self.load_lease_table(&log, assignment, standby).await;
        let partition = self.new_partition(log, leases, assignment);

        let step = partition.begin_takeover(prepared);
        if let Some(previous_owner) = previous_owner {
            let work = self
                .clone()
                .take_over_leases(partition.clone(), previous_owner, step);
            task::spawn("a handover", work);
        }
        Ok(partition)
    }

    fn new_partition(
        &self,
        log: Log,
        leases: LeaseTable,
        assignment: &Assignment,
    ) -> Rc<Partition> {
        let key = log.copy().key;
        Partition::new(
            self.ctx.clone(),
            log,
            leases,
            self.shared_handles_for_partition(key.topic),
            self.new_readiness_mark(key),
            // Only a newly created log must be recorded in Raft before its appends are
            // acknowledged.
            partition_log_was_created(assignment),
        )
    }

    /// Opens and recovers the copy's log, or creates it if it is not on the disk.
    async fn open_log(
        &self,
        copy: CopyId,
        assignment: &Assignment,
        is_on_disk: bool,
    ) -> Result<Log, WireFault> {
        let began = Instant::now();
        let installed = self.logs.installed.borrow_mut().remove(&copy);
        let is_from_before_start = installed.is_none() && !self.upkeep.started.get();

        let open_failed = |error: StorageError| {
            faults::log_open_failed(&self.ctx.label(copy.key), &error.to_string())
        };

        let log = if is_on_disk {
            // A copy that the mover has just installed is opened from the mover's description.
            let opening = match installed {
                Some(installed) => {
                    Either::Left(Log::open_installed(&self.root, installed, &self.options))
                }
                None => Either::Right(Log::open(&self.root, copy, &self.options)),
            };
            let (log, report) = opening.await.map_err(open_failed)?;
            if copy_lacks_final_records(assignment, log.install_mark(), log.end()) {
                log.abandon().await;
                return Err(faults::outdated_partition_copy(&self.ctx.label(copy.key)));
            }
            log_opening(self.index, copy, &report, began, is_from_before_start);
            count_recovered_damage(&self.ctx, copy, &report);
            log
        } else if partition_log_was_created(assignment) && !self.is_lost_to_a_restore(assignment) {
            // The metadata says that this log exists, so an empty one would hide the loss of its
            // records.
            return Err(faults::log_missing(&self.ctx.label(copy.key)));
        } else {
            if partition_log_was_created(assignment) {
                tracing::error!(
                    %copy,
                    "this partition is missing from the restored data directory; it starts empty, \
                     and any records that it had are lost"
                );
            }
            let log = Log::create(&self.root, copy, &self.options)
                .await
                .map_err(open_failed)?;
            tracing::info!(%copy, shard = %self.index, "log made");
            log
        };

        if crate::deliver::children::reconcile_child_cursors(&self.ctx.applied_metadata(), &log) {
            log.persist_meta().await.map_err(open_failed)?;
        }
        if is_on_disk {
            self.clear_install_mark(&log);
        }
        if is_on_disk && assignment.target.is_some() {
            // This disk may have gone back in time since the move's target last looked at the log.
            allow_full_disk(log.note_reopening().await).map_err(open_failed)?;
        }
        Ok(log)
    }

    /// Whether a missing log was created after the restored backup was taken, and is given up.
    fn is_lost_to_a_restore(&self, assignment: &Assignment) -> bool {
        self.ctx.restored
            && !self.upkeep.started.get()
            && narad_core::restore::missing_partition_starts_empty(assignment)
    }

    /// Clears the mark that a move installed this copy, which is needless once the ownership change
    /// is known (R3). The write is not awaited: after a crash the applied metadata shows again that
    /// the copy is ours.
    fn clear_install_mark(&self, log: &Log) {
        let log = log.clone();
        cold::spawn(async move {
            if let Err(error) = log.clear_install_mark().await {
                tracing::warn!(
                    copy = %log.copy(), %error,
                    "failed to clear the install mark of a moved partition; retrying when it is \
                     next opened"
                );
            }
        })
        .detach();
    }

    /// Records in Raft that the log of this epoch exists.
    pub(crate) async fn record_open_in_raft(
        self: &Rc<Self>,
        slot: &Rc<PartitionSlot>,
        partition: &Rc<Partition>,
    ) -> Result<(), WireFault> {
        let copy = partition.copy;
        let command = Command::MarkOpened {
            key: copy.key,
            owner: self.ctx.id.clone(),
            epoch: copy.epoch,
        };

        match self.ctx.propose_metadata_command(command).await {
            Ok((_, Reply::Done { .. })) => {
                partition.appends.mark_opened();
                Ok(())
            }
            Ok((_, Reply::Refused { refusal })) => {
                tracing::warn!(
                    %copy, ?refusal,
                    "the leader refused to record a new partition log, because the partition has \
                     moved or was deleted; it is not served here"
                );
                self.upkeep.reconcile_queue.add(copy.key);
                let state = self.ctx.applied_metadata();
                Err(match state.assignment(slot.key) {
                    None => faults::partition_topic_deleted(slot.key),
                    Some(_) => faults::not_owner(&state, slot.key),
                })
            }
            Err(error) => {
                tracing::warn!(
                    %copy, %error,
                    "failed to record a new partition log with the leader; it takes no records \
                     until a retry succeeds"
                );
                Err(faults::log_still_opening(&self.ctx.label(slot.key)))
            }
        }
    }

    /// Opens a partition that this node owns and that has a log. Also retries a failed open,
    /// recovers a failed log and repeats a missing `MarkOpened`.
    pub(crate) fn open_if_owned(self: &Rc<Self>, key: PartitionKey, assignment: &Assignment) {
        if !self.node_owns_partition(assignment) {
            return;
        }

        let copy = CopyId {
            key,
            epoch: assignment.epoch,
        };
        let open_partition = self
            .existing_partition_slot(key)
            .and_then(|slot| slot.partition_if_open());

        match open_partition {
            Some(partition) if partition.copy == copy => {
                partition.apply_latest_metadata();
                self.reconcile_child_feeders(&partition);
                if assignment.opened && partition.log.failed().is_none() {
                    return;
                }
            }
            // The partition's copy from an earlier ownership epoch is retired first, which queues
            // the partition for reconciling again.
            Some(_) => return,
            None if partition_log_was_created(assignment)
                || self.logs.copies.borrow().contains_key(&copy) => {}
            // A partition without a log stays closed until an append or a move needs it.
            None => return,
        }

        self.spawn_exclusive_partition_task(copy, async move |shard| {
            shard.open_or_repair(copy).await
        });
    }

    async fn open_or_repair(self: &Rc<Self>, copy: CopyId) {
        if let Err(fault) = self.repair_and_open(copy).await {
            tracing::debug!(%copy, %fault, "not open yet");
            glommio::timer::sleep(Duration::from_millis(RECONCILE_RETRY_MS)).await;
        }
    }

    async fn repair_and_open(self: &Rc<Self>, copy: CopyId) -> Result<Rc<Partition>, WireFault> {
        let permit = self.logs.opens.acquire().await;
        let slot = self.get_or_create_slot(copy.key);
        let partition = self.open_partition_in_slot(&slot).await?;
        drop(permit);
        let opened = |a: &Assignment| a.opened || a.epoch != copy.epoch;
        if !self
            .ctx
            .applied_metadata()
            .assignment(copy.key)
            .is_some_and(opened)
        {
            Self::await_report_tick().await;
            self.record_open_in_raft(&slot, &partition).await?;
        }
        Ok(partition)
    }

    /// Spawns background work on a partition's local copy, unless the copy has such a task already.
    /// The partition is reconciled again when the work ends.
    pub(crate) fn spawn_exclusive_partition_task<W>(self: &Rc<Self>, copy: CopyId, work: W)
    where
        W: AsyncFnOnce(Rc<Shard>) + 'static,
    {
        if !self.logs.busy.borrow_mut().insert(copy) {
            return;
        }
        let shard = self.clone();
        task::spawn("work on a copy", async move {
            let _done = BusyGuard {
                shard: shard.clone(),
                copy,
            };
            work(shard).await;
        });
    }
}

/// A log opens on a full disk too, since only then can it be moved off or delete its acked records.
fn allow_full_disk(written: Result<(), StorageError>) -> Result<(), StorageError> {
    match written {
        Err(error) if error.is_full() => Ok(()),
        outcome => outcome,
    }
}

/// Logs that a log was opened. A start opens thousands, so it names only those with findings.
fn log_opening(
    shard: ShardIndex,
    copy: CopyId,
    report: &RecoveryReport,
    began: Instant,
    is_from_before_start: bool,
) {
    let elapsed_us = began.elapsed().as_micros();
    let is_clean = report.cut.is_none() && report.damage.is_empty() && report.notes.is_empty();

    if is_from_before_start && is_clean {
        tracing::debug!(%copy, ?report, elapsed_us, %shard, "log opened");
    } else {
        tracing::info!(%copy, ?report, elapsed_us, %shard, "log opened");
    }
}

/// A guard that clears a partition copy's busy mark when its background task ends or panics.
struct BusyGuard {
    shard: Rc<Shard>,
    copy: CopyId,
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.shard.logs.busy.borrow_mut().remove(&self.copy);
        self.shard.upkeep.reconcile_queue.add(self.copy.key);
    }
}
