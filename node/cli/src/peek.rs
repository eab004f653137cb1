//! `narad peek`: the unfinished records of a topic, partition by partition.
//!
//! Invariants: nothing is leased and no delivery is counted; the plain list leaves out records
//! produced after the command started.

mod jobs;
mod table;

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::remaining::{self, RemainingRecordCounts};
use crate::replay::{fail_if_records_skipped, record_json};
use crate::terminal::output::BufferedStdout;
use crate::terminal::totals::ThroughputTotals;
use crate::topic::check_partition_exists;
use clap::Args;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::plural::count_with_noun;
use narad_core::search::{BadSearch, SearchText};
use narad_text::units;
use narad_wire::client::calls::ReplayRequest;
use narad_wire::client::{JobState, TopicView};
use std::time::Instant;

/// Most records and most bytes per read request.
const BATCH: (u64, u32) = (1_000, 1 << 20);

/// `narad peek`.
#[derive(Debug, Args)]
pub struct PeekArgs {
    /// The topic
    pub topic: String,
    /// Stop after this many records
    #[arg(long, value_name = "N", value_parser = whole::<u64>(1..))]
    pub count: Option<u64>,
    /// Only this partition
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    pub partition: Option<u32>,
    /// Show the records that consumers hold instead, with their counts, holders and times
    #[arg(long, conflicts_with = "delayed")]
    pub in_flight: bool,
    /// Show only the delayed records (retries and scheduled ones), with their counts, times and why
    /// they failed
    #[arg(long)]
    pub delayed: bool,
    /// Show only the ready records, and the blocked and spent ones, with their counts and why they
    /// failed
    #[arg(long, conflicts_with_all = ["in_flight", "delayed"])]
    pub ready: bool,
    /// Show only the jobs with this text in their value, key, headers or reason, in any letter case
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true, value_parser = parse_search)]
    pub search: Option<String>,
    /// Show the newest jobs first; of dead letters, those that died last
    #[arg(long)]
    pub newest: bool,
    /// Show the stack trace of each job's last failure too
    #[arg(long)]
    pub detail: bool,
}

fn parse_search(text: &str) -> Result<String, BadSearch> {
    SearchText::new(text).map(|_| text.into())
}

impl PeekArgs {
    const fn state(&self) -> Option<JobState> {
        match (self.ready, self.in_flight, self.delayed) {
            (true, ..) => Some(JobState::Waiting),
            (_, true, _) => Some(JobState::InFlight),
            (.., true) => Some(JobState::Delayed),
            _ => None,
        }
    }
}

/// Runs `narad peek`.
pub(super) async fn run_peek_command(session: &CliSession, args: PeekArgs) -> CliResult {
    // These options need what the owners know of each job, and not only its record.
    if args.state().is_some() || args.search.is_some() || args.newest || args.detail {
        return jobs::show_jobs(session, &args).await;
    }

    let began = Instant::now();
    let mut topic = remaining::fetch_topic_with_stats(session, &args.topic).await?;
    check_partition_exists(&topic, args.partition)?;
    topic
        .partitions
        .retain(|partition| args.partition.is_none_or(|index| index == partition.index));

    let records_max = args.count.unwrap_or(u64::MAX);
    let mut records = 0;
    let mut bytes = 0;
    let mut skipped = 0;
    let mut out = BufferedStdout::new();

    for partition in topic
        .partitions
        .iter()
        .filter(|partition| partition.known && partition.failure.is_empty())
    {
        let mut from = Offset(partition.frontier);
        let to = Offset(partition.hwm);
        while from < to && records < records_max {
            let request = ReplayRequest {
                partition: PartitionIndex(partition.index),
                from,
                from_time: WallMs(0),
                to,
                max_records: (records_max - records).min(BATCH.0) as u32,
                max_bytes: BATCH.1,
            };
            let batch = session.peek_once(&args.topic, request).await?;

            for replayed in &batch.records {
                if session.json {
                    let mut line = record_json(replayed.offset.0, &replayed.record);
                    line["partition"] = partition.index.into();
                    out.write_json_line(&line)?;
                } else {
                    out.write_record_line(&replayed.record.value)?;
                }
                records += 1;
                bytes += replayed.record.bytes() as u64;
            }

            skipped += batch.skipped;
            // A batch that does not advance ends the partition, so that the loop cannot spin.
            from = if batch.next > from { batch.next } else { to };
        }
    }
    out.flush()?;

    let remaining = RemainingRecordCounts::of_topic(&topic);
    if session.json {
        let mut totals = ThroughputTotals {
            records,
            bytes,
            took: began.elapsed(),
        }
        .to_json(&[("skipped", skipped)]);
        totals["remaining"] = serde_json::json!(remaining);
        stderr_line!("{totals}");
    } else {
        stderr_line!(
            "narad: {} shown, none taken",
            count_with_noun(units::format_count(records), "record", "records")
        );
        remaining.print_summary();
    }

    fail_if_records_skipped(skipped)?;
    none_failed(&topic, &args)
}

/// Fails if an owner cannot read a partition, which would otherwise look empty.
fn none_failed(topic: &TopicView, args: &PeekArgs) -> CliResult {
    let partitions = topic.partitions.iter();
    let mut asked =
        partitions.filter(|partition| args.partition.is_none_or(|index| index == partition.index));
    let Some(partition) = asked.find(|partition| !partition.failure.is_empty()) else {
        return Ok(());
    };
    let message = format!(
        "{}/{} is not shown: {}",
        topic.name, partition.index, partition.failure
    );
    let hint = format!("see the log of node {}", partition.owner);
    Err(CliError::new("closed", message, hint))
}
