//! Routes `ack`, `nack`, `extend` and `replay` to the owner of the partition.
//!
//! Invariants: each lease gets one result, in request order; a call is forwarded at most once
//! (`localOnly`), so nodes with different views never send it in a loop; a lease that cannot be
//! valid is answered as stale, never with an error that invites a retry.

use crate::faults;
use crate::lookup::{lookup_for, short_barrier};
use crate::messages::{LeaseRef, ReplayBatch, ReplayRange, Settle, ShardRequest};
use crate::shard::Shard;
use crate::shard::limits::{PEER_APPEND_MS, PEER_CALL_MS};
use crate::shard::peers::{self};
use futures::future::join_all;
use narad_core::ids::{PartitionKey, ShardIndex};
use narad_core::meta::{Member, Topic};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// One result for each lease.
pub(crate) type Settled = Vec<Result<(), WireFault>>;

/// The owner of a lease's partition: a shard of this node, or an index into a list of other
/// members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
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
    let mut results = at_owners(shard, &topic, settle, leases, local_only).await;
    let is_misdirected = |result: &Result<(), WireFault>| matches!(result, Err(fault) if fault.code == ErrorCode::NotOwner);
    if local_only || !results.iter().any(is_misdirected) || short_barrier(&shard.ctx).await.is_err()
    {
        return Ok(results);
    }
    // A partition has moved, and a lease from its new owner is still valid, so retry under current
    // metadata. If that owner denies owning the partition too, it has granted no lease on it.
    let topic = shard
        .ctx
        .state()
        .topics
        .get(&topic.id)
        .cloned()
        .unwrap_or(topic);
    let indexes: Vec<usize> = (0..leases.len())
        .filter(|index| is_misdirected(&results[*index]))
        .collect();
    let again: Vec<LeaseRef> = indexes.iter().map(|index| leases[*index]).collect();
    let settled = at_owners(shard, &topic, settle, &again, false).await;
    for (index, result) in indexes.into_iter().zip(settled) {
        results[index] = match is_misdirected(&result) {
            true => Err(stale(&topic, leases[index])),
            false => result,
        };
    }
    Ok(results)
}

fn stale(topic: &Topic, lease: LeaseRef) -> WireFault {
    faults::stale_lease(PartitionKey {
        topic: topic.id,
        partition: lease.partition,
    })
}

/// Turns an owner's "not open" errors into stale leases. Leases live in an open partition, so one
/// that is unopened, failed or shut down has none.
fn stale_if_not_open(topic: &Topic, leases: &[LeaseRef], mut answers: Settled) -> Settled {
    use ErrorCode::{Closed, ShuttingDown, Unavailable};
    for (answer, lease) in answers.iter_mut().zip(leases) {
        if let Err(fault) = answer
            && matches!(fault.code, Unavailable | Closed | ShuttingDown)
        {
            *fault = stale(topic, *lease);
        }
    }
    answers
}

async fn at_owners(
    shard: &Rc<Shard>,
    topic: &Topic,
    settle: Settle,
    leases: &[LeaseRef],
    local_only: bool,
) -> Settled {
    let (name, state) = (topic.name.0.as_str(), shard.ctx.state());
    let mut results: Vec<Option<Result<(), WireFault>>> = vec![None; leases.len()];
    let mut groups: BTreeMap<Owner, Vec<usize>> = BTreeMap::new();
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
            let place = Owner::Shard(shard.ctx.shard_of(key));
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
                groups.entry(Owner::Node(place)).or_default().push(index);
            }
        }
    }
    let asked = groups.into_iter().map(|(place, indexes)| {
        let part: Vec<LeaseRef> = indexes.iter().map(|index| leases[*index]).collect();
        let members = &members;
        async move {
            let settled = match place {
                Owner::Shard(to) => settle_local(shard, to, topic, settle, part).await,
                Owner::Node(to) => settle_remote(shard, &members[to], topic, settle, part).await,
            };
            (indexes, settled)
        }
    });
    for (indexes, settled) in join_all(asked).await {
        for (index, result) in indexes.into_iter().zip(settled) {
            results[index] = Some(result);
        }
    }
    results
        .into_iter()
        .map(|result| {
            result.unwrap_or_else(|| Err(faults::internal("settle", "no result for a lease")))
        })
        .collect()
}

async fn settle_local(
    shard: &Rc<Shard>,
    to: ShardIndex,
    topic: &Topic,
    settle: Settle,
    leases: Vec<LeaseRef>,
) -> Settled {
    let answers = if to == shard.index {
        shard.settle_leases(topic.id, settle, &leases)
    } else {
        shard.ctx.shards[to.0 as usize]
            .ask(|answer| ShardRequest::Settle {
                topic: topic.id,
                settle,
                leases: leases.clone(),
                answer,
            })
            .await
            .unwrap_or_else(|stopped| vec![Err(stopped.into()); leases.len()])
    };
    stale_if_not_open(topic, &leases, answers)
}

async fn settle_remote(
    shard: &Rc<Shard>,
    member: &Member,
    topic: &Topic,
    settle: Settle,
    leases: Vec<LeaseRef>,
) -> Settled {
    let count = leases.len();
    let deadline = Duration::from_millis(PEER_CALL_MS);
    match peers::settle(
        &shard.pool,
        member,
        &topic.name.0,
        settle,
        &leases,
        deadline,
    )
    .await
    {
        Ok(answers) => stale_if_not_open(topic, &leases, answers),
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
