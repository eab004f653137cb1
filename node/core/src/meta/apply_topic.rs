//! Applies commands that create, alter and delete topics, and owners' reports that a copy is opened
//! or reclaimed.
//!
//! Invariants: a name belongs to at most one living topic; an incarnation is the log index of its
//! creation and never comes back; settings and partition counts are in range; a copy counts as
//! reclaimed only for the owner and the ended epoch that it belonged to.

use super::apply::{ApplyResult, bad_settings_refusal};
use super::children::check_retention_covers_delay;
use super::placement::{self, PlacementRules};
use crate::defaults::{
    ALL_PARTITIONS_MAX, CONFIGURABLE_LEASES_MAX, DEDUP_WINDOW_MAX_MS, KEY_LEASES_MAX,
    PARTITIONS_MAX, RECORD_MAX_BYTES, TOPICS_MAX, VISIBILITY_MAX_MS,
};
use crate::ids::{Epoch, NodeId, PartitionKey, RaftIndex, TopicId, TopicName};
use crate::meta::frozen_features::FrozenFeature;
use crate::meta::{
    Assignment, Backoff, Command, MetaState, PurgedDedupRange, Rate, Refusal, Topic, TopicSettings,
};
use crate::plural::count_with_noun;
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

impl MetaState {
    /// Whether a topic names a dead-letter topic that has been deleted.
    pub fn is_dead_letter_topic_missing(&self, topic: &Topic) -> bool {
        let named = topic.settings.dead_letter.as_ref();
        named.is_some_and(|name| !self.names.contains_key(name))
    }

    pub(super) fn apply_topic_command(
        &mut self,
        index: RaftIndex,
        command: &Command,
    ) -> ApplyResult {
        match command {
            Command::CreateTopic {
                name,
                partitions,
                parent,
                settings,
            } => {
                let rules = PlacementRules::default();
                self.create_topic(index, name, *partitions, parent.as_ref(), settings, rules)
            }
            Command::CreateTopicAvoiding {
                name,
                partitions,
                parent,
                settings,
                full,
                spreads,
            } => {
                let rules = PlacementRules::new(full, *spreads);
                self.create_topic(index, name, *partitions, parent.as_ref(), settings, rules)
            }
            Command::SetTopicSettings {
                topic,
                settings,
                change,
            }
            | Command::AlterWithoutDeadLetter {
                topic,
                settings,
                change,
            } => {
                let current = self.topics.get(topic).ok_or(Refusal::UnknownTopic)?;
                let mut new_settings = current.settings.clone();
                for setting in change {
                    new_settings.adopt(*setting, settings);
                }

                Self::check_settings(&current.name, &new_settings)?;
                check_change(current, &new_settings)?;
                // `AlterWithoutDeadLetter` may keep a dead-letter topic that no longer exists.
                if matches!(command, Command::SetTopicSettings { .. })
                    || new_settings.dead_letter != current.settings.dead_letter
                {
                    self.check_dead_letter_exists(&new_settings)?;
                }
                if new_settings.dead_letter != current.settings.dead_letter {
                    self.check_dead_letter_source_allowed(&current.name, &new_settings)?;
                }
                current.children.iter().try_for_each(|child| {
                    check_retention_covers_delay(&new_settings, child.delay_ms)
                })?;

                // A lifted or raised quota takes effect at once.
                if new_settings.quota_bytes.is_none()
                    || new_settings.quota_bytes > current.settings.quota_bytes
                {
                    self.at_quota.remove(topic);
                }
                self.change_topic(*topic, |topic| topic.settings = new_settings);
                Ok(index)
            }
            Command::GrowTopic {
                topic,
                partitions,
                full,
                spreads,
            } => self.grow_topic(
                index,
                *topic,
                *partitions,
                PlacementRules::new(full, *spreads),
            ),
            Command::DeleteTopic { topic } => {
                self.detach_parent_and_children(*topic);
                self.at_quota.remove(topic);
                let topic = self.topics.remove(topic).ok_or(Refusal::UnknownTopic)?;
                self.names.remove(&topic.name);
                self.delete_schedules_of(topic.id);
                self.drop_salvage_points(|key| key.topic == topic.id);
                Ok(index)
            }
            Command::MarkOpened { key, owner, epoch } => {
                let current = self.require_assignment(*key)?;
                check_owner_and_epoch(current, owner, *epoch)?;
                if !current.opened {
                    self.change_assignment(*key, |assignment| assignment.opened = true);
                }
                Ok(index)
            }
            Command::MarkReclaimed { key, epoch, owner } => {
                self.mark_reclaimed(index, *key, *epoch, owner)
            }
            _ => unreachable!("not a command about topics"),
        }
    }

