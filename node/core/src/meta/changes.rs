//! Finds the partitions that differ between two metadata versions, in time proportional to the changes.

use super::{MetaState, Topic};
use crate::ids::{NodeId, PartitionIndex, PartitionKey, TopicId};
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

impl MetaState {
    /// The partitions that are new, or whose assignments or children differ from those in `old`, in key order; `None`
    /// when a topic was deleted in between, and everything has to be looked at.
    pub fn partitions_changed_since(&self, old: &Self) -> Option<Vec<PartitionKey>> {
        if !old
            .topics
            .values_not_shared_with(&self.topics)
            .all(|topic| self.topics.contains_key(&topic.id))
        {
            return None;
        }
        let mut changed = Vec::new();
        for new in self.topics.values_not_shared_with(&old.topics) {
            let key = |index| PartitionKey {
                topic: new.id,
                partition: PartitionIndex(u32::try_from(index).unwrap_or(u32::MAX)),
            };
            match old.topics.get(&new.id) {
                Some(old) if Arc::ptr_eq(new, old) => {}
                Some(old) if new.children == old.children => changed.extend(
                    new.partitions
                        .indexes_not_shared_with(&old.partitions)
                        .filter(|at| new.partitions.get(*at) != old.partitions.get(*at))
                        .map(key),
                ),
                _ => changed.extend((0..new.partitions.len()).map(key)),
            }
        }
        Some(changed)
    }

    /// The topics of `old` whose settings for deliveries have changed since.
    pub fn topics_with_new_policy_since<'a>(
        &'a self,
        old: &'a Self,
    ) -> impl Iterator<Item = TopicId> {
        let policy = |topic: &Topic| (topic.delivery_policy(), topic.settings.feed_only);
        (self.topics.values_not_shared_with(&old.topics))
            .filter(move |new| {
                (old.topics.get(&new.id)).is_some_and(|old| policy(old) != policy(new))
            })
            .map(|topic| topic.id)
    }
}

/// The partitions that one node owns, and those moving to or from it.
#[derive(Debug, Default)]
pub struct NodePartitions {
    seen: Arc<MetaState>,
    /// Partitions that the node owns.
    pub owned: usize,
    /// Partitions that are moving to the node.
    pub inbound: BTreeSet<PartitionKey>,
    /// Partitions that are moving away from the node.
    pub outbound: BTreeSet<PartitionKey>,
}

impl NodePartitions {
    /// Updates the partition count and sets to match `state`. `node` must be the same in every call.
    pub fn update_from_metadata(&mut self, node: &NodeId, state: &Arc<MetaState>) {
        let Some(changed) = state.partitions_changed_since(&self.seen) else {
            *self = Self::default();
            return self.update_from_metadata(node, state);
        };
        for key in changed {
            let owns = |state: &MetaState| state.assignment(key).is_some_and(|a| a.owner == *node);
            let target = state.assignment(key).and_then(|a| a.target.as_ref());
            self.owned = self.owned + usize::from(owns(state)) - usize::from(owns(&self.seen));
            for (keys, is) in [
                (&mut self.inbound, target.is_some_and(|t| t.node == *node)),
                (&mut self.outbound, target.is_some() && owns(state)),
            ] {
                if is {
                    keys.insert(key);
                } else {
                    keys.remove(&key);
                }
            }
        }
        self.seen = state.clone();
    }
}
