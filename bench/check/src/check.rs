//! The check: load on a running cluster until told to stop, then proof by content.
//!
//! Invariants: the last line is `lost: N`, and the exit is a failure when a record is lost, wrong,
//! early, out of order, stored twice in spite of its id, or cannot be accounted for; moves that
//! happen meanwhile are reported with their freezes.

use crate::children::{self, Received};
use crate::error::{RigError, call};
use crate::figures::{MoveFigures, Spread, mib, render, spread_ms, table};
use crate::job_control;
use crate::ledger::{Carried, Totals};
use crate::limits::{DELAY_MAX, LOST_SHOWN, MOVES_EVERY, PROGRESS_EVERY};
use crate::lines::Lines;
use crate::load::{self, Load};
use crate::own_topic::{self, RECORD_PREFIX};
use crate::replay::{self, Replayed};
use crate::servers::Servers;
use crate::stop::Stop;
use narad_cli::stderr_line;
use narad_text::units::parse_byte_rate;
use narad_wire::client::MoveView;
use narad_wire::runtime::tasks;
use serde_json::json;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Consumers at work.
const CONSUMERS: usize = 2;
/// Between two looks at whether the run has come to its end.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct CheckArgs {
    /// The topic; it must exist, and nothing else may use it
    #[arg(long)]
    pub topic: String,
    /// Text whose lines become records: a file, or a directory with .rs, .md and .txt files
    #[arg(long, value_name = "FILE")]
    pub input: PathBuf,
    /// How fast to produce, as in 2MiB/s
    #[arg(long, default_value = "2MiB/s", value_parser = parse_byte_rate)]
    pub rate: u64,
    /// Stop producing after so many seconds (default: at SIGTERM or ctrl-c)
    #[arg(long)]
    pub seconds: Option<u64>,
    /// How long consumers may take for the rest once nothing is produced any more
    #[arg(long, default_value_t = 90, value_name = "SECONDS")]
    pub drain_seconds: u64,
    /// Give the topic so many children, every second one delayed, and prove that each gets every
    /// record
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub children: u64,
    /// Hold each record for so long before its ack, as in 5s or 200ms; many are in progress at once
    #[arg(long, default_value = "0s", value_parser = humantime::parse_duration, value_name = "TIME")]
    pub job_time: Duration,
    /// Also check postpone, reject, cancel, repeats and compaction, with a worker of three
    /// temporary topics
    #[arg(long)]
    pub job_control: bool,
    #[command(flatten)]
    #[allow(missing_docs)]
    pub carried: Carried,
}

/// Everything that a check has found.
#[derive(Debug)]
pub struct Outcome {
    /// By the ledger.
    pub totals: Totals,
    /// The moves of the time of the run.
    pub moves: MoveFigures,
    /// Produce calls, in µs.
    pub produce_us: Spread,
    /// What the logs hold.
    pub replayed: Replayed,
    /// Whether consumers got everything within the time.
    pub drained: bool,
    /// Acknowledged bytes.
    pub bytes: u64,
    /// Time of producing.
    pub produced_for: Duration,
    /// Calls that failed and were repeated.
    pub failed_calls: u64,
    /// Records sent again after a lost answer.
    pub sent_again: u64,
    /// The most jobs that were in progress at once.
    pub jobs_max: usize,
    /// Acks of records that were not confirmed.
    pub failed_acks: u64,
    /// Numbers of some lost records.
    pub lost_numbers: Vec<usize>,
    /// What each child holds.
    pub children: Vec<Received>,
    /// What `--job-control` has found.
    pub job_control: Option<job_control::Report>,
}

impl Outcome {
    /// Lost by any measure.
    pub fn lost(&self) -> u64 {
        self.children
            .iter()
            .map(|child| child.lost)
            .fold(self.totals.lost.max(self.totals.lost_in_log), u64::max)
            + self.job_control.as_ref().map_or(0, |jobs| jobs.lost)
    }

    /// The counts that only `--ordered`, `--dedup` and `--job-control` report, by name. Each must
    /// be 0.
    fn breaches(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let totals = &self.totals;
        let out_of_order = totals.out_of_order.map(|count| ("out of order", count));
        let stored_twice = totals
            .repeated
            .map(|_| ("stored twice", totals.stored_twice));
        let of_jobs = self
            .job_control
            .iter()
            .flat_map(|jobs| jobs.breaches.clone());
        out_of_order.into_iter().chain(stored_twice).chain(of_jobs)
    }

