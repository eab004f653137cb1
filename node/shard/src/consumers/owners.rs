//! Routes `ack`, `nack`, `extend` and `replay` to the owner of the partition.
//!
//! Invariants: each lease gets one result, in request order; a call is forwarded at most once
//! (`localOnly`), so nodes with different views never send it in a loop; a lease is called
//! stale only by its partition's owner, and every other error invites a retry.

use crate::Shard;
use crate::limits::{PEER_APPEND_TIMEOUT_MS, PEER_CALL_TIMEOUT_MS, SETTLE_HOPS_MAX};
use crate::peers;
use futures::future::{join_all, pending, select};
use narad_base::faults;
use narad_base::lookup::{read_barrier_with_timeout, resolve_topic_with_partition};
use narad_base::messages::{
    LeaseRef, ReplayBatch, ReplayRange, SettleAction, ShardConsumerRequest,
};
use narad_core::ids::{Offset, PartitionIndex, PartitionKey, ShardIndex};
use narad_core::meta::{Member, MemberStatus, Topic};
use narad_core::suspicion::Suspects;
use narad_wire::error::{ErrorCode, WireError, WireFault};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// One result for each lease.
pub type SettleResults = Vec<Result<(), WireFault>>;

/// The owner of a lease's partition: a shard of this node, or an index into a list of other
/// members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Shard(ShardIndex),
    Node(usize),
}

/// Settles each lease at the owner of its partition.
pub async fn settle_leases_at_owners(
    shard: &Rc<Shard>,
    name: &str,
    settle: &SettleAction,
    leases: &[LeaseRef],
    local_only: bool,
) -> Result<SettleResults, WireFault> {
    let topic = shard
        .resolve_topic(name, leases.iter().map(|lease| lease.partition).max())
        .await?;
    if local_only {
        return Ok(settle_at_owners(shard, &topic, settle, leases, true).await);
    }
    Ok(settle_following_moves(shard, &topic, settle, leases).await)
}

/// Settles leases as [`settle_leases_at_owners`] does, and retries at the new owner if a partition
/// has moved.
pub(super) async fn settle_following_moves(
    shard: &Rc<Shard>,
    topic: &Arc<Topic>,
    settle: &SettleAction,
    leases: &[LeaseRef],
) -> SettleResults {
    let mut topic = topic.clone();
    let local_only = false;
    let mut results = settle_at_owners(shard, &topic, settle, leases, local_only).await;

    for hops in 0..=SETTLE_HOPS_MAX {
        let is_misdirected = |index: &usize| {
            let result = results[*index].as_ref();
            result.is_err_and(|fault| fault.code == ErrorCode::NotOwner)
        };
        let misdirected: Vec<usize> = (0..leases.len()).filter(is_misdirected).collect();
        if misdirected.is_empty() {
            break;
        }

        let retry_leases: Vec<LeaseRef> = misdirected.iter().map(|index| leases[*index]).collect();
        let latest_topic = || shard.ctx.applied_metadata().topics.get(&topic.id).cloned();
        let epoch_in = |topic: &Topic| {
            topic
                .partitions
                .get(retry_leases[0].partition.0 as usize)
                .map(|assignment| assignment.epoch)
        };
        let has_moved = latest_topic().is_some_and(|latest| epoch_in(&latest) != epoch_in(&topic));

        // If this node does not know the new owner yet, a read barrier brings it up to date.
        let can_retry = hops < SETTLE_HOPS_MAX
            && (has_moved
                || Box::pin(read_barrier_with_timeout(&shard.ctx))
                    .await
                    .is_ok());
        let retry_results = if can_retry {
            topic = latest_topic().unwrap_or(topic);
            settle_at_owners(shard, &topic, settle, &retry_leases, local_only).await
        } else {
            let message = "the lease's partition is changing its owner";
            let fault = WireFault::new(ErrorCode::Unavailable, message)
                .hint("the lease still counts; ask again shortly")
                .retry_after_ms(100);
            vec![Err(fault); retry_leases.len()]
        };

        for (index, result) in misdirected.into_iter().zip(retry_results) {
            results[index] = result;
        }
    }

    results
}

/// Settles each lease at the owner that `topic` names for its partition. With `local_only`, a lease
/// of another node's partition is refused instead of forwarded.
async fn settle_at_owners(
    shard: &Rc<Shard>,
    topic: &Topic,
    settle: &SettleAction,
    leases: &[LeaseRef],
    local_only: bool,
) -> SettleResults {
    let is_here = |lease: &LeaseRef| {
        let key = PartitionKey {
            topic: topic.id,
            partition: lease.partition,
        };
        let owner = topic
            .partitions
            .get(key.partition.0 as usize)
            .map(|assignment| &assignment.owner);
        owner == Some(&shard.ctx.id) && shard.is_shard_of(key)
    };

    match leases.iter().all(is_here) {
        true => shard.settle_leases(topic.id, settle, leases).await,
        // Boxed, so that the future of every call stays small.
        false => {
            Box::pin(settle_at_several_owners(
                shard, topic, settle, leases, local_only,
            ))
            .await
        }
    }
}

