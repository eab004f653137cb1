//! The node's readiness check.
//!
//! Invariants: the node is ready only when a leader has confirmed its metadata since startup, every
//! shard responds, the disk does not hang and no partition has failed; otherwise the reason is
//! reported.

use narad_base::context::NodeContext;
use narad_base::messages::ShardAdminRequest;
use narad_control::plans::topic_name_of_partition;
use narad_core::ids::PartitionKey;

/// Most failed partitions listed in the response; a bad disk can cause thousands.
const NAMED_MAX: usize = 10;

/// Returns `Ok` if the node is ready, or else the reason why not. `may_see_topics` is asked only if
/// there are topics to name, since it may have to check a password.
pub(crate) async fn check_node_readiness(
    ctx: &NodeContext,
    may_see_topics: impl AsyncFnOnce() -> bool,
) -> Result<(), String> {
    // This comes first, since a shard may be waiting for the disk.
    if ctx.disk_watch.is_hung() {
        return Err("the disk hangs: it ends no writes".into());
    }

    let mut failures = check_startup_finished(ctx).await?;
    if failures.is_empty() {
        return Ok(());
    }

    let summary = format!(
        "{} of this node's partitions failed, the others are served",
        failures.len()
    );
    if !may_see_topics().await {
        return Err(format!("{summary}. The log names them"));
    }

    failures.sort_unstable();
    let state = ctx.applied_metadata();
    let describe = |(key, why): &(PartitionKey, String)| {
        format!(
            "{}/{}: {why}",
            topic_name_of_partition(&state, *key),
            key.partition
        )
    };
    let descriptions: Vec<String> = failures.iter().take(NAMED_MAX).map(describe).collect();
    Err(format!("{summary}. {}", descriptions.join("; ")))
}

/// Returns the failed partitions once startup has finished, or else what startup is waiting for.
pub async fn check_startup_finished(
    ctx: &NodeContext,
) -> Result<Vec<(PartitionKey, String)>, String> {
    if *ctx.stop.borrow() {
        return Err("the node is stopping".into());
    }
    if !*ctx.confirmed.borrow() {
        return Err(
            "the node is not a confirmed member yet: it waits for the cluster's leader".into(),
        );
    }

    let mut failures = Vec::new();
    for (index, shard) in ctx.shards.iter().enumerate() {
        let health = shard
            .send_and_await_reply(|answer| ShardAdminRequest::Health { answer })
            .await
            .map_err(|_| format!("shard {index} does not answer"))?;
        if !health.started {
            return Err(format!(
                "shard {index} is opening its partitions, or reading their keys"
            ));
        }
        failures.extend(health.failures);
    }

    Ok(failures)
}
