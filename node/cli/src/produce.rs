//! `narad produce`: lines or generated records into a topic.
//!
//! Invariants: every record that was read is confirmed, or the command fails and names those
//! that are not. A batch whose answer was lost is sent again (at least once), and that is reported.

mod input;
mod lines;
mod unconfirmed;

pub(crate) use input::ProduceArgs;

use crate::LineNames;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use crate::terminal::totals::ThroughputTotals;
use futures::FutureExt;
use futures::future::select;
use futures::stream::{FuturesUnordered, StreamExt};
use lines::{BATCH_TARGET_BYTES, BatchLimits, InputLineBatch, ProduceInput};
use narad_core::backoff::Doubling;
use narad_core::ids::PartitionIndex;
use narad_core::plural::count_with_noun;
use narad_core::record::Record;
use narad_text::units;
use narad_wire::client::{Produced, RoundRobinProducer, Stored};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::runtime::Tokio;
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use unconfirmed::{FailedRecord, UnconfirmedRecords};

/// Most produce requests in flight: enough to share group commits, few enough that a lost
/// connection leaves few outcomes unknown.
const IN_FLIGHT: usize = 4;
/// How long a batch is retried after transient errors, unless `--timeout` is given.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
/// Extra wait for the last call after the retry deadline. Aborting the call would leave its outcome
/// unknown.
const LAST_ANSWER: Duration = Duration::from_millis(500);
/// After retrying for this long, the command prints the error and keeps retrying.
const TELL_AFTER: Duration = Duration::from_secs(10);
/// The pauses before a batch is sent again.
const BACKOFF: Doubling = Doubling::from_ms(50, 1_000);

