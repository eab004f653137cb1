//! The log goes to standard error, and its latest lines are kept for bug reports.

use super::journal;
use super::log_topics::TopicNames;
use crate::names;
use narad_core::meta::MetaState;
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// How many recent log lines are kept in memory, and how many bytes of each: 1 MiB at most.
const LINES: usize = 1_000;
const LINE_BYTES: usize = 1 << 10;

static LATEST: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// The default log filter: the Raft library logs only errors, except those of its own clean
/// shutdown.
const QUIET: &str = "audit=info,openraft=error,openraft::raft::raft_inner=off";

pub(crate) const FORMAT_VARIABLE: &str = "NARAD_LOG_FORMAT";
pub(crate) const LEVELS_VARIABLE: &str = "NARAD_LOG";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    /// One JSON object for each line.
    Json,
}

impl LogFormat {
    /// The format that the environment asks for, or the value that names none.
    pub(crate) fn from_env() -> Result<Self, String> {
        let value = std::env::var_os(FORMAT_VARIABLE).unwrap_or_default();

        match value.to_string_lossy().trim() {
            "" | "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            other => Err(other.into()),
        }
    }
}

/// Starts the log, at the levels in `NARAD_LOG`.
pub fn start(metadata: watch::Receiver<Arc<MetaState>>) {
    use tracing_subscriber::EnvFilter;
    // Raft's library logs every step of an election and every message that a dead peer misses. To
    // see those, name `openraft` in `NARAD_LOG`.
    let asked = std::env::var(LEVELS_VARIABLE).unwrap_or_default();
    let asked = if asked.trim().is_empty() {
        "info"
    } else {
        asked.trim()
    };
    let filter = EnvFilter::try_new(format!("{QUIET},{}", with_crate_targets(asked)))
        .unwrap_or_else(|_| EnvFilter::new(format!("{QUIET},info")));

    // The check of the settings reports a wrong format.
    let format = LogFormat::from_env().unwrap_or(LogFormat::Text);
    let topics = TopicNames::new(metadata);
    let writer = StderrLogWriter {
        topics: topics.clone(),
        format,
        level: Level::INFO,
    };
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer);

    // This fails only if a tracing subscriber is installed already, and that one should stay.
    let _ = match format {
        LogFormat::Text => builder
            .with_ansi(io::stderr().is_terminal())
            .fmt_fields(topics)
            .try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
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

/// The log writer. It expects one line per write.
#[derive(Clone)]
struct StderrLogWriter {
    topics: TopicNames,
    format: LogFormat,
    level: Level,
}

impl MakeWriter<'_> for StderrLogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self {
            level: *event.level(),
            ..self.clone()
        }
    }
}

impl StderrLogWriter {
    /// Edits the parsed line, since changes to its text could corrupt it. An event's own fields
    /// stay nested, because some are called `target` too.
    fn edit_json(&self, bytes: &[u8]) -> Option<String> {
        let mut line: Map<String, Value> = serde_json::from_slice(bytes).ok()?;
        let target = with_public_target(line.get("target")?.as_str()?.into()).into_owned();
        let fields = line.get_mut("fields")?.as_object_mut()?;

        let message = fields.remove("message").unwrap_or_default();
        let mut values = fields.values().filter_map(Value::as_str);
        let topic = values.find_map(names::topic_in_log_field);
        if let Some(name) = topic.and_then(|id| self.topics.name_of(id)) {
            fields.insert("topic".into(), name.into());
        }

        line.insert("message".into(), message);
        line.insert("target".into(), target.into());
        Some(format!("{}\n", Value::Object(line)))
    }
}

impl Write for StderrLogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = match self.format {
            LogFormat::Text => with_public_target(String::from_utf8_lossy(bytes)).into_owned(),
            LogFormat::Json => self
                .edit_json(bytes)
                .unwrap_or_else(|| String::from_utf8_lossy(bytes).into_owned()),
        };

        let shortened_line = line[..line.floor_char_boundary(LINE_BYTES)].trim_end();
        let mut latest = LATEST.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.len() == LINES {
            latest.pop_front();
        }
        latest.push_back(shortened_line.to_owned());
        drop(latest);

        // The log may be a file on a failing disk, or a pipe without a reader. The library would
        // report the error to standard error too, and that panics, which ends the node.
        let _ = journal::write_to_stderr(self.level, &line);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Says why the node ends, in a form that the reader of its log understands.
pub fn write_last_words(error: &dyn std::fmt::Display) {
    if LogFormat::from_env() == Ok(LogFormat::Json) && tracing::enabled!(Level::ERROR) {
        tracing::error!("{error}");
    } else {
        // Nobody could be told of a failure.
        let _ = journal::write_to_stderr(Level::ERROR, &format!("narad: {error}\n"));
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
