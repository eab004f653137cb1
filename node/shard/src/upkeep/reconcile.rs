//! The reconcile loop: brings this shard's partitions in line with the metadata.
//!
//! Invariants: nothing is opened or destroyed before a read barrier has confirmed this start of the
//! node; every metadata change is reconciled, at a cost that depends only on the partitions it
//! touches; a periodic full pass covers all partitions.

use crate::Shard;
use crate::limits::{RECONCILE_PAUSE_FACTOR, RECONCILE_RETRY_MS, RECONCILE_TICK_MS};
use futures::FutureExt;
use narad_core::ids::PartitionKey;
use narad_core::meta::MetaState;
use narad_storage::layout;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Opens and retires this shard's partitions as the metadata changes, until the node stops.
pub(crate) async fn run_partition_reconcile_loop(shard: Rc<Shard>) {
    let mut confirmed = shard.ctx.confirmed.clone();
    if confirmed.wait_for(|confirmed| *confirmed).await.is_err() {
        return;
    }

    find_copies(&shard).await;
    if shard.ctx.restored {
        shard.set_aside_moved_partitions().await;
    }

    let mut meta = shard.ctx.meta.clone();
    let tick = Duration::from_millis(RECONCILE_TICK_MS);
    // The metadata that was reconciled last.
    let mut last_state: Option<Arc<MetaState>> = None;
    let mut full_pass_at = Instant::now();

    loop {
        let wakeup = shard.upkeep.reconcile_queue.wait();
        let state = meta.borrow_and_update().clone();
        let mut keys = shard.upkeep.reconcile_queue.take();

        // Usually only what has changed is reconciled. The first pass is a full one, and so is one
        // from time to time, which repairs missed events.
        let changed = last_state
            .as_ref()
            .filter(|_| Instant::now() < full_pass_at)
            .map(|last_state| state.partitions_changed_since(last_state));
        match changed {
            Some(changed) => {
                keys.extend(
                    changed
                        .into_iter()
                        .filter(|key| shard.hashes_to_this_shard(*key)),
                );
                for key in &keys {
                    reconcile_one(&shard, &state, *key);
                }
                shard.dispatchers.notify_metadata_changed();
                // New settings may release records for which consumers wait.
                last_state
                    .iter()
                    .flat_map(|last_state| state.topics_with_new_policy_since(last_state))
                    .flat_map(|topic| shard.open_partitions_of_topic(topic))
                    .for_each(|partition| partition.apply_latest_metadata());
            }
            None => {
                let began = Instant::now();
                reconcile_all(&shard);
                // The pause grows with the duration of a pass, which limits its cost with many
                // partitions.
                full_pass_at =
                    began + (began.elapsed() * RECONCILE_PAUSE_FACTOR).clamp(tick, 30 * tick);
            }
        }

        last_state = Some(state);
        let until_full_pass = full_pass_at.saturating_duration_since(Instant::now());
        futures::select_biased! {
            changed = Box::pin(meta.changed()).fuse() => if changed.is_err() {
                return;
            },
            () = Box::pin(wakeup).fuse() => {}
            () = Box::pin(glommio::timer::sleep(until_full_pass)).fuse() => {}
        }
    }
}

/// Scans the disk for this shard's partition directories. Retries until it succeeds, because
/// nothing can be reconciled without the result.
async fn find_copies(shard: &Rc<Shard>) {
    loop {
        match layout::scan(&shard.root).await {
            Ok(scan) => {
                // Every shard scans the same directory, so only the first one warns.
                if shard.index.0 == 0 {
                    for path in &scan.unknown {
                        tracing::warn!(path = %path.display(), "not a partition of this program; left alone");
                    }
                }

                let mut copies = shard.logs.copies.borrow_mut();
                for on_disk in scan.copies {
                    if shard.hashes_to_this_shard(on_disk.copy.key) {
                        copies.insert(on_disk.copy, on_disk.install);
                    }
                }
                tracing::info!(shard = %shard.index, copies = copies.len(), "copies on the disk");
                return;
            }
            Err(error) => {
                tracing::error!(%error, "the data directory cannot be read");
                glommio::timer::sleep(Duration::from_millis(RECONCILE_RETRY_MS)).await;
            }
        }
    }
}

fn reconcile_one(shard: &Rc<Shard>, state: &MetaState, key: PartitionKey) {
    shard.note_if_failed(key);

    // A partition's state machine for outgoing moves must see the applied metadata before any other
    // check.
    if let Some(partition) = shard
        .existing_partition_slot(key)
        .and_then(|slot| slot.partition_if_open())
    {
        partition.apply_latest_metadata();
        shard.close_if_ownership_ended(&partition);
    }
    if let Some(assignment) = state.assignment(key) {
        shard.open_if_owned(key, assignment);
        shard.report_deleted_copies(key, assignment);
    }
    shard.retire_copies_of_partition(key);
}

/// Checks every partition of this shard against the metadata, and forgets what deleted topics and
/// removed members have left.
fn reconcile_all(shard: &Rc<Shard>) {
    // The partitions' state machines for outgoing moves must see the applied metadata before any
    // other check.
    for partition in shard.all_open_partitions() {
        partition.apply_latest_metadata();
    }
    for partition in shard.all_open_partitions() {
        shard.close_if_ownership_ended(&partition);
    }

    let state = shard.ctx.applied_metadata();
    for (key, assignment) in state.assignments() {
        if shard.hashes_to_this_shard(key) {
            shard.open_if_owned(key, assignment);
        }
    }

    shard.retire_unowned_copies();
    for (key, assignment) in state.assignments() {
        if shard.hashes_to_this_shard(key) {
            shard.report_deleted_copies(key, assignment);
        }
    }

    shard.dispatchers.notify_metadata_changed();
    shard.logs.installed.borrow_mut().retain(|copy, _| {
        let assignment = state.assignment(copy.key);
        assignment.is_some_and(|assignment| assignment.epoch <= copy.epoch)
    });

    shard.drop_deleted_topics(|topic| state.topics.contains_key(&topic));
    shard.pool.retain_members(&state.members);
}
