//! `narad produce`: lines or generated records into a topic.
//!
//! Invariants: every record that was read is confirmed, or the command fails and names those
//! that are not, and saves them if they came from a pipe. A batch whose answer was lost is sent
//! again (at least once), and that is reported.

mod input;
mod lines;
mod saved;
mod sending;
mod source;
mod unconfirmed;

pub(crate) use input::ProduceArgs;

use crate::LineNames;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::{Interrupt, allow_time_to_save};
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use crate::terminal::totals::ThroughputTotals;
use futures::FutureExt;
use futures::future::select;
use futures::stream::{FuturesUnordered, StreamExt};
use input::ParsedLines;
use lines::{BATCH_TARGET_BYTES, BatchLimits, InputLineBatch, InputReader, ProduceInput};
use narad_core::plural::count_with_noun;
use narad_core::record::Record;
use narad_text::units;
use narad_wire::client::RoundRobinProducer;
use narad_wire::runtime::Tokio;
use sending::{Sent, send};
use source::Source;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Most produce requests in flight: enough to share group commits, few enough that a lost
/// connection leaves few outcomes unknown.
const IN_FLIGHT: usize = 4;

/// Running totals of the produce command.
#[derive(Debug, Default)]
struct Tally {
    /// The sum of all batches.
    sent: Sent,
    /// The number of the last record that was sent.
    last: u64,
    /// The lines of the batches so far that were not confirmed, or not even sent.
    unconfirmed_lines: NumberedLines,
    empty_lines: u64,
    /// Whether a record has got `--dedup-id`.
    is_id_used: bool,
    /// Whether the user has been told that dedup ids are dropped.
    has_told_of_dropped_id: bool,
}

type NumberedLines = Vec<(u64, Vec<u8>)>;

/// Runs `narad produce`.
///
/// # Errors
/// [`CliError`] naming the first record that was not confirmed.
pub(crate) async fn run_produce_command(
    session: &CliSession,
    args: ProduceArgs,
    line_names: LineNames,
    interrupt: &mut Interrupt,
) -> CliResult {
    let extras_bytes = args.optional_record_fields()?.as_ref().cost_bytes();
    let input = match (args.count, args.size) {
        (Some(count), Some(size)) => ProduceInput::Generated {
            count,
            size: usize::try_from(size).unwrap_or(usize::MAX),
        },
        _ => ProduceInput::Read(Source::open(args.file.as_deref())?),
    };

    // Detect an unknown topic before reading any input. A description would wait for sick owners.
    let topic = interrupt
        .run_abortable_query(session.locate(&args.topic))
        .await?
        .topic;
    crate::topic::check_partition_exists(&topic, args.partition)?;

    let info = interrupt.run_abortable_query(session.info()).await?;
    let record_max_bytes = match topic.settings.max_record_bytes {
        0 => info.max_record_bytes,
        limit => limit.min(info.max_record_bytes),
    };
    let key_bytes = args.key.as_ref().map_or(0, String::len);
    let bounds = BatchLimits {
        record_max: args.line_max_bytes((record_max_bytes as usize).saturating_sub(key_bytes)),
        batch_bytes: batch_bytes(args.rate),
        key_bytes,
        extras_bytes,
    };
    // In an ordered topic, a later batch must not overtake a retried one.
    let in_flight = if topic.settings.ordered { 1 } else { IN_FLIGHT };

    let must_save = matches!(&input, ProduceInput::Read(source) if source.is_fleeting());
    if must_save {
        allow_time_to_save();
    }

    let began = Instant::now();
    let mut tally = Tally::default();
    let mut reader = InputReader::start(input, args.input_form(), bounds);
    let mut result = pump(
        session,
        &args,
        line_names,
        &mut reader,
        SendLimits { bounds, in_flight },
        interrupt,
        &mut tally,
    )
    .await;

    let mut saved_path = None;
    if must_save && let Err(error) = &mut result {
        let lines = std::mem::take(&mut tally.unconfirmed_lines);
        saved_path = saved::save_lines(lines, &reader.stop().await, args.input_form(), error);
    }

    // The totals are printed even after a failure, since its message may refer to them.
    let reported = report(session.json, &tally, began.elapsed(), saved_path.as_deref());
    result.and(reported)
}

/// How large a batch may be, and how many may be under way at once.
struct SendLimits {
    bounds: BatchLimits,
    in_flight: usize,
}

