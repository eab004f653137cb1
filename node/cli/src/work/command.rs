//! The child process that `narad work` runs for one record.
//!
//! Invariants: a command has a session of its own, so the terminal's signals do not reach it; a job
//! ends only when its supervisor has ended all of its processes; whatever it reads or writes,
//! memory stays bounded.

use super::errors::ErrorLines;
use super::program::{WorkerProgram, is_text_file};
use super::slots::{Supervisor, Supervisors};
use super::trace::ErrorOutput;
use super::{environment, run_until_cancelled, supervisor};
use crate::error::CliError;
use narad_wire::client::{Failure, Task};
use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::Signal;
use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How long processes that keep standard error open may outlast the command undisturbed: enough for
/// a `tee` to finish.
const LINGER: Duration = Duration::from_secs(1);
/// Interval between checks whether that time is over, in ms.
const LOOK_MS: u8 = 100;
/// The read buffer's size: a pipe's capacity, so that one read empties the pipe.
const READ_BYTES: usize = 64 << 10;
/// The reads after the job's end: enough for the largest pipe, but a process that survives may
/// write for ever.
const LAST_READS_MAX: usize = 16;

/// Why the child process for a record could not be started.
pub(super) enum SpawnError {
    /// The program itself cannot be started, so every other record would fail too.
    Program(CliError),
    Record(Failure),
}

impl WorkerProgram {
    /// Starts the program for a job. An error says whether the program or the record is at fault.
    pub(super) fn spawn_for_job(
        &self,
        task: &Task,
        supervisors: &Supervisors,
    ) -> Result<RunningChildProcess, SpawnError> {
        let path = self.locate_executable().map_err(SpawnError::Program)?;
        let (variables, record_bytes) = environment::variables_for_job(task);

        let spawn = |by_shell| {
            let call = self.prepare_execve(&path, by_shell, &variables)?;
            RunningChildProcess::spawn(&call, task, supervisors)
        };
        let errno = |error: &io::Error| error.raw_os_error().map(Errno::from_raw);
        // Text that the kernel cannot run is taken for a shell script without a `#!` line.
        let outcome = spawn(false).or_else(|error| match errno(&error) {
            Some(Errno::ENOEXEC) if is_text_file(&path) => spawn(true),
            _ => Err(error),
        });

        outcome.map_err(|error| {
            let hint = match errno(&error) {
                // The worker itself started with the same arguments and limits, so the record's
                // variables must have caused the failure.
                Some(Errno::E2BIG) if record_bytes > 0 => {
                    let why = format!("its key and headers, {record_bytes} bytes, do not fit into the environment");
                    return SpawnError::Record(why.into());
                }
                Some(Errno::ENOENT | Errno::EACCES) => {
                    "check that it is still there, and the interpreter in its #! line"
                }
                Some(Errno::ENOEXEC) => "check that it is whole, and built for this machine",
                Some(Errno::ETXTBSY) => "it is being written; deploy it under another name, and rename it",
                _ => "check the program, and the limits on processes and open files for this --concurrency",
            };
            SpawnError::Program(self.cannot_start_error(error, hint))
        })
    }
}

/// The exit status and standard error of a child process that the worker did not terminate.
pub(super) struct ChildProcessExit {
    pub(super) status: ExitStatus,
    output: ErrorOutput,
}

impl ChildProcessExit {
    /// Whether the child process died of a stop signal, or exited with the code by which shells
    /// report that.
    pub(super) fn is_by_stop_signal(&self) -> bool {
        let told = || Some(self.status.code()? - 128);
        let signal = self.status.signal().or_else(told);
        matches!(signal, Some(libc::SIGHUP | libc::SIGINT | libc::SIGTERM))
    }

    /// Whether the exit code is one by which shells, `env` and the dynamic loader report that a
    /// program could not start.
    pub(super) fn is_spawn_failure(&self) -> bool {
        matches!(self.status.code(), Some(126 | 127))
    }

