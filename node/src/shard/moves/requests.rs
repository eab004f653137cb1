//! Handles a shard's requests from movers, the executors that copy partitions between nodes.

use crate::faults;
use crate::messages::{LocalCopies, MoveRequest};
use crate::shard::Shard;
use crate::shard::limits::{MOVE_WAIT_MS, OWNER_CHANGE_WAIT_MS};
use crate::shard::partition::Partition;
use narad_core::ids::{CopyId, MoveId, PartitionKey};
use narad_core::reclaim::{CopyStatus, copy_status};
use narad_storage::layout;
use narad_wire::error::WireFault;
use std::rc::Rc;
use std::time::Instant;

/// Handles one request about a partition move. Requests about the write freeze never wait, so they keep their order.
pub(in crate::shard) async fn serve(shard: Rc<Shard>, request: MoveRequest) {
    match request {
        MoveRequest::RefreshCopy {
            key,
            move_id,
            steer,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.refresh_copy(move_id, steer, answer),
            Err(fault) => drop(answer.send(Err(fault))),
        },
        MoveRequest::Freeze {
            key,
            move_id,
            handoff_id,
            staged,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.freeze(move_id, handoff_id, staged, answer),
            Err(fault) => drop(answer.send(Err(fault))),
        },
        MoveRequest::RenewFreeze {
            key,
            handoff_id,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.renew_freeze(handoff_id, answer),
            Err(fault) => drop(answer.send(Err(fault))),
        },
        MoveRequest::CloseCopy {
            key,
            move_id,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.close_copy(move_id, answer),
            Err(fault) => drop(answer.send(Err(fault))),
        },
        MoveRequest::Installed { copy, installed } => {
            // Ignore the mover's description of the copied log if that log was opened meanwhile: it is stale, and
            // would mislead the next open.
            if !shard.logs.copies.borrow().contains_key(&copy) {
                shard.logs.installed.borrow_mut().insert(copy, installed);
            }
        }
        MoveRequest::OpenCopy {
            key,
            epoch,
            move_id,
            target,
            answer,
        } => match open_for_move(&shard, key, move_id).await {
            Ok(_) if shard.upkeep.is_backing_up() => {
                drop(answer.send(Err(crate::shard::upkeep::backup::backup_running())))
            }
            Ok(partition) => partition.open_copy(epoch, move_id, target, answer),
            Err(fault) => drop(answer.send(Err(fault))),
        },
        MoveRequest::CheckPrefix {
            key,
            move_id,
            segment,
            answer,
        } => {
            let result = match shard.get_open_partition(key) {
                Ok(partition) => partition.check_prefix(move_id, segment).await,
                Err(fault) => Err(fault),
            };
            let _ = answer.send(result);
        }
        MoveRequest::Recheck {
            key,
            move_id,
            segment,
            answer,
        } => {
            let rechecked = async {
                shard
                    .get_open_partition(key)?
                    .recheck(move_id, segment)
                    .await
            };
            let _ = answer.send(rechecked.await);
        }
        MoveRequest::FollowLeases {
            copy,
            bulk_token,
            answer,
        } => {
            shard.sync_standby_leases(copy, bulk_token).await;
            let _ = answer.send(());
        }
        MoveRequest::LeaseUpdate {
            copy,
            bulk_token,
            call,
            answer,
        } => {
            let _ = answer.send(shard.lease_update(copy, bulk_token, call).await);
        }
        MoveRequest::Serves { copy, answer } => {
            let _ = answer.send(shard.serves(copy).await);
        }
        MoveRequest::CheckLocal { key, answer } => {
            let _ = answer.send(check_local(&shard, key).await);
        }
        MoveRequest::RollBack {
            copy,
            move_id,
            answer,
        } => drop(answer.send(shard.roll_back(copy, move_id).await)),
        MoveRequest::Serve { copy, answer } => {
            let _ = answer.send(serve_copy(&shard, copy).await);
        }
    }
}

/// Whether a failpoint makes the source of a move drop this request without an answer.
pub(in crate::shard) async fn dropped_by_failpoint(request: &MoveRequest) -> bool {
    let (step, key) = match request {
        MoveRequest::OpenCopy { key, .. } => ("source_open", key),
        MoveRequest::CheckPrefix { key, .. } => ("source_check", key),
        MoveRequest::Recheck { key, .. } => ("source_recheck", key),
        MoveRequest::RefreshCopy { key, .. } => ("source_refresh", key),
        MoveRequest::Freeze { key, .. } => ("source_freeze", key),
        MoveRequest::RenewFreeze { key, .. } => ("source_renew", key),
        MoveRequest::CloseCopy { key, .. } => ("source_close", key),
        MoveRequest::LeaseUpdate { copy, call, .. } if call.handover => {
            ("source_handover", &copy.key)
        }
        _ => return false,
    };
    crate::failpoint::steps::source_fails(step, *key).await
}

/// Finds this node's copies of a partition. Reads the disk, because the mover installs copies
/// without updating the shard's list.
async fn check_local(shard: &Shard, key: PartitionKey) -> LocalCopies {
    let found = match layout::copies_of(&shard.root, key).await {
        Ok(found) => found,
        Err(error) => {
            tracing::error!(%key, %error, "the data directory cannot be read");
            // The state of the disk is unknown, so no move may copy this partition here or install a copy.
            return match shard
                .logs
                .copies
                .borrow()
                .keys()
                .find(|copy| copy.key == key)
            {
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
    let state = shard.ctx.state();
    match found.first() {
        None => LocalCopies::Clear,
        Some(copy) => match copy_status(&shard.ctx.id, &state, copy.copy, copy.install) {
            CopyStatus::Unknown => LocalCopies::Unknown { copy: copy.copy },
            CopyStatus::Ours | CopyStatus::Ended(_) | CopyStatus::TopicGone | CopyStatus::Stray => {
                LocalCopies::Occupied { copy: copy.copy }
            }
        },
    }
}

/// Waits briefly for the move to be applied here, then opens the partition. A target often
/// learns of its move just before the source does, and a refusal would cost it a backoff.
async fn open_for_move(
    shard: &Rc<Shard>,
    key: PartitionKey,
    move_id: MoveId,
) -> Result<Rc<Partition>, WireFault> {
    shard
        .applied_within(MOVE_WAIT_MS, |state| state.applied.0 >= move_id.0)
        .await;
    shard.open_for_use(key).await
}

/// Opens a partition that a move has copied here, once its ownership change is applied. Returns the time of opening,
/// because the reconcile loop may have opened it first.
async fn serve_copy(shard: &Rc<Shard>, copy: CopyId) -> Result<Instant, WireFault> {
    if !shard
        .applied_within(OWNER_CHANGE_WAIT_MS, |state| {
            state
                .assignment(copy.key)
                .is_none_or(|now| now.epoch >= copy.epoch)
        })
        .await
    {
        return Err(faults::log_opening(copy.key));
    }
    let partition = shard.open_slot(&shard.slot(copy.key)).await?;
    if partition.copy == copy {
        Ok(partition.opened_at)
    } else {
        Err(faults::not_owner(&shard.ctx.state(), copy.key))
    }
}