    pub(super) fn create_topic(
        &mut self,
        index: RaftIndex,
        name: &TopicName,
        partitions: u32,
        parent: Option<&TopicName>,
        settings: &TopicSettings,
        rules: PlacementRules<'_>,
    ) -> ApplyResult {
        check_topic_name(name)?;
        if self.names.contains_key(name) {
            return Err(Refusal::TopicExists);
        }
        self.check_partitions(0, partitions)?;
        if let Some(parent) = parent
            && !self.names.contains_key(parent)
        {
            return Err(bad_settings_refusal(format!(
                "the parent topic {parent} does not exist; create it first"
            )));
        }

        Self::check_settings(name, settings)?;
        self.check_dead_letter_exists(settings)?;
        self.check_dead_letter_source_allowed(name, settings)?;

        let id = self.topic_id_for_raft_index(index);
        let topic = Topic {
            id,
            name: name.clone(),
            parent: parent.cloned(),
            children: Vec::new(),
            settings: settings.clone(),
            queue: None,
            forgotten_ids: None,
            partitions: Default::default(),
        };
        self.store_grown(index, topic, partitions, rules)?;
        self.names.insert(name.clone(), id);
        Ok(index)
    }

    pub(super) fn forget_purged_dedup_ids(
        &mut self,
        index: RaftIndex,
        id: TopicId,
        purged: &[PurgedDedupRange],
    ) -> ApplyResult {
        self.check_all_members_have(FrozenFeature::JobControl)?;
        let topic = self.topics.get(&id).ok_or(Refusal::UnknownTopic)?;
        let mut all = topic.forgotten_ids.as_deref().cloned().unwrap_or_default();
        all.extend(purged);
        all.retain(|range| (range.partition.0 as usize) < topic.partitions.len());
        // Two purges may arrive in either order.
        all.sort_by_key(|range| (range.partition, Reverse((range.epoch, range.end, range.at))));
        all.dedup_by_key(|range| range.partition);
        self.change_topic(id, |topic| topic.forgotten_ids = Some(Arc::new(all)));
        Ok(index)
    }

    fn grow_topic(
        &mut self,
        index: RaftIndex,
        id: TopicId,
        partitions: u32,
        rules: PlacementRules<'_>,
    ) -> ApplyResult {
        let topic = Topic::clone(self.topics.get(&id).ok_or(Refusal::UnknownTopic)?);
        if topic.partitions.len() == partitions as usize {
            return Ok(index);
        }

        if let Some((kind, hashed)) = topic.settings.obstacle_to_growth() {
            return Err(bad_settings_refusal(format!(
                "{kind} cannot grow: its {hashed} would change their partitions"
            )));
        }

        self.check_partitions(topic.partitions.len(), partitions)?;
        self.store_grown(index, topic, partitions, rules)
    }

    /// Checks that a topic may be created with `partitions` partitions, or grow to that number from
    /// `has`.
    fn check_partitions(&mut self, has: usize, partitions: u32) -> Result<(), Refusal> {
        if partitions == 0 || partitions > PARTITIONS_MAX {
            return Err(bad_settings_refusal(format!(
                "a topic has 1 to {PARTITIONS_MAX} partitions, not {partitions}"
            )));
        }
        let Some(more) = (partitions as usize).checked_sub(has) else {
            return Err(bad_settings_refusal(format!(
                "the topic has {} and can only grow",
                count_with_noun(has, "partition", "partitions")
            )));
        };

        self.update_index();
        let by_node = self.partition_counts_by_node();
        let all: usize = by_node.values().map(|counts| counts.owned).sum();
        if (has == 0 && self.topics.len() >= TOPICS_MAX) || all + more > ALL_PARTITIONS_MAX {
            return Err(bad_settings_refusal(format!(
                "the cluster holds at most {TOPICS_MAX} topics and {ALL_PARTITIONS_MAX} partitions; \
                 delete some first"
            )));
        }
        Ok(())
    }

