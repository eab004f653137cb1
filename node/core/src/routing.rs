//! Maps keys to partitions, and routes produced records.
//!
//! Invariants: a key keeps its partition across versions and machines; a record is never refused
//! because its partition is frozen, moving or has failed, or its owner is away, but goes to another
//! open partition of the topic or to the ingress WAL; a partition that the client named is never
//! replaced.

mod detours;

pub use crate::hash::stable_hash;
pub use detours::{Detours, SiblingCache};

use crate::hash::bucket;
use crate::ids::{CopyId, NodeId, PartitionIndex, PartitionKey, ShardIndex};
use crate::meta::{MetaState, Topic};
use crate::suspicion::Suspects;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The partition of a key in a topic of `partitions` partitions.
///
/// # Panics
/// When `partitions` is 0.
pub fn partition_for_key(key: &[u8], partitions: u32) -> PartitionIndex {
    assert!(partitions > 0, "a topic has partitions");
    PartitionIndex(bucket(stable_hash(key), partitions))
}

/// The shard that a partition gets in the [table](crate::shard_table), unless another has fewer
/// partitions of its topic.
///
/// # Panics
/// When `shards` is 0.
pub fn preferred_shard(key: PartitionKey, shards: u32) -> ShardIndex {
    assert!(shards > 0, "a node has shards");
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&key.topic.0.to_le_bytes());
    bytes[8..].copy_from_slice(&key.partition.0.to_le_bytes());
    ShardIndex(bucket(stable_hash(&bytes), shards))
}

/// How a producer ties a record to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionAffinity<'a> {
    /// The producer named the partition.
    Pinned(PartitionIndex),
    /// The record's key selects the partition.
    Keyed(&'a [u8]),
    /// Any partition will do.
    Any,
}

/// Where a record goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordDestination {
    /// Straight into this partition, which is owned here and open.
    Append(PartitionIndex),
    /// Into the ingress WAL, for this partition.
    Wal {
        /// The partition.
        partition: PartitionIndex,
        /// The client named the partition, so the dispatcher may not reroute the record either.
        pinned: bool,
    },
    /// The partition that was named does not exist.
    UnknownPartition {
        /// The topic's number of partitions.
        partitions: u32,
    },
}

/// Bytes of records without a key after which the next partition takes over: enough for large group
/// commits, and few enough that partitions fill evenly.
pub const STICKY_PARTITION_MAX_BYTES: u64 = 1 << 20;

/// A shard counts as having no producer after this many rounds of partition rotation in which it
/// chose no partition.
const IDLE_ROUNDS: u64 = 4;

/// The partition that records without a key stick to. Each shard has one for each topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StickyPartition {
    at: Option<PartitionIndex>,
    bytes: u64,
}

impl StickyPartition {
    /// Adds bytes to the sticky partition's count that were not counted when their records were
    /// routed.
    pub const fn add_routed_bytes(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// Sends the next unkeyed records to this partition.
    pub const fn stick_to(&mut self, partition: PartitionIndex) {
        self.at = Some(partition);
        self.bytes = 0;
    }

    /// Makes the next unkeyed records go to the next partition.
    pub fn force_rotation(&mut self) {
        self.bytes = self.bytes.max(STICKY_PARTITION_MAX_BYTES);
    }
}

impl Topic {
    /// Whether each record without a key goes to the next partition. A partition has only its share
    /// of a `max_rate`, so a backlog in one of them would be delivered at a fraction of the rate.
    pub fn spreads_unkeyed_records(&self) -> bool {
        self.settings.max_rate.is_some() && self.partitions.len() > 1
    }
}

/// An open partition of this node, and its shard.
pub type OpenLocalPartition = (PartitionIndex, ShardIndex);

/// Round-robin state for a topic's unkeyed records: when each shard and partition was last chosen.
/// A node's shards share it.
#[derive(Debug, Default)]
pub struct PartitionRotation {
    count: u64,
    by_shard: BTreeMap<ShardIndex, Option<u64>>,
    by_partition: BTreeMap<PartitionIndex, u64>,
}

impl PartitionRotation {
    /// Chooses the least recently used partition, the first in a tie. Another shard's partition
    /// costs a thread hop, so it is chosen only if that shard has no producer, or this shard has no
    /// partition.
    ///
    /// # Panics
    /// When `open` is empty.
    pub fn next_partition(
        &mut self,
        shard: ShardIndex,
        shards: u32,
        open: &[OpenLocalPartition],
    ) -> PartitionIndex {
        let is_new = self.by_shard.insert(shard, Some(self.count)).is_none();
        let is_idle = |other| {
            let last = self.by_shard.get(&other).copied().flatten();
            !is_new && last.is_none_or(|last| self.count - last > IDLE_ROUNDS * u64::from(shards))
        };
        let rank = |&&(partition, at): &&OpenLocalPartition| {
            (
                at != shard && !is_idle(at),
                self.by_partition.get(&partition),
            )
        };
        let (chosen, _) = *open.iter().min_by_key(rank).expect("a partition is open");
        self.count += 1;
        self.by_partition.insert(chosen, self.count);
        chosen
    }

