//! Whether this node serves.
//!
//! What this file keeps true: "ready" is said only when the metadata of this start is confirmed,
//! every shard answers and no partition fails; anything else comes with the reason.

use crate::context::NodeContext;
use crate::control::plans::topic_name;
use crate::messages::UpkeepRequest;
use narad_core::ids::PartitionKey;

/// Failed partitions that are named; a bad disk has thousands.
const NAMED_MAX: usize = 10;

/// `Ok` when the node serves, else what it waits for.
pub(crate) async fn check(ctx: &NodeContext) -> Result<(), String> {
    let mut failures = started(ctx).await?;
    if failures.is_empty() {
        return Ok(());
    }
    let failed = format!(
        "{} of this node's partitions failed, the others are served",
        failures.len()
    );
    // Anybody may ask.
    if ctx.config.security.private_topics {
        return Err(format!("{failed}. The log names them"));
    }
    failures.sort_unstable();
    let state = ctx.state();
    let name = |(key, why): &(PartitionKey, String)| {
        format!("{}/{}: {why}", topic_name(&state, *key), key.partition)
    };
    let named: Vec<String> = failures.iter().take(NAMED_MAX).map(name).collect();
    Err(format!("{failed}. {}", named.join("; ")))
}

/// `Ok` when the start is over, with the partitions that fail; else what it waits for.
pub(crate) async fn started(ctx: &NodeContext) -> Result<Vec<(PartitionKey, String)>, String> {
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
        let summary = shard
            .ask(|answer| UpkeepRequest::Summary { answer })
            .await
            .map_err(|_| format!("shard {index} does not answer"))?;
        if !summary.started {
            return Err(format!(
                "shard {index} is opening its partitions, or reading their keys"
            ));
        }
        failures.extend(summary.failures);
    }
    Ok(failures)
}