    /// The signal that has ended the command, if one has or may have.
    fn signal_note(&self) -> Option<String> {
        let named = |number| {
            let name = Signal::try_from(number).map(|name| format!(" ({name})"));
            format!("signal {number}{}", name.unwrap_or_default())
        };
        if let Some(number) = self.status.signal() {
            return Some(format!("killed by {}", named(number)));
        }

        // A shell reports a fatal signal as 128 more, but a program may choose that code too.
        let code = self.status.code()?;
        let number = code - 128;
        let is_fatal = matches!(
            number,
            1..=libc::SIGTERM | libc::SIGXCPU | libc::SIGXFSZ | libc::SIGSYS
        );
        is_fatal.then(|| format!("exit code {code}, probably killed by {}", named(number)))
    }

    pub(super) fn failure_reason(&self) -> String {
        match (
            self.signal_note(),
            self.output.message(),
            self.output.last_line(),
        ) {
            (Some(signal), Some(message), _) => format!("{signal}: {message}"),
            (Some(signal), None, "") => signal,
            (Some(signal), None, line) => format!("{signal}; last line: {line}"),
            (None, Some(message), _) => message,
            (None, None, "") => format!("exit code {}", self.status.code().unwrap_or_default()),
            (None, None, line) => line.into(),
        }
    }

    pub(super) fn failure_detail(&self) -> &str {
        self.output.excerpt()
    }
}

/// A command that has started. Dropping it ends its processes.
pub(super) struct RunningChildProcess {
    /// The connection to the job's [`supervisor`].
    line: Arc<UnixStream>,
    status: oneshot::Receiver<ExitStatus>,
    /// Its standard error and the supervisor's last report, once the job's processes have ended.
    ended: oneshot::Receiver<(ErrorOutput, Option<i32>)>,
}

impl Drop for RunningChildProcess {
    fn drop(&mut self) {
        end_processes(&self.line);
    }
}

fn end_processes(line: &UnixStream) {
    // The supervisor may have ended already.
    let _ = line.shutdown(Shutdown::Write);
}

/// The next number that a supervisor has written; `None` when it has closed the line.
fn read_report(mut line: &UnixStream) -> Option<i32> {
    let mut number = [0; size_of::<i32>()];
    line.read_exact(&mut number).ok()?;
    Some(i32::from_ne_bytes(number))
}

impl RunningChildProcess {
    /// Has a supervisor start the command that `call` describes, and a thread watch it.
    fn spawn(call: &File, task: &Task, supervisors: &Supervisors) -> io::Result<Self> {
        // Standard input is an in-memory file. Unlike a pipe it needs no writer, so the child may
        // read it late, in part or never.
        let input = File::from(memfd_create(c"narad-record", MFdFlags::MFD_CLOEXEC)?);
        input.write_all_at(&task.record.value, 0)?;
        let (errors, errors_writer) = io::pipe()?;
        let (line, supervisor_line) = UnixStream::pair()?;
        let line = Arc::new(line);

        // Spawn the monitoring thread first, so that no child process starts without one.
        let (supervisor_sender, supervisor_receiver) = std::sync::mpsc::channel::<Supervisor>();
        let (status_sender, status) = oneshot::channel();
        let (ended_sender, ended) = oneshot::channel();
        let watched_line = line.clone();
        let idle_supervisors = supervisors.clone();
        // The processes of a job that has lost its lease may take seconds to end.
        let slot = task.hold_slot();
        std::thread::Builder::new().spawn(move || {
            let Ok(supervisor) = supervisor_receiver.recv() else {
                return;
            };
            let (output, last_report) = watch(errors, &watched_line, status_sender);
            // Only a supervisor that has reported the end of all processes can take another job.
            match last_report {
                Some(_) => idle_supervisors.put_back(supervisor),
                None => drop(supervisor),
            }

            // The worker's end waits for the supervisors only if it has the last reference.
            drop(idle_supervisors);
            drop(slot);
            let _ = ended_sender.send((output, last_report));
        })?;

        let supervisor = supervisors.order(&[
            supervisor_line.as_raw_fd(),
            call.as_raw_fd(),
            input.as_raw_fd(),
            errors_writer.as_raw_fd(),
        ])?;
        drop((supervisor_line, errors_writer));

        // Without a report the supervisor was killed, perhaps by the command.
        if let Some(errno @ 1..) = read_report(&line) {
            supervisors.put_back(supervisor);
            return Err(io::Error::from_raw_os_error(errno));
        }

        let _ = supervisor_sender.send(supervisor);
        Ok(Self {
            line,
            status,
            ended,
        })
    }

