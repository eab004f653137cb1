//! `narad work`: runs a command for each record.
//!
//! Invariants: only exit code 0 acknowledges; a command that cannot be started, or that a stop cuts
//! short, costs no delivery; the first signal lets running commands finish, and the second or the
//! end of the grace ends them.

mod command;
mod descendants;
mod environment;
mod errors;
mod launch;
mod program;
mod slots;
mod supervisor;
mod trace;

use crate::connect::CliSession;
use crate::contexts::GlobalArgs;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::remaining::{self, RemainingRecordCounts};
use crate::terminal::interrupt::{block_stop_signals, run_until_cancelled};
use crate::terminal::pipe::reader_is_gone;
use crate::terminal::totals::ThroughputTotals;
use command::{ChildProcessExit, SpawnError};
use futures::future::{join_all, pending};
use narad_core::defaults::VISIBILITY_MAX_MS;
use narad_core::plural::count_with_noun;
use narad_text::units::{self, parse_ms, parse_seconds};
use narad_text::user_input::SIGNAL_DEBOUNCE;
use narad_wire::client::{
    Failure, Task, Topics, WorkerOptions, WorkerStats, default_consumer_name, set_consumer_name,
};
use narad_wire::error::{Subcode, WireError};
use narad_wire::limits::{WORKER_AHEAD_MAX, WORKER_GRACE_MS, WORKER_LAST_CALL_MS};
use program::WorkerProgram;
use slots::Supervisors;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;
use std::time::{Duration, Instant};
use supervisor::SIGTERM_GRACE;
use tokio::sync::{Mutex, watch};

/// Most concurrent child processes: each takes three file descriptors, and the usual limit is
/// 1,024.
const CONCURRENCY_MAX: u64 = 256;
/// Time allowed for terminating a child process: SIGTERM, SIGKILL, and reading the rest of its
/// standard error.
const ENDING: Duration = SIGTERM_GRACE.saturating_mul(3);
/// After a child process dies of a stop signal, how long the worker waits to get that signal too.
/// Signals sent to many processes arrive in any order.
const SIGNAL_LAG: Duration = Duration::from_secs(2);

/// The arguments of `narad work`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The command gets the record's value on standard input, and NARAD_TOPIC, NARAD_PARTITION, NARAD_OFFSET, \
                  NARAD_DELIVERIES, NARAD_KEY and NARAD_HEADER_<NAME> in its environment. No shell is involved. If it \
                  fails, the reason is the message of its stack trace, or else its last line of standard error. The end of \
                  standard error is kept as the detail.\n\n\
                  Example: narad work mails --concurrency 8 -- ./send-mail --from shop"
)]
pub struct WorkArgs {
    /// The topic, or several: urgent,normal in strict order, urgent=3,normal=1 by weight
    pub topic: String,
    /// Commands that run at a time, 256 at most
    #[arg(long, value_name = "N", default_value = "1", value_parser = whole::<u32>(1..=CONCURRENCY_MAX))]
    pub concurrency: u32,
    /// The most records to prefetch while commands are short; 0 turns prefetch off
    #[arg(long, value_name = "N", default_value = "256", value_parser = whole::<u32>(..=u64::from(WORKER_AHEAD_MAX)))]
    pub ahead: u32,
    /// Stop a command after this time, as in 5m, and retry its record
    #[arg(long, value_name = "SECONDS", value_parser = parse_limit)]
    pub time_limit: Option<Duration>,
    /// Stop a command whose job is cancelled, purged or leased again
    #[arg(long)]
    pub stop_lost_jobs: bool,
    /// Exit codes that mean "not now": the record is postponed, and its delivery does not count
    #[arg(long, value_name = "CODE", value_delimiter = ',', value_parser = whole::<u8>(1..))]
    pub postpone_on: Vec<u8>,
    /// How long a postponed record waits, 12h at most
    #[arg(long, value_name = "TIME", default_value = "5s", requires = "postpone_on", value_parser = parse_delay)]
    pub postpone_for: Duration,
    /// Exit codes that mean "never": the record becomes a dead letter at once
    #[arg(long, value_name = "CODE", value_delimiter = ',', value_parser = whole::<u8>(1..))]
    pub reject_on: Vec<u8>,
    /// How long commands may go on after a stop signal (default: 20s)
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    pub grace: Option<Duration>,
    /// Stop after this many records, failed and postponed ones included
    #[arg(long, value_name = "N", value_parser = whole::<u64>(1..))]
    pub count: Option<u64>,
    /// Stop when no command runs and no record is due, also under --max-rate; exit with 1 if due
    /// records are unavailable
    #[arg(long)]
    pub until_empty: bool,
    /// With --until-empty: exit with 1 if there was no record
    #[arg(long, requires = "until_empty")]
    pub fail_empty: bool,
    /// How long a lease lasts if the worker dies: ms, or as in 5m (default: the topic's)
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u32>)]
    pub visibility_ms: Option<u32>,
    /// Worker name in topic consumers (default: as in send-mail@host:4711)
    #[arg(long, value_name = "NAME", env = "NARAD_CONSUMER")]
    pub name: Option<String>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

