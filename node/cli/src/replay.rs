//! `narad replay`: a partition's records from an offset, without leases.
//!
//! Invariants: offsets are printed as they are in the log; records that can no longer be read are
//! counted and reported, never silently skipped; output that ends early is a failure, and its
//! totals say how far it goes.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay, bytes_as_text_or_hex};
use crate::terminal::totals::ThroughputTotals;
use clap::Args;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::plural::count_with_noun;
use narad_core::record::Record;
use narad_text::time_parsing::parse_timestamp_or_age;
use narad_text::units;
use narad_wire::client::calls::ReplayRequest;
use narad_wire::limits::READ_MAX_BYTES;
use serde_json::{Map, Value};
use std::time::{Duration, Instant};

/// Most records per replay request.
const BATCH_RECORDS: u32 = 10_000;

/// `narad replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// The topic
    pub topic: String,
    /// The partition (default: one after the other)
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    pub partition: Option<u32>,
    /// First offset, in the partition that --partition names
    #[arg(long, value_name = "N", requires = "partition", value_parser = whole::<u64>(..))]
    pub from: Option<u64>,
    /// First record time: as 2026-11-29T14:30:00Z, as seconds or ms since 1970, or as an age like
    /// 15m or 2h
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp_or_age)]
    pub from_time: Option<u64>,
    /// Offset before which to stop (default: the end as it is when reached)
    #[arg(long, value_name = "M", requires = "partition", value_parser = whole::<u64>(..))]
    pub to: Option<u64>,
}

/// Validates the replay's range arguments before any request is sent.
///
/// # Errors
/// [`CliError`] of wrong usage.
pub(crate) fn validate_range_args(args: &ReplayArgs) -> CliResult {
    if args.to.is_some_and(|to| Some(to) < args.from) {
        return Err(CliError::usage(
            "--to is before --from",
            "offsets count upwards",
        ));
    }
    Ok(())
}

/// The progress of a replay.
struct Tally {
    printed: u64,
    bytes: u64,
    skipped: u64,
    /// Offset of the next record.
    at: u64,
}

/// Runs `narad replay`.
///
/// # Errors
/// [`CliError`] of a call or of the output; also when records could not be read.
pub(crate) async fn run_replay_command(
    session: &CliSession,
    args: ReplayArgs,
    interrupt: &mut Interrupt,
) -> CliResult {
    let began = Instant::now();
    let mut tally = Tally {
        printed: 0,
        bytes: 0,
        skipped: 0,
        at: args.from.unwrap_or(0),
    };
    let located = interrupt
        .run_abortable_query(session.locate(&args.topic))
        .await?;
    let partitions = match args.partition {
        Some(partition) => partition..=partition,
        None => {
            let partition_count = located.topic.partitions.len() as u32;
            0..=partition_count.saturating_sub(1)
        }
    };

    let result = async {
        for partition in partitions {
            tally.at = args.from.unwrap_or(0);
            pump(session, &args, partition, interrupt, &mut tally).await?;
        }
        CliResult::Ok(())
    }
    .await;

    // A next offset means something only within one partition.
    let next_offset = args.partition.map(|_| tally.at);
    report(session.json, &tally, next_offset, began.elapsed());
    result?;

    // Each request names the topic, so the later ones may have read its successor.
    let now = interrupt
        .run_abortable_query(session.locate(&args.topic))
        .await;
    if now.is_ok_and(|now| now.topic.id != located.topic.id) {
        return Err(CliError::new(
            "unknownTopic",
            format!(
                "the topic {} was deleted and created again during the replay",
                args.topic
            ),
            "the output may have records of both; replay it again",
        ));
    }
    fail_if_records_skipped(tally.skipped)
}

/// Fails if records were skipped.
pub(super) fn fail_if_records_skipped(skipped: u64) -> CliResult {
    if skipped > 0 {
        return Err(CliError::new(
            "corrupt",
            format!(
                "{} could not be read (checksum)",
                count_with_noun(units::format_count(skipped), "record", "records")
            ),
            "narad verify on the owner's data directory names the damaged frames",
        ));
    }
    Ok(())
}

