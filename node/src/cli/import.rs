//! `narad import`: the topics and records of a Go Narad.
//!
//! A position is saved only after the records before it are durable here. An interrupted import repeats at most one step.

mod source;

use super::connect::Session;
use super::error::{CliError, CliResult};
use super::output::{Out, Progress};
use futures::{StreamExt, TryStreamExt};
use narad_core::ids::{PartitionIndex, TopicName};
use narad_wire::client::{ProducerOptions, Record};
use narad_wire::error::ErrorCode;
use narad_wire::view::{TopicSettingsView, TopicView};
use serde::{Deserialize, Serialize};
use source::{CALLS_AT_ONCE, Partition, Source, Topic};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Records between two saved positions. They are in memory together.
const STEP_RECORDS: u64 = 128;

/// `narad import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    /// The Go Narad's HTTP address
    #[arg(long, value_name = "URL")]
    from: String,
    /// The user there; the password comes from NARAD_FROM_PASSWORD
    #[arg(long, value_name = "NAME")]
    from_user: Option<String>,
    /// Where the positions are saved
    #[arg(long, value_name = "FILE", default_value = "narad-import.json", value_parser = crate::typed::path_parser())]
    state: PathBuf,
    /// Only create the topics
    #[arg(long)]
    no_records: bool,
    /// Only these topics
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct State {
    from: String,
    /// By `TOPIC@INCARNATION/PARTITION`, so that a topic which was made anew here is filled anew.
    next: BTreeMap<String, u64>,
}

struct Import<'a> {
    session: &'a Session,
    args: &'a ImportArgs,
    source: Source,
    state: State,
    progress: Progress,
    copied: u64,
    gone: u64,
}

fn load(path: &Path, from: &str) -> CliResult<State> {
    let wrong = |why: String| {
        CliError::new(
            "file",
            format!("{}: {why}", path.display()),
            "correct it, or name another --state",
        )
    };
    let state: State = match std::fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|why| wrong(why.to_string()))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => State {
            from: from.into(),
            next: BTreeMap::new(),
        },
        Err(error) => return Err(CliError::file(path, &error)),
    };
    if state.from != from {
        return Err(wrong(format!(
            "it belongs to an import from {:?}",
            state.from
        )));
    }
    Ok(state)
}

pub(super) async fn run(session: &Session, args: ImportArgs) -> CliResult {
    let source = Source::new(
        &args.from,
        args.from_user.as_deref(),
        session.options().deadline,
    )?;
    let state = load(&args.state, &source.url)?;
    let names = if args.topics.is_empty() {
        source.names().await?
    } else {
        args.topics.clone()
    };
    let names: Result<Vec<_>, _> = names
        .iter()
        .map(|name| crate::lookup::topic_name(name))
        .collect();
    let names = names.map_err(|fault| fault.hint("name the other topics on the command line"))?;
    let mut import = Import {
        session,
        args: &args,
        source,
        state,
        progress: Progress::new(session.json),
        copied: 0,
        gone: 0,
    };
    import.save()?;
    let mut attach = Vec::new();
    for name in &names {
        let topic = import.source.topic(name).await?;
        let here = import.create(&topic).await?;
        for partition in topic.partition_stats.iter().filter(|_| !args.no_records) {
            import.copy(&here, partition).await?;
        }
        // Attached now, a child would get its parent's records on top of its own.
        if let Ok(parent) = TopicName::parse(&topic.parent)
            && !here.attached
        {
            let delay = match topic.fanout_delay_ms {
                0 => String::new(),
                ms => format!(" --delay {ms}ms"),
            };
            attach.push(format!("narad topic attach {name} --to {parent}{delay}"));
        }
    }
    let (topics, copied, gone) = (names.len(), import.copied, import.gone);
    drop(import);
    let mut out = Out::new();
    if session.json {
        out.json(&serde_json::json!({ "topics": topics, "records": copied, "gone": gone, "attach": attach }))?;
    } else {
        out.line(format_args!("{copied} records of {topics} topics are imported; {gone} had aged out or were unreadable there"))?;
        for command in attach {
            out.line(format_args!("after the last import: {command}"))?;
        }
    }
    out.flush()
}

impl Import<'_> {
    fn save(&self) -> CliResult {
        super::files::replace(
            &self.args.state,
            &serde_json::to_string_pretty(&self.state)?,
            0o644,
        )
    }

    async fn create(&self, topic: &Topic) -> CliResult<TopicView> {
        let here = match self.session.describe_topic(&topic.name).await {
            Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => {
                let settings = TopicSettingsView {
                    visibility_ms: topic.visibility_timeout_ms,
                    retention_ms: topic.retention_ms,
                    max_leases: topic.max_in_flight_per_partition,
                    max_acked_ahead: topic.max_acked_ahead_per_partition,
                    ..TopicSettingsView::default()
                };
                self.session
                    .create_topic(&topic.name, topic.partitions, None, &settings)
                    .await?
            }
            described => described?,
        };
        if here.partitions.len() < topic.partitions as usize {
            return Err(CliError::new(
                "refused",
                format!("{} has fewer partitions here", here.name),
                format!(
                    "narad topic alter {} --partitions {}",
                    here.name, topic.partitions
                ),
            ));
        }
        Ok(here)
    }

    async fn copy(&mut self, here: &TopicView, partition: &Partition) -> CliResult {
        let (name, index, end) = (&here.name, partition.index, partition.high_watermark);
        let key = format!("{name}@{}/{index}", here.id);
        let mut next = self
            .state
            .next
            .get(&key)
            .copied()
            .unwrap_or(partition.oldest_offset);
        if next > end {
            return Err(self.source.failed(format!(
                "{name}/{index} ends at {end}, before the saved position {next}"
            )));
        }
        self.gone += partition.oldest_offset.saturating_sub(next);
        next = next.max(partition.oldest_offset);
        let producer = self.session.producer(name, ProducerOptions::default());
        while next < end {
            let step = next..end.min(next.saturating_add(STEP_RECORDS));
            next = step.end;
            let records: Vec<Option<Record>> = futures::stream::iter(step)
                .map(|offset| self.source.record(name, index, offset))
                .buffered(CALLS_AT_ONCE)
                .try_collect()
                .await?;
            let mut receipts = Vec::new();
            for record in records {
                let Some(mut record) = record else {
                    self.gone += 1;
                    continue;
                };
                record = super::input::within_retention(record, here);
                receipts.push(producer.send(record, Some(PartitionIndex(index))).await?);
            }
            producer.flush().await;
            for receipt in receipts {
                receipt.await?;
                self.copied += 1;
            }
            self.state.next.insert(key.clone(), next);
            self.save()?;
            self.progress.say(format!(
                "{name}/{index}: {next} of {end}; {} records in all",
                self.copied
            ));
        }
        Ok(())
    }
}