    /// Counts a shard as having no producer until its next choice, because one has moved away.
    pub fn note_producer_left(&mut self, shard: ShardIndex) {
        self.by_shard.insert(shard, None);
    }
}

/// The inputs of a routing decision on one shard.
pub struct RouteContext<'a> {
    /// The applied metadata.
    pub state: &'a MetaState,
    /// The topic being produced to, from the applied metadata.
    pub topic: &'a Topic,
    /// The peers and partitions that this node routes around.
    pub suspects: &'a Suspects,
    /// This node.
    pub node: &'a NodeId,
    /// This shard. Its own partitions are preferred, because they need no hop to another executor.
    pub shard: ShardIndex,
    /// The shard of one of this node's partitions.
    pub shard_of: &'a dyn Fn(PartitionKey) -> ShardIndex,
    /// Whether a partition accepts appends here now: owned, not frozen, not stopped, and holding
    /// the owner's lease if it needs one.
    pub open: &'a dyn Fn(PartitionIndex) -> bool,
    /// Calls [`PartitionRotation::next_partition`] with these partitions, under the node's lock.
    pub next_partition: &'a dyn Fn(&[OpenLocalPartition]) -> PartitionIndex,
    /// May be shared by decisions whose other inputs are the same.
    pub siblings: &'a SiblingCache,
}

