//! `narad consume`: leases records, prints them one a line, and acknowledges what was printed.
//!
//! Invariants: without --buffered, a record is acked only after its line is synced to a file, read
//! from a pipe, or written to a device such as a terminal. When the reader exits or the user
//! interrupts, the remaining leases are released. Records left in the topic are reported. An
//! interrupt counts as success only with --follow.

mod acks;
mod destination;

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::remaining::{self, RemainingRecordCounts};
use crate::replay::record_json;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use crate::terminal::pipe::{LineByLinePipe, is_shared_with_stderr, reader_is_gone};
use crate::terminal::totals::ThroughputTotals;
use acks::Acks;
use clap::Args;
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{self, Lease};
use narad_wire::error::ErrorCode;
use serde_json::Value;
use std::time::{Duration, Instant};

type Delivery = client::Delivery;

/// Records asked for at a time.
const BATCH_RECORDS: u32 = 1_000;
/// Bytes asked for at a time.
const BATCH_BYTES: u32 = 1 << 20;
/// Duration of one long poll. Without --follow, an empty response after this time means that no
/// record is available.
const PARK_MS: u32 = 1_000;
/// The wait of a poll that is to end at once. With 0 the node would wait for a hanging owner.
const BRIEF_MS: u32 = 1;
/// Most leases tracked for release at exit with --no-ack. Older ones expire.
const HELD_MAX: usize = 65_536;

/// Initial batch size for a pipe. It adapts to the reader's pace, so that a slow reader holds few
/// leases.
const PIPE_RECORDS: u32 = 16;
/// How long to wait for a pipe's reader before acking the records it has read and checking for
/// signals.
const PIPE_TURN: Duration = Duration::from_millis(100);
/// How long a line may stay unread before the command says what it waits for.
const TELL_AFTER: Duration = Duration::from_secs(2);

/// How long the line that is in the pipe is waited for after a signal. If it is read later, it is
/// delivered again.
const LAST_TURN: Duration = Duration::from_millis(500);

const _: () = assert!(
    PARK_MS as u128 + LAST_TURN.as_millis()
        < crate::terminal::interrupt::GRACE_AFTER_SIGNAL.as_millis()
);

#[derive(Default)]
struct Tally {
    printed: u64,
    bytes: u64,
    acks: Acks,
}

/// The state of one run of `narad consume`.
struct Run<'a> {
    session: &'a CliSession,
    args: ConsumeArgs,
    interrupt: Interrupt,
    out: BufferedStdout,
    pipe: Option<LineByLinePipe>,
    /// How long leases last.
    visibility_ms: u32,
    tally: Tally,
    /// Leases of the records printed with --no-ack.
    held: Vec<Lease>,
    /// The records of the current batch that the reader has not received.
    unread: Vec<Delivery>,
    /// Whether a wait for the reader is still to be reported.
    should_tell_of_wait: bool,
}

/// `narad consume`.
#[derive(Debug, Args)]
pub struct ConsumeArgs {
    /// The topic
    pub topic: String,
    /// Stop after this many records
    #[arg(long, value_name = "N", value_parser = whole::<u64>(1..))]
    pub count: Option<u64>,
    /// Do not ack: the records are given back at the end, so a partition yields --max-leases at
    /// most. The deliveries count, and a backoff applies
    #[arg(long)]
    pub no_ack: bool,
    /// Exit with 1 if there was no record
    #[arg(long)]
    pub fail_empty: bool,
    /// Keep waiting for new records
    #[arg(long)]
    pub follow: bool,
    /// Ack what is written, without waiting for a pipe's reader or a file's sync: faster, but it
    /// can lose records
    #[arg(long)]
    pub buffered: bool,
    /// How long the leases last: ms, or as in 5m (default: the topic's)
    #[arg(long, value_name = "MS", value_parser = units::parse_ms::<u32>)]
    pub visibility_ms: Option<u32>,
}

impl ConsumeArgs {
    /// Whether acks wait until the lines are read or synced.
    fn waits_for_output(&self) -> bool {
        !self.buffered && !self.no_ack
    }
}

