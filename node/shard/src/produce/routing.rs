//! Chooses a partition or the ingress WAL for each record: the I/O layer around
//! [`narad_core::routing`].

use super::call::ValidatedRecords;
use crate::Shard;
use crate::limits::PRODUCE_REROUTES_MAX;
use narad_core::ids::{NodeId, PartitionIndex, PartitionKey, TopicId, WallMs};
use narad_core::meta::{MetaState, Topic};
use narad_core::reclaim::partition_log_was_created;
use narad_core::routing::{
    PartitionAffinity, RecordDestination, RouteContext, SiblingCache, partition_for_key,
};
use narad_storage::RecordRef;

/// Fills `routes` with one route for each record, around the partitions in `closed`. A record that
/// is refused gets none.
pub(super) fn route_records_to_partitions(
    shard: &Shard,
    state: &MetaState,
    ValidatedRecords {
        call,
        batch,
        indexes,
    }: &ValidatedRecords,
    closed: &[PartitionIndex],
    routes: &mut Vec<Option<RecordDestination>>,
) {
    // A partition's owner may have changed since the produce call began.
    let topic = state.topics.get(&call.topic.id).unwrap_or(&call.topic);
    let needs_log = must_avoid_new_logs(topic, &shard.ctx.id, closed);
    let is_usable = |index| {
        closed.len() < PRODUCE_REROUTES_MAX
            && !closed.contains(&index)
            && (!needs_log || has_log(topic, index))
    };
    let siblings = SiblingCache::default();
    let route = |affinity: PartitionAffinity<'_>, bytes| {
        shard.route_one(state, topic, affinity, bytes as u64, is_usable, &siblings)
    };
    let unkeyed_bytes = || {
        let unkeyed = batch.iter().filter(|record| record.key.is_none());
        unkeyed.map(|record| record.bytes()).sum::<usize>()
    };

    let mut unkeyed_route = None;
    let spreads_unkeyed = topic.spreads_unkeyed_records();
    let route_record = |record: RecordRef<'_>| {
        // Such a record cannot be rerouted: another partition would know neither its dedup id nor
        // its key's other records.
        let is_bound = topic.settings.pins_keys() || record.extras.has_dedup_id();
        let binding_key = is_bound.then(|| record.routing_key()).flatten();
        let home = binding_key.map(|key| partition_for_key(key, topic.partitions.len() as u32));
        match (home, record.key) {
            (Some(home), _) => route(PartitionAffinity::Pinned(home), 0),
            (None, Some(key)) => route(PartitionAffinity::Keyed(key), 0),
            (None, None) if spreads_unkeyed => route(PartitionAffinity::Any, record.bytes()),
            // All records without a key share one route, which is chosen at the first of them.
            (None, None) => {
                *unkeyed_route.get_or_insert_with(|| route(PartitionAffinity::Any, unkeyed_bytes()))
            }
        }
    };

    routes.clear();
    match call.options.named {
        Some(named) => routes.resize(
            batch.len(),
            Some(route(PartitionAffinity::Pinned(named), 0)),
        ),
        None if spreads_unkeyed || batch.has_keys() || batch.has_ids() => {
            routes.extend(batch.iter().map(route_record).map(Some))
        }
        None => routes.resize(
            batch.len(),
            Some(route(PartitionAffinity::Any, batch.bytes())),
        ),
    }

    // Only delayed records count against a partition's limit of those.
    if batch.last_due() == WallMs(0) {
        return;
    }
    for (nth, (record, route)) in batch.iter().zip(routes).enumerate() {
        let partition = match *route {
            Some(RecordDestination::Append(partition)) => partition,
            Some(RecordDestination::Wal { partition, .. }) => partition,
            Some(RecordDestination::UnknownPartition { .. }) | None => continue,
        };
        let key = PartitionKey {
            topic: topic.id,
            partition,
        };
        if let Err(fault) = shard.check_delayed_record_capacity(key, record, call.options.hops) {
            call.refuse_record(indexes.as_ref().map_or(nth, |indexes| indexes[nth]), fault);
            *route = None;
        }
    }
}

fn has_log(topic: &Topic, index: PartitionIndex) -> bool {
    topic
        .partitions
        .get(index.0 as usize)
        .is_some_and(partition_log_was_created)
}

/// If one log could not be created, there may be no leader. Its records then do not wait for a
/// second new log, provided that this node has an older one.
fn must_avoid_new_logs(topic: &Topic, node: &NodeId, closed: &[PartitionIndex]) -> bool {
    let mut owned = topic
        .partitions
        .iter()
        .filter(|assignment| assignment.owner == *node);

    closed.iter().any(|index| !has_log(topic, *index)) && owned.any(partition_log_was_created)
}

impl Shard {
    /// Advances a topic's sticky partition for records without a key. Called for each new producer,
    /// since producers that send little would otherwise fill one partition for a long time.
    pub fn rotate_sticky_partition(&self, name: &str) {
        if let Some(topic) = self.ctx.applied_metadata().names.get(name)
            && let Some(sticky) = self.produce.sticky.borrow_mut().get_mut(topic)
        {
            sticky.force_rotation();
        }
    }

    /// Lets other shards fill this shard's partitions of the topic again, because a producer has
    /// moved away.
    pub fn note_producer_left(&self, topic: TopicId) {
        if let Some(rotation) = self.ctx.lock_keyless_rotations().get_mut(&topic) {
            rotation.note_producer_left(self.index);
        }
    }

    /// Lets a producer that has followed a partition to this shard go on filling it.
    pub fn note_producer_arrived(&self, key: PartitionKey) {
        if self.is_shard_of(key) {
            let mut sticky = self.produce.sticky.borrow_mut();
            sticky.entry(key.topic).or_default().stick_to(key.partition);
        }
    }

    /// Routes one record, or a batch of `bytes` without keys. Only `usable` partitions are appended
    /// to.
    fn route_one(
        &self,
        state: &MetaState,
        topic: &Topic,
        affinity: PartitionAffinity<'_>,
        bytes: u64,
        usable: impl Fn(PartitionIndex) -> bool,
        siblings: &SiblingCache,
    ) -> RecordDestination {
        let target = |index: PartitionIndex| topic.partitions[index.0 as usize].target.as_ref();
        let shard_count = u32::try_from(self.ctx.shards.len()).expect("shards fit u32");
        let context = RouteContext {
            state,
            topic,
            suspects: &self.pool.suspects(),
            node: &self.ctx.id,
            shard: self.index,
            siblings,
            shard_of: &|key| self.shard_of(key),
            next_partition: &|open| {
                let mut rotations = self.ctx.lock_keyless_rotations();
                rotations
                    .entry(topic.id)
                    .or_default()
                    .next_partition(self.index, shard_count, open)
            },
            open: &|index| {
                usable(index) && target(index).is_none_or(|target| target.handoff.is_none())
            },
        };

        // Only a moving partition can have its writes diverted, so other partitions skip that
        // table's lock.
        let steering_of = |partition| {
            target(partition).and_then(|_| {
                let key = PartitionKey {
                    topic: topic.id,
                    partition,
                };
                match affinity {
                    PartitionAffinity::Any => self.ctx.steered.steering_for_new_record(key),
                    PartitionAffinity::Keyed(_) | PartitionAffinity::Pinned(_) => {
                        self.ctx.steered.steering_for_partition(key)
                    }
                }
            })
        };

        context.route_avoiding_steered(
            steering_of,
            || self.wal().has_spare_room(bytes),
            affinity,
            bytes,
            self.produce
                .sticky
                .borrow_mut()
                .entry(topic.id)
                .or_default(),
        )
    }
}
