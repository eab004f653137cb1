//! Resolves topic names to topics in the metadata.
//!
//! Invariants: an unknown name is looked up again after a read barrier, so that a topic created
//! through another node is found; a known name never waits; "unknown topic" makes producers drop
//! records, so it is returned only after the leader has confirmed it.

use crate::barrier::RaftReadBarrier;
use crate::context::NodeContext;
use crate::faults;
use crate::limits::TOPIC_LOOKUP_TIMEOUT_MS;
use futures::future::{Either, select};
use glommio::timer::sleep;
use narad_core::ids::PartitionIndex;
use narad_core::meta::{MetaState, Topic};
use narad_core::plural::count_with_noun;
use narad_text::names::parse_topic_name;
use narad_wire::error::{ErrorCode, WireFault};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

const WAIT: Duration = Duration::from_millis(TOPIC_LOOKUP_TIMEOUT_MS);

/// Looks a topic up by name in this node's applied metadata.
pub fn topic_in_local_metadata(state: &MetaState, name: &str) -> Result<Arc<Topic>, WireFault> {
    let parsed = parse_topic_name(name)?;
    state
        .topic_by_name(&parsed)
        .cloned()
        .ok_or_else(|| faults::unknown_topic(name))
}

/// The topic of this name, after a read barrier if it is not known here yet.
pub async fn resolve_topic(ctx: &NodeContext, name: &str) -> Result<Arc<Topic>, WireFault> {
    parse_topic_name(name)?;
    match topic_in_local_metadata(&ctx.applied_metadata(), name) {
        Ok(topic) => Ok(topic),
        Err(_) => {
            read_barrier_with_timeout(ctx)
                .await
                .map_err(|why| faults::topic_existence_unconfirmed(name, why))?;
            topic_in_local_metadata(&ctx.applied_metadata(), name)
        }
    }
}

/// A read barrier with a timeout shorter than a client's.
pub async fn read_barrier_with_timeout(ctx: &NodeContext) -> Result<RaftReadBarrier, String> {
    match select(pin!(ctx.raft_read_barrier()), pin!(sleep(WAIT))).await {
        Either::Left((confirmed, _)) => confirmed.map_err(|error| error.to_string()),
        Either::Right(_) => Err(format!("no answer within {TOPIC_LOOKUP_TIMEOUT_MS} ms")),
    }
}

/// Runs the read barrier that is required before an operator's command deletes records of a topic.
pub async fn read_barrier_before_delete(ctx: &NodeContext) -> Result<RaftReadBarrier, WireFault> {
    read_barrier_with_timeout(ctx).await.map_err(|why| {
        let message = format!(
            "nothing is deleted, because no leader confirms which children need the records: {why}"
        );
        WireFault::new(ErrorCode::Unavailable, message)
            .hint("try again; narad cluster members shows who is away")
    })
}

/// Finds a topic by name, like [`resolve_topic`]. A locally unknown partition also causes a read
/// barrier, since it may have been added through another node.
pub async fn resolve_topic_with_partition(
    ctx: &NodeContext,
    name: &str,
    partition: Option<PartitionIndex>,
) -> Result<Arc<Topic>, WireFault> {
    let topic = resolve_topic(ctx, name).await?;
    if partition.is_none_or(|index| (index.0 as usize) < topic.partitions.len()) {
        return Ok(topic);
    }
    read_barrier_with_timeout(ctx).await.map_err(|why| {
        let known = topic.partitions.len();
        let message = format!(
            "{name} has {} here, and no leader confirms that it has not grown: {why}",
            count_with_noun(known, "partition", "partitions")
        );
        WireFault::new(ErrorCode::Unavailable, message)
            .hint("try again shortly, or at another node")
    })?;
    topic_in_local_metadata(&ctx.applied_metadata(), name)
}
