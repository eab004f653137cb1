//! Finds the partitions to which the leader should send no run, although their owners answer.
//!
//! Heartbeats say only how many of a node's partitions have failed. So the owners are asked which,
//! but only about the topics of schedules that have a choice, and nobody while all is well.

use narad_base::messages::ControlPlaneRequest;
use narad_core::ids::{PartitionIndex, PartitionKey, TopicId};
use narad_core::retention::Retention;
use narad_shard::Shard;
use narad_shard::upkeep::describe::StatsFrom;
use std::collections::BTreeSet;

/// The members whose latest heartbeat has counted a failed partition.
async fn degraded_members(shard: &Shard) -> BTreeSet<String> {
    let request = |answer| ControlPlaneRequest::Members { answer };
    let Ok(Ok(view)) = shard.ctx.control.send_and_await_reply(request).await else {
        return BTreeSet::new();
    };

    let members = view.members.into_iter();
    let degraded = members.filter(|member| member.failed_partitions > 0);
    degraded.map(|member| member.id).collect()
}

pub(super) async fn find_failed_partitions(shard: &Shard) -> BTreeSet<PartitionKey> {
    let degraded = degraded_members(shard).await;
    if degraded.is_empty() {
        return BTreeSet::new();
    }

    let state = shard.ctx.applied_metadata();
    let active = state.schedules.values().filter(|it| !it.is_paused);
    let unbound = active.filter(|it| it.definition.job.routing_key().is_none());
    let mut topics = BTreeSet::from_iter(unbound.map(|schedule| schedule.topic));
    topics.retain(|id| {
        let mut assignments = state.topics[id].partitions.iter();
        assignments.any(|assignment| degraded.contains(&assignment.owner.0))
    });

    let ids = Vec::from_iter(topics);
    let views = shard.describe_topics(&ids, Retention::default(), StatsFrom::Owners);
    let mut failed = BTreeSet::new();
    for view in views.await {
        let partitions = view.partitions.iter().filter(|it| !it.failure.is_empty());
        failed.extend(partitions.map(|partition| PartitionKey {
            topic: TopicId(view.id),
            partition: PartitionIndex(partition.index),
        }));
    }
    failed
}
