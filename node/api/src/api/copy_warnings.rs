//! Warns while a partition shares a node with its copy in a child topic. Placement puts balance
//! first and `forget` ignores children, so nothing else keeps the two apart.

use super::Api;
use narad_core::ids::{NodeId, TopicId};
use narad_core::meta::{AttachedChildTopic, MetaState, Topic};

/// Most partitions that a warning names, so that it stays a sentence.
const NAMED_MAX: usize = 8;

impl Api {
    /// The warnings about a topic and its parent or children. Hidden topics cause none.
    pub(super) fn copy_warnings(&self, id: TopicId) -> Vec<String> {
        let state = self.ctx().applied_metadata();
        let Some(topic) = state.topics.get(&id) else {
            return Vec::new();
        };

        let warning = |parent: &Topic, attachment: &AttachedChildTopic| -> Option<String> {
            let child = state.topics.get(&attachment.topic)?;
            let may_be_copy = !parent.settings.feed_only
                && attachment.delay_ms == 0
                && child.partitions.len() == parent.partitions.len();
            let is_visible =
                self.may_see_topic(parent.name.as_str()) && self.may_see_topic(child.name.as_str());
            if !may_be_copy || !is_visible {
                return None;
            }

            let shared = shared_partitions(&state, parent, child);
            sentence(parent.name.as_str(), child.name.as_str(), &shared)
        };

        // A child has no children of its own.
        if let Some((parent, attachment)) = state.attached_parent(topic) {
            return Vec::from_iter(warning(parent, attachment));
        }
        topic
            .children
            .iter()
            .filter_map(|attachment| warning(topic, attachment))
            .collect()
    }
}

/// The partitions that have the same owner in both topics, although another node could take one.
fn shared_partitions(state: &MetaState, parent: &Topic, child: &Topic) -> Vec<usize> {
    let has_other_node = |owner: &NodeId| {
        state
            .members
            .keys()
            .any(|id| id != owner && state.can_receive_partitions(id))
    };

    (0..parent.partitions.len())
        .filter(|&index| {
            let owner = &parent.partitions[index].owner;
            *owner == child.partitions[index].owner && has_other_node(owner)
        })
        .collect()
}

fn sentence(parent: &str, child: &str, shared: &[usize]) -> Option<String> {
    let first = shared.first()?;
    let plural = if shared.len() == 1 { "" } else { "s" };

    let named: Vec<String> = shared
        .iter()
        .take(NAMED_MAX)
        .map(usize::to_string)
        .collect();
    let mut list = named.join(", ");
    if shared.len() > NAMED_MAX {
        list += &format!(" and {} more", shared.len() - NAMED_MAX);
    }

    Some(format!(
        "{parent} shares a node with its child {child} in partition{plural} {list}, so one lost \
         disk takes both: if the child is a second copy, separate them, as with narad cluster move \
         {child}/{first} --to NODE"
    ))
}