impl RouteContext<'_> {
    /// Routes one record, or one batch of `bytes` bytes without keys.
    #[must_use]
    pub fn route_record(
        &self,
        affinity: PartitionAffinity<'_>,
        bytes: u64,
        sticky: &mut StickyPartition,
    ) -> RecordDestination {
        match affinity {
            PartitionAffinity::Pinned(partition) => self.pinned(partition),
            PartitionAffinity::Keyed(key) => self.keyed(key),
            PartitionAffinity::Any => self
                .spread(sticky)
                .unwrap_or_else(|| self.any(bytes, sticky)),
        }
    }

    /// As [`Self::route_record`], but avoids the partitions that are `steered` here. Diverting
    /// never causes a refusal: a record keeps its route if there is no other partition, or no WAL
    /// space to reach one.
    #[must_use]
    pub fn route_avoiding_steered(
        &self,
        steered: impl Fn(PartitionIndex) -> Option<Steer>,
        wal_has_room: impl FnOnce() -> bool,
        affinity: PartitionAffinity<'_>,
        bytes: u64,
        sticky: &mut StickyPartition,
    ) -> RecordDestination {
        let route = self.route_record(affinity, bytes, sticky);
        let RecordDestination::Append(partition) = route else {
            return route;
        };

        // Unkeyed records are diverted by any steering, keyed ones only by `Steer::All`.
        let hash = match (affinity, steered(partition)) {
            (PartitionAffinity::Any, Some(_)) => stable_hash(&sticky.bytes.to_le_bytes()),
            (PartitionAffinity::Keyed(key), Some(Steer::All)) => stable_hash(key),
            _ => return route,
        };

        let (open_here, mut on_other_nodes): (Vec<_>, Vec<_>) =
            live_unmoving_partitions(self.state, self.topic)
                .partition(|candidate| self.is_open(*candidate));
        on_other_nodes.retain(|candidate| self.is_on_usable_peer(*candidate));
        let by_wal = || {
            pick(&on_other_nodes, hash)
                .filter(|_| wal_has_room())
                .map(|partition| RecordDestination::Wal {
                    partition,
                    pinned: false,
                })
        };

        pick(&open_here, hash)
            .map(RecordDestination::Append)
            .or_else(by_wal)
            .unwrap_or(route)
    }

    fn pinned(&self, partition: PartitionIndex) -> RecordDestination {
        let partitions = self.partitions();
        if partition.0 >= partitions {
            return RecordDestination::UnknownPartition { partitions };
        }
        // The record has no other partition, so it tries even one that has failed lately.
        if self.owner_of(partition) == self.node && (self.open)(partition) {
            return RecordDestination::Append(partition);
        }
        RecordDestination::Wal {
            partition,
            pinned: true,
        }
    }

    fn keyed(&self, key: &[u8]) -> RecordDestination {
        let hash = stable_hash(key);
        let partition = PartitionIndex(bucket(hash, self.partitions()));
        if self.is_open(partition) {
            return RecordDestination::Append(partition);
        }

        let partition = match self.is_on_usable_peer(partition) {
            true => partition,
            false => self.sibling_for(partition, hash).unwrap_or(partition),
        };
        match self.is_open(partition) {
            true => RecordDestination::Append(partition),
            false => RecordDestination::Wal {
                partition,
                pinned: false,
            },
        }
    }

    /// Another partition for a key whose own is frozen here, or whose owner is away. A key keeps
    /// its sibling as long as the set of siblings is unchanged.
    fn sibling_for(&self, home: PartitionIndex, key_hash: u64) -> Option<PartitionIndex> {
        if self.owner_of(home) == self.node {
            let find = || Vec::from_iter(self.all().filter(|sibling| self.is_open(*sibling)));
            if let Some(sibling) = pick(self.siblings.open_here.get_or_init(find), key_hash) {
                return Some(sibling);
            }
        }

        let takes_now = |sibling| self.is_open(sibling) || self.is_on_usable_peer(sibling);
        let find = || Detours::among(self.topic, self.node, &takes_now);
        if let Some(detours) = self.siblings.detours.get_or_init(find) {
            return Some(detours.for_key(self.state, self.topic, key_hash));
        }

        let find = || self.all().any(|sibling| self.is_usable(sibling));
        if !self.siblings.has_usable_owner.get_or_init(find) {
            return None;
        }

        // A sibling that is frozen here is the last resort.
        let takes_later = |sibling| sibling != home && self.is_usable(sibling);
        let detours = Detours::among(self.topic, self.node, &takes_later)?;
        Some(detours.for_key(self.state, self.topic, key_hash))
    }

    /// The next partition on any node, if the topic [spreads its
    /// records](Topic::spreads_unkeyed_records).
    fn spread(&self, sticky: &mut StickyPartition) -> Option<RecordDestination> {
        if !self.topic.spreads_unkeyed_records() {
            return None;
        }
        let first = sticky.at.map_or(self.shard.0, |last| last.0 + 1);
        self.all().find_map(|step| {
            let partition = PartitionIndex((first + step.0) % self.partitions());
            let route = if self.is_open(partition) {
                RecordDestination::Append(partition)
            } else if self.is_on_usable_peer(partition) {
                RecordDestination::Wal {
                    partition,
                    pinned: false,
                }
            } else {
                return None;
            };
            sticky.stick_to(partition);
            Some(route)
        })
    }

    /// Routes unkeyed records: to the same partition until that has had its share of bytes, and
    /// then to the next in turn.
    fn any(&self, bytes: u64, sticky: &mut StickyPartition) -> RecordDestination {
        if sticky.bytes < STICKY_PARTITION_MAX_BYTES
            && let Some(current) = sticky.at
            && self.is_open(current)
        {
            sticky.bytes += bytes;
            return RecordDestination::Append(current);
        }

        let mut open: Vec<PartitionIndex> = self
            .all()
            .filter(|candidate| self.is_open(*candidate))
            .collect();
        if open.is_empty() {
            return self.any_by_wal(bytes, sticky);
        }

        // Rotate the list to begin at `first`, which then wins a tie. The sort is stable.
        let first = self.next_of(&open, sticky);
        open.sort_by_key(|candidate| *candidate < first);
        let open = open
            .into_iter()
            .map(|candidate| (candidate, (self.shard_of)(self.key(candidate))));
        let partition = (self.next_partition)(&open.collect::<Vec<_>>());

        *sticky = StickyPartition {
            at: Some(partition),
            bytes,
        };
        RecordDestination::Append(partition)
    }

    /// No partition is open here, so any usable one will do. That includes a frozen local one.
    fn any_by_wal(&self, bytes: u64, sticky: &mut StickyPartition) -> RecordDestination {
        let is_usable = |at: &PartitionIndex| self.is_usable(*at);
        let stays = |at: &PartitionIndex| {
            sticky.bytes < STICKY_PARTITION_MAX_BYTES && at.0 < self.partitions() && is_usable(at)
        };
        let partition = sticky.at.filter(stays).unwrap_or_else(|| {
            let mut choice: Vec<_> = self.all().filter(is_usable).collect();
            if choice.is_empty() {
                choice = self.all().collect();
            }
            sticky.bytes = 0;
            self.next_of(&choice, sticky)
        });
        sticky.at = Some(partition);
        sticky.add_routed_bytes(bytes);
        RecordDestination::Wal {
            partition,
            pinned: false,
        }
    }

    /// Round robin. Each shard starts at a different partition.
    fn next_of(&self, choice: &[PartitionIndex], sticky: &StickyPartition) -> PartitionIndex {
        let next = match sticky.at {
            Some(last) => choice.iter().copied().find(|p| *p > last),
            None => pick(choice, stable_hash(&self.shard.0.to_le_bytes())),
        };
        next.unwrap_or(choice[0])
    }

    fn is_open(&self, partition: PartitionIndex) -> bool {
        let Some(assignment) = self.topic.partitions.get(partition.0 as usize) else {
            return false;
        };
        let copy = CopyId {
            key: self.key(partition),
            epoch: assignment.epoch,
        };

        assignment.owner == *self.node && !self.suspects.has_failed(copy) && (self.open)(partition)
    }

    fn is_usable(&self, partition: PartitionIndex) -> bool {
        self.suspects
            .can_route_to_partition(self.state, self.topic, partition)
    }

    fn is_on_usable_peer(&self, partition: PartitionIndex) -> bool {
        self.owner_of(partition) != self.node && self.is_usable(partition)
    }

    fn owner_of(&self, partition: PartitionIndex) -> &NodeId {
        &self.topic.partitions[partition.0 as usize].owner
    }

    fn key(&self, partition: PartitionIndex) -> PartitionKey {
        PartitionKey {
            topic: self.topic.id,
            partition,
        }
    }

    fn partitions(&self) -> u32 {
        u32::try_from(self.topic.partitions.len()).expect("bounded by PARTITIONS_MAX")
    }

    fn all(&self) -> impl Iterator<Item = PartitionIndex> + use<> {
        (0..self.partitions()).map(PartitionIndex)
    }
}