    /// Assigns owners to a topic's new partitions, and stores the topic in the metadata.
    fn store_grown(
        &mut self,
        index: RaftIndex,
        mut topic: Topic,
        partitions: u32,
        rules: PlacementRules<'_>,
    ) -> ApplyResult {
        let owners = placement::choose_partition_owners(
            self,
            &topic,
            partitions as usize - topic.partitions.len(),
            rules,
        );
        if owners.is_empty() {
            return Err(Refusal::NoReceiver);
        }

        topic
            .partitions
            .extend(owners.into_iter().map(|owner| Assignment {
                owner,
                epoch: Epoch(1),
                target: None,
                opened: false,
                ended: Vec::new(),
                changed: index,
                born: Assignment::first_epoch(),
            }));
        self.topics.insert(topic.id, Arc::new(topic));
        self.spreads_partitions |= rules.spreads;
        Ok(index)
    }

    fn check_settings(name: &TopicName, settings: &TopicSettings) -> Result<(), Refusal> {
        let TopicSettings {
            visibility_ms,
            retention_ms,
            retention_bytes,
            max_record_bytes,
            max_deliveries,
            dead_letter,
            max_leases,
            max_acked_ahead,
            retry_backoff,
            quota_bytes: _,
            dedup_window_ms,
            ordered: _,
            delete_acked: _,
            feed_only: _,
            paused: _,
            dedup_until_done: _,
            max_rate,
            replace_waiting: _,
            fair: _,
            key_max_leases: _,
        } = settings;

        check_key_settings(settings)?;
        if let Some(Err(error)) = max_rate.map(Rate::check_range) {
            return Err(bad_settings_refusal(format!("{error}")));
        }
        if !(1_000..=DEDUP_WINDOW_MAX_MS).contains(dedup_window_ms) {
            return Err(bad_settings_refusal(format!(
                "dedup_window_ms must be 1000 to {DEDUP_WINDOW_MAX_MS} (24 h), not {dedup_window_ms}"
            )));
        }
        if let Some(Backoff { min_ms, max_ms }) = *retry_backoff
            && (min_ms == 0 || min_ms > max_ms || max_ms > VISIBILITY_MAX_MS)
        {
            return Err(bad_settings_refusal(
                "retry_backoff goes from the shortest to the longest wait, within 1ms..12h",
            ));
        }
        if *visibility_ms == 0 || *visibility_ms > VISIBILITY_MAX_MS {
            return Err(bad_settings_refusal(format!(
                "visibility_ms must be 1 to {VISIBILITY_MAX_MS}, not {visibility_ms}"
            )));
        }

        if *retention_ms == Some(0) || *retention_bytes == Some(0) {
            return Err(bad_settings_refusal(
                "retention must be above 0; leave it out to keep all records",
            ));
        }
        if *max_record_bytes == 0 || *max_record_bytes > RECORD_MAX_BYTES {
            return Err(bad_settings_refusal(format!(
                "max_record_bytes must be 1 to {RECORD_MAX_BYTES}, not {max_record_bytes}"
            )));
        }

        for (name, bound) in [
            ("max_leases", max_leases),
            ("max_acked_ahead", max_acked_ahead),
        ] {
            if *bound == 0 || *bound > CONFIGURABLE_LEASES_MAX {
                return Err(bad_settings_refusal(format!(
                    "{name} must be 1 to {CONFIGURABLE_LEASES_MAX}, not {bound}"
                )));
            }
        }

        if *max_deliveries == Some(0) {
            return Err(bad_settings_refusal(
                "max_deliveries must be 1 or more; leave it out to retry for ever",
            ));
        }
        let Some(dead_letter) = dead_letter else {
            return match max_deliveries {
                None => Ok(()),
                Some(_) => Err(bad_settings_refusal(
                    "max_deliveries needs a dead_letter topic, or records would be dropped",
                )),
            };
        };
        if max_deliveries.is_none() {
            return Err(bad_settings_refusal("dead_letter needs max_deliveries"));
        }
        if dead_letter == name {
            return Err(bad_settings_refusal(
                "a topic cannot be its own dead_letter topic",
            ));
        }
        Ok(())
    }

