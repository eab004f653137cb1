//! Ctrl-c, SIGTERM and SIGHUP for client commands: the first asks the command to finish what it
//! holds and print its totals, within three seconds; the second ends the process at once. A command
//! that holds the only copy of some records is given the time to save them.
//!
//! Invariants: signals are blocked before any thread or executor starts and taken by one thread
//! only, so no system call of the command is interrupted half-way.

use crate::error::{CliError, CliResult};
use futures::future::{Either, select};
use narad_text::user_input::SIGNAL_DEBOUNCE;
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Grace period after a signal for calls in progress, long enough for one poll of `consume` and its
/// ack.
pub(crate) const GRACE_AFTER_SIGNAL: Duration = Duration::from_secs(2);
/// How long after the signal the process ends, even if it hangs in a write to a reader that does
/// not read.
const LAST: Duration = GRACE_AFTER_SIGNAL.saturating_add(Duration::from_secs(1));
/// How much longer a command may take that has records to save: enough for a sync on a busy disk.
const SAVING_MAX: Duration = Duration::from_secs(20);
/// Exit code after the second signal: failed.
const EXIT_AT_ONCE: i32 = 1;

/// Whether ending the process from outside the command would lose records.
static HAS_RECORDS_TO_SAVE: AtomicBool = AtomicBool::new(false);

/// Keeps signals from ending the process before the command has saved its records, and said where.
pub(crate) fn allow_time_to_save() {
    HAS_RECORDS_TO_SAVE.store(true, Ordering::SeqCst);
}

/// Makes the error of a command that still hangs at [`LAST`].
static HANG_ERROR: OnceLock<Box<dyn Fn() -> CliError + Send + Sync>> = OnceLock::new();

/// Replaces the error of a command that hangs after a signal, which otherwise doubts a change.
pub(crate) fn explain_hang(error: impl Fn() -> CliError + Send + Sync + 'static) {
    HANG_ERROR.get_or_init(|| Box::new(error));
}

/// Tracks whether a signal has asked the command to stop.
#[derive(Clone)]
pub(crate) struct Interrupt {
    /// When the first signal arrived.
    wanted: watch::Receiver<Option<Instant>>,
}

impl Interrupt {
    /// Starts handling the signals. Call this before any other thread exists.
    ///
    /// # Panics
    /// When the kernel refuses to block signals or no thread can be made.
    pub(crate) fn install_signal_handler(as_json: bool) -> Self {
        let signals = block_stop_signals();
        let (sender, wanted) = watch::channel(None);
        std::thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                let mut first: Option<Instant> = None;
                while signals.wait().is_ok() {
                    let first = *first.get_or_insert_with(Instant::now);
                    if sender.send_replace(Some(first)).is_none() {
                        std::thread::spawn(move || end_at_last(as_json));
                    } else if first.elapsed() >= SIGNAL_DEBOUNCE
                        && !HAS_RECORDS_TO_SAVE.load(Ordering::SeqCst)
                    {
                        std::process::exit(EXIT_AT_ONCE);
                    }
                }
            })
            .expect("a thread for signals can be made");
        Self { wanted }
    }

    /// Whether a stop signal has arrived.
    pub(crate) fn is_requested(&self) -> bool {
        self.wanted.borrow().is_some()
    }

    /// Waits for a stop signal.
    pub(crate) async fn wait_for_signal(&mut self) {
        // Waiters are woken one at a time, so each also checks the value: once one has seen the
        // signal, all see it.
        let seen = self.clone();
        let mut woken = pin!(self.wanted.wait_for(Option::is_some));
        // A dropped sender counts as an interrupt too, since no signal could be delivered any more.
        poll_fn(|cx| {
            if seen.is_requested() {
                Poll::Ready(())
            } else {
                woken.as_mut().poll(cx).map(drop)
            }
        })
        .await;
    }

    /// Sleeps; true when it was cut short by a signal.
    pub(crate) async fn interruptible_sleep(&mut self, time: Duration) -> bool {
        self.unless_interrupted(tokio::time::sleep(time))
            .await
            .is_none()
    }

    /// Runs a future to completion, or drops it and returns `None` if a stop signal arrives first.
    pub(crate) async fn unless_interrupted<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        run_until_cancelled(work, self.wait_for_signal()).await
    }

    /// As [`Self::unless_interrupted`], for a call whose outcome matters: after a signal it has a
    /// moment to end.
    pub(crate) async fn run_with_grace_period<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut interrupt = self.clone();
        let over = async {
            interrupt.wait_for_signal().await;
            let since = interrupt.wanted.borrow().unwrap_or_else(Instant::now);
            tokio::time::sleep_until((since + GRACE_AFTER_SIGNAL).into()).await;
        };
        run_until_cancelled(work, over).await
    }

    /// Runs a read-only request, before anything was changed. A signal aborts it at once.
    ///
    /// # Errors
    /// The error of `work`, or an interrupt error.
    pub(crate) async fn run_abortable_query<T, E: Into<CliError>>(
        &mut self,
        work: impl Future<Output = Result<T, E>>,
    ) -> CliResult<T> {
        let stopped = || CliError::interrupted("nothing was changed", "run it again");
        self.unless_interrupted(work)
            .await
            .ok_or_else(stopped)?
            .map_err(|error| CliError::with_nothing_changed(error.into()))
    }

    /// Runs a command that holds no records. A signal aborts it at once, with the command's own
    /// error if it has one.
    ///
    /// # Errors
    /// The error of `work`, or an interrupt error.
    pub(crate) async fn run_abortable_command(
        &self,
        work: impl Future<Output = CliResult>,
    ) -> CliResult {
        let mut work = pin!(work);
        let ended = self.clone().unless_interrupted(&mut work).await;
        // The signal may have come just after the command looked for it.
        let ended = ended.or_else(|| futures::FutureExt::now_or_never(work));
        ended.unwrap_or_else(|| Err(unanswered()))
    }
}

pub(crate) async fn run_until_cancelled<T>(
    work: impl Future<Output = T>,
    end: impl Future<Output = ()>,
) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(((), _)) => None,
    }
}

fn unanswered() -> CliError {
    let message = "interrupted; a call was still in progress";
    CliError::in_doubt("interrupted", message, "")
}

/// Blocks the signals that ask a command to stop, and returns them for one thread to wait for.
pub fn block_stop_signals() -> SigSet {
    let mut signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    // SAFETY: ignoring a signal runs no code of ours, and no handler is set that this could put
    // back.
    let set_hangup_action = |action| unsafe { signal(Signal::SIGHUP, action) };
    // Under nohup, SIGHUP stays ignored.
    if let Ok(SigHandler::SigDfl) = set_hangup_action(SigHandler::SigIgn) {
        let _ = set_hangup_action(SigHandler::SigDfl);
        signals.add(Signal::SIGHUP);
    }
    signals.thread_block().expect("signals can be blocked");
    signals
}

fn end_at_last(as_json: bool) {
    std::thread::sleep(LAST);
    if HAS_RECORDS_TO_SAVE.load(Ordering::SeqCst) {
        std::thread::sleep(SAVING_MAX);
    }

    let error = HANG_ERROR.get().map_or_else(unanswered, |make| make());
    // Writing to standard error could block too, if it shares the full pipe with standard output.
    std::thread::spawn(move || error.print_to_stderr(as_json));
    std::thread::sleep(Duration::from_millis(100));
    std::process::exit(EXIT_AT_ONCE);
}
