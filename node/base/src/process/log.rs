//! The log goes to standard error, and its latest lines are kept for bug reports.

use narad_core::meta::MetaState;
use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

/// How many recent log lines are kept in memory, and how many bytes of each: 1 MiB at most.
const LINES: usize = 1_000;
const LINE_BYTES: usize = 1 << 10;

static LATEST: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// The default log filter: the Raft library logs only errors, except those of its own clean
/// shutdown.
const QUIET: &str = "audit=info,openraft=error,openraft::raft::raft_inner=off";

/// Starts the log, at the levels in `NARAD_LOG`.
pub fn start(metadata: watch::Receiver<Arc<MetaState>>) {
    use tracing_subscriber::EnvFilter;
    // Raft's library logs every step of an election and every message that a dead peer misses. To
    // see those, name `openraft` in `NARAD_LOG`.
    let asked = std::env::var("NARAD_LOG").unwrap_or_default();
    let asked = if asked.trim().is_empty() {
        "info"
    } else {
        asked.trim()
    };
    let filter = EnvFilter::try_new(format!("{QUIET},{}", with_crate_targets(asked)))
        .unwrap_or_else(|_| EnvFilter::new(format!("{QUIET},info")));
    let writer = StderrLogWriter { metadata };
    // This fails only if a tracing subscriber is installed already, and that one should stay.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || writer.clone())
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        .try_init();
}

/// The module paths that filters and log lines have, each with the path in its crate. The first
/// match counts.
const TARGETS: [(&str, &str); 10] = [
    ("narad::serve::shard", "narad_api::executor"),
    ("narad::serve", "narad_program::serve"),
    ("narad::cli", "narad_program::cli"),
    ("narad::salvage", "narad_program::salvage"),
    ("narad::consumers", "narad_shard::consumers"),
    ("narad::shard", "narad_shard"),
    ("narad::control", "narad_control"),
    ("narad::mover", "narad_mover"),
    ("narad::", "narad_api::"),
    ("narad::", "narad_base::"),
];

/// Repeats each directive such as `narad::shard=debug` for the crates that hold its modules.
fn with_crate_targets(filter: &str) -> String {
    let mut directives = vec![filter.to_owned()];
    for directive in filter.split(',').map(str::trim) {
        let (target, rest) =
            directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
        for (public, own) in TARGETS {
            if let Some(below) = target.strip_prefix(public) {
                directives.push(format!("{own}{below}{rest}"));
            } else if target.starts_with("narad:") && public.starts_with(target) {
                directives.push(format!("{own}{rest}"));
            }
        }
    }
    directives.join(",")
}

/// Names a line's module by its path in [`TARGETS`]. The target is the first word that begins with
/// the program's name.
fn with_public_target(line: Cow<'_, str>) -> Cow<'_, str> {
    let (before, target) = line.split_at(
        line.find("narad")
            .filter(|at| !line[..*at].contains(": "))
            .unwrap_or(0),
    );
    let renamed = TARGETS
        .iter()
        .find_map(|(public, own)| Some(format!("{before}{public}{}", target.strip_prefix(own)?)));
    renamed.map_or(line, Cow::Owned)
}

/// The log writer. It expects one line per write, and appends the topic's name to lines that
/// contain a topic id.
#[derive(Clone)]
struct StderrLogWriter {
    metadata: watch::Receiver<Arc<MetaState>>,
}

impl Write for StderrLogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = with_public_target(String::from_utf8_lossy(bytes));
        // Append no topic name to an audit log line, which must end with its JSON.
        let topic = crate::names::topic_in_log_line(&text).filter(|_| !text.ends_with("}\n"));
        let line_with_topic = topic.and_then(|id| {
            let state = self.metadata.borrow().clone();
            Some(format!(
                "{} topic={}\n",
                text.trim_end(),
                state.topics.get(&id)?.name
            ))
        });
        let line = line_with_topic
            .as_ref()
            .map_or(text.as_bytes(), String::as_bytes);

        let shortened_line = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES)])
            .trim_end()
            .to_owned();
        let mut latest = LATEST.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.len() == LINES {
            latest.pop_front();
        }
        latest.push_back(shortened_line);
        drop(latest);

        io::stderr().write_all(line).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn recent_lines() -> VecDeque<String> {
    LATEST
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_reach_the_crates() {
        for (asked, added) in [
            ("info,narad_raft=debug,narad=warn", ""),
            (
                "narad::shard::open=debug",
                ",narad_shard::open=debug,narad_api::shard::open=debug,narad_base::shard::open=debug",
            ),
            (
                "narad::mov=off",
                ",narad_mover=off,narad_api::mov=off,narad_base::mov=off",
            ),
        ] {
            assert_eq!(with_crate_targets(asked), format!("{asked}{added}"));
        }
    }

    #[test]
    fn only_the_target_of_a_line_is_renamed() {
        for (written, shown) in [
            (
                "12:00 INFO narad_shard::open: narad_shard",
                "12:00 INFO narad::shard::open: narad_shard",
            ),
            (
                "12:00 INFO narad_api::http::server: x",
                "12:00 INFO narad::http::server: x",
            ),
            (
                "12:00 INFO narad_program::serve: x",
                "12:00 INFO narad::serve: x",
            ),
            (
                "12:00 INFO audit: narad_shard",
                "12:00 INFO audit: narad_shard",
            ),
        ] {
            assert_eq!(with_public_target(written.into()), shown);
        }
    }
}
