//! `narad ping`, `narad report` and `narad topic trim`.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::output::print_result;
use futures::future::join_all;
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_text::wall_clock::wall_ms;
use narad_wire::error::WireError;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

pub(super) async fn run_ping_command(session: &CliSession) -> CliResult {
    let node = session.info().await?;
    print_result(
        session.json,
        &node,
        format_args!("{} answers, version {}", node.id, node.version),
    )
}

/// One section of the bug report. A failed request is included as its error, since reports matter
/// most during failures.
fn part(asked: Result<impl serde::Serialize, WireError>) -> Value {
    asked.map_or_else(
        |error| json!({ "error": error.to_string() }),
        |view| json!(view),
    )
}

pub(super) async fn run_bug_report_command(session: &CliSession, file: &Path) -> CliResult {
    let members = session.members().await?;
    let nodes = join_all(members.members.iter().map(async |member| {
        let report = async { session.report(session.address_of(member).await?).await };
        let parse = |text: String| serde_json::from_str(&text).unwrap_or(Value::String(text));
        (&member.id, part(report.await.map(parse)))
    }));
    let (nodes, topics, moves, plan) = futures::join!(
        nodes,
        session.describe_topics(),
        session.full_moves(),
        session.plan()
    );
    for (id, error) in nodes
        .iter()
        .filter_map(|(id, node)| Some((id, node["error"].as_str()?)))
    {
        eprintln!("narad: {id} has added nothing: {error}");
    }
    let report = json!({
        "version": env!("CARGO_PKG_VERSION"), "time_ms": wall_ms(), "cluster": members,
        "topics": part(topics), "moves": part(moves), "plan": part(plan), "nodes": BTreeMap::from_iter(nodes),
    });
    let report = serde_json::to_string_pretty(&report)?;
    if file == Path::new("-") {
        let mut out = crate::output::BufferedStdout::new();
        out.write_record_line(report.as_bytes())?;
        return out.flush();
    }
    crate::files::replace_atomically(file, &report, 0o600)?;
    let file = file.display().to_string();
    print_result(
        session.json,
        &json!({ "file": file }),
        format_args!(
            "{file} is written; it has names, addresses and log lines, but no record and no secret"
        ),
    )
}

/// Most rounds of `topic trim`. A further round covers the partitions that changed owner during the
/// previous one.
const TRIM_ROUNDS_MAX: usize = 3;

pub(super) async fn run_topic_trim_command(session: &CliSession, name: &str) -> CliResult {
    // Describing the topic waits until a partition that has just moved is open at its new owner.
    let epochs = async || {
        let topic = session.describe_topic(name).await?;
        CliResult::Ok(Vec::from_iter(topic.partitions.iter().map(|one| one.epoch)))
    };
    let (mut before, mut trimmed) = (epochs().await?, Vec::new());
    for _ in 0..TRIM_ROUNDS_MAX {
        let nodes = session.locate(name).await?.nodes;
        let each = nodes.into_iter().map(async |node| {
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
        trimmed.extend(join_all(each).await);
        match epochs().await {
            Ok(now) if now != before => before = now,
            _ => break,
        }
    }
    let (records, bytes) = trimmed
        .iter()
        .flatten()
        .fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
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

pub(super) fn prefix_error_with_node(id: &str, error: WireError) -> CliError {
    let error = CliError::from(error);
    CliError {
        message: format!("{id}: {}", error.message),
        ..error
    }
}