    fn check_dead_letter_exists(&self, settings: &TopicSettings) -> Result<(), Refusal> {
        if let Some(dead_letter) = &settings.dead_letter
            && !self.names.contains_key(dead_letter)
        {
            return Err(bad_settings_refusal(format!(
                "the dead_letter topic {dead_letter} does not exist; create it first"
            )));
        }
        Ok(())
    }

    fn mark_reclaimed(
        &mut self,
        index: RaftIndex,
        key: PartitionKey,
        epoch: Epoch,
        owner: &NodeId,
    ) -> ApplyResult {
        let assignment = self.require_assignment(key)?;
        let not_owner = Refusal::NotOwner {
            owner: assignment.owner.clone(),
            epoch: assignment.epoch,
        };
        if epoch >= assignment.epoch {
            return Err(not_owner);
        }

        match assignment.ended.iter().find(|entry| entry.epoch == epoch) {
            // The copy is already reclaimed, so a repeated command succeeds.
            None => Ok(index),
            Some(ended) if ended.owner != *owner => Err(not_owner),
            Some(_) => {
                self.change_assignment(key, |assignment| {
                    assignment.ended.retain(|entry| entry.epoch != epoch)
                });
                Ok(index)
            }
        }
    }
}

/// Refuses the combinations of order, replacing and fairness that cannot keep their promises.
fn check_key_settings(settings: &TopicSettings) -> Result<(), Refusal> {
    let bound = settings.key_max_leases;
    if let Some(bound) = bound.filter(|bound| !(1..=KEY_LEASES_MAX).contains(bound)) {
        return Err(bad_settings_refusal(format!(
            "key_max_leases must be 1 to {KEY_LEASES_MAX}, not {bound}"
        )));
    }

    let refusal = if settings.replace_waiting && settings.takes_turns() {
        "a topic with replace_waiting cannot have fair or key_max_leases: a record's one key cannot name both what it replaces and whose turn it is. Leave them out, since each key has one waiting job at most, or give customers who must not wait for each other a topic each"
    } else if settings.ordered && settings.takes_turns() {
        "an ordered topic cannot have fair or key_max_leases: it already runs one job of a key at a time. For turns and several jobs of a key at once, create a topic that is not ordered"
    } else if settings.replace_waiting && !settings.ordered {
        "replace_waiting is chosen when a topic is created, and makes it ordered"
    } else if settings.replace_waiting && settings.dedup_until_done {
        "a topic with replace_waiting cannot have dedup_until_done, which would drop the newer record"
    } else {
        return Ok(());
    };
    Err(bad_settings_refusal(refusal))
}

/// Refuses changes of settings that are not allowed on this existing topic.
fn check_change(now: &Topic, new: &TopicSettings) -> Result<(), Refusal> {
    if new.replace_waiting != now.settings.replace_waiting {
        return Err(bad_settings_refusal(
            "replace_waiting is chosen when a topic is created, and cannot be changed",
        ));
    }
    if new.ordered != now.settings.ordered {
        return Err(bad_settings_refusal(
            "ordered is chosen when a topic is created, and cannot be changed",
        ));
    }
    if new.dedup_until_done
        && !now.settings.dedup_until_done
        && new.ordered
        && now.sqs_queue().is_some()
    {
        return Err(bad_settings_refusal(
            "a FIFO queue of SQS keeps its dedup window, so it cannot have dedup_until_done",
        ));
    }
    Ok(())
}

/// Refuses when the partition has another owner or epoch.
pub(super) fn check_owner_and_epoch(
    now: &Assignment,
    owner: &NodeId,
    epoch: Epoch,
) -> Result<(), Refusal> {
    if now.owner == *owner && now.epoch == epoch {
        return Ok(());
    }
    Err(Refusal::NotOwner {
        owner: now.owner.clone(),
        epoch: now.epoch,
    })
}

fn check_topic_name(name: &TopicName) -> Result<(), Refusal> {
    TopicName::parse(name.as_str())
        .map(drop)
        .map_err(|error| Refusal::BadName {
            detail: format!("topic name {:?} {error}", name.as_str()),
        })
}
