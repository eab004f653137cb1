//! Formats names for errors and logs: resolves topic ids to names, and sanitises names that clients send.

use narad_core::ids::{PartitionKey, TopicId, TopicName};
use narad_core::meta::MetaState;
use std::sync::{Arc, Mutex, PoisonError};

static APPLIED: Mutex<Option<Arc<MetaState>>> = Mutex::new(None);

/// Sets the metadata snapshot used to resolve topic ids.
pub(crate) fn set_metadata(state: Arc<MetaState>) {
    let mut applied = APPLIED.lock().unwrap_or_else(PoisonError::into_inner);
    let before = applied.replace(state);
    drop((applied, before));
}

fn topic(id: TopicId) -> Option<TopicName> {
    let applied = APPLIED.lock().unwrap_or_else(PoisonError::into_inner);
    Some(applied.as_ref()?.topics.get(&id)?.name.clone())
}

/// A partition as `orders/3`. That of a deleted topic keeps its number.
pub(crate) fn partition(key: PartitionKey) -> String {
    topic(key.topic).map_or_else(
        || key.to_string(),
        |name| format!("{name}/{}", key.partition),
    )
}

/// The topic of the first field of a log line whose value begins as in `t5/0`.
pub(crate) fn topic_in_log_line(line: &str) -> Option<TopicName> {
    // On a terminal, a colour code ends before the value.
    let values = line.split("=t").skip(1).chain(line.split("[0mt").skip(1));
    let mut ids = values.filter_map(|value| value.split_once('/')?.0.parse().ok());
    topic(TopicId(ids.next()?))
}

/// Longest name of anything, in bytes.
pub(crate) const NAME_MAX_BYTES: usize = 255;

/// Makes a client-supplied name safe to quote: limits its length and hides any token.
pub(crate) fn sanitized(text: &str) -> &str {
    if text.contains("narad~") {
        return "(a token)";
    }
    &text[..text.floor_char_boundary(NAME_MAX_BYTES)]
}