    /// Waits for the job's processes. If `end` resolves before the command has exited, they are
    /// terminated and the job gets that failure, whatever the exit code.
    pub(super) async fn wait_or_terminate(
        mut self,
        end: impl Future<Output = Failure>,
        warn: impl Fn(&str),
    ) -> Result<ChildProcessExit, Failure> {
        let mut termination_failure = None;
        let status = run_until_cancelled(&mut self.status, async {
            termination_failure = Some(end.await)
        })
        .await;
        if termination_failure.is_some() {
            end_processes(&self.line);
        }
        let (output, last_report) = (&mut self.ended).await?;

        match last_report {
            Some(supervisor::ENDED_BY_SIGNALS) if termination_failure.is_none() => {
                warn(
                    "left processes running, which were terminated; let the command wait for them",
                );
            }
            Some(_) => {}
            None => warn(
                "may have left processes running: they cannot be killed, or their supervisor was",
            ),
        }

        let Some(status) = status else {
            return Err(termination_failure
                .expect("the end has come")
                .with_detail(output.excerpt()));
        };
        // The command dies with a supervisor that is killed, and only that can end without a
        // report.
        let status = status.unwrap_or(ExitStatus::from_raw(libc::SIGKILL));
        Ok(ChildProcessExit { status, output })
    }
}

/// Forwards the job's standard error until its processes have ended. Returns what is kept of it,
/// and the supervisor's last report. Reports the command's exit as soon as that is seen, and then
/// has the remaining processes ended.
fn watch(
    errors: PipeReader,
    line: &UnixStream,
    status_sender: oneshot::Sender<ExitStatus>,
) -> (ErrorOutput, Option<i32>) {
    let mut errors = Some(errors);
    let mut last_report = None;
    let mut buffer = vec![0; READ_BYTES];
    let mut lines = ErrorLines::default();
    let mut status_sender = Some(status_sender);
    let mut exit_time = None::<Instant>;
    let mut is_line_closed = false;
    let mut last_reads_left = LAST_READS_MAX;

    while last_reads_left > 0 {
        let timeout = exit_time.map_or(PollTimeout::NONE, |_| LOOK_MS.into());
        let [has_report, has_errors] = poll_readable(line, errors.as_ref(), timeout);

        if has_report {
            // The first report is the command's exit status, and the second says how its processes
            // ended.
            match (read_report(line), status_sender.take()) {
                (Some(status), Some(status_sender)) => {
                    let _ = status_sender.send(ExitStatus::from_raw(status));
                    exit_time = Some(Instant::now());
                }
                (Some(report), None) => last_report = Some(report),
                (None, _) => is_line_closed = true,
            }
        }

        if let Some(pipe) = errors.as_mut().filter(|_| has_errors) {
            match pipe.read(&mut buffer) {
                Ok(count @ 1..) => {
                    lines.push(&buffer[..count]);
                    // A job does not fail because nobody reads the worker's log.
                    let _ = io::stderr().write_all(&buffer[..count]);
                }
                _ => errors = None,
            }
        }

        // After the command's exit, the other processes are ended once standard error is closed or
        // `LINGER` is over.
        if exit_time.is_some_and(|time| errors.is_none() || time.elapsed() >= LINGER) {
            exit_time = None;
            lines.freeze();
            end_processes(line);
        }
        // After the supervisor has closed the line, only what is left in the pipe is read.
        if is_line_closed {
            last_reads_left = if has_errors { last_reads_left - 1 } else { 0 };
        }
    }

    if lines.is_mid_line() {
        let _ = io::stderr().write_all(b"\n");
    }
    (lines.finish(), last_report)
}

/// Waits until the supervisor's line or the job's standard error can be read, and says which can.
fn poll_readable(
    line: &UnixStream,
    errors: Option<&PipeReader>,
    timeout: PollTimeout,
) -> [bool; 2] {
    let sources = [Some(line.as_fd()), errors.map(AsFd::as_fd)];
    let mut fds = Vec::from_iter(
        sources
            .into_iter()
            .flatten()
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN)),
    );
    let _ = poll(&mut fds, timeout);
    [0, 1].map(|index| fds.get(index).and_then(PollFd::any) == Some(true))
}