fn pick(from: &[PartitionIndex], hash: u64) -> Option<PartitionIndex> {
    let count = u32::try_from(from.len()).expect("bounded by PARTITIONS_MAX");
    // Use other bits than those that chose the partition, or all its keys would pick the same
    // sibling.
    (count > 0).then(|| from[bucket(hash.rotate_left(32), count) as usize])
}

/// The partitions that can take records diverted from a moving partition: they are not moving, and
/// their owners are alive.
pub fn live_unmoving_partitions<'a>(
    state: &'a MetaState,
    topic: &'a Topic,
) -> impl Iterator<Item = PartitionIndex> + 'a {
    (0..)
        .zip(topic.partitions.iter())
        .filter(|(_, a)| a.target.is_none() && state.is_alive(&a.owner))
        .map(|(index, _)| PartitionIndex(index))
}

/// Another partition of the topic whose owner is alive, chosen by `hash`; for a child's records
/// whose partition's owner is dead. A feeder repeats whole batches, so it must ignore suspicion.
pub fn pick_other_live_partition(
    state: &MetaState,
    topic: &Topic,
    not: PartitionIndex,
    hash: u64,
) -> Option<PartitionIndex> {
    let live: Vec<PartitionIndex> = topic
        .partitions
        .iter()
        .zip(0..)
        .filter(|(assignment, index)| *index != not.0 && state.is_alive(&assignment.owner))
        .map(|(_, index)| PartitionIndex(index))
        .collect();
    pick(&live, hash)
}

/// The records to divert from a partition. Records addressed to that specific partition are never
/// diverted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Steer {
    /// Divert only records without a key. Records dispatched to the partition wait in their ingress
    /// WALs.
    Unkeyed,
    /// Divert records both with and without a key.
    All,
}

#[cfg(test)]
mod tests;
