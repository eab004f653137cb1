//! The reconcile loop: brings this shard's partitions in line with the metadata.
//!
//! Invariants: nothing is opened or destroyed before a read barrier has confirmed this start of the
//! node; every metadata change is reconciled, at a cost that depends only on the partitions it
//! touches; a periodic full pass covers all partitions.

use crate::Shard;
use crate::limits::{
    RECONCILE_PAUSE_FACTOR, RECONCILE_RETRY_MS, RECONCILE_STEP_PARTITIONS, RECONCILE_TICK_MS,
};
use futures::FutureExt;
use narad_core::ids::PartitionKey;
use narad_core::meta::{Assignment, MetaState};
use narad_storage::layout;
use narad_wire::runtime::cold;
use narad_wire::runtime::slices::give_way;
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

    let state = shard.ctx.applied_metadata();
    for key in all_keys(&shard) {
        reconcile_one(&shard, &state, key);
    }

    let _repairs = cold::spawn(repair_missed_events(shard.clone()));
    follow_changes(&shard, state).await;
}

/// Reconciles what has changed since `last_state`, and what local events ask for.
async fn follow_changes(shard: &Rc<Shard>, mut last_state: Arc<MetaState>) {
    let mut meta = shard.ctx.meta.clone();

    loop {
        let wakeup = shard.upkeep.reconcile_queue.wait();
        let state = meta.borrow_and_update().clone();
        let mut keys = shard.upkeep.reconcile_queue.take();

        keys.extend(state.partitions_changed_since(&last_state));
        for key in keys {
            reconcile_one(shard, &state, key);
        }
        shard.dispatchers.notify_metadata_changed();

        // New settings may release records for which consumers wait.
        for topic in state.topics_with_new_policy_since(&last_state) {
            for partition in shard.open_partitions_of_topic(topic) {
                partition.apply_latest_metadata();
            }
        }

        last_state = state;
        futures::select_biased! {
            changed = Box::pin(meta.changed()).fuse() => if changed.is_err() {
                return;
            },
            () = Box::pin(wakeup).fuse() => {}
        }
    }
}

/// Reconciles every partition from time to time. It gives way, so it has a task of its own: a flip
/// must not wait for it.
async fn repair_missed_events(shard: Rc<Shard>) {
    let tick = Duration::from_millis(RECONCILE_TICK_MS);
    let mut busy_time = Duration::ZERO;

    loop {
        // The pause grows with the work of a pass, which limits its cost with many partitions.
        glommio::timer::sleep((busy_time * RECONCILE_PAUSE_FACTOR).clamp(tick, 30 * tick)).await;

        let mut step_began = Instant::now();
        busy_time = Duration::ZERO;
        for (index, step) in all_keys(&shard)
            .chunks(RECONCILE_STEP_PARTITIONS)
            .enumerate()
        {
            if index > 0 {
                give_way().await;
                step_began = Instant::now();
            }

            let state = shard.ctx.applied_metadata();
            for key in step {
                reconcile_one(&shard, &state, *key);
            }
            busy_time += step_began.elapsed();
        }

        forget_leftovers(&shard);
    }
}

/// This shard's partitions in the metadata, and those of which it has only a copy.
fn all_keys(shard: &Shard) -> Vec<PartitionKey> {
    let state = shard.ctx.applied_metadata();
    let assigned = state
        .assignments()
        .filter(|(key, assignment)| names_this_node(shard, assignment) && shard.is_shard_of(*key));
    let mut keys = Vec::from_iter(assigned.map(|(key, _)| key));

    let is_listed = |key| {
        state
            .assignment(key)
            .is_some_and(|assignment| names_this_node(shard, assignment))
    };
    let copies = shard.logs.copies.borrow();
    let stored = copies.keys().map(|copy| copy.key);
    keys.extend(stored.filter(|key| !is_listed(*key)));
    keys
}

/// Whether this node owns the partition, or has to give up an old copy. No other partition's shard
/// is looked up here: that would fix it before it is known which partitions move in.
fn names_this_node(shard: &Shard, assignment: &Assignment) -> bool {
    let mut former_owners = assignment.ended.iter().map(|ended| &ended.owner);

    shard.node_owns_partition(assignment) || former_owners.any(|owner| *owner == shard.ctx.id)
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
                        tracing::warn!(
                            path = %path.display(),
                            "ignoring an unknown entry among the partitions in the data directory"
                        );
                    }
                }

                let mut copies = shard.logs.copies.borrow_mut();
                for on_disk in scan.copies {
                    if shard.is_shard_of(on_disk.copy.key) {
                        copies.insert(on_disk.copy, on_disk.install);
                    }
                }
                tracing::info!(shard = %shard.index, copies = copies.len(), "copies on the disk");
                return;
            }
            Err(error) => {
                tracing::error!(%error, "failed to read the data directory; retrying");
                glommio::timer::sleep(Duration::from_millis(RECONCILE_RETRY_MS)).await;
            }
        }
    }
}

fn reconcile_one(shard: &Rc<Shard>, state: &MetaState, key: PartitionKey) {
    let is_for_this_shard = match state.assignment(key) {
        Some(assignment) if names_this_node(shard, assignment) => shard.is_shard_of(key),
        Some(_) | None => shard.has_anything_of(key),
    };
    if !is_for_this_shard {
        return;
    }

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

/// Forgets what deleted topics and removed members have left.
fn forget_leftovers(shard: &Shard) {
    let state = shard.ctx.applied_metadata();
    shard.dispatchers.notify_metadata_changed();
    shard.logs.installed.borrow_mut().retain(|copy, _| {
        let assignment = state.assignment(copy.key);
        assignment.is_some_and(|assignment| assignment.epoch <= copy.epoch)
    });

    shard.drop_deleted_topics(|topic| state.topics.contains_key(&topic));
    shard.forget_shards_of_deleted_topics(&state);
    shard.pool.retain_members(&state.members);
}