/// Runs `narad consume`.
///
/// # Errors
/// [`CliError`] of a call or of the output.
pub(crate) async fn run_consume_command(
    session: &CliSession,
    args: ConsumeArgs,
    interrupt: &mut Interrupt,
) -> CliResult {
    let began = Instant::now();
    let visibility_ms = match args.visibility_ms {
        Some(ms @ 1..) => ms,
        _ => {
            let topic = interrupt
                .run_abortable_query(session.locate(&args.topic))
                .await?
                .topic;
            u32::try_from(topic.settings.visibility_ms).unwrap_or(u32::MAX)
        }
    };

    if !args.no_ack {
        destination::prepare_stdout()?;
    }
    // A pipe gets one line at a time, so that only the records that were read are acked.
    let pipe = if args.waits_for_output() {
        LineByLinePipe::of_stdout()?
    } else {
        None
    };
    let mut run = Run {
        session,
        args,
        interrupt: interrupt.clone(),
        out: BufferedStdout::new(),
        pipe,
        visibility_ms,
        tally: Tally::default(),
        held: Vec::new(),
        unread: Vec::new(),
        // In the same pipe nobody would read the notice, and it could land inside a record.
        should_tell_of_wait: !is_shared_with_stderr(),
    };

    let result = interrupt
        .run_with_grace_period(async {
            let pumped = run.pump().await;
            run.tally.acks.finish().await.and(pumped)
        })
        .await
        .unwrap_or_else(|| run.interrupted());

    let give_back_outcome = interrupt.run_with_grace_period(run.give_back()).await;
    // Dropping the pipe finishes a line that was begun, which may have to wait for the reader.
    run.pipe = None;
    if !matches!(give_back_outcome, Some(Ok(()))) {
        stderr_line!(
            "narad: some records could not be given back; they come again when their leases end"
        );
    }

    let took = began.elapsed();
    let remaining = match &result {
        Err(error) if !error.quiet => None,
        _ => {
            interrupt
                .unless_interrupted(remaining::fetch_topic_with_stats(session, &run.args.topic))
                .await
        }
    };
    let remaining =
        remaining.map(|response| response.map(|topic| RemainingRecordCounts::of_topic(&topic)));
    let failed_partitions_error = remaining
        .as_ref()
        .and_then(|response| response.as_ref().ok()?.failed_partitions_error());
    report(session.json, run.args.no_ack, &run.tally, took, remaining);

    result?;
    // Having found no more records proves nothing while some partitions cannot be read.
    let has_run_dry = !run.args.follow && run.args.count != Some(run.tally.printed);
    if let Some(error) = failed_partitions_error.filter(|_| has_run_dry) {
        return Err(error);
    }
    if run.args.fail_empty && run.tally.printed == 0 {
        return Err(CliError::new(
            "empty",
            format!("{} has no record to deliver", run.args.topic),
            "--follow waits for one",
        ));
    }
    Ok(())
}

/// Prints the totals to standard error, apart from the records.
fn report(
    as_json: bool,
    no_ack: bool,
    tally: &Tally,
    took: Duration,
    remaining: Option<CliResult<RemainingRecordCounts>>,
) {
    let totals = ThroughputTotals {
        records: tally.printed,
        bytes: tally.bytes,
        took,
    };

    if as_json {
        let extra_counts = [
            ("acknowledged", tally.acks.acked),
            ("delivered_again", tally.acks.again),
        ];
        let mut totals = totals.to_json(&extra_counts);
        totals["remaining"] = serde_json::json!(remaining.and_then(Result::ok));
        stderr_line!("{totals}");
        return;
    }

    let mut text = format!(
        "{} printed",
        count_with_noun(units::format_count(tally.printed), "record", "records")
    );
    if !no_ack {
        text.push_str(&format!(
            ", {} acknowledged",
            units::format_count(tally.acks.acked)
        ));
    }
    text.push_str(&format!(" ({})", totals.format_throughput()));
    if tally.acks.again > 0 {
        text.push_str(&format!(
            "; {} will be delivered again: their lease had ended",
            units::format_count(tally.acks.again)
        ));
    }
    stderr_line!("narad: {text}");

    match remaining {
        Some(Ok(remaining)) => remaining.print_summary(),
        Some(Err(error)) => stderr_line!("narad: whether records are left is not known: {error}"),
        None => {}
    }
}