fn parse_limit(text: &str) -> Result<Duration, String> {
    let limit = Some(parse_seconds(text)?).filter(|limit| !limit.is_zero());
    limit.ok_or_else(|| "leave --time-limit out for no limit".into())
}

fn parse_delay(text: &str) -> Result<Duration, String> {
    let most = Duration::from_millis(VISIBILITY_MAX_MS);
    let delay = Some(parse_seconds(text)?).filter(|delay| *delay <= most);
    delay.ok_or_else(|| "it can be 12h at most".into())
}

impl WorkArgs {
    /// Returns the topics, if the arguments make sense together.
    fn check(&self) -> CliResult<Topics> {
        if let Some(code) = self
            .reject_on
            .iter()
            .find(|code| self.postpone_on.contains(code))
        {
            let message = format!("the exit code {code} is in both --postpone-on and --reject-on");
            return Err(CliError::usage(message, "give each code one meaning"));
        }
        self.topic.parse().map_err(|error| match error {
            WireError::Fault(fault) => CliError::usage(fault.message, fault.hint),
            error => error.into(),
        })
    }
}

/// The kind of shutdown that signals have requested from the worker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wish {
    Work,
    Finish,
    EndCommands,
}

/// The state of one run of `narad work`.
struct Run<'a> {
    args: &'a WorkArgs,
    topics: Topics,
    program: WorkerProgram,
    supervisors: Supervisors,
    wish: watch::Receiver<Wish>,
    /// Held while a child process is started, which blocks this thread.
    starting: Mutex<()>,
    bytes: Cell<u64>,
    /// The number of child processes that the worker's shutdown has terminated.
    ended: Cell<u64>,
    /// The error that keeps the worker from starting any more child processes.
    obstacle: RefCell<Option<CliError>>,
}

/// Runs `narad work`. Call this before any other thread exists.
///
/// # Errors
/// [`CliError`] when the command cannot be started, the topic cannot be consumed, or a stop has cut
/// work short.
pub(crate) fn run_work_command(args: &WorkArgs, global: &GlobalArgs) -> CliResult {
    let grace = args.grace.unwrap_or(Duration::from_millis(WORKER_GRACE_MS));
    let run = Run {
        args,
        topics: args.check()?,
        program: WorkerProgram::locate_and_validate(&args.command)?,
        supervisors: Supervisors::default(),
        wish: take_signals(grace),
        starting: Mutex::new(()),
        bytes: Cell::new(0),
        ended: Cell::new(0),
        obstacle: RefCell::new(None),
    };
    let default = || default_consumer_name(args.command[0].as_ref());
    set_consumer_name(&args.name.clone().unwrap_or_else(default));
    crate::on_tokio(async {
        match run_until_cancelled(CliSession::open(global), run.until_requested(Wish::Finish)).await
        {
            Some(session) => Box::pin(run.work(&session?, grace)).await,
            None => Err(CliError::interrupted("nothing was changed", "run it again")),
        }
    })
}