/// Running totals of the produce command.
#[derive(Debug, Default)]
struct Tally {
    records: u64,
    bytes: u64,
    committed: u64,
    accepted: u64,
    duplicates: u64,
    sent_again: u64,
    unconfirmed: UnconfirmedRecords,
    /// The number of the last record that was sent.
    last: u64,
}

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
    let source = match (&args.file, args.count, args.size) {
        (Some(path), _, _) => ProduceInput::open_file(path)?,
        (None, Some(count), Some(size)) => ProduceInput::Generated {
            count,
            size: usize::try_from(size).unwrap_or(usize::MAX),
        },
        _ => ProduceInput::Stdin,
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
    let in_flight = if topic.all_settings.ordered {
        1
    } else {
        IN_FLIGHT
    };

    let began = Instant::now();
    let mut tally = Tally::default();
    let result = pump(
        session,
        &args,
        line_names,
        source,
        SendLimits { bounds, in_flight },
        interrupt,
        &mut tally,
    )
    .await;
    // The totals are printed even after a failure, since its message may refer to them.
    report(session.json, &tally, began.elapsed())?;
    result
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
    source: ProduceInput,
    limits: SendLimits,
    interrupt: &mut Interrupt,
    tally: &mut Tally,
) -> CliResult {
    let SendLimits { bounds, in_flight } = limits;
    let progress = ProgressDisplay::new(session.json);
    let began = Instant::now();
    let mut batches = source.spawn_reader_thread(bounds);
    let round_robin = session.round_robin_producer(&args.topic);
    let mut requests = FuturesUnordered::new();
    let mut failure: Option<CliError> = None;
    let mut is_reading = true;
    let mut read_bytes = 0_u64;
    let mut is_id_used = false;

    while is_reading || !requests.is_empty() {
        let room = match is_reading {
            true => until_room(&round_robin, requests.len(), in_flight).left_future(),
            false => futures::future::pending().right_future(),
        };
        let rate_pause = rate_limit_pause(args.rate, read_bytes, began);
        match next_event(room, rate_pause, &mut batches, &mut requests, interrupt).await {
            Event::Read(Ok(batch)) => {
                read_bytes += batch.size_bytes(bounds.key_bytes) as u64;
                let first_line = batch.values.first().filter(|_| batch.first == 1);
                if let Some(warning) = first_line.and_then(|line| args.first_line_warning(line)) {
                    progress.print_notice(&warning);
                }

                let mut records = Vec::with_capacity(batch.values.len());
                let parse_outcome = args.lines_to_records(batch, line_names, &mut records);
                let dedup_outcome = args.apply_dedup_ids(&mut records, &mut is_id_used);
                if let Err(error) = dedup_outcome.and(parse_outcome) {
                    failure.get_or_insert(error);
                    is_reading = false;
                }

                // The records before a bad line are still sent.
                if let Some((last_number, _)) = records.last() {
                    tally.last = *last_number;
                    let sent = send(session, &round_robin, args, records, interrupt.clone());
                    requests.push(sent.boxed_local());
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
            Event::Sent(sent) => is_reading &= settle(sent, tally),
        }

        let speed = units::average_bytes_per_s(tally.bytes, began.elapsed());
        progress.set_message(format!(
            "{} confirmed, {}",
            count_with_noun(units::format_count(tally.records), "record", "records"),
            units::format_rate(speed)
        ));
    }

    std::mem::take(&mut tally.unconfirmed).into_result(tally.last, failure)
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
fn settle(done: Sent, tally: &mut Tally) -> bool {
    tally.records += done.committed + done.accepted;
    tally.committed += done.committed;
    tally.accepted += done.accepted;
    tally.duplicates += done.duplicates;
    tally.bytes += done.bytes;
    tally.sent_again += done.sent_again;
    tally.unconfirmed.merge(done.unconfirmed);
    tally.unconfirmed.is_empty()
}

/// An event in the produce loop.
enum Event {
    /// The next batch of input lines, or the error from reading it.
    Read(CliResult<InputLineBatch>),
    /// The input is at its end.
    End,
    /// A stop signal arrived.
    Interrupted,
    /// A batch's produce request has finished.
    Sent(Sent),
}

/// Waits for the next event of the produce loop. Blocked input or a rate-limit pause never delays
/// the handling of finished requests.
async fn next_event<F: Future<Output = Sent>>(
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
            Some(sent) => Event::Sent(sent),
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

/// The outcome of producing one batch.
#[derive(Default)]
struct Sent {
    committed: u64,
    accepted: u64,
    duplicates: u64,
    bytes: u64,
    sent_again: u64,
    unconfirmed: UnconfirmedRecords,
}

/// Produces a batch of numbered records, and sends those with transient errors again until the time
/// is up.
async fn send(
    session: &CliSession,
    round_robin: &RoundRobinProducer<Tokio>,
    args: &ProduceArgs,
    mut records: Vec<(u64, Record)>,
    mut interrupt: Interrupt,
) -> Sent {
    let mut sent = Sent::default();
    let began = Instant::now();
    let patience = session.timeout.unwrap_or(GIVE_UP_AFTER);
    let mut failures = 0;
    let mut has_reported_retry = false;
    let mut previous_error = None;
    let mut maybe_stored = BTreeSet::new();
    let deadline = began + patience + LAST_ANSWER;
    let round_robin = round_robin.with_deadline(deadline);

    loop {
        let call = attempt(&round_robin, args, &mut records, previous_error.is_none());
        // The call ends by itself, but a lookup of the owners before it does not know the deadline.
        let call = tokio::time::timeout_at((deadline + LAST_ANSWER).into(), call);
        let Some(response) = interrupt.run_with_grace_period(call).await else {
            break;
        };

        let errors = match response.unwrap_or(Err(WireError::timeout(patience))) {
            Ok(results) => take_results(&mut records, results, &mut sent),
            Err(WireError::Timeout { .. }) if began.elapsed() >= patience => {
                vec![unanswered(patience, previous_error); records.len()]
            }
            Err(error) => vec![error; records.len()],
        };
        if errors.is_empty() {
            return sent;
        }

        // The refusal of a later attempt says nothing about one whose answer was lost.
        for ((number, _), error) in records.iter().zip(&errors) {
            if error.outcome_unknown() {
                maybe_stored.insert(*number);
            }
        }

        let error = errors[0].clone();
        failures += 1;
        let wait = retry_wait(BACKOFF.wait(failures), &error);
        if !errors.iter().all(WireError::is_transient) || began.elapsed() + wait >= patience {
            for ((number, _), error) in records.into_iter().zip(errors) {
                sent.unconfirmed.failed.push(FailedRecord {
                    number,
                    error,
                    may_be_stored: maybe_stored.contains(&number),
                });
            }
            return sent;
        }

        if began.elapsed() >= TELL_AFTER && !session.json && !has_reported_retry {
            has_reported_retry = true;
            stderr_line!("narad: record {} is sent again: {error}", records[0].0);
        }
        if interrupt.interruptible_sleep(wait).await {
            break;
        }

        // That attempt may have been stored, and only a dedup id keeps a record from being
        // stored twice.
        if error.outcome_unknown() {
            let without_ids = records
                .iter()
                .filter(|(_, record)| record.extras.dedup_id().is_none());
            sent.sent_again += without_ids.count() as u64;
        }
        previous_error = Some(error);
    }
    // Only a signal breaks the loop.
    sent.unconfirmed.in_doubt_from = Some(records[0].0);
    sent
}

/// After `busy`, follows the node's advice, with jitter so that batches do not return together.
fn retry_wait(pause: Duration, error: &WireError) -> Duration {
    let Some(fault) = error.fault().filter(|fault| fault.code == ErrorCode::Busy) else {
        return pause;
    };
    let advised = Duration::from_millis(fault.retry_after_ms.into());
    advised
        .clamp(pause, BACKOFF.longest)
        .mul_f64(rand::random_range(1.0..1.5))
}

/// Sends a batch once. Before that, the first attempt draws the ids of `--auto-dedup`.
async fn attempt(
    round_robin: &RoundRobinProducer<Tokio>,
    args: &ProduceArgs,
    records: &mut [(u64, Record)],
    is_first: bool,
) -> Result<Vec<Result<Stored, WireFault>>, WireError> {
    let mut batch: Vec<Record> = records.iter().map(|(_, record)| record.clone()).collect();
    if let Some(partition) = args.partition.map(PartitionIndex) {
        return round_robin.produce_to_partition(&batch, partition).await;
    }
    if !args.auto_dedup || !is_first {
        return round_robin.produce_once(&batch).await;
    }

    // Retries must have the same ids. None follows if this future is dropped.
    let response = round_robin.produce_with_dedup_ids(&mut batch).await;
    for ((_, record), with_id) in records.iter_mut().zip(batch) {
        *record = with_id;
    }
    response
}

/// The error for a call aborted at the deadline. `before` is the previous attempt's error, which
/// may give the cause.
fn unanswered(patience: Duration, before: Option<WireError>) -> WireError {
    let timeout = WireError::timeout(patience);
    before.map(CliError::from).map_or(timeout.clone(), |cause| {
        let message = format!("{timeout}; before that: {}", cause.message);
        WireFault::new(ErrorCode::Timeout, message)
            .hint(cause.hint)
            .into()
    })
}

/// Removes the confirmed records from a batch, and returns the errors of the refused ones that
/// remain.
fn take_results(
    records: &mut Vec<(u64, Record)>,
    results: Vec<Result<Stored, WireFault>>,
    sent: &mut Sent,
) -> Vec<WireError> {
    let mut results = results.into_iter();
    let mut errors = Vec::new();
    records.retain(
        |(_, record)| match results.next().expect("the client has counted them") {
            Ok(produced) => {
                sent.duplicates += u64::from(produced.is_duplicate);
                match produced.place {
                    Produced::Committed { .. } => sent.committed += 1,
                    Produced::Accepted => sent.accepted += 1,
                }
                sent.bytes += record.bytes() as u64;
                false
            }
            Err(fault) => {
                errors.push(fault.into());
                true
            }
        },
    );
    errors
}

/// Prints the totals: as JSON to standard output, or as a sentence to standard error.
fn report(as_json: bool, tally: &Tally, took: Duration) -> CliResult {
    let totals = ThroughputTotals {
        records: tally.records,
        bytes: tally.bytes,
        took,
    };

    if as_json {
        let mut out = BufferedStdout::new();
        out.write_json_line(&totals.to_json(&[
            ("committed", tally.committed),
            ("accepted", tally.accepted),
            ("duplicates", tally.duplicates),
            ("sent_again", tally.sent_again),
        ]))?;
        return out.flush();
    }

    let mut text = format!(
        "{} confirmed ({})",
        count_with_noun(units::format_count(tally.records), "record", "records"),
        totals.format_throughput()
    );
    if tally.accepted > 0 {
        text.push_str(&format!(
            "; {} partition",
            count_with_noun(
                units::format_count(tally.accepted),
                "of them is durable here and on its way to its",
                "of them are durable here and on their way to their"
            )
        ));
    }
    if tally.duplicates > 0 {
        text.push_str(&format!(
            "; {} not stored again",
            count_with_noun(
                units::format_count(tally.duplicates),
                "of them is a repeat, and was",
                "of them are repeats, and were"
            )
        ));
    }
    if tally.sent_again > 0 {
        text.push_str(&format!(
            "; {} sent again after a lost answer and may be there twice",
            count_with_noun(units::format_count(tally.sent_again), "was", "were")
        ));
    }

    stderr_line!("narad: {text}");
    Ok(())
}
