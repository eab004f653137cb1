//! Resolves topic ids to names, for errors and logs.

use narad_core::ids::{PartitionKey, TopicId, TopicName};
use narad_core::meta::MetaState;
use std::sync::{Arc, Mutex, PoisonError};

static APPLIED: Mutex<Option<Arc<MetaState>>> = Mutex::new(None);

/// Sets the metadata snapshot used to resolve topic ids.
pub fn set_topic_name_source(state: Arc<MetaState>) {
    let mut applied = APPLIED.lock().unwrap_or_else(PoisonError::into_inner);
    let before = applied.replace(state);
    drop((applied, before));
}

fn topic(id: TopicId) -> Option<TopicName> {
    let applied = APPLIED.lock().unwrap_or_else(PoisonError::into_inner);
    Some(applied.as_ref()?.topics.get(&id)?.name.clone())
}

/// Formats a partition as `orders/3`. A deleted topic is shown by its numeric id.
pub fn partition_display_name(key: PartitionKey) -> String {
    topic(key.topic).map_or_else(
        || key.to_string(),
        |name| format!("{name}/{}", key.partition),
    )
}

/// Finds the first partition id such as `t5/0` in a log line's fields, and returns its topic's name.
pub(crate) fn topic_in_log_line(line: &str) -> Option<TopicName> {
    // In coloured terminal logs, an ANSI reset code stands between the `=` and the field's value.
    let values = line.split("=t").skip(1).chain(line.split("[0mt").skip(1));
    let mut ids = values.filter_map(|value| value.split_once('/')?.0.parse().ok());
    topic(TopicId(ids.next()?))
}
