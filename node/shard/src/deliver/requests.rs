//! Serves the consume, settle and replay requests that other shards send to this one.

use crate::limits::LOGLESS_PARTITION_CHECK_MS;
use crate::{Shard, sleep_ms};
use futures::future::{Either, select};
use narad_base::messages::{ReplayBatch, ReplayRange, ShardConsumerRequest};
use narad_base::task;
use narad_core::ids::{Offset, PartitionKey};
use narad_core::reclaim::partition_log_was_created;
use narad_wire::error::WireFault;
use std::pin::pin;
use std::rc::Rc;

pub(crate) async fn handle_delivery_request(shard: Rc<Shard>, request: ShardConsumerRequest) {
    match request {
        ShardConsumerRequest::Lease {
            request,
            caller,
            answer,
        } => {
            let leased = shard
                .lease_records(request, &|| caller.strong_count() == 0)
                .await;
            // The asking shard waits for this even if its consumer has left, and then gives the
            // records back.
            let _ = answer.send(leased);
        }
        ShardConsumerRequest::Settle {
            topic,
            settle,
            leases,
            answer,
        } => {
            let _ = answer.send(shard.settle_leases(topic, &settle, &leases).await);
        }
        ShardConsumerRequest::Replay { key, range, answer } => {
            let _ = answer.send(Box::pin(replay(&shard, key, range)).await);
        }
        ShardConsumerRequest::AwaitRecord {
            key,
            offset,
            mut answer,
        } => {
            // This request's permit would be held for the whole wait. The caller's long poll bounds
            // these tasks instead.
            task::spawn("a waiting replay", async move {
                select(
                    pin!(until_record(&shard, key, offset)),
                    pin!(answer.closed()),
                )
                .await;
                let _ = answer.send(());
            });
        }
    }
}

async fn replay(
    shard: &Rc<Shard>,
    key: PartitionKey,
    range: ReplayRange,
) -> Result<ReplayBatch, WireFault> {
    let mut batch = match shard.get_open_partition(key) {
        Ok(partition) => partition.replay(range).await?,
        Err(_) if owns_without_log(shard, key) => ReplayBatch::default(),
        Err(fault) => return Err(fault),
    };
    batch.topic_id = key.topic.0;
    Ok(batch)
}

/// Such a partition was never appended to, so it is empty rather than failed.
fn owns_without_log(shard: &Shard, key: PartitionKey) -> bool {
    let state = shard.ctx.applied_metadata();
    state.assignment(key).is_some_and(|assignment| {
        shard.node_owns_partition(assignment) && !partition_log_was_created(assignment)
    })
}

/// Ends when the log has grown past `offset`, or when a read would have something else to say.
async fn until_record(shard: &Rc<Shard>, key: PartitionKey, offset: Offset) {
    let signals = shard.topic_signals(key.topic);
    loop {
        let changed = pin!(signals.changes.notified());
        match shard.get_open_partition(key) {
            Ok(partition) if partition.may_consume() => {
                let grown = pin!(partition.log.wait_past(offset));
                if let Either::Left(_) = select(grown, changed).await {
                    return;
                }
            }
            Err(_) if owns_without_log(shard, key) => {
                select(changed, pin!(sleep_ms(LOGLESS_PARTITION_CHECK_MS))).await;
            }
            Ok(_) | Err(_) => return,
        }
    }
}
