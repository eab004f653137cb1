//! Retires copies that this node does not own any more: salvages the records that only they hold,
//! then deletes them.
//!
//! Invariants: a barrier precedes every deletion; a copy is deleted by its identity (R2), after its
//! records above the salvage point are durable in the ingress WAL (R9) and the new owner has
//! confirmed that it serves; a copy with damage in those records is set aside instead; an installed
//! copy whose ownership change is unknown is left to the mover (R3).

use crate::Shard;
use crate::limits::{PEER_CALL_TIMEOUT_MS, RECONCILE_RETRY_MS};
use narad_base::barrier::RaftReadBarrier;
use narad_base::failpoint::steps;
use narad_core::ids::{CopyId, Epoch, PartitionKey};
use narad_core::meta::{Assignment, Command, MetaState, Reply};
use narad_core::reclaim::{
    PartitionCopyStatus, ReclaimProgress, ReclaimStep, classify_partition_copy, next_reclaim_step,
    unreported_reclaimed_epochs,
};
use narad_storage::layout;
use narad_wire::error::WireError;
use std::rc::Rc;
use std::time::Duration;

/// Why the local copy of a partition that this node no longer owns cannot be deleted yet.
#[derive(Debug, thiserror::Error)]
enum RetireError {
    #[error("{0}")]
    Storage(#[from] narad_storage::StorageError),
    #[error("{0}")]
    Salvage(#[from] super::salvage::SalvageError),
    #[error("it cannot be confirmed with the leader: {0}")]
    Unconfirmed(#[from] narad_base::messages::ProposeError),
    #[error("its new owner could not be asked: {0}")]
    Owner(#[from] WireError),
    #[error("its new owner does not serve yet")]
    NotServed,
    #[error("the leader's metadata differs: {0:?}")]
    Changed(PartitionCopyStatus),
    #[error("{}", steps::INJECTED_FAILURE_MESSAGE)]
    Failpoint,
}

impl Shard {
    /// Starts cleaning up the local copies of a partition that has changed owner or whose topic is
    /// deleted.
    pub(crate) fn retire_copies_of_partition(self: &Rc<Self>, key: PartitionKey) {
        let copy = |epoch| CopyId {
            key,
            epoch: Epoch(epoch),
        };
        let all = copy(0)..=copy(u64::MAX);
        let known = self.logs.copies.borrow();
        let copies: Vec<_> = known.range(all).map(|(c, i)| (*c, *i)).collect();
        drop(known);

        let state = self.ctx.applied_metadata();
        for (copy, install) in copies {
            match classify_partition_copy(&self.ctx.id, &state, copy, install) {
                PartitionCopyStatus::Ours => {}
                PartitionCopyStatus::Ended(_) | PartitionCopyStatus::TopicGone => {
                    self.spawn_exclusive_partition_task(copy, async move |shard| {
                        shard.retire(copy).await
                    });
                }
                PartitionCopyStatus::Unknown => self.forget_moved_away(copy),
                PartitionCopyStatus::Stray => {
                    if self.moves.strays.borrow_mut().insert(copy) {
                        tracing::error!(
                            %copy,
                            "found files of a partition that the cluster does not know; they are \
                             kept, and their jobs are not delivered. narad dump shows them"
                        );
                    }
                }
            }
        }
    }

    /// After a restore, sets aside the copies of partitions that have moved away since the backup.
    /// They would block every move to this node, and its drain.
    pub(crate) async fn set_aside_moved_partitions(&self) {
        let state = self.ctx.applied_metadata();
        let copies: Vec<CopyId> = self.logs.copies.borrow().keys().copied().collect();

        let has_moved = |copy: &CopyId| {
            narad_core::restore::partition_moved_since_backup(&self.ctx.id, &state, *copy)
        };

        // The newest copy of a partition comes first.
        for copy in copies.into_iter().rev().filter(has_moved) {
            // If the partition has since moved back to this node, the copy is served under the new
            // epoch.
            let returned_epoch =
                narad_core::restore::epoch_if_moved_back(&self.ctx.id, &state, copy);
            let is_free = |epoch: &_| {
                !self.logs.copies.borrow().contains_key(&CopyId {
                    epoch: *epoch,
                    ..copy
                })
            };
            if let Some(epoch) = returned_epoch.filter(is_free) {
                match layout::adopt_copy(&self.root, copy, epoch).await {
                    Ok(adopted) => {
                        tracing::warn!(
                            %adopted,
                            "this partition has moved away and back since the backup; it is served \
                             as it was then"
                        );
                        self.forget_copy(copy);
                        self.logs.copies.borrow_mut().insert(adopted, None);
                        continue;
                    }
                    Err(error) => {
                        tracing::error!(
                            %copy, %error,
                            "failed to use a partition from the restored backup; its files are \
                             set aside, and its jobs are not delivered. Fix the error, and \
                             restore again"
                        )
                    }
                }
            }

            match layout::set_copy_aside(&self.root, copy).await {
                Ok(path) => {
                    tracing::warn!(
                        %copy, kept = %path.display(),
                        "this partition has moved away since the backup, so its restored files are \
                         set aside; delete them once you know that its owner has the records"
                    );
                    self.forget_copy(copy);
                }
                Err(error) => {
                    tracing::error!(
                        %copy, %error,
                        "failed to set an outdated partition copy aside; start with --restored to \
                         retry"
                    )
                }
            }
        }
    }

    /// Stops tracking a partition copy whose directory is gone, as after a move was rolled back.
    fn forget_moved_away(&self, copy: CopyId) {
        if !layout::partition_dir(&self.root, copy).exists() {
            self.logs.copies.borrow_mut().remove(&copy);
        }
    }

    /// Reports to Raft that no data remains here from this node's past ownerships of the partition.
    pub(crate) fn report_deleted_copies(
        self: &Rc<Self>,
        key: PartitionKey,
        assignment: &Assignment,
    ) {
        let here = |epoch| {
            self.logs
                .copies
                .borrow()
                .contains_key(&CopyId { key, epoch })
        };
        for epoch in unreported_reclaimed_epochs(&self.ctx.id, assignment, here) {
            let copy = CopyId { key, epoch };
            self.spawn_exclusive_partition_task(copy, async move |shard| {
                if let Err(stays) = shard.report_gone(copy).await {
                    tracing::debug!(%copy, %stays, "not reported as reclaimed yet");
                    glommio::timer::sleep(Duration::from_millis(RECONCILE_RETRY_MS)).await;
                }
            });
        }
    }

    async fn report_gone(self: &Rc<Self>, copy: CopyId) -> Result<(), RetireError> {
        let slot = self.get_or_create_slot(copy.key);
        {
            let _guard = slot.mutex.lock().await;
            self.close_partition_locked(&slot, copy).await;
        }
        if layout::partition_dir(&self.root, copy).exists() {
            self.logs.copies.borrow_mut().entry(copy).or_insert(None);
            return Ok(());
        }
        self.ctx.raft_read_barrier().await?;
        match classify_partition_copy(&self.ctx.id, &self.ctx.applied_metadata(), copy, None) {
            PartitionCopyStatus::Ended(_) => self.mark_reclaimed(copy).await,
            other => Err(RetireError::Changed(other)),
        }
    }

    async fn mark_reclaimed(&self, copy: CopyId) -> Result<(), RetireError> {
        if steps::should_fail_move_source("source_report", copy.key).await {
            return Err(RetireError::Failpoint);
        }
        Self::await_report_tick().await;
        let (_, reply) = self
            .ctx
            .propose_metadata_command(Command::MarkReclaimed {
                key: copy.key,
                epoch: copy.epoch,
                owner: self.ctx.id.clone(),
            })
            .await?;
        self.moves.salvaged.borrow_mut().remove(&copy);
        match reply {
            Reply::Done { .. } => tracing::info!(%copy, "copy reclaimed"),
            Reply::Refused { refusal } => {
                tracing::info!(%copy, ?refusal, "the copy was reported as reclaimed before");
            }
        }
        Ok(())
    }

    async fn retire(self: &Rc<Self>, copy: CopyId) {
        if let Err(stays) = self.try_retire(copy).await {
            tracing::info!(%copy, %stays, "the copy of an ended epoch stays for now");
            glommio::timer::sleep(Duration::from_millis(RECONCILE_RETRY_MS)).await;
        }
    }

    /// Closes an old copy, and takes the steps that `next_reclaim_step` chooses until the copy is
    /// deleted or set aside.
    async fn try_retire(self: &Rc<Self>, copy: CopyId) -> Result<(), RetireError> {
        let slot = self.get_or_create_slot(copy.key);
        let _slot_guard = slot.mutex.lock().await;
        self.close_partition_locked(&slot, copy).await;

        let install = self.logs.copies.borrow().get(&copy).copied().flatten();
        let mut progress = ReclaimProgress {
            salvaged: self.moves.salvaged.borrow().get(&copy).copied(),
            ..ReclaimProgress::default()
        };
        let mut barrier = None;

        loop {
            progress.damaged = self.moves.damaged.borrow().contains(&copy);
            let state = self.ctx.applied_metadata();
            let status = classify_partition_copy(&self.ctx.id, &state, copy, install);
            let step = next_reclaim_step(&status, progress);
            if steps::should_fail_copy_deletion(copy.key, &step).await {
                return Err(RetireError::Failpoint);
            }

            match step {
                ReclaimStep::Stay => return Err(RetireError::Changed(status)),
                ReclaimStep::Salvage { end } => {
                    self.salvage_old_copy(copy, end).await?;
                    self.moves.salvaged.borrow_mut().insert(copy, end);
                    // A confirmation counts only if it follows the salvage, so the later steps
                    // start over.
                    progress = ReclaimProgress {
                        salvaged: Some(end),
                        ..ReclaimProgress::default()
                    };
                }
                ReclaimStep::Confirm => {
                    Self::await_report_tick().await;
                    barrier = Some(self.ctx.raft_read_barrier().await?);
                    progress.confirmed = true;
                }
                ReclaimStep::AskOwner => {
                    self.owner_serves(&state, copy).await?;
                    progress.served = true;
                }
                ReclaimStep::Delete { report } => {
                    let barrier = barrier.expect("`Confirm` comes before `Delete`");
                    self.delete(barrier, copy).await?;
                    if report {
                        return self.mark_reclaimed(copy).await;
                    }
                    tracing::info!(%copy, "copy of a deleted topic removed");
                    self.remove_partition_slot(copy.key);
                    return Ok(());
                }
                ReclaimStep::SetAside => {
                    self.set_aside(copy).await?;
                    return self.mark_reclaimed(copy).await;
                }
            }
        }
    }

    async fn delete(&self, barrier: RaftReadBarrier, copy: CopyId) -> Result<(), RetireError> {
        match barrier.delete_partition_copy(&self.root, copy).await {
            Ok(()) => {}
            // An interrupted deletion renamed the partition's directory (the next start removes the
            // rest), or its move was rolled back.
            Err(narad_storage::StorageError::NoSuchCopy { .. }) => {
                tracing::info!(%copy, "the copy to delete is gone already");
            }
            Err(error) => return Err(error.into()),
        }
        self.forget_copy(copy);
        Ok(())
    }

    async fn set_aside(&self, copy: CopyId) -> Result<(), RetireError> {
        match layout::set_copy_aside(&self.root, copy).await {
            Ok(path) => {
                tracing::error!(
                    %copy, kept = %path.display(),
                    "failed to salvage damaged records that only this copy held; the copy is kept, \
                     and narad verify lists the damage"
                );
            }
            // An interrupted attempt has already moved the partition's directory aside.
            Err(narad_storage::StorageError::NoSuchCopy { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        self.forget_copy(copy);
        Ok(())
    }

    fn forget_copy(&self, copy: CopyId) {
        self.logs.copies.borrow_mut().remove(&copy);
        self.moves.salvage_at.borrow_mut().remove(&copy);
        self.moves.handed_over.borrow_mut().remove(&copy);
        self.moves.damaged.borrow_mut().remove(&copy);
        self.moves.tables.remove_table(copy);
    }

    /// Succeeds if the partition's current owner serves it, whether that is this node or another.
    async fn owner_serves(&self, state: &MetaState, copy: CopyId) -> Result<(), RetireError> {
        let assignment = state
            .assignment(copy.key)
            .ok_or(RetireError::Changed(PartitionCopyStatus::TopicGone))?;
        let current_copy = CopyId {
            key: copy.key,
            epoch: assignment.epoch,
        };

        if assignment.owner == self.ctx.id {
            let open_partition = self
                .existing_partition_slot(copy.key)
                .and_then(|slot| slot.partition_if_open());
            return match open_partition {
                Some(partition) if partition.copy == current_copy => Ok(()),
                _ => Err(RetireError::NotServed),
            };
        }

        let member = state
            .members
            .get(&assignment.owner)
            .ok_or(RetireError::NotServed)?;
        let is_serving = crate::peers::ask_if_serving_partition(
            &self.pool,
            member,
            current_copy,
            Duration::from_millis(PEER_CALL_TIMEOUT_MS),
        )
        .await?;
        if is_serving {
            Ok(())
        } else {
            Err(RetireError::NotServed)
        }
    }
}