    /// Whether no promise is broken, and nothing is unaccounted for.
    pub fn is_good(&self) -> bool {
        let totals = &self.totals;
        self.lost() == 0
            && totals.wrong == 0
            && totals.early == 0
            && self.breaches().all(|(_, count)| count == 0)
            && self.replayed.skipped == 0
            && self.drained
            && totals.acked > 0
    }
}

/// Runs the check.
///
/// # Errors
/// [`RigError`] when it cannot be carried through.
pub async fn run(args: &CheckArgs, servers: Rc<Servers>, stop: &Stop) -> Result<Outcome, RigError> {
    let mut lines = Lines::load(&args.input)?;
    let topic = servers.next().describe_topic(&args.topic).await;
    let topic = call("looking at the topic", topic)?;
    if args.carried.ordered && !topic.settings.ordered {
        return Err(RigError::Failed(format!(
            "{} is not ordered; create a topic with narad topic create NAME --ordered",
            topic.name
        )));
    }

    own_topic::require_unused(servers.next(), &topic).await?;

    let children = children::create(&servers, &topic, args.children).await?;
    let load = Load::new(&args.topic, None, format!("{RECORD_PREFIX}{}", run_name()));
    load.job_time.set(args.job_time);
    load.ledger.borrow_mut().carried = args.carried;

    let seen = Rc::new(RefCell::new(BTreeMap::new()));
    let running_moves = Rc::new(Cell::new(0));
    let consumers: Vec<_> = (0..CONSUMERS)
        .map(|_| {
            let load = load.clone();
            let servers = servers.clone();
            tasks::spawn(async move { load::consume(&load, &servers).await })
        })
        .collect();
    let watcher = {
        let load = load.clone();
        let servers = servers.clone();
        let seen = seen.clone();
        let running = running_moves.clone();
        tasks::spawn(async move { watch_moves(&load, &servers, &seen, &running).await })
    };
    let jobs = tasks::spawn(check_jobs(args.clone(), load.clone(), servers.clone()));

    let began = Instant::now();
    let ender = {
        let load = load.clone();
        let stop = stop.clone();
        let seconds = args.seconds;
        tasks::spawn(async move { end_in_time(&load, &stop, seconds, began, &running_moves).await })
    };

    load::produce(&load, &servers, &mut lines, args.rate, None).await;
    let produced_for = began.elapsed();
    let within = Duration::from_secs(args.drain_seconds) + DELAY_MAX * args.carried.delays.into();
    let drained = drain(&load, &servers, within).await;

    load.done.set(true);
    for consumer in consumers {
        consumer.await;
    }
    watcher.await;
    ender.await;
    let job_control = jobs.await?;
    if let Some(error) = load.failure.borrow_mut().take() {
        return Err(error);
    }

    stderr_line!("check: reading all partitions back");
    let partitions = u32::try_from(topic.partitions.len()).expect("partitions are numbered by u32");
    let replayed = replay::all(&load, &servers, partitions).await?;
    let totals = load.ledger.borrow().totals(true);
    let until = Instant::now() + Duration::from_secs(args.drain_seconds);
    let children = children::read_back(&load, &servers, children, until).await?;

    let ledger = load.ledger.borrow();
    let finished: Vec<MoveView> = seen.borrow().values().cloned().collect();
    Ok(Outcome {
        totals,
        children,
        job_control,
        moves: MoveFigures::of(&finished),
        produce_us: Spread::from(&*load.produce_us.borrow()),
        replayed,
        drained,
        bytes: load.acked_bytes.get(),
        produced_for,
        failed_calls: load.failed_calls.get(),
        sent_again: load.sent_again.get(),
        jobs_max: load.jobs_max.get(),
        failed_acks: load.failed_acks.get(),
        lost_numbers: ledger.lost_numbers(LOST_SHOWN),
    })
}

/// Runs `--job-control` beside the load. Its failure ends the load too.
async fn check_jobs(
    args: CheckArgs,
    load: Rc<Load>,
    servers: Rc<Servers>,
) -> Result<Option<job_control::Report>, RigError> {
    if !args.job_control {
        return Ok(None);
    }
    let prefix = format!("check-{}", run_name());
    let patience = Duration::from_secs(args.drain_seconds);
    let report = job_control::run(&servers, &prefix, &load.stop, patience).await;
    load.stop.set(true);
    call("checking job control", report.map(Some))
}

/// A name that tells the records of this run from those of others.
fn run_name() -> String {
    let since = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    format!("{:x}-{:x}", since.as_millis(), std::process::id())
}

