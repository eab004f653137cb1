//! Handles a shard's requests from movers, the executors that copy partitions between nodes.

use super::standby::StandbySession;
use crate::Shard;
use crate::limits::{MOVE_METADATA_WAIT_MS, OWNER_CHANGE_WAIT_MS};
use crate::partition::Partition;
use narad_base::faults;
use narad_base::messages::{LocalPartitionCopyState, MoveStepRequest, TakeoverCost};
use narad_core::ids::{CopyId, MoveId, PartitionKey};
use narad_core::reclaim::{PartitionCopyStatus, classify_partition_copy};
use narad_storage::layout;
use narad_wire::error::{ErrorCode, WireFault};
use std::rc::Rc;
use std::time::Instant;

/// Handles one request about a partition move. Requests about the write freeze never wait, so they
/// keep their order.
pub(crate) async fn handle_move_request(shard: Rc<Shard>, request: MoveStepRequest) {
    match request {
        MoveStepRequest::RefreshCopy {
            key,
            move_id,
            steer,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.refresh_copy_manifest(move_id, steer, answer),
            Err(fault) => {
                let _ = answer.send(Err(fault));
            }
        },
        MoveStepRequest::Freeze {
            key,
            move_id,
            handoff_id,
            staged,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.freeze_appends_for_move(move_id, handoff_id, staged, answer),
            Err(fault) => {
                let _ = answer.send(Err(fault));
            }
        },
        MoveStepRequest::RenewFreeze {
            key,
            handoff_id,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.renew_freeze(handoff_id, answer),
            Err(fault) => {
                let _ = answer.send(Err(fault));
            }
        },
        MoveStepRequest::CloseCopy {
            key,
            move_id,
            answer,
        } => match shard.get_open_partition(key) {
            Ok(partition) => partition.close_copy_session(move_id, answer),
            Err(fault) => {
                let _ = answer.send(Err(fault));
            }
        },
        MoveStepRequest::Installed { copy, installed } => {
            // Ignore the mover's description of the copied log if that log was opened meanwhile: it
            // is stale, and would mislead the next open.
            if !shard.logs.copies.borrow().contains_key(&copy) {
                shard.logs.installed.borrow_mut().insert(copy, installed);
            }
        }
        MoveStepRequest::OpenCopy {
            key,
            epoch,
            move_id,
            target,
            answer,
        } => match open_for_move(&shard, key, move_id).await {
            Ok(_) if shard.upkeep.is_backing_up() => {
                let _ = answer.send(Err(crate::upkeep::backup::backup_running_error()));
            }
            Ok(partition) => partition.open_copy_session(epoch, move_id, target, answer),
            Err(fault) => {
                let _ = answer.send(Err(fault));
            }
        },
        MoveStepRequest::CheckPrefix {
            key,
            move_id,
            segment,
            answer,
        } => {
            let result = match shard.get_open_partition(key) {
                Ok(partition) => partition.segment_prefix_matches(move_id, segment).await,
                Err(fault) => Err(fault),
            };
            let _ = answer.send(result);
        }
        MoveStepRequest::Recheck {
            key,
            move_id,
            segment,
            answer,
        } => {
            let recheck = async {
                shard
                    .get_open_partition(key)?
                    .recheck_segment_for_damage(move_id, segment)
                    .await
            };
            let _ = answer.send(recheck.await);
        }
        MoveStepRequest::FollowLeases {
            copy: source,
            bulk_token,
            answer,
        } => {
            let session = StandbySession { source, bulk_token };
            shard.sync_standby_leases(session).await;
            let _ = answer.send(());
        }
        MoveStepRequest::Summaries {
            copy: source,
            bulk_token,
            summaries,
            room,
        } => {
            let session = StandbySession { source, bulk_token };
            shard.prepare_standby(session, *summaries).await;
            drop(room);
        }
        MoveStepRequest::ForgetSummaries { key } => shard.forget_summaries(key),
        MoveStepRequest::AwaitReady { copy, answer } => {
            let _ = answer.send(await_ready(&shard, copy).await);
        }
        MoveStepRequest::LeaseUpdate {
            copy,
            bulk_token,
            call,
            answer,
        } => {
            let _ = answer.send(shard.lease_changes_for_target(copy, bulk_token, call).await);
        }
        MoveStepRequest::Serves { copy, answer } => {
            let _ = answer.send(shard.is_serving_partition(copy).await);
        }
        MoveStepRequest::CheckLocal { key, answer } => {
            let _ = answer.send(check_local(&shard, key).await);
        }
        MoveStepRequest::RollBack {
            copy,
            move_id,
            answer,
        } => {
            let _ = answer.send(shard.roll_back_installed_copy(copy, move_id).await);
        }
        MoveStepRequest::SalvageRescued {
            rescued,
            has_standby,
            answer,
        } => {
            let outcome = Box::pin(shard.salvage_rescued_copy(&rescued, has_standby)).await;
            let _ = answer
                .send(outcome.map_err(|error| WireFault::new(ErrorCode::Busy, error.to_string())));
        }
        MoveStepRequest::Serve { copy, answer } => {
            let _ = answer.send(serve_copy(&shard, copy).await);
        }
    }
}

