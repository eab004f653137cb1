//! Chooses other partitions for the records of one that has failed, or whose owner is away.
//!
//! A produce and the dispatcher choose alike, so a key's waiting records and its new ones usually
//! take the same detour.

use super::{bucket, pick};
use crate::ids::{NodeId, PartitionIndex};
use crate::meta::{MetaState, Topic, partition_log_was_created};
use alloc::vec::Vec;
use core::cell::OnceCell;

/// The partitions of a topic that can take another one's records. There is at least one.
#[derive(Debug)]
pub struct Detours {
    /// Those that have a log, if any has. A first append needs a leader, and there may be none.
    candidates: Vec<PartitionIndex>,
    /// This node's candidates, if it has any, since a second peer may be failing unnoticed.
    nearest: Vec<PartitionIndex>,
}

/// What the records of one batch share when they look for other partitions. Finding those visits
/// the whole topic, which would be too slow for each record.
#[derive(Debug, Default)]
pub struct SiblingCache {
    pub(super) open_here: OnceCell<Vec<PartitionIndex>>,
    pub(super) detours: OnceCell<Option<Detours>>,
    pub(super) has_usable_owner: OnceCell<bool>,
}

/// The preferred partitions, or all if none is.
fn prefer(all: &[PartitionIndex], is_preferred: &dyn Fn(usize) -> bool) -> Vec<PartitionIndex> {
    let mut preferred = all.to_vec();
    preferred.retain(|partition| is_preferred(partition.0 as usize));

    match preferred.is_empty() {
        true => all.to_vec(),
        false => preferred,
    }
}

impl Detours {
    /// The detours of `node` among the usable partitions; `None` if there are none.
    pub fn among(
        topic: &Topic,
        node: &NodeId,
        is_usable: &dyn Fn(PartitionIndex) -> bool,
    ) -> Option<Self> {
        let all = (0..topic.partitions.len() as u32).map(PartitionIndex);
        let usable = Vec::from_iter(all.filter(|partition| is_usable(*partition)));

        let candidates = prefer(&usable, &|at| {
            partition_log_was_created(&topic.partitions[at])
        });
        let nearest = prefer(&candidates, &|at| topic.partitions[at].owner == *node);

        (!usable.is_empty()).then_some(Self {
            candidates,
            nearest,
        })
    }

    /// The partition for a record with this hash of its key.
    ///
    /// A child's copy goes to the key's partition wherever the original is. So the original avoids
    /// that partition's node where it can, or one lost disk would take both.
    pub fn for_key(&self, state: &MetaState, topic: &Topic, key_hash: u64) -> PartitionIndex {
        let holds_no_copy = |at: usize| {
            let children = topic.children.iter();
            let mut children = children.filter_map(|child| state.topics.get(&child.topic));

            children.all(|child| {
                let copy_at = bucket(key_hash, child.partitions.len() as u32) as usize;
                child.partitions[copy_at].owner != topic.partitions[at].owner
            })
        };

        pick(&self.nearest, key_hash)
            .filter(|nearest| holds_no_copy(nearest.0 as usize))
            .or_else(|| pick(&prefer(&self.candidates, &holds_no_copy), key_hash))
            .expect("there is a candidate")
    }

    /// The partition for the `nth` record without a key of the batch with this hash.
    pub fn for_unkeyed(&self, topic: &Topic, batch_hash: u64, nth: usize) -> PartitionIndex {
        if !topic.spreads_unkeyed_records() {
            return pick(&self.nearest, batch_hash).expect("there is a candidate");
        }

        let first = bucket(batch_hash, self.candidates.len() as u32) as usize;
        self.candidates[(first + nth) % self.candidates.len()]
    }
}

impl Topic {
    /// The partition whose log `node` should create ahead of its first record, so that it can take
    /// detours without a leader. A node needs one log of each topic that is in use.
    pub fn standby_partition(&self, node: &NodeId) -> Option<PartitionIndex> {
        let owned = || {
            let all = (0..).zip(self.partitions.iter());
            all.filter(|(_, assignment)| assignment.owner == *node)
        };

        // The records of an ordered topic take no detours.
        let needs_log = !self.settings.ordered
            && !owned().any(|(_, assignment)| partition_log_was_created(assignment))
            && self.partitions.iter().any(partition_log_was_created);
        if !needs_log {
            return None;
        }

        let (index, _) = owned().find(|(_, assignment)| assignment.target.is_none())?;
        Some(PartitionIndex(index))
    }
}
