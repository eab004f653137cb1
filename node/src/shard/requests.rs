//! Serves the requests that other executors of this node send to a shard.
//!
//! Invariants: a request that may wait (for the disk, for Raft, for records) runs in its own task
//! and delays no other; parked consumers never take the permits of other requests; short requests
//! whose order matters, such as renewing a freeze or refreshing a session, are answered inline and
//! need no permit.

use crate::faults;
use crate::messages::{LocalCopies, ReplayRange, ShardRequest};
use crate::shard::Shard;
use crate::shard::limits::{FLIP_WAIT_MS, MOVE_WAIT_MS, SHARD_TASKS_MAX};
use crate::shard::partition::Partition;
use crate::task;
use narad_core::ids::{CopyId, MoveId, PartitionKey};
use narad_core::meta::MetaState;
use narad_core::reclaim::{Standing, has_log, standing};
use narad_storage::layout;
use narad_wire::error::WireFault;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Answers requests until the senders are gone or the node stops.
pub(crate) async fn serve(shard: Rc<Shard>, mut requests: mpsc::Receiver<ShardRequest>) {
    let permits = Arc::new(Semaphore::new(SHARD_TASKS_MAX));
    let mut stop = shard.ctx.stop.clone();
    loop {
        let request = futures::select_biased! {
            request = futures::FutureExt::fuse(Box::pin(requests.recv())) => request,
            _ = futures::FutureExt::fuse(Box::pin(stop.wait_for(|stop| *stop))) => None,
        };
        let Some(request) = request else {
            return;
        };
        if dropped_by_test(&request).await {
            continue;
        }
        let Some(slow) = shard.answer_inline(request) else {
            continue;
        };
        let permit = permit_for(&permits, &slow).await;
        let shard = shard.clone();
        task::spawn("a shard request", async move {
            let _permit = permit;
            shard.answer_in_task(slow).await;
        });
    }
}

/// Whether a failpoint makes the source of a move drop this request without an answer.
async fn dropped_by_test(request: &ShardRequest) -> bool {
    let (step, key) = match request {
        ShardRequest::OpenCopy { key, .. } => ("source_open", key),
        ShardRequest::CheckPrefix { key, .. } => ("source_check", key),
        ShardRequest::Recheck { key, .. } => ("source_recheck", key),
        ShardRequest::RefreshCopy { key, .. } => ("source_refresh", key),
        ShardRequest::Freeze { key, .. } => ("source_freeze", key),
        ShardRequest::RenewFreeze { key, .. } => ("source_renew", key),
        ShardRequest::CloseCopy { key, .. } => ("source_close", key),
        ShardRequest::LeaseUpdate { copy, call, .. } if call.handover => {
            ("source_handover", &copy.key)
        }
        _ => return false,
    };
    crate::failpoint::steps::source_fails(step, *key).await
}

/// Waits for a permit to run a request in a task. A consumer that may park needs none, so that it
/// never keeps an append or a move waiting; its caller's share of the polls bounds those.
async fn permit_for(
    permits: &Arc<Semaphore>,
    request: &ShardRequest,
) -> Option<OwnedSemaphorePermit> {
    match request {
        ShardRequest::Consume { wait_ms: 1.., .. } => None,
        _ => permits.clone().acquire_owned().await.ok(),
    }
}

impl Shard {
    /// Answers a request that needs no waiting, and returns any other.
    fn answer_inline(self: &Rc<Self>, request: ShardRequest) -> Option<ShardRequest> {
        match request {
            ShardRequest::RefreshCopy {
                key,
                move_id,
                steer,
                answer,
            } => match self.opened(key) {
                Ok(partition) => partition.refresh_copy(move_id, steer, answer),
                Err(fault) => drop(answer.send(Err(fault))),
            },
            ShardRequest::Freeze {
                key,
                move_id,
                handoff_id,
                answer,
            } => match self.opened(key) {
                Ok(partition) => partition.freeze(move_id, handoff_id, answer),
                Err(fault) => drop(answer.send(Err(fault))),
            },
            ShardRequest::RenewFreeze {
                key,
                handoff_id,
                answer,
            } => match self.opened(key) {
                Ok(partition) => partition.renew_freeze(handoff_id, answer),
                Err(fault) => drop(answer.send(Err(fault))),
            },
            ShardRequest::CloseCopy {
                key,
                move_id,
                answer,
            } => match self.opened(key) {
                Ok(partition) => partition.close_copy(move_id, answer),
                Err(fault) => drop(answer.send(Err(fault))),
            },
            ShardRequest::Stats {
                topic: None,
                retention,
                answer,
            } => drop(answer.send(self.stats(None, retention))),
            ShardRequest::Summary { answer } => drop(answer.send(self.summary())),
            ShardRequest::Installed { copy, installed } => {
                // A copy that was opened meanwhile has changed, and its next opening would forget how.
                if !self.copies.borrow().contains_key(&copy) {
                    self.installed.borrow_mut().insert(copy, installed);
                }
            }
            slow => return Some(slow),
        }
        None
    }

