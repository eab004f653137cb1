//! `narad replay`: a topic's records from an offset or a time, without leases.
//!
//! Invariants: offsets are printed as they are in the log; no gap is silent; a replay without
//! `--follow` ends where the logs ended when it began, and is a failure if it ends earlier.

mod arrivals;
mod bookmark;
mod follow;
mod offsets;
mod printer;

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::terminal::interrupt::{self, Interrupt};
use crate::terminal::output::bytes_as_text_or_hex;
use crate::topic::check_partition_exists;
use bookmark::Bookmark;
use clap::Args;
use futures::stream::{self, StreamExt};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::plural::count_with_noun;
use narad_core::record::Record;
use narad_text::time_parsing::parse_timestamp_or_age;
use narad_text::units;
use narad_wire::client::Replay;
use narad_wire::error::{Subcode, WireError};
use narad_wire::runtime::Tokio;
use offsets::FirstOffsets;
use printer::Printer;
use serde_json::{Map, Value};
use std::ops::RangeInclusive;

/// The ends of so many partitions are asked for at once: well within a connection's calls.
const BEGUN_AT_ONCE: usize = 64;

/// `narad replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// The topic
    pub topic: String,
    /// The partition (default: all)
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    pub partition: Option<u32>,
    /// First offset in the partition that --partition names, or in each partition, as in 0:120,1:85
    #[arg(long, value_name = "N", value_parser = FirstOffsets::parse)]
    pub from: Option<FirstOffsets>,
    /// Leave out older records: as 2026-11-29T14:30:00Z, as seconds or ms since 1970, or as an age
    /// like 15m or 2h
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp_or_age)]
    pub from_time: Option<u64>,
    /// Offset before which to stop (default: the end as it is when the replay begins)
    #[arg(long, value_name = "M", requires = "partition", value_parser = whole::<u64>(..))]
    pub to: Option<u64>,
    /// Go on with new records as they are stored, until Ctrl-C
    #[arg(long)]
    pub follow: bool,
}

/// Validates the replay's range arguments before any request is sent.
///
/// # Errors
/// [`CliError`] of wrong usage.
pub(crate) fn validate_range_args(args: &ReplayArgs) -> CliResult {
    let (message, hint) = match (&args.from, args.partition) {
        (Some(FirstOffsets::One(_)), None) => (
            "an offset in --from needs its partition",
            "add --partition P, or write --from PARTITION:OFFSET",
        ),
        (Some(FirstOffsets::Each(offsets)), Some(only)) if offsets.keys().ne([&only]) => (
            "--from names other partitions than --partition",
            "give --from only the offset, or leave --partition out",
        ),
        (_, Some(only)) if args.to.is_some() && args.to < args.named_offset(only) => {
            ("--to is before --from", "offsets count upwards")
        }
        _ => return Ok(()),
    };
    Err(CliError::usage(message, hint))
}

/// The topic as it was when the replay began.
struct ReplayedTopic<'a> {
    session: &'a CliSession,
    name: &'a str,
    id: u64,
    partition_count: u32,
    /// Reads nothing. All replays are its siblings, so that they look the owners up together.
    first: Replay<Tokio>,
}

impl<'a> ReplayedTopic<'a> {
    async fn locate(session: &'a CliSession, args: &'a ReplayArgs) -> CliResult<Self> {
        let topic = session.locate(&args.topic).await?.topic;
        if let Some(FirstOffsets::Each(offsets)) = &args.from {
            check_partition_exists(&topic, offsets.keys().copied().max())?;
        }

        Ok(Self {
            session,
            name: &args.topic,
            id: topic.id,
            partition_count: topic.partitions.len() as u32,
            first: session.replay(&args.topic, PartitionIndex(0), Offset(0), None),
        })
    }

    fn partitions(&self, args: &ReplayArgs) -> RangeInclusive<u32> {
        match args.partition {
            Some(only) => only..=only,
            None => 0..=self.partition_count.saturating_sub(1),
        }
    }

    /// Begins at the `named` offset, which must be kept, or else at the oldest record.
    fn replay(&self, args: &ReplayArgs, partition: u32, named: Option<u64>) -> Replay<Tokio> {
        let from = Offset(named.unwrap_or(0));
        let to = args.to.map(Offset);
        let replay = self.first.sibling(PartitionIndex(partition), from, to);
        let replay = replay.from_time(WallMs(args.from_time.unwrap_or(0)));
        match named {
            Some(_) => replay.exact(),
            None => replay,
        }
    }

    /// `None` if no node tells. Fails if the name is another topic's by now, whose records the
    /// latest requests may have read.
    async fn count_partitions_again(&self) -> CliResult<Option<u32>> {
        let Ok(now) = self.session.locate(self.name).await else {
            return Ok(None);
        };
        if now.topic.id != self.id {
            let name = self.name;
            return Err(CliError::new(
                "unknownTopic",
                format!("the topic {name} was deleted and created again during the replay"),
                "the output may have records of both; replay it again",
            ));
        }
        Ok(Some(now.topic.partitions.len() as u32))
    }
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
    let locating = ReplayedTopic::locate(session, &args);
    let topic = interrupt.run_abortable_query(locating).await?;