/// Reads the input and keeps several batches in flight. After a failure or a signal it reads no
/// more, and waits for those batches.
async fn pump(
    session: &CliSession,
    args: &ProduceArgs,
    line_names: LineNames,
    reader: &mut InputReader,
    limits: SendLimits,
    interrupt: &mut Interrupt,
    tally: &mut Tally,
) -> CliResult {
    let SendLimits { bounds, in_flight } = limits;
    let progress = ProgressDisplay::new(session.json);
    let began = Instant::now();
    let batches = &mut reader.batches;
    let round_robin = session.round_robin_producer(&args.topic);
    // Without the owners, a batch stays whole, as it must for a named partition.
    if args.partition.is_none() {
        interrupt
            .unless_interrupted(round_robin.look_up_owners())
            .await;
    }

    let mut requests = FuturesUnordered::new();
    let mut failure: Option<CliError> = None;
    let mut is_reading = true;
    let mut read_bytes = 0_u64;

    while is_reading || !requests.is_empty() {
        let room = match is_reading {
            true => until_room(&round_robin, requests.len(), in_flight).left_future(),
            false => futures::future::pending().right_future(),
        };
        let rate_pause = rate_limit_pause(args.rate, read_bytes, began);
        match next_event(room, rate_pause, batches, &mut requests, interrupt).await {
            Event::Read(Ok(batch)) => {
                read_bytes += batch.size_bytes(bounds.key_bytes) as u64;
                let (records, outcome) = parse(args, &batch, line_names, &progress, tally);
                if let Err(error) = outcome {
                    failure.get_or_insert(error);
                    is_reading = false;
                }

                // The records before a bad line are still sent.
                if !records.is_empty() {
                    let sending = send(session, &round_robin, args, records, interrupt.clone());
                    let request = sending.map(move |(sent, numbers)| {
                        (sent, batch.copy_lines(|number| numbers.contains(&number)))
                    });
                    requests.push(request.boxed_local());
                }
            }
            Event::Read(Err(error)) => {
                failure.get_or_insert(error);
                is_reading = false;
            }
            Event::End => is_reading = false,
            Event::Interrupted => {
                failure.get_or_insert(CliError::interrupted(
                    "what is counted above is durable",
                    "go on with the records behind it",
                ));
                is_reading = false;
            }
            Event::Sent(sent, lines) => is_reading &= settle(sent, lines, tally),
        }

        let speed = units::average_bytes_per_s(tally.sent.bytes, began.elapsed());
        progress.set_message(format!(
            "{} confirmed, {}",
            count_with_noun(
                units::format_count(tally.sent.records()),
                "record",
                "records"
            ),
            units::format_rate(speed)
        ));
    }

    if args.whole && tally.last == 0 {
        let hint = "check the file or program that gives it; nothing was stored";
        failure.get_or_insert(CliError::new("input", "the input is empty", hint));
    }
    std::mem::take(&mut tally.sent.unconfirmed).into_result(tally.last, failure)
}

/// The records of a batch up to its first bad line, and the error of that line. The lines from
/// there on count as unconfirmed.
fn parse(
    args: &ProduceArgs,
    batch: &InputLineBatch,
    line_names: LineNames,
    progress: &ProgressDisplay,
    tally: &mut Tally,
) -> (Vec<(u64, Record)>, CliResult) {
    let mut parsed = ParsedLines::default();
    let parse_outcome = args.lines_to_records(batch, line_names, &mut parsed);
    let dedup_outcome = args.apply_dedup_ids(&mut parsed.records, &mut tally.is_id_used);
    let outcome = dedup_outcome.and(parse_outcome);

    tally.empty_lines += parsed.empty_count;
    if let Some((number, _)) = parsed.records.last() {
        tally.last = *number;
    }
    if outcome.is_err() {
        let unsent_lines = batch.copy_lines(|number| number > tally.last);
        tally.unconfirmed_lines.extend(unsent_lines);
    }

    if parsed.has_dropped_id && !tally.has_told_of_dropped_id {
        tally.has_told_of_dropped_id = true;
        progress.print_notice(
            "the dedup_id of a line with an offset is dropped, so that a record that was read is \
             no repeat of itself; to keep it, pass the lines through jq -c 'del(.offset, .partition)'",
        );
    }
    (parsed.records, outcome)
}

/// Waits until another batch may be sent. All open ones may be stuck at a sick node, so as many
/// again go around it, unless they must go one at a time.
async fn until_room(round_robin: &RoundRobinProducer<Tokio>, open_count: usize, in_flight: usize) {
    if open_count < in_flight {
        return;
    }
    if in_flight == 1 || open_count >= 2 * in_flight {
        return futures::future::pending().await;
    }
    round_robin.until_detour().await;
}

