//! Resolves topic ids to names, for errors and logs.

use narad_core::ids::{PartitionKey, TopicId, TopicName};
use narad_core::meta::MetaState;
use std::fmt;

/// A partition as people know it: `orders/3`. A deleted topic is shown by its numeric id.
pub struct PartitionLabel {
    key: PartitionKey,
    topic: Option<TopicName>,
}

impl PartitionLabel {
    pub(crate) fn new(state: &MetaState, key: PartitionKey) -> Self {
        let topic = state.topics.get(&key.topic).map(|topic| topic.name.clone());
        Self { key, topic }
    }
}

impl fmt::Display for PartitionLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.topic {
            Some(name) => write!(f, "{name}/{}", self.key.partition),
            None => self.key.fmt(f),
        }
    }
}

/// The topic's id, if a log field's value is a partition id such as `t5/0`.
pub(crate) fn topic_in_log_field(value: &str) -> Option<TopicId> {
    let (topic, _) = value.strip_prefix('t')?.split_once('/')?;
    topic.parse().ok().map(TopicId)
}
