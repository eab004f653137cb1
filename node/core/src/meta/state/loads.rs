//! Partitions per node, so that creating a topic need not count all the others.

use crate::ids::{NodeId, TopicId};
use crate::meta::Topic;
use crate::meta::chunks::ChunkedMap;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use core::hash::{Hash, Hasher};

type Topics = ChunkedMap<TopicId, Arc<Topic>>;

/// A cache of partition counts per node. It is neither serialized nor compared, and keeps one older version of the
/// topics alive.
#[derive(Clone, Debug, Default)]
pub struct PartitionCountCache(Arc<(Topics, BTreeMap<NodeId, usize>)>);

impl PartitionCountCache {
    /// Counts each node's partitions, a moving one at its target. Takes time proportional to the changes since the
    /// last call.
    pub(in crate::meta) fn partitions_per_node(
        &mut self,
        topics: &Topics,
    ) -> &BTreeMap<NodeId, usize> {
        let (seen, counts) = Arc::make_mut(&mut self.0);
        for node in only_in(topics, seen) {
            *counts.entry(node.clone()).or_default() += 1;
        }
        for node in only_in(seen, topics) {
            *counts.get_mut(node).expect("it was counted") -= 1;
        }
        counts.retain(|_, count| *count > 0);
        seen.clone_from(topics);
        counts
    }
}

/// The node of each partition of the topics that `other` does not share.
fn only_in<'a>(topics: &'a Topics, other: &'a Topics) -> impl Iterator<Item = &'a NodeId> {
    topics
        .values_not_shared_with(other)
        .filter(|topic| {
            other
                .get(&topic.id)
                .is_none_or(|same| !Arc::ptr_eq(topic, same))
        })
        .flat_map(|topic| topic.partitions.iter())
        .map(|a| a.target.as_ref().map_or(&a.owner, |target| &target.node))
}

impl PartialEq for PartitionCountCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for PartitionCountCache {}

impl Hash for PartitionCountCache {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