impl Run<'_> {
    /// Runs the worker until it stops, and prints its totals.
    async fn work(&self, session: &CliSession, grace: Duration) -> CliResult {
        let args = self.args;
        let as_json = session.json;
        let began = Instant::now();
        let mut options = WorkerOptions::new(args.concurrency);
        options.visibility_ms = args.visibility_ms.unwrap_or(0);
        options.grace = grace.saturating_add(ENDING);
        options.ahead = args.ahead;
        options.stop_lost_jobs = args.stop_lost_jobs;
        options.count = args.count;
        options.until_empty = args.until_empty;

        let stop = async {
            self.until_requested(Wish::Finish).await;
            let grace = humantime::format_duration(grace);
            let text = format!("stopping; running commands have {grace}, or until another signal");
            note(as_json, &text);
        };

        run_until_cancelled(
            self.note_settings(session),
            self.until_requested(Wish::Finish),
        )
        .await;
        let (stats, result) = session
            .worker(&args.topic, options)
            .warnings(move |text| note(as_json, text))
            .run(async |task| self.job(task, as_json).await, stop)
            .await;

        let totals = ThroughputTotals {
            records: stats.acknowledged
                + stats.failed
                + stats.unsettled
                + stats.given_back
                + stats.postponed
                + stats.rejected,
            bytes: self.bytes.get(),
            took: began.elapsed(),
        };
        let result = result
            .map_err(|error| self.explain(error))
            .and_then(|()| self.outcome(totals.records));

        // The remaining records are counted only if the worker has ended by itself.
        let mut remaining = BTreeMap::new();
        if result.is_ok() && *self.wish.borrow() == Wish::Work {
            let queries = self.topics.names().map(async |name| {
                let topic = remaining::fetch_topic_with_stats(session, name).await;
                (
                    name,
                    topic.ok().as_ref().map(RemainingRecordCounts::of_topic),
                )
            });
            remaining.extend(
                run_until_cancelled(join_all(queries), self.until_requested(Wish::Finish))
                    .await
                    .unwrap_or_default(),
            );
        }

        if result.is_ok() || totals.records > 0 {
            report(as_json, &totals, stats, &remaining);
        }
        session.close().await;
        result
    }

    /// Reports the topics in which `--reject-on` cannot work.
    async fn note_settings(&self, session: &CliSession) {
        if self.args.reject_on.is_empty() {
            return;
        }
        for name in self.topics.names() {
            let Ok(located) = session.locate(name).await else {
                return;
            };
            let settings = located.topic.settings;
            if settings.dead_letter.is_empty() {
                let text = format!(
                    "{name} has no dead-letter topic, so --reject-on can only retry; see narad topic alter --dead-letter"
                );
                note(session.json, &text);
            }
        }
    }

    /// Runs the program for one record. `Ok` acknowledges the record.
    async fn job(&self, task: Task, as_json: bool) -> Result<(), Failure> {
        // Leases are extended between two starts. On a busy machine, hundreds in a row would
        // outlast them.
        let start_guard = self.starting.lock().await;
        tokio::task::yield_now().await;
        if *self.wish.borrow() > Wish::Work {
            return Err(Failure::stopped());
        }

        let spawn_outcome = match reader_is_gone() {
            true => Err(SpawnError::Program(CliError::broken_pipe())),
            false => self.program.spawn_for_job(&task, &self.supervisors),
        };
        drop(start_guard);
        let process = spawn_outcome.map_err(|why| match why {
            SpawnError::Record(failure) => failure,
            SpawnError::Program(error) => {
                self.obstacle.replace(Some(error));
                Failure::cannot_start()
            }
        })?;

        self.bytes.update(|sum| sum + task.record.bytes() as u64);
        let partition = task.lease.partition.0;
        let offset = task.lease.offset.0;
        let record_name = format!("{}/{partition}@{offset}", task.topic());
        // The record's memory is not held while its command runs.
        drop(task);

        let overdue = async {
            let Some(limit) = self.args.time_limit else {
                return pending().await;
            };
            tokio::time::sleep(limit).await;
            Failure::timed_out(limit)
        };
        let termination = async {
            let timeout =
                run_until_cancelled(overdue, self.until_requested(Wish::EndCommands)).await;
            timeout.unwrap_or_else(|| {
                self.ended.update(|count| count + 1);
                Failure::stopped()
            })
        };

        let warn = |text: &str| note(as_json, &format!("{record_name} {text}"));
        self.judge(process.wait_or_terminate(termination, warn).await?)
            .await
    }

    /// Decides by a command's exit what becomes of its record.
    async fn judge(&self, exit: ChildProcessExit) -> Result<(), Failure> {
        if exit.status.success() {
            return Ok(());
        }

        if exit.is_by_stop_signal() {
            // A job that fails during the worker's shutdown is released without counting a
            // delivery.
            run_until_cancelled(
                self.until_requested(Wish::Finish),
                tokio::time::sleep(SIGNAL_LAG),
            )
            .await;
        }

        let exit_code_is_in = |codes: &[u8]| {
            codes
                .iter()
                .any(|code| exit.status.code() == Some((*code).into()))
        };
        let is_stopped = exit.is_by_stop_signal() && *self.wish.borrow() > Wish::Work;
        let failure = match self.program.missing_file_reason() {
            Some(reason) => Failure::not_started(reason),
            None if exit_code_is_in(&self.args.postpone_on) => {
                Failure::postpone(self.args.postpone_for)
            }
            None if exit_code_is_in(&self.args.reject_on) && !is_stopped => {
                Failure::reject(exit.failure_reason())
            }
            None if exit.is_spawn_failure() => Failure::not_started(exit.failure_reason()),
            None => exit.failure_reason().into(),
        };

        Err(failure.with_detail(exit.failure_detail()))
    }

    fn explain(&self, error: WireError) -> CliError {
        match error {
            WireError::Fault(fault) if fault.subcode() == Some(Subcode::NotStarted) => {
                self.program.cannot_start_error(fault.message, &fault.hint)
            }
            error => error.into(),
        }
    }

    /// The final result of `narad work` when no request to the cluster has failed.
    fn outcome(&self, records: u64) -> CliResult {
        if let Some(error) = self.obstacle.take() {
            return Err(error);
        }

        let args = self.args;
        let is_signalled = *self.wish.borrow() > Wish::Work;
        if self.ended.get() > 0 {
            Err(CliError::interrupted(
                &format!("commands that had not finished: {}", self.ended.get()),
                "their records go back uncounted; --grace gives commands longer",
            ))
        } else if is_signalled && args.count.map_or(args.until_empty, |count| records < count) {
            Err(CliError::interrupted(
                "there may be more records",
                "run it again for the rest",
            ))
        } else if args.fail_empty && records == 0 {
            Err(CliError::new(
                "empty",
                format!("{} has no record to deliver", args.topic),
                "without --until-empty it waits for one",
            ))
        } else {
            Ok(())
        }
    }

    /// Waits until signals have requested this kind of shutdown, or a harder one.
    async fn until_requested(&self, wish: Wish) {
        let _ = self.wish.clone().wait_for(|current| *current >= wish).await;
    }
}

