//! Keeps a check off a topic that others use. A check acks what it consumes, and its own records
//! would reach the topic's workers and children as jobs.
//!
//! Invariants: looking changes nothing. It reads only a few records of each partition, so the load
//! still has to give back any other job that it meets.

use crate::error::{RigError, call};
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::calls::ReplayRequest;
use narad_wire::client::{Client, PartitionView, TopicView};

/// How the value of every record of a check begins.
pub(crate) const RECORD_PREFIX: &str = "narad-check-";
/// Records that are read at each place of a log.
const SAMPLE_RECORDS: u32 = 100;
const SAMPLE_BYTES: u32 = 64 << 10;

/// Whether a check has produced this value, in this run or another.
pub(crate) fn is_of_a_check(value: &[u8]) -> bool {
    value.starts_with(RECORD_PREFIX.as_bytes())
}

/// How the names of a check's own children begin.
pub(crate) fn child_prefix(parent: &str) -> String {
    format!("{parent}-child-")
}

/// The error for a topic that others use.
pub(crate) fn in_use(topic: &str, sign: &str) -> RigError {
    RigError::Failed(format!(
        "{topic} {sign}, and a check acks every job; \
         give it a topic of its own, made with narad topic create NAME"
    ))
}

/// Fails if anything shows that the topic is not for checks alone.
pub(crate) async fn require_unused(client: &Client, topic: &TopicView) -> Result<(), RigError> {
    let name = &topic.name;
    let mut child_names = topic.children.iter().map(|child| &child.name);
    if let Some(child) = child_names.find(|child| !child.starts_with(&child_prefix(name))) {
        return Err(in_use(name, &format!("feeds the topic {child}")));
    }

    let mut was_checked = false;
    for partition in &topic.partitions {
        let values = sample(client, name, partition).await?;
        if !values.iter().all(|value| is_of_a_check(value)) {
            return Err(in_use(name, "has jobs of others"));
        }
        was_checked |= !values.is_empty();
    }

    // The consumers of an earlier check stay listed for a minute.
    let listed = call("looking at the consumers", client.consumers(name).await)?;
    if !was_checked && !listed.consumers.is_empty() {
        return Err(in_use(name, "has had a consumer in the last minute"));
    }
    Ok(())
}

/// The values of a partition's oldest unfinished records, and of its newest one.
async fn sample(
    client: &Client,
    topic: &str,
    partition: &PartitionView,
) -> Result<Vec<Vec<u8>>, RigError> {
    let mut values = Vec::new();
    if partition.start == partition.hwm {
        return Ok(values);
    }

    for from in [partition.frontier, partition.hwm.saturating_sub(1)] {
        let ask = ReplayRequest::open_ended(
            PartitionIndex(partition.index),
            Offset(from),
            SAMPLE_RECORDS,
            SAMPLE_BYTES,
        );
        let batch = call("reading the topic", client.replay_once(topic, ask).await)?;
        values.extend(batch.records.into_iter().map(|stored| stored.record.value));
    }
    Ok(values)
}
