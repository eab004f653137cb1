//! Quotas: the partitions that a user may create, and the bytes that a topic may hold.
//!
//! Invariants: a user's quota is checked in the Raft entry that creates the partitions, so
//! concurrent requests cannot exceed it together. A topic counts as below its quota only once every
//! owner has reported its size.

use super::AccessChange;
use crate::ids::{PartitionIndex, PartitionKey, RaftIndex, TopicId};
use crate::meta::{Command, MetaState, Refusal, TopicKind};
use crate::reclaim::partition_log_was_created;
use alloc::vec::Vec;

impl MetaState {
    /// Refuses a command that would give a user's topics more partitions than the quota allows. A
    /// topic of somebody else counts while the user grows it.
    pub(crate) fn check_user_partition_quota(
        &self,
        user: &str,
        command: &Command,
    ) -> Result<(), Refusal> {
        let (new_count, grown_topic) = match command {
            // A duplicate topic name is refused later, with a more helpful error.
            Command::CreateTopic { name, .. }
            | Command::CreateTopicAvoiding { name, .. }
            | Command::CreateChild { name, .. }
                if self.names.get(name.as_str()).is_some() =>
            {
                return Ok(());
            }
            Command::CreateTopic { partitions, .. }
            | Command::CreateTopicAvoiding { partitions, .. }
            | Command::CreateChild { partitions, .. } => (*partitions, None),
            Command::GrowTopic {
                topic, partitions, ..
            } => (*partitions, Some(*topic)),
            _ => {
                return Err(Refusal::BadSettings {
                    detail: "this command makes no partitions".into(),
                });
            }
        };
        let account = self.access.users.get(user).ok_or(Refusal::UnknownUser)?;

        let is_created_by_user = |id: &TopicId| {
            let creation = self.access.creations.get(id);
            creation.is_some_and(|creation| creation.user == user)
        };
        // The new count replaces a topic's old one, which is in the user's total only if the user
        // created that topic.
        let grown_topic = grown_topic
            .filter(is_created_by_user)
            .and_then(|id| self.topics.get(&id));
        let old_count = grown_topic.map_or(0, |topic| topic.partitions.len());
        let other_partitions = (self.partitions_created_by(user) - old_count) as u64;

        match account.quota_partitions {
            Some(quota) if other_partitions + u64::from(new_count) > u64::from(quota) => {
                Err(Refusal::OverQuota {
                    quota,
                    partitions: other_partitions + u64::from(new_count),
                })
            }
            _ => Ok(()),
        }
    }

    /// Records the user as the topic's creator, if the Raft entry at `index` created a topic.
    pub(crate) fn record_topic_creator(&mut self, index: RaftIndex, user: &str, at_ms: u64) {
        let topic = self.topic_id_for_raft_index(index);
        // The error is ignored: an entry that only grew a topic has no creator to record.
        let _ = self.apply_user_change(index, user, &AccessChange::Created { topic }, at_ms);
    }

    /// The commands that mark topics as having reached their byte quota, or as being below it
    /// again. `size` gives a partition's bytes, if its owner has reported them.
    pub fn byte_quota_update_commands(
        &self,
        size: impl Fn(PartitionKey) -> Option<u64>,
    ) -> Vec<Command> {
        let topics = self.topics_of_kind(TopicKind::HasQuota);
        let changes = topics.into_iter().filter_map(|topic| {
            let quota_bytes = topic.settings.quota_bytes?;

            let mut bytes = 0_u64;
            let mut is_total_known = true;
            for (index, assignment) in (0..).zip(topic.partitions.iter()) {
                let reported_bytes = size(PartitionKey {
                    topic: topic.id,
                    partition: PartitionIndex(index),
                });
                is_total_known &=
                    reported_bytes.is_some() || !partition_log_was_created(assignment);
                bytes = bytes.saturating_add(reported_bytes.unwrap_or(0));
            }

            let full = bytes >= quota_bytes;
            // A sum that lacks some sizes can show that the quota is reached, but not that it is
            // not.
            let should_update =
                full != self.at_quota.contains(&topic.id) && (full || is_total_known);
            should_update.then_some(Command::SetAtQuota {
                topic: topic.id,
                quota_bytes,
                full,
            })
        });
        changes.collect()
    }
}
