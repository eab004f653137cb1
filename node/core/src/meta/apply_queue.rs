//! Applies changes to a topic's SQS attributes, tags and redrives.

use super::apply::{ApplyResult, bad_settings_refusal};
use super::queue::SqsQueueMetadata;
use super::{Command, MetaState, Refusal, TopicSettings};
use crate::ids::{RaftIndex, TopicName};
use alloc::format;
use alloc::sync::Arc;

/// The limit on all tags and policies of a cluster, which every snapshot holds: 800 bytes per topic
/// at the topic limit.
const TEXTS_MAX_BYTES: usize = 8 << 20;

impl MetaState {
    /// Applies a command that creates or alters a topic, and stores the topic's SQS attributes with
    /// it.
    pub(super) fn apply_with_sqs_attributes(
        &mut self,
        index: RaftIndex,
        queue: &SqsQueueMetadata,
        change: &Command,
    ) -> ApplyResult {
        self.check_all_members_have(queue.required_cluster_feature())?;

        let (id, old_queue, partitions) = match change.without_quota() {
            Command::CreateTopic { partitions, .. }
            | Command::CreateTopicAvoiding { partitions, .. } => (
                self.topic_id_for_raft_index(index),
                None,
                *partitions as usize,
            ),
            Command::AlterWithoutDeadLetter { topic, .. } => {
                let current_topic = self.topics.get(topic).ok_or(Refusal::UnknownTopic)?;
                (
                    *topic,
                    current_topic.queue.as_deref(),
                    current_topic.partitions.len(),
                )
            }
            _ => {
                return Err(bad_settings_refusal(
                    "this command neither makes nor alters a topic",
                ));
            }
        };

        let replaces = match change.without_quota() {
            Command::CreateTopic { settings, .. }
            | Command::CreateTopicAvoiding { settings, .. } => settings.replace_waiting,
            _ => self
                .topics
                .get(&id)
                .is_some_and(|topic| topic.settings.replace_waiting),
        };
        if replaces && !queue.only_redrives {
            return Err(bad_settings_refusal(
                "a topic with replace_waiting cannot be a FIFO queue of SQS, which delivers every message",
            ));
        }

        // The command holds only if the attributes are still at the version that its sender read.
        let changed = old_queue.map_or(RaftIndex(0), |old_queue| old_queue.changed);
        if changed != queue.changed {
            return Err(Refusal::ChangedSince { changed });
        }
        if queue.dedup.across_keys && partitions > 1 {
            return Err(bad_settings_refusal(
                "dedup ids count across keys only in a topic with one partition",
            ));
        }
        let old_bytes = old_queue.map_or(0, SqsQueueMetadata::attribute_and_tag_bytes);
        let added_bytes = queue.attribute_and_tag_bytes().saturating_sub(old_bytes);
        if added_bytes > 0 && self.queue_text_bytes() + added_bytes > TEXTS_MAX_BYTES {
            return Err(bad_settings_refusal(format!(
                "a cluster's tags and policies have at most {TEXTS_MAX_BYTES} bytes; remove some first"
            )));
        }

        self.apply_by_kind(index, change)?;
        let queue = Arc::new(SqsQueueMetadata {
            changed: index,
            ..queue.clone()
        });
        self.change_topic(id, |topic| topic.queue = Some(queue));
        Ok(index)
    }

    /// Refuses a dead-letter topic whose redrive allow policy excludes this source topic.
    pub(super) fn check_dead_letter_source_allowed(
        &self,
        source: &TopicName,
        settings: &TopicSettings,
    ) -> Result<(), Refusal> {
        let target = settings
            .dead_letter
            .as_ref()
            .and_then(|name| self.topic_by_name(name));
        let allowed = target.and_then(|target| target.queue.as_ref()?.allowed_sources.as_ref());
        match allowed.is_none_or(|allowed| allowed.contains(&source.0)) {
            true => Ok(()),
            false => Err(bad_settings_refusal(format!(
                "the RedriveAllowPolicy of the dead_letter topic does not allow {source}"
            ))),
        }
    }
}

impl Command {
    /// The command that a [`Self::WithinQuota`] wraps, or else this command itself.
    fn without_quota(&self) -> &Self {
        match self {
            Self::WithinQuota { change, .. } => change,
            other => other,
        }
    }
}
