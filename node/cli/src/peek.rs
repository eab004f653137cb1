//! `narad peek`: the unfinished records of a topic, partition by partition.
//!
//! Invariants: nothing is leased and no delivery is counted; records produced after the command
//! started are not shown.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::remaining::{self, RemainingRecordCounts};
use crate::replay::{fail_if_records_skipped, record_json};
use crate::terminal::output::{BufferedStdout, escape_bytes, render_rows};
use crate::terminal::totals::ThroughputTotals;
use crate::topic::check_partition_exists;
use crate::topic::queues::{lease_holder_table_cells, unreached_node_messages};
use clap::Args;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::plural::count_with_noun;
use narad_core::record::header;
use narad_text::units;
use narad_wire::client::calls::ReplayRequest;
use narad_wire::client::{FullJobView, FullRecord, JobState, JobsQuery, TopicView};
use std::collections::BTreeSet;
use std::time::Instant;

/// Most records and most bytes per read request.
const BATCH: (u64, u32) = (1_000, 1 << 20);

/// Characters of a value that a table shows.
const VALUE_CHARS: usize = 30;
/// Characters of a reason that a table shows, in a few lines.
const REASON_CHARS: usize = 160;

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
}

/// Runs `narad peek`.
pub(super) async fn run_peek_command(session: &CliSession, args: PeekArgs) -> CliResult {
    match (args.ready, args.in_flight, args.delayed) {
        (true, ..) => return jobs(session, &args, JobState::Waiting).await,
        (_, true, _) => return jobs(session, &args, JobState::InFlight).await,
        (.., true) => return jobs(session, &args, JobState::Delayed).await,
        _ => {}
    }

    let began = Instant::now();
    let mut topic = remaining::fetch_topic_with_stats(session, &args.topic).await?;
    check_partition_exists(&topic, args.partition)?;
    topic
        .partitions
        .retain(|partition| args.partition.is_none_or(|index| index == partition.index));

    let most = args.count.unwrap_or(u64::MAX);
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
        while from < to && records < most {
            let ask = ReplayRequest {
                partition: PartitionIndex(partition.index),
                from,
                from_time: WallMs(0),
                to,
                max_records: (most - records).min(BATCH.0) as u32,
                max_bytes: BATCH.1,
            };
            let batch = session.peek_once_full(&args.topic, ask).await?;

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

/// Shows the records of one state, with what their owners know of them.
async fn jobs(session: &CliSession, args: &PeekArgs, state: JobState) -> CliResult {
    let mut next = Some((args.partition.unwrap_or(0), 0));
    let mut records = 0;
    let most = args.count.unwrap_or(u64::MAX);
    let mut out = BufferedStdout::new();
    let mut left_out = BTreeSet::new();

    while let Some((partition, offset)) = next.filter(|_| records < most) {
        let query = JobsQuery {
            state,
            partition,
            offset,
            one_partition: args.partition.is_some(),
            max_records: (most - records).min(BATCH.0) as u32,
        };
        let page = session.full_jobs(&args.topic, query).await?;

        if session.json {
            page.jobs
                .iter()
                .try_for_each(|job| out.write_json_line(&job_json(job)))?;
        } else if !page.jobs.is_empty() {
            out.write_line(jobs_table(&page.jobs, state))?;
        }

        left_out.extend(unreached_node_messages(&page.unreached));
        next = page.next;
        records += page.jobs.len() as u64;
    }
    out.flush()?;

    if session.json {
        stderr_line!(
            "{}",
            serde_json::json!({ "records": records, "left_out": left_out })
        );
    } else {
        stderr_line!(
            "narad: {} shown, none taken; --json has their keys and headers",
            count_with_noun(units::format_count(records), "record", "records")
        );
        left_out
            .iter()
            .for_each(|line| stderr_line!("narad: {line}"));
    }

    match left_out.is_empty() {
        true => Ok(()),
        false => none_failed(&session.describe_topic(&args.topic).await?, args),
    }
}

fn job_json(job: &FullJobView<FullRecord>) -> serde_json::Value {
    let mut line = record_json(job.offset, &job.record);
    line["partition"] = job.partition.into();
    line["deliveries"] = job.deliveries.into();
    line["held_ms"] = job.held_ms.into();
    line["due_in_ms"] = job.due_in_ms.into();
    line["holder"] =
        serde_json::json!({ "name": job.consumer, "user": job.user, "address": job.address });
    if let Some(reason) = &job.reason {
        line["reason"] = reason.as_str().into();
    } else if job.reason_lost {
        line["reason_kept"] = false.into();
    }
    line
}

/// The first characters of what a user wrote, escaped for a table.
fn excerpt(bytes: &[u8], most_chars: usize) -> String {
    let text = escape_bytes(&bytes[..bytes.len().min(4 * most_chars + 4)]).replace('\t', " ");
    let mut chars = text.chars();
    let shown = String::from_iter(chars.by_ref().take(most_chars));
    shown + chars.next().map_or("", |_| "…")
}

fn jobs_table(jobs: &[FullJobView<FullRecord>], state: JobState) -> String {
    let own: &[_] = match state {
        JobState::Waiting => &[],
        JobState::InFlight => &[">held", ">ends in", "consumer", "user", "address"],
        JobState::Delayed => &[">due in"],
    };
    let heads = [
        &[">partition", ">offset", ">deliveries"],
        own,
        &["value", "reason?"],
    ]
    .concat();

    let rows = jobs.iter().map(|job| {
        let mut row = vec![
            job.partition.to_string(),
            job.offset.to_string(),
            job.deliveries.to_string(),
        ];
        match state {
            JobState::Waiting => {}
            JobState::InFlight => {
                row.extend([job.held_ms, job.due_in_ms].map(units::format_millis));
                row.extend(lease_holder_table_cells([
                    &job.consumer,
                    &job.user,
                    &job.address,
                ]));
            }
            JobState::Delayed => row.push(units::format_millis(job.due_in_ms)),
        }

        row.push(excerpt(&job.record.value, VALUE_CHARS));
        row.push(match &job.reason {
            Some(reason) => excerpt(reason.as_bytes(), REASON_CHARS),
            None if job.reason_lost => "(not kept)".into(),
            None => {
                let reason = job.record.extras.as_ref().header(header::REASON);
                excerpt(reason.unwrap_or_default(), REASON_CHARS)
            }
        });
        row
    });
    render_rows(&heads, &Vec::from_iter(rows))
}
