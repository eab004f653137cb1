//! Applies the commands that attach a child topic to its parent, and detach it.
//!
//! Invariants: a child has one parent and no children; a parent keeps records for longer than its
//! children's delays; a child's beginning is never above a record that was committed after its
//! attach.

use super::apply::{ApplyResult, bad_settings_refusal};
use super::placement::PlacementRules;
use super::state::{AttachedChildTopic, ChildAttachmentSpec};
use super::{Command, MetaState, Refusal, Topic, TopicSettings};
use crate::defaults::{CHILD_TOPICS_MAX, DELAY_MAX_MS, DELAY_MIN_MS, RETENTION_BEYOND_DELAY_MS};
use crate::ids::{AttachEpoch, Offset, PartitionKey, RaftIndex, TopicId};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

impl MetaState {
    /// The children of a topic; none if it is gone.
    pub fn child_topics(&self, parent: TopicId) -> &[Arc<AttachedChildTopic>] {
        self.topics
            .get(&parent)
            .map_or(&[], |parent| &parent.children)
    }

    /// A child topic's parent and its attachment, if it is attached.
    pub fn attached_parent(&self, topic: &Topic) -> Option<(&Topic, &AttachedChildTopic)> {
        let parent = self.topic_by_name(topic.parent.as_ref()?)?;
        Some((
            parent,
            parent
                .children
                .iter()
                .find(|child| child.topic == topic.id)?,
        ))
    }

    pub(super) fn apply_child_topic_command(
        &mut self,
        index: RaftIndex,
        command: &Command,
    ) -> ApplyResult {
        match command {
            Command::CreateChild {
                name,
                partitions,
                settings,
                full,
                spreads,
                attachment,
            } => {
                let parent = self.guard_parent(attachment)?.name.clone();
                check_unordered(settings)?;
                let rules = PlacementRules::new(full, *spreads);
                self.create_topic(index, name, *partitions, Some(&parent), settings, rules)?;
                self.attach(index, self.topic_id_for_raft_index(index), attachment);
            }
            Command::AttachChild { child, attachment } => {
                self.guard_child(*child, attachment.parent)?;
                self.guard_parent(attachment)?;
                self.attach(index, *child, attachment);
            }
            Command::DetachChild { child, epoch } => {
                let topic = self.topics.get(child).ok_or(Refusal::UnknownTopic)?;
                if self
                    .attached_parent(topic)
                    .is_none_or(|(_, current)| current.epoch != *epoch)
                {
                    return Err(conflict(format!("{} was detached meanwhile", topic.name)));
                }
                self.detach_parent_and_children(*child);
            }
            _ => unreachable!("not a command about children"),
        }
        Ok(index)
    }

    fn guard_child(&self, child: TopicId, parent: TopicId) -> Result<(), Refusal> {
        let topic = self.topics.get(&child).ok_or(Refusal::UnknownTopic)?;
        if child == parent {
            return Err(bad_settings_refusal("a topic cannot be its own child"));
        }
        check_unordered(&topic.settings)?;
        if let Some((parent, _)) = self.attached_parent(topic) {
            return Err(conflict(format!(
                "{} is attached to {} already; detach it first",
                topic.name, parent.name
            )));
        }
        if !topic.children.is_empty() {
            return Err(conflict(format!(
                "{} has children and cannot be a child; detach them first",
                topic.name
            )));
        }
        Ok(())
    }

