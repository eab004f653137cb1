//! `narad report`: gathers what the nodes know into one file for a bug report.

use crate::connect::CliSession;
use crate::error::CliResult;
use crate::terminal::output::print_result;
use futures::future::join_all;
use narad_text::wall_clock::wall_ms;
use narad_wire::error::WireError;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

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
        session.moves(),
        session.plan()
    );

    for (id, node) in &nodes {
        if let Some(error) = node["error"].as_str() {
            stderr_line!("narad: {id} has added nothing: {error}");
        }
    }

    let report = json!({
        "version": env!("CARGO_PKG_VERSION"), "time_ms": wall_ms(), "cluster": members,
        "topics": part(topics), "moves": part(moves), "plan": part(plan), "nodes": BTreeMap::from_iter(nodes),
    });
    let report = serde_json::to_string_pretty(&report)?;

    if file == Path::new("-") {
        let mut out = crate::terminal::output::BufferedStdout::new();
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