    async fn answer_in_task(self: &Rc<Self>, request: ShardRequest) {
        match request {
            ShardRequest::Append {
                key,
                records,
                answer,
            } => {
                let _ = answer.send(self.append_here(key, records).await);
            }
            ShardRequest::Dispatched {
                key,
                epoch,
                wal,
                records,
                answer,
            } => {
                let result = match self.open_for_use(key).await {
                    Ok(partition) if partition.copy.epoch == epoch => {
                        partition.append_dispatched(wal, records).await
                    }
                    Ok(_) => Err(faults::not_owner(&self.ctx.state(), key)),
                    Err(fault) => Err(fault),
                };
                let _ = answer.send(result);
            }
            ShardRequest::Consume {
                request,
                wait_ms,
                answer,
            } => self.consume(request, wait_ms, answer).await,
            ShardRequest::Settle {
                topic,
                settle,
                leases,
                answer,
            } => {
                let results = self.settle_leases(topic, &settle, &leases).await;
                let _ = answer.send(results);
            }
            ShardRequest::Replay { key, range, answer } => {
                let result = self.replay(key, range).await;
                let _ = answer.send(result);
            }
            ShardRequest::Stats {
                topic: Some(topic),
                retention,
                answer,
            } => {
                crate::shard::upkeep::depth::read_ages(&self.open_of_topic(topic)).await;
                let _ = answer.send(self.stats(Some(topic), retention));
            }
            ShardRequest::Trim { topic, answer } => drop(answer.send(self.trim(topic).await)),
            ShardRequest::Order { order, answer } => drop(answer.send(self.obey(order).await)),
            ShardRequest::Hold { answer } => self.hold(answer).await,
            ShardRequest::Depths { answer } => drop(answer.send(self.depths().await)),
            other => self.answer_move_request(other).await,
        }
    }

    /// Answers a request of this node's mover or of another node's.
    async fn answer_move_request(self: &Rc<Self>, request: ShardRequest) {
        match request {
            ShardRequest::OpenCopy {
                key,
                epoch,
                move_id,
                target,
                answer,
            } => match self.open_for_move(key, move_id).await {
                Ok(_) if self.backups.get() > 0 => {
                    drop(answer.send(Err(crate::shard::upkeep::backup::backup_running())))
                }
                Ok(partition) => partition.open_copy(epoch, move_id, target, answer),
                Err(fault) => drop(answer.send(Err(fault))),
            },
            ShardRequest::CheckPrefix {
                key,
                move_id,
                segment,
                answer,
            } => {
                let result = match self.opened(key) {
                    Ok(partition) => partition.check_prefix(move_id, segment).await,
                    Err(fault) => Err(fault),
                };
                let _ = answer.send(result);
            }
            ShardRequest::Recheck {
                key,
                move_id,
                segment,
                answer,
            } => {
                let rechecked = async { self.opened(key)?.recheck(move_id, segment).await };
                let _ = answer.send(rechecked.await);
            }
            ShardRequest::FollowLeases {
                copy,
                bulk_token,
                answer,
            } => {
                self.follow_leases(copy, bulk_token).await;
                let _ = answer.send(());
            }
            ShardRequest::LeaseUpdate {
                copy,
                bulk_token,
                call,
                answer,
            } => {
                let _ = answer.send(self.lease_update(copy, bulk_token, call).await);
            }
            ShardRequest::Serves { copy, answer } => {
                let _ = answer.send(self.serves(copy).await);
            }
            ShardRequest::CheckLocal { key, answer } => {
                let _ = answer.send(self.check_local(key).await);
            }
            ShardRequest::RollBack {
                copy,
                move_id,
                answer,
            } => drop(answer.send(self.roll_back(copy, move_id).await)),
            ShardRequest::Serve { copy, answer } => {
                let _ = answer.send(self.serve_copy(copy).await);
            }
            ShardRequest::Append { .. }
            | ShardRequest::Dispatched { .. }
            | ShardRequest::Consume { .. }
            | ShardRequest::Settle { .. }
            | ShardRequest::Replay { .. }
            | ShardRequest::RefreshCopy { .. }
            | ShardRequest::Freeze { .. }
            | ShardRequest::RenewFreeze { .. }
            | ShardRequest::CloseCopy { .. }
            | ShardRequest::Stats { .. }
            | ShardRequest::Summary { .. }
            | ShardRequest::Trim { .. }
            | ShardRequest::Order { .. }
            | ShardRequest::Hold { .. }
            | ShardRequest::Depths { .. }
            | ShardRequest::Installed { .. } => unreachable!("answered at once"),
        }
    }

