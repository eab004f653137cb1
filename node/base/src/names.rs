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

/// Finds the first partition id such as `t5/0` in a log line's fields, and returns its topic's id.
pub(crate) fn topic_in_log_line(line: &str) -> Option<TopicId> {
    // In coloured terminal logs, an ANSI reset code stands between the `=` and the field's value.
    let mut values = line.split("=t").skip(1).chain(line.split("[0mt").skip(1));
    values.find_map(topic_before_slash)
}

/// The topic's id, if a log field's value is a partition id such as `t5/0`.
pub(crate) fn topic_in_log_field(value: &str) -> Option<TopicId> {
    topic_before_slash(value.strip_prefix('t')?)
}

fn topic_before_slash(text: &str) -> Option<TopicId> {
    text.split_once('/')?.0.parse().ok().map(TopicId)
}
