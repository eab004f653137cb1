//! The changes of the metadata that a backup cannot survive.
//!
//! A backup takes its metadata last, after its logs. A restore then goes by that metadata: it looks
//! for each log at the owner named there, deletes the logs of deleted topics, and feeds only the
//! children that are attached there. A backup whose logs need an earlier state has to fail.

use crate::ids::{NodeId, TopicName};
use crate::meta::{MetaState, Topic};
use crate::reclaim::partition_log_was_created;

/// Whether `node` has got or lost a partition. The first step of a backup has saved nothing of the
/// former, and the second finds no log of the latter.
pub fn has_ownership_changed(node: &NodeId, before: &MetaState, now: &MetaState) -> bool {
    now.assignments().any(|(key, assignment)| {
        let earlier = before.assignment(key);
        let first_epoch = earlier.map_or(assignment.born, |earlier| earlier.epoch);
        let was_owner = earlier.is_some_and(|earlier| earlier.owner == *node);

        first_epoch != assignment.epoch && (was_owner || assignment.owner == *node)
    })
}

/// Whether any log has changed its owner. A node that restarts after its part of a backup allows
/// moves again, while a late node has still to take its metadata.
pub fn has_any_log_moved(before: &MetaState, now: &MetaState) -> bool {
    before.assignments().any(|(key, earlier)| {
        partition_log_was_created(earlier)
            && now
                .assignment(key)
                .is_some_and(|later| later.epoch != earlier.epoch)
    })
}

/// A topic that passed jobs to other topics, and has been deleted or has lost a child since.
///
/// A job that it passed on after the receiving log was cut is only in this topic's log. After a
/// restore, nothing would pass it on again.
pub fn disconnected_topic<'a>(before: &'a MetaState, now: &MetaState) -> Option<&'a TopicName> {
    let has_lost_child = |topic: &Topic| {
        let attached = now.child_topics(topic.id);
        topic.children.iter().any(|child| {
            now.topics.contains_key(&child.topic)
                && attached.iter().all(|other| other.epoch != child.epoch)
        })
    };
    let exchanges_dead_letters = |topic: &Topic| {
        let mut receivers = before
            .topics
            .values()
            .flat_map(|other| &other.settings.dead_letter);
        topic.settings.dead_letter.is_some() || receivers.any(|name| *name == topic.name)
    };

    let found = before.topics.values().find(|topic| {
        let is_deleted = !now.topics.contains_key(&topic.id);
        has_lost_child(topic) || (is_deleted && exchanges_dead_letters(topic))
    });
    found.map(|topic| &topic.name)
}