/// The batch size in bytes: at most a tenth of a second at the rate limit, so that a slow rate is
/// steady.
fn batch_bytes(rate: Option<u64>) -> usize {
    match rate {
        Some(rate) if rate > 0 => usize::try_from(rate / 10)
            .unwrap_or(usize::MAX)
            .clamp(1, BATCH_TARGET_BYTES),
        _ => BATCH_TARGET_BYTES,
    }
}

/// Adds a finished batch to the totals. Returns `false` if no more input should be read.
fn settle(done: Sent, unconfirmed_lines: NumberedLines, tally: &mut Tally) -> bool {
    tally.sent.merge(done);
    tally.unconfirmed_lines.extend(unconfirmed_lines);
    tally.sent.unconfirmed.is_empty()
}

/// An event in the produce loop.
enum Event {
    /// The next batch of input lines, or the error from reading it.
    Read(CliResult<InputLineBatch>),
    /// The input is at its end.
    End,
    /// A stop signal arrived.
    Interrupted,
    /// A batch's produce request has finished, and has left these lines unconfirmed.
    Sent(Sent, NumberedLines),
}

/// Waits for the next event of the produce loop. Blocked input or a rate-limit pause never delays
/// the handling of finished requests.
async fn next_event<F: Future<Output = (Sent, NumberedLines)>>(
    room: impl Future<Output = ()>,
    rate_pause: Duration,
    batches: &mut mpsc::Receiver<CliResult<InputLineBatch>>,
    requests: &mut FuturesUnordered<F>,
    interrupt: &mut Interrupt,
) -> Event {
    let input_event = async {
        room.await;
        let next_batch = async {
            if !rate_pause.is_zero() {
                tokio::time::sleep(rate_pause).await;
            }
            batches.recv().await
        };
        match interrupt.unless_interrupted(next_batch).await {
            Some(Some(batch)) => Event::Read(batch),
            Some(None) => Event::End,
            None => Event::Interrupted,
        }
    };

    let sent = async {
        match requests.next().await {
            Some((sent, lines)) => Event::Sent(sent, lines),
            None => futures::future::pending().await,
        }
    };
    select(pin!(input_event), pin!(sent)).await.factor_first().0
}

/// How long to wait before the next batch to stay within the rate limit.
fn rate_limit_pause(rate: Option<u64>, bytes: u64, began: Instant) -> Duration {
    match rate {
        Some(rate) if rate > 0 => {
            let due = Duration::from_secs_f64(bytes as f64 / rate as f64);
            due.saturating_sub(began.elapsed())
        }
        _ => Duration::ZERO,
    }
}

/// Prints the totals: as JSON to standard output, or as a sentence to standard error.
fn report(as_json: bool, tally: &Tally, took: Duration, saved_path: Option<&Path>) -> CliResult {
    let totals = ThroughputTotals {
        records: tally.sent.records(),
        bytes: tally.sent.bytes,
        took,
    };

    if as_json {
        let mut totals = totals.to_json(&[
            ("committed", tally.sent.committed),
            ("accepted", tally.sent.accepted),
            ("duplicates", tally.sent.duplicates),
            ("sent_again", tally.sent.sent_again),
        ]);
        if let Some(path) = saved_path {
            totals["saved_in"] = path.to_string_lossy().into();
        }

        let mut out = BufferedStdout::new();
        out.write_json_line(&totals)?;
        return out.flush();
    }

    let mut text = format!(
        "{} confirmed ({})",
        count_with_noun(
            units::format_count(tally.sent.records()),
            "record",
            "records"
        ),
        totals.format_throughput()
    );
    if tally.sent.accepted > 0 {
        text.push_str(&format!(
            "; {} partition",
            count_with_noun(
                units::format_count(tally.sent.accepted),
                "of them is durable here and on its way to its",
                "of them are durable here and on their way to their"
            )
        ));
    }
    if tally.sent.duplicates > 0 {
        text.push_str(&format!(
            "; {} not stored again",
            count_with_noun(
                units::format_count(tally.sent.duplicates),
                "of them is a repeat, and was",
                "of them are repeats, and were"
            )
        ));
    }
    if tally.sent.sent_again > 0 {
        text.push_str(&format!(
            "; {} sent again after a lost answer and may be there twice",
            count_with_noun(units::format_count(tally.sent.sent_again), "was", "were")
        ));
    }
    if tally.empty_lines > 0 {
        let count = units::format_count(tally.empty_lines);
        let lines = count_with_noun(count, "empty line", "empty lines");
        text.push_str(&format!("; {lines} skipped"));
    }

    stderr_line!("narad: {text}");
    Ok(())
}