    let bookmark = Bookmark::new(&args, topic.partitions(&args));
    let mut printer = Printer::new(session.json, bookmark.clone());
    interrupt::explain_hang(move || {
        let so_far = "nobody reads the output, whose last records will be printed again";
        CliError::interrupted(so_far, bookmark.resume_hint())
    });

    let printing = async {
        match args.follow {
            true => follow::follow(&topic, &args, &mut printer).await,
            false => print_stored(&topic, &args, &mut printer).await,
        }
    };
    let result = interrupt.unless_interrupted(printing).await;
    printer.report();

    let resume_hint = printer.bookmark.resume_hint();
    match result {
        None if args.follow => {
            printer.progress.print_notice(&resume_hint);
            Ok(())
        }
        None => Err(CliError::interrupted(
            "the records counted above are printed, the ones behind them are not",
            resume_hint,
        )),
        Some(Ok(())) => {
            let checking = topic.count_partitions_again();
            interrupt.run_abortable_query(checking).await?;
            fail_if_records_skipped(printer.skipped)
        }
        Some(Err(Stop::Failed(error))) => {
            if error.transient && printer.has_printed() {
                printer.progress.print_notice(&resume_hint);
            }
            Err(error)
        }
        Some(Err(Stop::Resumable(mut error))) => {
            // A replaced topic looks like a gap, and its offsets would mislead.
            let checking = topic.count_partitions_again();
            interrupt.run_abortable_query(checking).await?;
            error.set_hint(resume_hint);
            Err(error)
        }
    }
}

/// Why a replay has ended early.
enum Stop {
    /// It has met a gap, and can go on at the printer's offsets.
    Resumable(CliError),
    Failed(CliError),
}

impl From<CliError> for Stop {
    fn from(error: CliError) -> Self {
        Self::Failed(error)
    }
}

impl From<WireError> for Stop {
    fn from(error: WireError) -> Self {
        match error.is_replay_gap() {
            true => Self::Resumable(error.into()),
            false => Self::Failed(error.into()),
        }
    }
}

/// Prints one partition after the other.
async fn print_stored(
    topic: &ReplayedTopic<'_>,
    args: &ReplayArgs,
    printer: &mut Printer,
) -> Result<(), Stop> {
    arrivals::wait(topic.session, topic.name, printer).await;
    for (partition, replay) in begin_all(topic, args, printer).await? {
        print_partition(args, partition, replay, printer).await?;
    }
    Ok(())
}

/// Fixes all ends before the first record is printed, since the output may lead back into the
/// topic. A gap is reported only after all have begun, so that one hint leads past them all.
async fn begin_all(
    topic: &ReplayedTopic<'_>,
    args: &ReplayArgs,
    printer: &mut Printer,
) -> Result<Vec<(u32, Replay<Tokio>)>, Stop> {
    let begin_one = async |partition| {
        let mut replay = topic.replay(args, partition, args.named_offset(partition));
        let oldest = replay.begin().await;
        (partition, replay, oldest)
    };
    let beginnings = stream::iter(topic.partitions(args)).map(begin_one);
    let mut beginnings = beginnings.buffered(BEGUN_AT_ONCE);

    let mut replays = Vec::new();
    let mut gap = None;
    while let Some((partition, replay, oldest)) = beginnings.next().await {
        match oldest {
            Ok(oldest) => note_deleted(args, partition, oldest, printer),
            Err(error) if !error.is_replay_gap() => return Err(error.into()),
            Err(error) if gap.is_some() => printer.progress.print_notice(&error.to_string()),
            Err(error) => gap = Some(error),
        }
        printer.bookmark.set(partition, replay.position().0);
        replays.push((partition, replay));
    }
    gap.map_or(Ok(replays), |error| Err(error.into()))
}

/// Tells a user who has named no offset that the log does not begin at 0.
fn note_deleted(args: &ReplayArgs, partition: u32, oldest: Offset, printer: &Printer) {
    if args.named_offset(partition).is_none() && oldest > Offset(0) {
        let last = oldest.0 - 1;
        let deleted = format!("partition {partition}: offsets 0 to {last} are no longer kept");
        let notice = format!("{deleted} (retention, trim or --delete-acked)");
        printer.progress.print_notice(&notice);
    }
}

async fn print_partition(
    args: &ReplayArgs,
    partition: u32,
    mut replay: Replay<Tokio>,
    printer: &mut Printer,
) -> Result<(), Stop> {
    let earlier_skipped = printer.skipped;
    loop {
        let result = replay.next().await;
        if let Ok(Some(batch)) = &result {
            printer.print(partition, batch)?;
        }
        printer.bookmark.set(partition, replay.position().0);
        printer.skipped = earlier_skipped + replay.skipped();

        let error = match result {
            Ok(Some(_)) => continue,
            Ok(None) => return Ok(()),
            Err(error) => error,
        };

        // Damage fails the command at its end, so that the rest is saved. A user who has named no
        // offset wants whatever is kept.
        let may_go_on = match error.subcode() {
            Some(Subcode::RecordsDamaged) => true,
            Some(Subcode::RecordsDeleted) => args.named_offset(partition).is_none(),
            _ => false,
        };
        match error.fault() {
            Some(fault) if may_go_on => printer.progress.print_notice(&fault.message),
            _ => return Err(error.into()),
        }
    }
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