/// Groups the leases by the shard or node that owns them, and settles all groups concurrently. The
/// results are in the order of `leases`.
async fn settle_at_several_owners(
    shard: &Rc<Shard>,
    topic: &Topic,
    settle: &SettleAction,
    leases: &[LeaseRef],
    local_only: bool,
) -> SettleResults {
    let name = topic.name.0.as_str();
    let state = shard.applied_metadata();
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

        // A caller that names this node as the owner may have seen the ownership change first.
        if assignment.owner == shard.ctx.id || (local_only && shard.is_handoff_target(&state, key))
        {
            let shard_index = shard.shard_of(key);
            groups
                .entry(Owner::Shard(shard_index))
                .or_default()
                .push(index);
            continue;
        }

        let owner = state.members.get(&assignment.owner);
        match owner.filter(|_| !local_only) {
            None => results[index] = Some(Err(faults::not_owner(&state, key))),
            Some(owner) => {
                let known_index = members.iter().position(|member| member.id == owner.id);
                let member_index = known_index.unwrap_or_else(|| {
                    members.push(owner.clone());
                    members.len() - 1
                });
                groups
                    .entry(Owner::Node(member_index))
                    .or_default()
                    .push(index);
            }
        }
    }

    let settlements = groups.into_iter().map(|(owner, indexes)| {
        let group_leases: Vec<LeaseRef> = indexes.iter().map(|index| leases[*index]).collect();
        let members = &members;
        async move {
            let group_results = match owner {
                Owner::Shard(to) => settle_local(shard, to, topic, settle, group_leases).await,
                Owner::Node(to) => {
                    Box::pin(settle_remote(
                        shard,
                        &members[to],
                        topic,
                        settle,
                        group_leases,
                    ))
                    .await
                }
            };
            (indexes, group_results)
        }
    });

    for (indexes, group_results) in join_all(settlements).await {
        for (index, result) in indexes.into_iter().zip(group_results) {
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
    settle: &SettleAction,
    leases: Vec<LeaseRef>,
) -> SettleResults {
    if to == shard.index {
        shard.settle_leases(topic.id, settle, &leases).await
    } else {
        shard
            .shard_handle(to)
            .send_and_await_reply(|answer| ShardConsumerRequest::Settle {
                topic: topic.id,
                settle: settle.clone(),
                leases: leases.clone(),
                answer,
            })
            .await
            .unwrap_or_else(|stopped| vec![Err(stopped.into()); leases.len()])
    }
}

async fn settle_remote(
    shard: &Rc<Shard>,
    member: &Member,
    topic: &Topic,
    settle: &SettleAction,
    leases: Vec<LeaseRef>,
) -> SettleResults {
    let count = leases.len();
    let timeout = Duration::from_millis(PEER_CALL_TIMEOUT_MS);
    let response =
        peers::forward_settle(&shard.pool, member, &topic.name.0, settle, &leases, timeout);

    let is_away =
        |suspects: &Suspects| suspects.is_silent(&member.id) || member.status == MemberStatus::Dead;
    let give_up = async {
        match settle.is_carried {
            true => shard.pool.until_suspects(&is_away).await,
            false => pending().await,
        }
        Err(faults::owner_is_silent(&member.id).into())
    };

    match select(pin!(give_up), pin!(response)).await.factor_first().0 {
        Ok(results) => results,
        // A partition owner refuses this node only after this node's removal from the cluster, so
        // this node will shut down soon.
        Err(error) if error.code() == Some(ErrorCode::Refused) => {
            vec![Err(faults::shutting_down()); count]
        }
        Err(error) => vec![Err(error.into_fault()); count],
    }
}

/// Reads a range of records from the partition's owner, without leasing them.
pub async fn replay_from_owner(
    shard: &Shard,
    name: &str,
    range: ReplayRange,
    local_only: bool,
) -> Result<ReplayBatch, WireFault> {
    let topic = resolve_topic_with_partition(&shard.ctx, name, Some(range.partition)).await?;
    let key = PartitionKey {
        topic: topic.id,
        partition: range.partition,
    };
    let assignment = topic
        .partitions
        .get(range.partition.0 as usize)
        .ok_or_else(|| faults::unknown_partition(name, range.partition, topic.partitions.len()))?;

    let state = shard.ctx.applied_metadata();
    if assignment.owner == shard.ctx.id {
        let request = |answer| ShardConsumerRequest::Replay { key, range, answer };
        return shard.channel_of(key).send_and_await_reply(request).await?;
    }

    let owner = state.members.get(&assignment.owner).filter(|_| !local_only);
    let owner = owner.ok_or_else(|| faults::not_owner(&state, key))?;
    let timeout = Duration::from_millis(PEER_APPEND_TIMEOUT_MS);
    peers::forward_replay(&shard.pool, owner, name, range, 0, timeout)
        .await
        .map_err(WireError::into_fault)
}

/// Waits up to `time` for a partition to get a record at this offset, the end of its log. It may
/// end early, as at a move or a failure. The caller's next read tells why.
pub async fn wait_for_record(
    shard: &Shard,
    name: &str,
    (partition, offset): (PartitionIndex, Offset),
    time: Duration,
) {
    let state = shard.ctx.applied_metadata();
    let Some(&topic) = state.names.get(name) else {
        return;
    };
    let key = PartitionKey { topic, partition };
    let owner = state.assignment(key).map(|assignment| &assignment.owner);
    let Some(owner) = owner.and_then(|id| state.members.get(id)).cloned() else {
        return;
    };
    // The wait must not keep an old version of the metadata alive.
    drop(state);

    if owner.id == shard.ctx.id {
        let request = |answer| ShardConsumerRequest::AwaitRecord {
            key,
            offset,
            answer,
        };
        let arrived = pin!(shard.channel_of(key).send_and_await_reply(request));
        select(arrived, pin!(glommio::timer::sleep(time))).await;
        return;
    }

    // The range is empty, because no memory is reserved for records.
    let range = ReplayRange {
        to: offset,
        ..ReplayRange::single_record((partition, offset))
    };
    let wait_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    let timeout = time + Duration::from_millis(PEER_APPEND_TIMEOUT_MS);
    let _ = peers::forward_replay(&shard.pool, &owner, name, range, wait_ms, timeout).await;
}