/// Sets the load's stop when the person or the clock wants it, and prints progress meanwhile.
async fn end_in_time(
    load: &Load,
    stop: &Stop,
    seconds: Option<u64>,
    began: Instant,
    moves: &Cell<usize>,
) {
    let mut next_line = PROGRESS_EVERY;
    while !load.done.get() {
        if stop.wanted()
            || seconds.is_some_and(|seconds| began.elapsed() >= Duration::from_secs(seconds))
        {
            load.stop.set(true);
        }
        if began.elapsed() >= next_line {
            next_line += PROGRESS_EVERY;
            let (acked, delivered) = load.ledger.borrow().progress();
            stderr_line!(
                "check: {:>4} s  acknowledged {acked}  delivered {delivered}  behind {}  moving {}  retried calls {}",
                began.elapsed().as_secs(),
                acked - delivered,
                moves.get(),
                load.failed_calls.get()
            );
        }
        glommio::timer::sleep(LOOK_EVERY).await;
    }
}

/// Waits until every acknowledged record was delivered.
async fn drain(load: &Load, servers: &Servers, within: Duration) -> bool {
    let began = Instant::now();
    loop {
        let delivered = load.ledger.borrow().complete();
        if delivered && (load.job_time.get().is_zero() || all_acked(load, servers).await) {
            return true;
        }
        if began.elapsed() >= within || load.failed() {
            return false;
        }
        glommio::timer::sleep(LOOK_EVERY).await;
    }
}

/// Whether the topic has nothing left. A job whose ack was forgotten shows as a duplicate only when
/// its lease has run out.
async fn all_acked(load: &Load, servers: &Servers) -> bool {
    if load.jobs.get() > 0 {
        return false;
    }
    let topic = servers.next().describe_topic(&load.topic).await;
    topic.is_ok_and(|topic| {
        topic
            .partitions
            .iter()
            .all(|partition| partition.known && partition.frontier >= partition.hwm)
    })
}

/// Collects finished moves, so that none falls out of the nodes' bounded memory of them.
async fn watch_moves(
    load: &Load,
    servers: &Servers,
    seen: &RefCell<BTreeMap<u64, MoveView>>,
    running: &Cell<usize>,
) {
    let mut before: Option<u64> = None;
    loop {
        let last = load.done.get();
        if let Ok(view) = servers.next().moves().await {
            running.set(view.moves.len());
            // Moves that were over when the run began are not of this run.
            let newest = view
                .finished
                .iter()
                .map(|finished| finished.move_id)
                .max()
                .unwrap_or(0);
            let before = *before.get_or_insert(newest);
            for finished in view.finished {
                if finished.move_id > before && finished.topic == load.topic {
                    seen.borrow_mut().insert(finished.move_id, finished);
                }
            }
        }

        if last {
            return;
        }
        glommio::timer::sleep(MOVES_EVERY).await;
    }
}

impl Outcome {
    /// For programs.
    pub fn json(&self) -> serde_json::Value {
        let mut told = json!({
            "records": self.totals,
            "bytes": self.bytes,
            "produced_for_ms": u64::try_from(self.produced_for.as_millis()).unwrap_or(u64::MAX),
            "produce_us": self.produce_us,
            "failed_calls": self.failed_calls,
            "sent_again": self.sent_again,
            "jobs_max": self.jobs_max,
            "failed_acks": self.failed_acks,
            "moves": self.moves,
            "replayed": self.replayed.records,
            "unreadable": self.replayed.skipped,
            "drained": self.drained,
            "children": self.children,
            "job_control": self.job_control,
            "wrong": self.totals.wrong,
            "early": self.totals.early,
            "lost": self.lost(),
        });
        for (name, count) in self.breaches() {
            told[name.replace(' ', "_")] = count.into();
        }
        told
    }

    fn table(&self) -> String {
        let totals = &self.totals;
        let mut rows = table(&["", ">"]);
        let mut row = |name: &str, value: String| {
            rows.add_row(vec![name.to_owned(), value]);
        };

        row(
            "moves",
            format!("{} ({} converged)", self.moves.moves, self.moves.converged),
        );
        if self.moves.not_flipped > 0 {
            row(
                "moves that ended otherwise",
                self.moves.not_flipped.to_string(),
            );
        }
        row("moved bytes", format!("{} MiB", mib(self.moves.bytes)));
        row(
            "B, copy over the whole move",
            format!("{} MiB/s", mib(self.moves.bytes_per_s)),
        );
        row(
            "freeze p50 / p99 / max",
            format!("{} ms", spread_ms(&self.moves.freeze_us)),
        );
        for (part, spread) in &self.moves.split_us {
            row(&format!("  {part}"), format!("{} ms", spread_ms(spread)));
        }

        row(
            "produced",
            format!("{} ({} MiB)", totals.acked, mib(self.bytes)),
        );
        row(
            "produce call p50 / p99 / max",
            format!("{} ms", spread_ms(&self.produce_us)),
        );
        if totals.delayed > 0 {
            row("with a delay or a time", totals.delayed.to_string());
        }
        if let Some(repeated) = totals.repeated {
            row("repeated on purpose", repeated.to_string());
        }

        row("delivered", totals.delivered.to_string());
        if self.jobs_max > 0 {
            row("most jobs in progress", self.jobs_max.to_string());
        }
        row("acks not confirmed", self.failed_acks.to_string());
        row("duplicates", totals.duplicates.to_string());
        row("  redelivered", totals.redelivered.to_string());
        row("  stored twice", totals.stored_twice.to_string());
        row("found in the logs", self.replayed.records.to_string());
        row("answers unknown at the end", totals.unknown.to_string());
        row("wrong content", totals.wrong.to_string());

        for child in &self.children {
            row(
                &format!("found in {}", child.name),
                format!("{} ({} missing)", child.records, child.lost),
            );
        }
        render(&rows)
    }

