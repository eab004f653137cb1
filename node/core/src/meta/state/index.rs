//! Answers questions about all topics without visiting them: a node's partitions, the running
//! moves, the sources of a dead-letter topic.
//!
//! Invariants: an answer depends on the metadata alone. The index keeps the version that it was
//! made from, and a question first applies what differs from that. So an index that is behind costs
//! time, but is never wrong.

use super::{Assignment, MetaState, MoveTarget, NodePartitionCounts, Topic};
use crate::ids::{NodeId, PartitionKey, TopicId, TopicName};
use crate::meta::chunks::ChunkedMap;
use crate::meta::users::TopicCreationInfo;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};

type Topics = ChunkedMap<TopicId, Arc<Topic>>;
type Creations = ChunkedMap<TopicId, TopicCreationInfo>;
type Set<K> = ChunkedMap<K, ()>;

/// The topics that a periodic task looks after.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicKind {
    /// The topic has a quota of bytes.
    HasQuota,
    /// The topic feeds children.
    HasChildren,
    /// The topic deletes acked records, or only feeds its children.
    DropsFinished,
    /// A redrive of the topic has not ended.
    HasActiveRedrive,
}

impl TopicKind {
    pub(in crate::meta) const ALL: [Self; 4] = [
        Self::HasQuota,
        Self::HasChildren,
        Self::DropsFinished,
        Self::HasActiveRedrive,
    ];

    pub(in crate::meta) fn includes(self, topic: &Topic) -> bool {
        match self {
            Self::HasQuota => topic.settings.quota_bytes.is_some(),
            Self::HasChildren => !topic.children.is_empty(),
            Self::DropsFinished => topic.settings.delete_acked || topic.only_feeds_children(),
            Self::HasActiveRedrive => topic
                .queue
                .as_ref()
                .is_some_and(|queue| queue.active_redrive().is_some()),
        }
    }
}

/// What is derived from all topics. It is neither serialized nor compared.
#[derive(Clone, Debug, Default)]
pub struct TopicIndex(Arc<Tables>);

impl PartialEq for TopicIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for TopicIndex {}

impl Hash for TopicIndex {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[derive(Clone, Debug, Default)]
struct Tables {
    /// The topics that the tables describe.
    topics: Topics,
    /// The creations that the tables describe.
    creations: Creations,
    by_node: BTreeMap<NodeId, NodePartitionCounts>,
    moving: Set<PartitionKey>,
    by_kind: [Set<TopicId>; TopicKind::ALL.len()],
    /// The name of each dead-letter topic, with each topic that names it.
    dead_letter_sources: Set<(TopicName, TopicId)>,
    queue_text_bytes: usize,
    partitions_by_creator: ChunkedMap<String, usize>,
    /// The deleted topics whose creation is still recorded.
    stale_creations: Set<TopicId>,
}

impl Tables {
    fn describes(&self, topics: &Topics, creations: &Creations) -> bool {
        self.topics.is_shared_with(topics) && self.creations.is_shared_with(creations)
    }

    /// Applies what has changed since the tables were made.
    fn follow(&mut self, topics: &Topics, creations: &Creations) {
        let old_topics = core::mem::replace(&mut self.topics, topics.clone());
        let old_creations = core::mem::replace(&mut self.creations, creations.clone());

        let mut changed: BTreeSet<TopicId> = topics.keys_changed_since(&old_topics).collect();
        changed.extend(creations.keys_changed_since(&old_creations));

        for id in changed {
            let old = old_topics.get(&id).map(Arc::as_ref);
            let new = topics.get(&id).map(Arc::as_ref);
            self.follow_partitions(id, old, new);
            self.follow_settings(id, old, new);

            let creation = creations.get(&id);
            self.count_creation(old.zip(old_creations.get(&id)), |sum, part| sum - part);
            self.count_creation(new.zip(creation), |sum, part| sum + part);
            let is_stale = creation.is_some() && new.is_none();
            set_member(&mut self.stale_creations, id, is_stale);
        }

        self.by_node.retain(|_, counts| !counts.is_empty());
    }

    fn follow_partitions(&mut self, id: TopicId, old: Option<&Topic>, new: Option<&Topic>) {
        for partition in Topic::changed_partitions(old, new) {
            let at = partition.0 as usize;
            let before = old.and_then(|topic| topic.partitions.get(at));
            let now = new.and_then(|topic| topic.partitions.get(at));
            self.count_assignment(before, |count| *count -= 1);
            self.count_assignment(now, |count| *count += 1);

            let key = PartitionKey {
                topic: id,
                partition,
            };
            let is_moving = now.is_some_and(|now| now.target.is_some());
            set_member(&mut self.moving, key, is_moving);
        }
    }

    fn count_assignment(&mut self, assignment: Option<&Assignment>, step: fn(&mut usize)) {
        let Some(assignment) = assignment else {
            return;
        };

        step(&mut self.counts_of(&assignment.owner).owned);
        if let Some(target) = &assignment.target {
            step(&mut self.counts_of(&assignment.owner).outbound);
            step(&mut self.counts_of(&target.node).inbound);
        }
        for ended in &assignment.ended {
            step(&mut self.counts_of(&ended.owner).ended);
        }
    }

    fn counts_of(&mut self, node: &NodeId) -> &mut NodePartitionCounts {
        self.by_node.entry(node.clone()).or_default()
    }

