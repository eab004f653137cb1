//! Keeps new records away from a partition whose log takes no writes, until it does again.
//!
//! The owner of such a partition answers its probes, so it never becomes a suspect, and its other
//! partitions may be sound. Each shard therefore learns of the failure from its own first refusal.
//! It then sends no records there, and probes the partition with an empty batch instead.
//!
//! Invariants: a failed partition has one probing task on a shard; that task ends, and the
//! partition is trusted again, as soon as anything but a failure is the answer.

use crate::limits::FAILED_PARTITION_PROBE_MS;
use crate::{Shard, sleep_ms};
use narad_base::task;
use narad_core::ids::{CopyId, PartitionKey, WalId};
use narad_wire::error::ErrorCode;
use std::rc::Rc;

/// Routes around a partition that has refused records with [`ErrorCode::Closed`].
pub(super) fn avoid_until_it_works(shard: &Rc<Shard>, key: PartitionKey) {
    let Some(epoch) = shard.applied_metadata().assignment(key).map(|at| at.epoch) else {
        return;
    };
    let copy = CopyId { key, epoch };
    if shard.pool.suspects().has_failed(copy) {
        return;
    }

    tracing::info!(%copy, "a partition has failed; routing new records to others where possible");
    set_failed(shard, copy, true);

    let shard = shard.clone();
    task::spawn("probing a failed partition", async move {
        sleep_ms(FAILED_PARTITION_PROBE_MS).await;
        while still_fails(&shard, copy).await {
            sleep_ms(FAILED_PARTITION_PROBE_MS).await;
        }
        set_failed(&shard, copy, false);
    });
}

fn set_failed(shard: &Shard, copy: CopyId, has_failed: bool) {
    shard
        .pool
        .change_suspects(|suspects| suspects.set_failed(copy, has_failed));
    shard.dispatchers.notify_metadata_changed();
}

async fn still_fails(shard: &Shard, copy: CopyId) -> bool {
    let state = shard.ctx.applied_metadata();
    let Some(owner) = state.assignment(copy.key).map(|at| at.owner.clone()) else {
        return false;
    };
    // The probe may take long, and must not keep a version of the metadata alive.
    drop(state);

    // An empty batch raises no mark, so it needs no sender.
    let probe = shard.append_at_owner(&owner, copy, WalId(0), &[]).await;
    probe.is_err_and(|error| error.code() == Some(ErrorCode::Closed))
}
