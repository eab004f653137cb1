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
    let fetch_epochs = async || {
        let topic = session.describe_topic(name).await?;
        CliResult::Ok(Vec::from_iter(
            topic.partitions.iter().map(|partition| partition.epoch),
        ))
    };

    let mut epochs = fetch_epochs().await?;
    let mut outcomes = Vec::new();
    let mut kept = Vec::new();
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

        // What earlier rounds have deleted still counts, but only the last round's errors and
        // obstacles do.
        let round = join_all(calls).await;
        let answers = round.iter().flatten();
        kept = answers.flat_map(|trimmed| trimmed.kept.clone()).collect();
        outcomes.retain(Result::is_ok);
        outcomes.extend(round);

        // A new epoch shows that a partition has moved meanwhile, and may have been missed.
        match fetch_epochs().await {
            Ok(new_epochs) if new_epochs != epochs => epochs = new_epochs,
            _ => break,
        }
    }

    let mut records = 0_u64;
    let mut bytes = 0_u64;
    for trimmed in outcomes.iter().flatten() {
        records += trimmed.records;
        bytes += trimmed.bytes;
    }

    let deleted = count_with_noun(
        units::format_count(records),
        "acknowledged record is",
        "acknowledged records are",
    );
    let mut lines = vec![format!("{deleted} deleted ({})", units::format_size(bytes))];
    lines.extend(kept.iter().cloned());
    let text = lines.join("\n");

    if outcomes.iter().any(Result::is_ok) {
        print_result(
            session.json,
            &json!({ "records": records, "bytes": bytes, "kept": kept }),
            text,
        )?;
    }
    outcomes
        .into_iter()
        .try_for_each(|outcome| outcome.map(drop))
}
