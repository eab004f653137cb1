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

    /// Whether a schedule may have changed since `old`.
    pub fn schedules_differ_from(&self, old: &Self) -> bool {
        !self.schedules.is_shared_with(&old.schedules)
    }

    /// Whether schedules are all that has changed since `old`, so that a plan of moves still holds.
    pub fn differs_only_in_schedules(&self, old: &Self) -> bool {
        // Every field is named, so that a new one cannot be overlooked.
        let Self {
            applied: _,
            members,
            topics,
            names: _,
            removed,
            forgotten,
            salvage_points,
            lent_votes,
            throttle_bytes_per_s,
            rebalance_paused,
            cluster,
            recoveries,
            access,
            at_quota,
            allows_extras: _,
            allows_compaction,
            spreads_partitions,
            oldest_release,
            schedules: _,
            index: _,
        } = old;

        self.schedules_differ_from(old)
            && self.topics.is_shared_with(topics)
            && self.members == *members
            && self.removed == *removed
            && self.forgotten == *forgotten
            && self.salvage_points == *salvage_points
            && self.lent_votes == *lent_votes
            && self.throttle_bytes_per_s == *throttle_bytes_per_s
            && self.rebalance_paused == *rebalance_paused
            && self.cluster == *cluster
            && self.recoveries == *recoveries
            && self.access == *access
            && self.at_quota == *at_quota
            && self.allows_compaction == *allows_compaction
            && self.spreads_partitions == *spreads_partitions
            && self.oldest_release == *oldest_release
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
