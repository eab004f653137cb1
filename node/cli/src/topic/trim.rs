//! `narad topic trim`: has the owners of a topic delete its acknowledged records.

use crate::connect::CliSession;
use crate::error::{CliResult, prefix_error_with_node};
use crate::terminal::output::print_result;
use futures::future::join_all;
use narad_core::plural::count_with_noun;
use narad_text::units;
use serde_json::json;

/// Most rounds of `topic trim`. A further round covers the partitions that changed owner during the
/// previous one.
const TRIM_ROUNDS_MAX: usize = 3;

pub(super) async fn run_topic_trim_command(session: &CliSession, name: &str) -> CliResult {
    // Describing the topic waits until a partition that has just moved is open at its new owner.
    let epochs = async || {
        let topic = session.describe_topic(name).await?;
        CliResult::Ok(Vec::from_iter(
            topic.partitions.iter().map(|partition| partition.epoch),
        ))
    };

    let mut before = epochs().await?;
    let mut trimmed = Vec::new();
    for _ in 0..TRIM_ROUNDS_MAX {
        let nodes = session.locate(name).await?.nodes;
        let calls = nodes.into_iter().map(async |node| {
            let outcome = async {
                session
                    .trim_topic(session.address_of(&node).await?, name)
                    .await
            };
            outcome
                .await
                .map_err(|error| prefix_error_with_node(&node.id, error))
        });

        trimmed.retain(Result::is_ok);
        trimmed.extend(join_all(calls).await);
        match epochs().await {
            Ok(now) if now != before => before = now,
            _ => break,
        }
    }

    let (records, bytes) = trimmed.iter().flatten().fold((0, 0), |sum, deleted| {
        (sum.0 + deleted.0, sum.1 + deleted.1)
    });
    let text = format!(
        "{} deleted ({}); a segment stays while a consumer or child lacks one of its records, or its dedup ids count",
        count_with_noun(
            units::format_count(records),
            "acknowledged record is",
            "acknowledged records are"
        ),
        units::format_size(bytes)
    );

    if trimmed.iter().any(Result::is_ok) {
        print_result(
            session.json,
            &json!({ "records": records, "bytes": bytes }),
            text,
        )?;
    }
    trimmed
        .into_iter()
        .try_for_each(|outcome| outcome.map(drop))
}