impl Run<'_> {
    /// Leases batches and hands them to the reader, until the count is reached, no record is left,
    /// or the user stops it.
    async fn pump(&mut self) -> CliResult {
        let progress = ProgressDisplay::for_streaming_output(self.session.json);
        let began = Instant::now();
        let mut batch_records = if self.pipe.is_some() {
            PIPE_RECORDS
        } else {
            BATCH_RECORDS
        };
        let mut should_park = self.args.follow;

        loop {
            let records_left = self
                .args
                .count
                .map_or(u64::MAX, |count| count - self.tally.printed);
            if records_left == 0 {
                return Ok(());
            }
            if self.interrupt.is_requested() {
                return self.interrupted();
            }
            if reader_is_gone() {
                return Err(CliError::broken_pipe());
            }

            let request = ConsumeRequest {
                max_records: u32::try_from(records_left)
                    .unwrap_or(u32::MAX)
                    .min(batch_records),
                max_bytes: BATCH_BYTES,
                wait_ms: if should_park { PARK_MS } else { BRIEF_MS },
                visibility_ms: self.args.visibility_ms.unwrap_or(0),
                local_only: false,
            };
            self.unread = self.session.consume_once(&self.args.topic, request).await?;
            if self.unread.is_empty() {
                if !self.args.follow && (should_park || self.is_drained().await) {
                    return Ok(());
                }
                should_park = true;
                continue;
            }
            should_park = self.args.follow;

            let turns = self.hand_over(&progress).await?;
            // The next batch is sized so that the reader needs about four turns for it.
            batch_records = (4 * batch_records / turns.max(1)).clamp(1, BATCH_RECORDS);
            progress.set_message_if_terminal(format!(
                "{} printed, {}",
                count_with_noun(units::format_count(self.tally.printed), "record", "records"),
                units::format_rate(units::average_bytes_per_s(
                    self.tally.bytes,
                    began.elapsed()
                ))
            ));
        }
    }

    async fn is_drained(&self) -> bool {
        client::is_drained(self.session, &self.args.topic, self.held.len() as u64).await
    }

    fn interrupted(&self) -> CliResult {
        if self.args.follow {
            return Ok(());
        }
        Err(CliError::interrupted(
            "there may be more than what is counted above",
            "run it again for the rest",
        ))
    }

    /// Prints and acks a batch, keeping the leases of records that a slow reader has not reached.
    /// Returns the number of rounds.
    async fn hand_over(&mut self, progress: &ProgressDisplay) -> CliResult<u32> {
        let renew_after = Duration::from_millis(self.visibility_ms.into()) / 3;
        let mut turns = 0_u32;
        let mut renewed_at = Instant::now();
        let mut last_read_at = Instant::now();
        let mut is_last_turn = false;

        while !self.unread.is_empty() && !is_last_turn {
            if renewed_at.elapsed() >= renew_after {
                renewed_at = Instant::now();
                self.renew_leases().await?;
            }

            is_last_turn = self.interrupt.is_requested();
            // After a signal, only a line that is in the pipe already is still waited for.
            let (offered_count, turn_time) = if !is_last_turn {
                (self.unread.len(), PIPE_TURN)
            } else if self.has_line_in_pipe() {
                (1, LAST_TURN)
            } else {
                break;
            };

            let mut printed_count = 0;
            // However long the command was held up, a turn ends before its leases do.
            let turn_end = (Instant::now() + turn_time).min(renewed_at + 2 * renew_after);
            let print_outcome = self.print(offered_count, turn_end, &mut printed_count);
            if printed_count > 0 {
                self.finish_printed(printed_count).await?;
                last_read_at = Instant::now();
            }

            // An error of the output waits until what was printed before it has been counted and
            // acked.
            print_outcome?;
            if self.should_tell_of_wait && last_read_at.elapsed() >= TELL_AFTER {
                self.should_tell_of_wait = false;
                progress.print_notice(
                    "waiting for standard output to be read, since a record is acked only then; \
                     --buffered does not wait, but can lose records",
                );
            }
            turns = turns.saturating_add(1);
        }
        Ok(turns)
    }

    fn has_line_in_pipe(&self) -> bool {
        self.pipe
            .as_ref()
            .is_some_and(LineByLinePipe::has_unread_line)
    }

    fn unread_leases(&self) -> Vec<Lease> {
        self.unread.iter().map(|delivery| delivery.lease).collect()
    }

    /// Extends the leases of the unread records. A record whose lease has ended, as it does while
    /// the command is suspended, is dropped: another consumer may have it by now.
    async fn renew_leases(&mut self) -> CliResult {
        let extend = Settle::Extend {
            visibility_ms: self.visibility_ms,
        };
        let results = self
            .session
            .settle_once(&self.args.topic, &self.unread_leases(), extend)
            .await?;

        // A line that is in the pipe cannot be taken back.
        let written_count = usize::from(self.has_line_in_pipe());
        let mut results = results.into_iter().enumerate();
        self.unread.retain(|_| match results.next() {
            Some((at, Err(fault))) => at < written_count || fault.code != ErrorCode::StaleLease,
            _ => true,
        });
        Ok(())
    }

    /// Counts and acks the first records of the batch, which the reader now has.
    async fn finish_printed(&mut self, printed_count: usize) -> CliResult {
        let mut leases = Vec::with_capacity(printed_count);
        for delivery in self.unread.drain(..printed_count) {
            self.tally.printed += 1;
            self.tally.bytes += delivery.record.bytes() as u64;
            leases.push(delivery.lease);
        }

        if self.args.no_ack {
            self.held.extend(leases);
            self.held.drain(..self.held.len().saturating_sub(HELD_MAX));
            return Ok(());
        }
        self.tally.acks.send(self.session, &self.args, leases).await
    }

    /// Prints the first records of the batch in order, for a pipe no longer than `until`;
    /// `printed_count` says how many may be acked, also after an error.
    fn print(
        &mut self,
        offered_count: usize,
        until: Instant,
        printed_count: &mut usize,
    ) -> CliResult {
        let as_json = self.session.json;
        let deliveries = &self.unread[..offered_count];

        if let Some(pipe) = &mut self.pipe {
            for delivery in deliveries {
                let line = || {
                    if as_json {
                        delivery_json(delivery).to_string().into_bytes()
                    } else {
                        delivery.record.value.clone()
                    }
                };
                if !pipe.write_and_await_read(line, until)? {
                    break;
                }
                *printed_count += 1;
                if Instant::now() >= until {
                    break;
                }
            }
            return Ok(());
        }

        for delivery in deliveries {
            if as_json {
                self.out.write_json_line(&delivery_json(delivery))?;
            } else {
                self.out.write_record_line(&delivery.record.value)?;
            }
        }
        if self.args.waits_for_output() {
            self.out.sync()?;
        } else {
            self.out.flush()?;
        }
        *printed_count = deliveries.len();
        Ok(())
    }

    /// Gives leases back at once instead of letting them run out.
    async fn give_back(&self) -> CliResult {
        let topic = &self.args.topic;
        for part in self.held.chunks(BATCH_RECORDS as usize) {
            self.session
                .settle_once(topic, part, Settle::Nack { delay_ms: 0 })
                .await?;
        }
        if !self.unread.is_empty() {
            self.session
                .return_unread(topic, &self.unread_leases())
                .await?;
        }
        Ok(())
    }
}

fn delivery_json(delivery: &Delivery) -> Value {
    let mut line = record_json(delivery.lease.offset.0, &delivery.record);
    line["partition"] = delivery.lease.partition.0.into();
    line["deliveries"] = delivery.deliveries.into();
    line
}