/// Starts handling the stop signals. Separate threads enforce the shutdown deadlines, since the
/// main thread can block writing to standard error.
fn take_signals(grace: Duration) -> watch::Receiver<Wish> {
    let signals = block_stop_signals();

    let (sender, wish) = watch::channel(Wish::Work);
    let end_commands = |sender: watch::Sender<Wish>| {
        sender.send_replace(Wish::EndCommands);
        // The process ends after this time even if the main thread is stuck.
        std::thread::sleep(ENDING + 2 * Duration::from_millis(WORKER_LAST_CALL_MS));
        std::process::exit(1)
    };

    std::thread::spawn(move || {
        let _ = signals.wait();
        let first_signal = Instant::now();
        let grace_sender = sender.clone();
        sender.send_replace(Wish::Finish);
        std::thread::spawn(move || {
            std::thread::sleep(grace);
            end_commands(grace_sender)
        });
        // Signals that follow the first at once count as the same one. Only a later one ends the
        // commands.
        while signals.wait().is_ok() && first_signal.elapsed() < SIGNAL_DEBOUNCE {}
        end_commands(sender)
    });
    wish
}

/// Writes a line to standard error. Write errors do not stop the worker.
fn note(as_json: bool, text: &str) {
    let line = match as_json {
        true => format!("{}\n", serde_json::json!({ "progress": text })),
        false => format!("narad: {text}\n"),
    };
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Prints the worker's totals to standard error, since standard output belongs to the child
/// processes.
fn report(
    as_json: bool,
    totals: &ThroughputTotals,
    stats: WorkerStats,
    remaining: &BTreeMap<&str, Option<RemainingRecordCounts>>,
) {
    let has_several_topics = remaining.len() > 1;

    if as_json {
        let mut totals = totals.to_json(&[
            ("acknowledged", stats.acknowledged),
            ("failed", stats.failed),
            ("delivered_again", stats.unsettled),
            ("given_back", stats.given_back),
            ("postponed", stats.postponed),
            ("rejected", stats.rejected),
        ]);
        totals["remaining"] =
            serde_json::json!(remaining.values().next().filter(|_| !has_several_topics));
        if has_several_topics {
            totals["remaining_by_topic"] = serde_json::json!(remaining);
        }
        let _ = writeln!(std::io::stderr(), "{totals}");
        return;
    }

    let [records, acknowledged, failed, unsettled] = [
        totals.records,
        stats.acknowledged,
        stats.failed,
        stats.unsettled,
    ]
    .map(units::format_count);
    let throughput = totals.format_throughput();
    let mut text = format!(
        "{} run, {acknowledged} acknowledged, {failed} failed ({throughput})",
        count_with_noun(records, "record", "records")
    );

    for (count, label) in [(stats.postponed, "postponed"), (stats.rejected, "rejected")] {
        if count > 0 {
            text.push_str(&format!("; {} {label}", units::format_count(count)));
        }
    }
    if stats.unsettled > 0 {
        text.push_str(&format!(
            "; {} not settled, and may be delivered again unless cancelled",
            count_with_noun(unsettled, "was", "were")
        ));
    }
    if stats.given_back > 0 {
        let count = units::format_count(stats.given_back);
        text.push_str(&format!(
            "; {count} went back uncounted because of the stop"
        ));
    }
    note(as_json, &text);

    for (name, counts) in remaining {
        for line in counts.iter().flat_map(RemainingRecordCounts::summary_lines) {
            let line = if has_several_topics {
                format!("{name}: {line}")
            } else {
                line
            };
            note(as_json, &line);
        }
    }
}