    fn follow_settings(&mut self, id: TopicId, old: Option<&Topic>, new: Option<&Topic>) {
        for kind in TopicKind::ALL {
            let is_of_kind = new.is_some_and(|topic| kind.includes(topic));
            set_member(&mut self.by_kind[kind as usize], id, is_of_kind);
        }

        let named_before = old.and_then(|topic| topic.settings.dead_letter.as_ref());
        let named_now = new.and_then(|topic| topic.settings.dead_letter.as_ref());
        for name in named_before.into_iter().chain(named_now) {
            let is_source = Some(name) == named_now;
            set_member(&mut self.dead_letter_sources, (name.clone(), id), is_source);
        }

        let text_bytes = |topic: Option<&Topic>| {
            let queue = topic.and_then(|topic| topic.queue.as_ref());
            queue.map_or(0, |queue| queue.attribute_and_tag_bytes())
        };
        self.queue_text_bytes = self.queue_text_bytes + text_bytes(new) - text_bytes(old);
    }

    fn count_creation(
        &mut self,
        created: Option<(&Topic, &TopicCreationInfo)>,
        step: fn(usize, usize) -> usize,
    ) {
        let Some((topic, TopicCreationInfo { user, .. })) = created else {
            return;
        };

        let sums = &mut self.partitions_by_creator;
        let before = sums.get(user).copied().unwrap_or(0);
        match step(before, topic.partitions.len()) {
            0 => {
                sums.remove(user);
            }
            sum => sums.insert(user.clone(), sum),
        }
    }
}

/// Puts a key into a set or takes it out. A set that is right already stays shared.
fn set_member<K: Clone + Ord>(set: &mut Set<K>, key: K, is_member: bool) {
    if !is_member {
        set.remove(&key);
    } else if !set.contains_key(&key) {
        set.insert(key, ());
    }
}

impl MetaState {
    /// Brings the index up to date, in time proportional to the changes. Call it before a version
    /// is handed to readers, or each of their questions repeats that work.
    pub fn update_index(&mut self) {
        if !self.is_index_current() {
            Arc::make_mut(&mut self.index.0).follow(&self.topics, &self.access.creations);
        }
    }

    /// Whether questions are answered from the index as it is.
    pub fn is_index_current(&self) -> bool {
        self.index.0.describes(&self.topics, &self.access.creations)
    }

    fn tables(&self) -> Cow<'_, Tables> {
        let mut tables = Cow::Borrowed(self.index.0.as_ref());
        if !self.is_index_current() {
            tables.to_mut().follow(&self.topics, &self.access.creations);
        }

        tables
    }

    /// A node's owned, inbound and outbound partitions and its old copies.
    pub fn partition_counts(&self, node: &NodeId) -> NodePartitionCounts {
        self.tables().by_node.get(node).copied().unwrap_or_default()
    }

    /// [`Self::partition_counts`] of every node. Members with no partitions are included.
    pub fn partition_counts_by_node(&self) -> BTreeMap<NodeId, NodePartitionCounts> {
        let mut all = self.tables().by_node.clone();
        for id in self.members.keys() {
            all.entry(id.clone()).or_default();
        }

        all
    }

    /// The partitions that have a target, in key order.
    pub fn moving_partitions(&self) -> Vec<(PartitionKey, &Assignment)> {
        let tables = self.tables();
        let keys = tables.moving.keys();

        keys.filter_map(|key| Some((*key, self.assignment(*key)?)))
            .collect()
    }

    /// The source and the target of each move that can make progress, since both are alive.
    pub fn living_moves(&self) -> impl Iterator<Item = (&NodeId, &MoveTarget)> {
        let moving = self.moving_partitions().into_iter();

        moving
            .filter_map(|(_, assignment)| Some((&assignment.owner, assignment.target.as_ref()?)))
            .filter(|(source, target)| self.is_alive(source) && self.is_alive(&target.node))
    }

    /// The topics of a kind, in the order of their ids.
    pub fn topics_of_kind(&self, kind: TopicKind) -> Vec<&Arc<Topic>> {
        let tables = self.tables();
        let ids = tables.by_kind[kind as usize].keys();

        ids.map(|id| &self.topics[id]).collect()
    }

    /// The topics that send their dead letters to the named topic, in the order of their ids.
    pub fn dead_letter_sources(&self, name: &TopicName) -> Vec<&Arc<Topic>> {
        let tables = self.tables();
        let first = (name.clone(), TopicId(0));

        tables
            .dead_letter_sources
            .iter_from(&first)
            .take_while(|((to, _), ())| to == name)
            .map(|((_, id), ())| &self.topics[id])
            .collect()
    }

    /// The bytes of the tags and policies of all queues.
    pub(in crate::meta) fn queue_text_bytes(&self) -> usize {
        self.tables().queue_text_bytes
    }

    /// The number of partitions of the topics that a user has created.
    pub(crate) fn partitions_created_by(&self, user: &str) -> usize {
        let tables = self.tables();

        tables.partitions_by_creator.get(user).copied().unwrap_or(0)
    }

    /// The deleted topics whose creation is still recorded.
    pub(crate) fn stale_creations(&self) -> Vec<TopicId> {
        self.tables().stale_creations.keys().copied().collect()
    }
}
