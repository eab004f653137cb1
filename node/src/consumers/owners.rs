//! `ack`, `nack`, `extend` and `replay`: each goes to the owner of the partition.
//!
//! What this file keeps true: one result a lease, in the order asked; a call is handed on at most
//! once (`localOnly`), so that nodes with different views never send it in circles.

use crate::faults;
use crate::lookup::lookup_for;
use crate::messages::{LeaseRef, ReplayBatch, ReplayRange, Settle, ShardRequest};
use crate::shard::limits::{PEER_APPEND_MS, PEER_CALL_MS};
use crate::shard::peers::{self};
use crate::shard::shard::Shard;
use futures::future::join_all;
use narad_core::ids::{PartitionKey, ShardIndex};
use narad_core::meta::{Member, Topic};
use narad_wire::error::{WireError, WireFault};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// One result a lease.
pub(crate) type Settled = Vec<Result<(), WireFault>>;

/// Where a lease's partition is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Shard(ShardIndex),
    Node(usize),
}

/// Settles each lease at the owner of its partition.
pub(crate) async fn settle(
    shard: &Rc<Shard>,
    name: &str,
    settle: Settle,
    leases: &[LeaseRef],
    local_only: bool,
) -> Result<Settled, WireFault> {
    let topic = lookup_for(
        &shard.ctx,
        name,
        leases.iter().map(|lease| lease.partition).max(),
    )
    .await?;
    let state = shard.ctx.state();
    let mut results: Vec<Option<Result<(), WireFault>>> = vec![None; leases.len()];
    let mut groups: BTreeMap<Place, Vec<usize>> = BTreeMap::new();
    let mut members: Vec<Arc<Member>> = Vec::new();
    for (index, lease) in leases.iter().enumerate() {
        let key = PartitionKey {
            topic: topic.id,
            partition: lease.partition,
        };
        let Some(assignment) = topic.partitions.get(lease.partition.0 as usize) else {
            let count = topic.partitions.len();
            results[index] = Some(Err(faults::unknown_partition(name, lease.partition, count)));
            continue;
        };
        if assignment.owner == shard.ctx.id {
            let place = Place::Shard(shard.ctx.shard_of(key));
            groups.entry(place).or_default().push(index);
            continue;
        }
        let owner = state.members.get(&assignment.owner);
        match owner.filter(|_| !local_only) {
            None => results[index] = Some(Err(faults::not_owner(&state, key))),
            Some(owner) => {
                let place = members.iter().position(|m| m.id == owner.id);
                let place = place.unwrap_or_else(|| {
                    members.push(owner.clone());
                    members.len() - 1
                });
                groups.entry(Place::Node(place)).or_default().push(index);
            }
        }
    }
    let asked = groups.into_iter().map(|(place, indexes)| {
        let part: Vec<LeaseRef> = indexes.iter().map(|index| leases[*index]).collect();
        let topic = &topic;
        let members = &members;
        async move {
            let settled = match place {
                Place::Shard(to) => settle_here(shard, to, topic, settle, part).await,
                Place::Node(to) => settle_there(shard, &members[to], name, settle, part).await,
            };
            (indexes, settled)
        }
    });
    for (indexes, settled) in join_all(asked).await {
        for (index, result) in indexes.into_iter().zip(settled) {
            results[index] = Some(result);
        }
    }
    Ok(results
        .into_iter()
        .map(|result| {
            result.unwrap_or_else(|| Err(faults::internal("settle", "no result for a lease")))
        })
        .collect())
}

async fn settle_here(
    shard: &Rc<Shard>,
    to: ShardIndex,
    topic: &Topic,
    settle: Settle,
    leases: Vec<LeaseRef>,
) -> Settled {
    let count = leases.len();
    let topic = topic.id;
    if to == shard.index {
        return shard.settle_leases(topic, settle, &leases);
    }
    shard.ctx.shards[to.0 as usize]
        .ask(|answer| ShardRequest::Settle {
            topic,
            settle,
            leases,
            answer,
        })
        .await
        .unwrap_or_else(|stopped| vec![Err(stopped.into()); count])
}

async fn settle_there(
    shard: &Rc<Shard>,
    member: &Member,
    topic: &str,
    settle: Settle,
    leases: Vec<LeaseRef>,
) -> Settled {
    let count = leases.len();
    let deadline = Duration::from_millis(PEER_CALL_MS);
    match peers::settle(&shard.pool, member, topic, settle, &leases, deadline).await {
        Ok(results) => results,
        Err(error) => vec![Err(error.into_fault()); count],
    }
}

/// Reads at the owner of the partition.
pub(crate) async fn replay(
    shard: &Shard,
    name: &str,
    range: ReplayRange,
    local_only: bool,
) -> Result<ReplayBatch, WireFault> {
    let topic = lookup_for(&shard.ctx, name, Some(range.partition)).await?;
    let key = PartitionKey {
        topic: topic.id,
        partition: range.partition,
    };
    let assignment = topic
        .partitions
        .get(range.partition.0 as usize)
        .ok_or_else(|| faults::unknown_partition(name, range.partition, topic.partitions.len()))?;
    let state = shard.ctx.state();
    if assignment.owner == shard.ctx.id {
        let request = |answer| ShardRequest::Replay { key, range, answer };
        return shard.ctx.shard(key).ask(request).await?;
    }
    let owner = state.members.get(&assignment.owner).filter(|_| !local_only);
    let owner = owner.ok_or_else(|| faults::not_owner(&state, key))?;
    let deadline = Duration::from_millis(PEER_APPEND_MS);
    peers::replay(&shard.pool, owner, name, range, deadline)
        .await
        .map_err(WireError::into_fault)
}