/// Whether a failpoint makes the source of a move drop this request without an answer.
pub(crate) async fn dropped_by_failpoint(request: &MoveStepRequest) -> bool {
    let (step, key) = match request {
        MoveStepRequest::OpenCopy { key, .. } => ("source_open", key),
        MoveStepRequest::CheckPrefix { key, .. } => ("source_check", key),
        MoveStepRequest::Recheck { key, .. } => ("source_recheck", key),
        MoveStepRequest::RefreshCopy { key, .. } => ("source_refresh", key),
        MoveStepRequest::Freeze { key, .. } => ("source_freeze", key),
        MoveStepRequest::RenewFreeze { key, .. } => ("source_renew", key),
        MoveStepRequest::CloseCopy { key, .. } => ("source_close", key),
        MoveStepRequest::LeaseUpdate { copy, call, .. } if call.handover => {
            ("source_handover", &copy.key)
        }
        _ => return false,
    };
    narad_base::failpoint::steps::should_fail_move_source(step, *key).await
}

/// Finds this node's copies of a partition. Reads the disk, because the mover installs copies
/// without updating the shard's list.
async fn check_local(shard: &Shard, key: PartitionKey) -> LocalPartitionCopyState {
    let copies_on_disk = match layout::copies_of(&shard.root, key).await {
        Ok(copies_on_disk) => copies_on_disk,
        Err(error) => {
            tracing::error!(
                %key, %error,
                "failed to read the data directory; no move can bring this partition here until it \
                 is readable"
            );
            // The state of the disk is unknown, so no move may copy this partition here or install
            // a copy.
            let listed_copies = shard.logs.copies.borrow();
            return match listed_copies.keys().find(|copy| copy.key == key) {
                Some(copy) => LocalPartitionCopyState::Occupied { copy: *copy },
                None => LocalPartitionCopyState::Unknown {
                    copy: CopyId {
                        key,
                        epoch: narad_core::ids::Epoch(0),
                    },
                },
            };
        }
    };

    let state = shard.ctx.applied_metadata();
    let Some(first) = copies_on_disk.first() else {
        return LocalPartitionCopyState::Clear;
    };
    let copy = first.copy;
    match classify_partition_copy(&shard.ctx.id, &state, copy, first.install) {
        PartitionCopyStatus::Unknown => LocalPartitionCopyState::Unknown { copy },
        PartitionCopyStatus::Ours
        | PartitionCopyStatus::Ended(_)
        | PartitionCopyStatus::TopicGone
        | PartitionCopyStatus::Stray => LocalPartitionCopyState::Occupied { copy },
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
        .applied_within(MOVE_METADATA_WAIT_MS, |state| state.applied.0 >= move_id.0)
        .await;
    shard.get_or_open_partition(key).await
}

async fn await_ready(shard: &Shard, copy: CopyId) -> Option<TakeoverCost> {
    let open = shard.existing_partition_slot(copy.key)?.partition_if_open();
    open.filter(|open| open.copy == copy)?.takeover_cost().await
}

/// Opens a partition that a move has copied here, once its ownership change is applied. Returns the
/// time of opening, because the reconcile loop may have opened it first.
async fn serve_copy(shard: &Rc<Shard>, copy: CopyId) -> Result<Instant, WireFault> {
    if !shard
        .applied_within(OWNER_CHANGE_WAIT_MS, |state| {
            state
                .assignment(copy.key)
                .is_none_or(|now| now.epoch >= copy.epoch)
        })
        .await
    {
        return Err(faults::log_still_opening(&shard.ctx.label(copy.key)));
    }
    let partition = shard
        .open_partition_in_slot(&shard.get_or_create_slot(copy.key))
        .await?;
    if partition.copy == copy {
        Ok(partition.opened_at)
    } else {
        Err(faults::not_owner(&shard.ctx.applied_metadata(), copy.key))
    }
}
