//! Resolves topic names to topics in the metadata.
//!
//! Invariants: an unknown name is looked up again after a read barrier, so that a topic created through another node
//! is found; a known name never waits; "unknown topic" makes producers drop records, so it is returned only after the
//! leader has confirmed it.

use crate::barrier::Barrier;
use crate::context::NodeContext;
use crate::faults;
use crate::limits::LOOKUP_WAIT_MS;
use futures::future::{Either, select};
use glommio::timer::sleep;
use narad_core::features::Feature;
use narad_core::ids::{PartitionIndex, TopicName};
use narad_core::meta::{MetaState, Topic};
use narad_core::plural::counted;
use narad_wire::error::{ErrorCode, WireFault};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

const WAIT: Duration = Duration::from_millis(LOOKUP_WAIT_MS);

/// Parses and validates a topic name.
pub(crate) fn topic_name(name: &str) -> Result<TopicName, WireFault> {
    TopicName::parse(name).map_err(|error| {
        faults::invalid(
            format!("the topic name {:?} {error}", faults::sanitized(name)),
            "choose another name",
        )
    })
}

/// Looks a topic up by name in this node's applied metadata.
pub(crate) fn topic_of(state: &MetaState, name: &str) -> Result<Arc<Topic>, WireFault> {
    let parsed = topic_name(name)?;
    state
        .topic_by_name(&parsed)
        .cloned()
        .ok_or_else(|| faults::unknown_topic(name))
}

/// The topic of this name, after a read barrier if it is not known here yet.
pub(crate) async fn lookup(ctx: &NodeContext, name: &str) -> Result<Arc<Topic>, WireFault> {
    topic_name(name)?;
    match topic_of(&ctx.state(), name) {
        Ok(topic) => Ok(topic),
        Err(_) => {
            read_barrier_with_timeout(ctx)
                .await
                .map_err(|why| faults::unconfirmed_topic(name, why))?;
            topic_of(&ctx.state(), name)
        }
    }
}

/// A read barrier with a timeout shorter than a client's.
pub(crate) async fn read_barrier_with_timeout(ctx: &NodeContext) -> Result<Barrier, String> {
    match select(pin!(ctx.barrier()), pin!(sleep(WAIT))).await {
        Either::Left((confirmed, _)) => confirmed.map_err(|error| error.to_string()),
        Either::Right(_) => Err(format!("no answer within {LOOKUP_WAIT_MS} ms")),
    }
}

/// Runs the read barrier that is required before an operator's command deletes records of a topic.
pub(crate) async fn barrier_to_delete(ctx: &NodeContext) -> Result<Barrier, WireFault> {
    read_barrier_with_timeout(ctx).await.map_err(|why| {
        let message = format!(
            "nothing is deleted, because no leader confirms which children need the records: {why}"
        );
        WireFault::new(ErrorCode::Unavailable, message)
            .hint("try again; narad cluster members shows who is away")
    })
}

/// Refuses a feature that some member's release does not know. A node that has just started may not have heard of an
/// upgrade yet, so only confirmed metadata refuses for good.
pub(crate) async fn require_feature(
    ctx: &NodeContext,
    feature: Feature,
    what: &str,
) -> Result<(), WireFault> {
    let Err(refusal) = faults::require_feature(&ctx.state(), feature, what) else {
        return Ok(());
    };
    read_barrier_with_timeout(ctx).await.map_err(|why| {
        let message = format!("{}, unless this node is behind: {why}", refusal.message);
        WireFault::new(ErrorCode::Unavailable, message)
            .hint("try again; narad cluster members shows who is away")
    })?;
    faults::require_feature(&ctx.state(), feature, what)
}

/// Finds a topic by name, like [`lookup`]. A locally unknown partition also causes a read barrier, since it may have
/// been added through another node.
pub(crate) async fn lookup_with_partition(
    ctx: &NodeContext,
    name: &str,
    partition: Option<PartitionIndex>,
) -> Result<Arc<Topic>, WireFault> {
    let topic = lookup(ctx, name).await?;
    if partition.is_none_or(|index| (index.0 as usize) < topic.partitions.len()) {
        return Ok(topic);
    }
    read_barrier_with_timeout(ctx).await.map_err(|why| {
        let known = topic.partitions.len();
        let message = format!(
            "{name} has {} here, and no leader confirms that it has not grown: {why}",
            counted(known, "partition", "partitions")
        );
        WireFault::new(ErrorCode::Unavailable, message)
            .hint("try again shortly, or at another node")
    })?;
    topic_of(&ctx.state(), name)
}