    async fn replay(
        self: &Rc<Self>,
        key: PartitionKey,
        range: ReplayRange,
    ) -> Result<crate::messages::ReplayBatch, WireFault> {
        match self.opened(key) {
            Ok(partition) => partition.replay(range).await,
            Err(fault) => {
                let state = self.ctx.state();
                match state.assignment(key) {
                    // The partition was never appended to, so it is empty rather than failed.
                    Some(assignment) if self.owns(assignment) && !has_log(assignment) => {
                        Ok(crate::messages::ReplayBatch::default())
                    }
                    _ => Err(fault),
                }
            }
        }
    }

    /// Finds this node's copies of a partition. Reads the disk, because the mover installs copies
    /// without updating [`Shard::copies`].
    async fn check_local(&self, key: PartitionKey) -> LocalCopies {
        let found = match layout::copies_of(&self.root, key).await {
            Ok(found) => found,
            Err(error) => {
                tracing::error!(%key, %error, "the data directory cannot be read");
                // The state of the disk is unknown, so nothing may be staged or installed.
                return match self.copies.borrow().keys().find(|copy| copy.key == key) {
                    Some(copy) => LocalCopies::Occupied { copy: *copy },
                    None => LocalCopies::Unknown {
                        copy: CopyId {
                            key,
                            epoch: narad_core::ids::Epoch(0),
                        },
                    },
                };
            }
        };
        let state = self.ctx.state();
        match found.first() {
            None => LocalCopies::Clear,
            Some(copy) => match standing(&self.ctx.id, &state, copy.copy, copy.install) {
                Standing::Unknown => LocalCopies::Unknown { copy: copy.copy },
                Standing::Ours | Standing::Ended(_) | Standing::TopicGone | Standing::Stray => {
                    LocalCopies::Occupied { copy: copy.copy }
                }
            },
        }
    }

    /// Waits up to `ms` for the applied metadata to satisfy `shows`, and returns whether it did.
    pub(super) async fn applied_within(&self, ms: u64, shows: impl Fn(&MetaState) -> bool) -> bool {
        let mut meta = self.ctx.meta.clone();
        let applied = async {
            Ok::<_, glommio::GlommioError<()>>(meta.wait_for(|state| shows(state)).await.is_ok())
        };
        glommio::timer::timeout(Duration::from_millis(ms), applied)
            .await
            .is_ok()
    }

    /// Waits briefly for the move to be applied here, then opens the partition. A target often
    /// learns of its move just before the source does, and a refusal would cost it a backoff.
    async fn open_for_move(
        self: &Rc<Self>,
        key: PartitionKey,
        move_id: MoveId,
    ) -> Result<Rc<Partition>, WireFault> {
        self.applied_within(MOVE_WAIT_MS, |state| state.applied.0 >= move_id.0)
            .await;
        self.open_for_use(key).await
    }

    /// Serves a copy that the mover has installed, once its flip is applied. Returns when the copy
    /// was opened, because the reconcile loop may have opened it first.
    async fn serve_copy(self: &Rc<Self>, copy: CopyId) -> Result<Instant, WireFault> {
        if !self
            .applied_within(FLIP_WAIT_MS, |state| {
                state
                    .assignment(copy.key)
                    .is_none_or(|now| now.epoch >= copy.epoch)
            })
            .await
        {
            return Err(faults::opening(copy.key));
        }
        let partition = self.open_slot(&self.slot(copy.key)).await?;
        if partition.copy == copy {
            Ok(partition.opened_at)
        } else {
            Err(faults::not_owner(&self.ctx.state(), copy.key))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::sync::oneshot;

    #[test]
    fn parked_consumers_take_no_permits_from_other_requests() {
        let permits = Arc::new(Semaphore::new(1));
        let acquire = |wait_ms| {
            let request = ShardRequest::Consume {
                request: Default::default(),
                wait_ms,
                answer: oneshot::channel().0,
            };
            permit_for(&permits, &request).now_or_never()
        };
        let (_parked, work) = (acquire(60_000).unwrap(), acquire(0).unwrap());
        assert!(work.is_some() && acquire(0).is_none() && acquire(60_000).is_some());
    }
}
