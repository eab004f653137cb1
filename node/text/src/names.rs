//! Names of topics and partitions in requests and messages.

use narad_core::ids::TopicName;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::PartitionView;

/// Longest name of any kind, such as a topic's or a user's, in bytes.
pub const NAME_MAX_BYTES: usize = 255;

/// Makes a client-supplied name safe to quote: limits its length and hides any token.
pub fn truncated_and_redacted(text: &str) -> &str {
    if text.contains("narad~") {
        return "(a token)";
    }
    &text[..text.floor_char_boundary(NAME_MAX_BYTES)]
}

/// Parses and validates a topic name.
pub fn parse_topic_name(name: &str) -> Result<TopicName, WireFault> {
    TopicName::parse(name).map_err(|error| {
        let message = format!("the topic name {:?} {error}", truncated_and_redacted(name));
        WireFault::new(ErrorCode::Invalid, message).hint("choose another name")
    })
}

/// Explains why a topic description has no statistics for a partition.
pub fn explain_missing_partition_stats(topic: &str, partition: &PartitionView) -> String {
    let index = partition.index;
    let owner = &partition.owner;
    match partition.failure.as_str() {
        "" => format!("{owner}, the owner of {topic}/{index}, does not answer"),
        failure => format!("{owner} cannot serve {topic}/{index}: {failure}"),
    }
}
