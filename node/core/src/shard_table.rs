//! Gives each partition to one of a node's shards, so that every topic is spread evenly over them.
//!
//! Freeze, append and capture exclude each other only because one thread runs them. So the first
//! lookup of a partition fixes its shard for the life of the process, whatever the metadata says
//! then or later. No file and no peer depends on the choice, and each start makes it anew.

use crate::ids::{NodeId, PartitionIndex, PartitionKey, ShardIndex, TopicId};
use crate::meta::MetaState;
use crate::routing::preferred_shard;
use alloc::collections::BTreeMap;
use alloc::vec;

/// The shards of the partitions that one process has looked up.
#[derive(Debug)]
pub struct ShardTable {
    node: NodeId,
    shards: u32,
    entries: BTreeMap<PartitionKey, ShardIndex>,
}

impl ShardTable {
    /// An empty table for a node with at least one shard.
    pub const fn new(node: NodeId, shards: u32) -> Self {
        Self {
            node,
            shards,
            entries: BTreeMap::new(),
        }
    }

    /// The partition's shard, which is chosen now if this is its first lookup.
    pub fn shard_of(&mut self, key: PartitionKey, state: &MetaState) -> ShardIndex {
        if !self.entries.contains_key(&key) && self.is_served_here(key, state) {
            self.place_topic(key, state);
        }

        let preferred = preferred_shard(key, self.shards);
        *self.entries.entry(key).or_insert(preferred)
    }

    /// Drops the entry of a deleted topic's partition. Only its shard may call this, when it has
    /// nothing of the partition left.
    pub fn remove(&mut self, key: PartitionKey) {
        self.entries.remove(&key);
    }

    /// The partitions of a shard whose topics are deleted.
    pub fn deleted_partitions(
        &self,
        shard: ShardIndex,
        state: &MetaState,
    ) -> impl Iterator<Item = PartitionKey> {
        // A peer can name a topic whose creation this node has yet to apply.
        let newest = state.topic_id_for_raft_index(state.applied);
        let is_deleted =
            move |topic: TopicId| topic <= newest && !state.topics.contains_key(&topic);

        let own = self.entries.iter().filter(move |(_, at)| **at == shard);
        own.map(|(key, _)| *key)
            .filter(move |key| is_deleted(key.topic))
    }

    /// Whether the node owns or receives the partition. An unknown one counts too: a peer with
    /// newer metadata calls only its owner.
    fn is_served_here(&self, key: PartitionKey, state: &MetaState) -> bool {
        state.assignment(key).is_none_or(|assignment| {
            let target = assignment.target.as_ref();
            assignment.owner == self.node || target.is_some_and(|target| target.node == self.node)
        })
    }

    /// Places `wanted` and the node's other partitions of its topic. Placing them together counts
    /// the topic once, and not once for each partition.
    fn place_topic(&mut self, wanted: PartitionKey, state: &MetaState) {
        let key_at = |index: u32| PartitionKey {
            partition: PartitionIndex(index),
            ..wanted
        };

        let mut counts = vec![0_usize; self.shards as usize];
        for (key, shard) in self.entries.range(key_at(0)..=key_at(u32::MAX)) {
            counts[shard.0 as usize] += usize::from(self.is_served_here(*key, state));
        }

        let known = (0..)
            .map(key_at)
            .take_while(|key| state.assignment(*key).is_some());
        for key in known.chain([wanted]) {
            if !self.is_served_here(key, state) || self.entries.contains_key(&key) {
                continue;
            }

            // Ties begin at the hash, or every small topic would get the first shard.
            let first = preferred_shard(key, self.shards).0;
            let in_turn = (first..self.shards).chain(0..first);
            let shard = in_turn
                .min_by_key(|shard| counts[*shard as usize])
                .unwrap_or(first);

            counts[shard as usize] += 1;
            self.entries.insert(key, ShardIndex(shard));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::Command;
    use crate::meta::tests::{World, key, node};
    use crate::testing::Rng;
    use alloc::collections::BTreeSet;
    use alloc::format;

    fn spread(table: &mut ShardTable, state: &MetaState) -> usize {
        let mut counts = vec![0; table.shards as usize];
        for (key, _) in state.partitions_owned_by(&node(1)) {
            counts[table.shard_of(key, state).0 as usize] += 1;
        }
        counts.iter().max().unwrap() - counts.iter().min().unwrap()
    }

    fn flip(world: &mut World, key: PartitionKey) {
        let before = world.at(key).clone();
        world.done(world.begin(key));
        world.done(world.complete(key, 0));
        world.done(Command::MarkReclaimed {
            key,
            epoch: before.epoch,
            owner: before.owner,
        });
    }

    #[test]
    fn a_topic_is_even_also_if_peers_call_early_and_partitions_move_in() {
        for (partitions, shards) in [(45, 15), (100, 15), (189, 63), (9, 2)] {
            let mut world = World::new(3);
            let mut table = ShardTable::new(node(1), shards);
            let earlier = world.state.clone();
            let topic = world.topic("t", partitions, None);

            for (key, _) in world.state.partitions_owned_by(&node(1)).step_by(2) {
                table.shard_of(key, &earlier);
            }
            assert!(spread(&mut table, &world.state) <= 1);

            for key in (1..partitions).step_by(3).map(|index| key(topic, index)) {
                world.done(world.set_target(key, 1));
                table.shard_of(key, &world.state);
                flip(&mut world, key);
                assert!(spread(&mut table, &world.state) <= 1);
            }
        }
    }

    #[test]
    fn a_hundred_default_topics_use_all_shards() {
        let mut world = World::new(3);
        let mut table = ShardTable::new(node(1), 15);

        let used = (0..100).map(|number| {
            let topic = world.topic(&format!("t{number}"), 3, None);
            table.shard_of(key(topic, 0), &world.state)
        });
        assert_eq!(BTreeSet::from_iter(used).len(), 15);
    }

    #[test]
    fn a_shard_never_changes_whichever_metadata_a_thread_has_seen() {
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let mut world = World::new(2);
            let mut states = vec![world.state.clone()];
            let topic = world.topic("t", 12, None);
            let mut table = ShardTable::new(node(1), 4);
            let mut first_answers = BTreeMap::new();

            for _ in 0..100 {
                let moved = key(topic, rng.below(12) as u32);
                let target = 1 + u64::from(world.at(moved).owner == node(1));
                world.done(world.set_target(moved, target));
                flip(&mut world, moved);
                states.push(world.state.clone());

                let asked = key(topic, rng.below(14) as u32);
                let state = rng.pick(&states);
                let shard = table.shard_of(asked, state);
                assert_eq!(*first_answers.entry(asked).or_insert(shard), shard);
                assert_eq!(table.deleted_partitions(shard, state).count(), 0);
            }

            world.done(Command::DeleteTopic { topic });
            let deleted =
                (0..4).flat_map(|at| table.deleted_partitions(ShardIndex(at), &world.state));
            assert_eq!(deleted.count(), table.entries.len());
        }
    }
}
