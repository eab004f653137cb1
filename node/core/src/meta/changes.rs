//! Finds the partitions that differ between two metadata versions, in time proportional to the
//! changes.

use super::{MetaState, Topic};
use crate::ids::{PartitionKey, TopicId};
use alloc::sync::Arc;
use alloc::vec::Vec;

impl MetaState {
    /// The partitions that are new or deleted, or whose assignments or children differ from those
    /// in `old`, in key order.
    pub fn partitions_changed_since(&self, old: &Self) -> Vec<PartitionKey> {
        let mut changed = Vec::new();
        for topic in self.topics.keys_changed_since(&old.topics) {
            let now = self.topics.get(&topic).map(Arc::as_ref);
            let before = old.topics.get(&topic).map(Arc::as_ref);

            // Other children concern every partition, as a new topic does.
            let before = before.filter(|old| now.is_none_or(|new| new.children == old.children));
            let partitions = Topic::changed_partitions(before, now).into_iter();
            changed.extend(partitions.map(|partition| PartitionKey { topic, partition }));
        }

        changed.sort_unstable();
        changed
    }

    /// The topics that are new, deleted or changed in any way since `old`.
    pub fn topics_differing_from<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = TopicId> {
        self.topics.keys_changed_since(&old.topics)
    }

    /// Whether a member has joined, died, come back or left since `old`.
    pub fn living_members_differ_from(&self, old: &Self) -> bool {
        let mut ids = self.members.keys().chain(old.members.keys());
        ids.any(|id| self.is_alive(id) != old.is_alive(id))
    }

    /// The topics of `old` whose settings for deliveries have changed since.
    pub fn topics_with_new_policy_since<'a>(
        &'a self,
        old: &'a Self,
    ) -> impl Iterator<Item = TopicId> {
        let policy = |topic: &Topic| (topic.delivery_policy(), topic.settings.feed_only);
        self.topics
            .values_not_shared_with(&old.topics)
            .filter(move |new| {
                old.topics
                    .get(&new.id)
                    .is_some_and(|old| policy(old) != policy(new))
            })
            .map(|topic| topic.id)
    }
}