    /// For people; the last lines are `wrong: N`, `early: N`, `duplicates: N` and `lost: N`.
    pub fn text(&self) -> String {
        let mut text = self.table();
        let mut duplicates = self.totals.duplicates;
        if let Some(jobs) = &self.job_control {
            duplicates += jobs.duplicates;
            text.push_str(&format!(
                "\nother jobs: {} postponed, {} rejected, {} cancelled, {} of {} repeats told",
                jobs.postponed,
                jobs.rejected,
                jobs.cancelled,
                jobs.repeats_told,
                jobs.repeats_told + jobs.repeats_accepted
            ));
        }

        if !self.drained {
            text.push_str(
                "\nconsumers did not get everything in time; --drain-seconds gives them more",
            );
        }
        if self.replayed.skipped > 0 {
            text.push_str(&format!(
                "\n{} records in the logs are unreadable",
                self.replayed.skipped
            ));
        }
        if !self.lost_numbers.is_empty() {
            text.push_str(&format!(
                "\nnever delivered, among others: {:?}",
                self.lost_numbers
            ));
        }

        for (name, count) in self.breaches() {
            text.push_str(&format!("\n{name}: {count}"));
        }
        text.push_str(&format!("\nwrong: {}", self.totals.wrong));
        text.push_str(&format!("\nearly: {}", self.totals.early));
        text.push_str(&format!("\nduplicates: {duplicates}"));
        text.push_str(&format!("\nlost: {}", self.lost()));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(totals: Totals) -> Outcome {
        Outcome {
            totals: Totals { acked: 1, ..totals },
            moves: MoveFigures::of(&[]),
            produce_us: Spread::from(&load::Timings::default().produce_us),
            replayed: Replayed::default(),
            drained: true,
            bytes: 1,
            produced_for: Duration::ZERO,
            failed_calls: 0,
            sent_again: 0,
            jobs_max: 0,
            failed_acks: 0,
            lost_numbers: Vec::new(),
            children: Vec::new(),
            job_control: None,
        }
    }

    #[test]
    fn one_lost_wrong_or_early_record_fails_the_check_and_is_reported() {
        for [lost, wrong, early] in [[0, 0, 0], [1, 0, 0], [0, 1, 0], [0, 0, 1]] {
            let outcome = outcome(Totals {
                lost,
                wrong,
                early,
                ..Totals::default()
            });
            assert_eq!(outcome.is_good(), lost + wrong + early == 0);
            let end = format!("wrong: {wrong}\nearly: {early}\nduplicates: 0\nlost: {lost}");
            assert!(outcome.text().ends_with(&end));
            let json = outcome.json();
            assert!(json["lost"] == lost && json["wrong"] == wrong && json["early"] == early);
        }
    }

    #[test]
    fn one_record_out_of_order_or_stored_twice_fails_the_check_that_asks_for_it() {
        for [out_of_order, stored_twice] in [[0, 0], [1, 0], [0, 1]] {
            let asked = outcome(Totals {
                out_of_order: Some(out_of_order),
                repeated: Some(1),
                stored_twice,
                ..Totals::default()
            });
            assert_eq!(asked.is_good(), out_of_order + stored_twice == 0);
            let lines = format!("\nout of order: {out_of_order}\nstored twice: {stored_twice}\n");
            assert!(asked.text().contains(&lines));
            let json = asked.json();
            assert!(json["out_of_order"] == out_of_order && json["stored_twice"] == stored_twice);
        }
        let plain = outcome(Totals {
            stored_twice: 1,
            ..Totals::default()
        });
        assert!(plain.is_good() && !plain.text().contains("stored twice:"));
        assert!(!plain.json().to_string().contains("out_of_order"));
    }
}
