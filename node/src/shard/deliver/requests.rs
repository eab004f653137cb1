//! Serves the consume, settle and replay requests that other shards send to this one.

use crate::messages::{DeliverRequest, ReplayBatch, ReplayRange};
use crate::shard::Shard;
use narad_core::ids::PartitionKey;
use narad_core::reclaim::has_log;
use narad_wire::error::WireFault;
use std::rc::Rc;

pub(crate) async fn serve(shard: Rc<Shard>, request: DeliverRequest) {
    match request {
        DeliverRequest::Lease {
            request,
            caller,
            answer,
        } => {
            let got = shard.lease(request, &|| caller.strong_count() == 0).await;
            shard.send_answer(request.topic, answer, got).await;
        }
        DeliverRequest::Park {
            request,
            until,
            mut answer,
        } => {
            let got = super::parking::park(&shard, request, until, &mut answer).await;
            shard.send_answer(request.topic, answer, got).await;
        }
        DeliverRequest::Settle {
            topic,
            settle,
            leases,
            answer,
        } => {
            let _ = answer.send(shard.settle_leases(topic, &settle, &leases).await);
        }
        DeliverRequest::Replay { key, range, answer } => {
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
            let state = shard.ctx.state();
            match state.assignment(key) {
                // The partition was never appended to, so it is empty rather than failed.
                Some(assignment) if shard.owns(assignment) && !has_log(assignment) => {
                    Ok(ReplayBatch::default())
                }
                _ => Err(fault),
            }
        }
    }
}
