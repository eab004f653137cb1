//! Serves the consume, settle and replay requests that other shards send to this one.

use crate::Shard;
use narad_base::messages::{ReplayBatch, ReplayRange, ShardConsumerRequest};
use narad_core::ids::PartitionKey;
use narad_core::reclaim::partition_log_was_created;
use narad_wire::error::WireFault;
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
    }
}

async fn replay(
    shard: &Rc<Shard>,
    key: PartitionKey,
    range: ReplayRange,
) -> Result<ReplayBatch, WireFault> {
    match shard.get_open_partition(key) {
        Ok(partition) => partition.replay(range).await,
        Err(fault) => {
            let state = shard.ctx.applied_metadata();
            match state.assignment(key) {
                // The partition was never appended to, so it is empty rather than failed.
                Some(assignment)
                    if shard.node_owns_partition(assignment)
                        && !partition_log_was_created(assignment) =>
                {
                    Ok(ReplayBatch::default())
                }
                _ => Err(fault),
            }
        }
    }
}