/// Prints one partition's records from `tally.at` on.
async fn pump(
    session: &CliSession,
    args: &ReplayArgs,
    partition: u32,
    interrupt: &mut Interrupt,
    tally: &mut Tally,
) -> CliResult {
    let mut out = BufferedStdout::new();
    let progress = ProgressDisplay::for_streaming_output(session.json);
    let began = Instant::now();
    let to = args.to.unwrap_or(u64::MAX);
    let mut from_time = WallMs(args.from_time.unwrap_or(0));

    while tally.at < to {
        let max_bytes = u32::try_from(READ_MAX_BYTES).expect("the limit fits");
        let request = ReplayRequest {
            partition: PartitionIndex(partition),
            from: Offset(tally.at),
            from_time,
            to: Offset(to),
            max_records: BATCH_RECORDS,
            max_bytes,
        };
        let call = session.replay_once(&args.topic, request);
        let Some(batch) = interrupt.unless_interrupted(call).await else {
            out.flush()?;
            return Err(CliError::interrupted(
                "the records counted above are printed, the ones behind them are not",
                format!("go on with --from {} --partition {partition}", tally.at),
            ));
        };
        let batch = batch?;

        // The time only finds the start. Later requests go on by offset.
        from_time = WallMs(0);
        if tally.at < batch.start.0 {
            let gap_start = tally.at;
            let gap_end = batch.start.0.min(to);
            progress.print_notice(&format!(
                "offsets {gap_start} to {} are no longer kept (retention, trim or --delete-acked)",
                gap_end - 1
            ));
        }

        for replayed in &batch.records {
            if session.json {
                let mut line = record_json(replayed.offset.0, &replayed.record);
                if args.partition.is_none() {
                    line["partition"] = partition.into();
                }
                out.write_json_line(&line)?;
            } else {
                out.write_record_line(&replayed.record.value)?;
            }
            tally.bytes += replayed.record.bytes() as u64;
        }

        tally.printed += batch.records.len() as u64;
        tally.skipped += batch.skipped;
        let is_stalled = batch.next.0 <= tally.at;
        tally.at = batch.next.0.max(tally.at);
        progress.set_message_if_terminal(format!(
            "{} printed, {}",
            count_with_noun(units::format_count(tally.printed), "record", "records"),
            units::format_rate(units::average_bytes_per_s(tally.bytes, began.elapsed()))
        ));

        if is_stalled || batch.is_done(Offset(to)) {
            break;
        }
    }
    out.flush()
}

/// Prints the totals to standard error, apart from the records.
fn report(as_json: bool, tally: &Tally, next: Option<u64>, took: Duration) {
    let totals = ThroughputTotals {
        records: tally.printed,
        bytes: tally.bytes,
        took,
    };
    if as_json {
        let mut own = vec![("skipped", tally.skipped)];
        own.extend(next.map(|next| ("next_offset", next)));
        stderr_line!("{}", totals.to_json(&own));
        return;
    }
    stderr_line!(
        "narad: {} printed ({}){}",
        count_with_noun(units::format_count(tally.printed), "record", "records"),
        totals.format_throughput(),
        next.map(|next| format!("; the next offset is {next}"))
            .unwrap_or_default()
    );
}

/// A record as a JSON line.
pub(super) fn record_json(offset: u64, record: &Record) -> Value {
    let mut line = Map::new();
    line.insert("offset".into(), offset.into());
    insert_json_key_and_value(&mut line, record.key.as_deref(), &record.value);
    line.insert("time_ms".into(), record.time.0.into());
    if let Some(headers) = narad_text::json::extras::record_headers_as_json(record.extras.as_ref())
    {
        line.insert("headers".into(), serde_json::json!(headers));
    }
    line.extend(record.extras.at().map(|at| ("at_ms".into(), at.0.into())));
    let id = record.extras.dedup_id().map(String::from_utf8_lossy);
    line.extend(id.map(|id| ("dedup_id".into(), id.into())));
    Value::Object(line)
}

/// Key and value as text, or as `key_hex` / `value_hex` when they are not UTF-8.
pub(crate) fn insert_json_key_and_value(
    line: &mut Map<String, Value>,
    key: Option<&[u8]>,
    value: &[u8],
) {
    if let Some(key) = key {
        let (suffix, text) = bytes_as_text_or_hex(key);
        line.insert(format!("key{suffix}"), text.into());
    }
    let (suffix, text) = bytes_as_text_or_hex(value);
    line.insert(format!("value{suffix}"), text.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_lines_carry_bytes_that_are_no_text() {
        let line = record_json(7, &Record::new([0xfe]).key("k"));
        assert_eq!(line["offset"], 7);
        assert_eq!(line["key"], "k");
        assert_eq!(line["value_hex"], "fe");
        assert!(record_json(0, &Record::new("v")).get("key").is_none());
    }
}