    /// Returns the parent topic, if it can take this child.
    fn guard_parent(&self, attachment: &ChildAttachmentSpec) -> Result<&Topic, Refusal> {
        let parent = self
            .topics
            .get(&attachment.parent)
            .ok_or(Refusal::UnknownTopic)?;
        if let Some((grandparent, _)) = self.attached_parent(parent) {
            return Err(conflict(format!(
                "{} is a child and cannot have children; attach to {}",
                parent.name, grandparent.name
            )));
        }
        if parent.children.len() >= CHILD_TOPICS_MAX {
            return Err(conflict(format!(
                "a topic has at most {CHILD_TOPICS_MAX} children; detach one first"
            )));
        }

        if attachment.delay_ms != 0 && !(DELAY_MIN_MS..=DELAY_MAX_MS).contains(&attachment.delay_ms)
        {
            return Err(bad_settings_refusal(format!(
                "a delay is 1 s to 365 days, not {} ms",
                attachment.delay_ms
            )));
        }
        check_retention_covers_delay(&parent.settings, attachment.delay_ms)?;

        if attachment.tails.len() > parent.partitions.len() {
            return Err(bad_settings_refusal(
                "more beginnings than the parent has partitions",
            ));
        }
        for (tail, assignment) in attachment.tails.iter().zip(parent.partitions.iter()) {
            // A forced promotion may have truncated the parent's log below the end offset reported
            // for the attach.
            if tail.is_some_and(|(epoch, _)| epoch != assignment.epoch) {
                return Err(Refusal::ChangedSince {
                    changed: assignment.changed,
                });
            }
        }

        Ok(parent)
    }

    fn attach(&mut self, index: RaftIndex, topic: TopicId, attachment: &ChildAttachmentSpec) {
        let child = AttachedChildTopic {
            topic,
            epoch: AttachEpoch(self.topic_id_for_raft_index(index).0),
            delay_ms: attachment.delay_ms,
            attached: attachment.at,
            begins: attachment
                .tails
                .iter()
                .map(|tail| tail.map(|(_, hwm)| hwm))
                .collect(),
        };
        let name = self.topics[&attachment.parent].name.clone();
        self.change_topic(attachment.parent, |parent| {
            parent.children.push(Arc::new(child))
        });
        self.change_topic(topic, |topic| topic.parent = Some(name));
    }

    /// Detaches a topic from the parent that feeds it, and from its children.
    pub(super) fn detach_parent_and_children(&mut self, id: TopicId) {
        let Some(topic) = self.topics.get(&id).cloned() else {
            return;
        };
        if let Some(parent) = self.attached_parent(&topic).map(|(parent, _)| parent.id) {
            self.change_topic(parent, |parent| {
                parent.children.retain(|child| child.topic != id)
            });
            self.change_topic(id, |topic| topic.parent = None);
        }
        topic
            .children
            .iter()
            .for_each(|child| self.detach_parent_and_children(child.topic));
    }

    /// Lowers the children's start offsets in a partition to `hwm`, because later offsets will be
    /// reused.
    pub(super) fn clamp_child_start_offsets(&mut self, key: PartitionKey, hwm: Offset) {
        self.change_topic(key.topic, |parent| {
            for child in parent
                .children
                .iter_mut()
                .filter(|child| child.start_offset(key.partition) > Some(hwm))
            {
                Arc::make_mut(child).begins[key.partition.0 as usize] = Some(hwm);
            }
        });
    }

    pub(super) fn change_topic(&mut self, id: TopicId, change: impl FnOnce(&mut Topic)) {
        if let Some(topic) = self.topics.get_mut(&id) {
            change(Arc::make_mut(topic));
        }
    }
}

/// Refuses a parent's retention that is too short for a delay.
pub(super) fn check_retention_covers_delay(
    parent: &TopicSettings,
    delay_ms: u64,
) -> Result<(), Refusal> {
    let needed_ms = delay_ms + RETENTION_BEYOND_DELAY_MS;
    match parent.retention_ms {
        Some(kept_ms) if delay_ms > 0 && kept_ms < needed_ms => Err(bad_settings_refusal(format!(
            "a parent must keep records an hour longer than its child's delay: its retention must be {needed_ms} ms or more, not {kept_ms}"
        ))),
        _ => Ok(()),
    }
}

fn check_unordered(child: &TopicSettings) -> Result<(), Refusal> {
    if child.ordered {
        return Err(bad_settings_refusal(
            "an ordered topic cannot be a child: a parent feeds it in no order of keys",
        ));
    }
    Ok(())
}

const fn conflict(detail: String) -> Refusal {
    Refusal::Conflict { detail }
}
