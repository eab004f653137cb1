//! The child process that `narad work` runs for one record.
//!
//! Invariants: a command has a session of its own, so the terminal's signals do not reach it; no
//! process of its group outlives its job or this program; whatever it reads or writes, memory stays bounded.

use super::program::{PreparedExecve, WorkerProgram, is_text_file};
use super::{environment, run_until_cancelled};
use crate::cli::error::CliError;
use narad_core::defaults::NACK_REASON_MAX_BYTES;
use narad_wire::client::{Failure, Task};
use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{SigHandler, SigSet, Signal, killpg, signal};
use nix::unistd::{Pid, setsid};
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Time between SIGTERM and SIGKILL, enough for a child process to remove a temporary file.
pub(super) const SIGTERM_GRACE: Duration = Duration::from_secs(2);
/// How long standard error is read after the exit, if another process keeps it open: enough for a `tee` to finish.
const LINGER: Duration = Duration::from_secs(1);
/// Interval between checks for the child's exit while its standard error is open, in ms.
const LOOK_MS: u8 = 100;
/// The read buffer's size: a pipe's capacity, so that one read empties the pipe.
const READ_BYTES: usize = 64 << 10;
/// Linux's `fcntl` command that chooses the signal of `O_ASYNC`. The crate `libc` does not name it.
const F_SETSIG: libc::c_int = 10;

/// Why the child process for a record could not be started.
pub(super) enum SpawnError {
    /// The program itself cannot be started, so every other record would fail too.
    Program(CliError),
    Record(Failure),
}

impl WorkerProgram {
    pub(super) fn spawn_for_job(&self, task: &Task) -> Result<RunningChildProcess, SpawnError> {
        let path = self.locate_executable().map_err(SpawnError::Program)?;
        let (variables, record_bytes) = environment::variables_for_job(task);
        let spawn = |by_shell| {
            RunningChildProcess::spawn(self.prepare_execve(&path, by_shell, &variables)?, task)
        };
        let errno = |error: &io::Error| error.raw_os_error().map(Errno::from_raw);
        let started = spawn(false).or_else(|error| match errno(&error) {
            Some(Errno::ENOEXEC) if is_text_file(&path) => spawn(true),
            _ => Err(error),
        });
        started.map_err(|error| {
            let hint = match errno(&error) {
                // The worker itself started with the same arguments and limits, so the record's variables must have
                // caused the failure.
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

/// Gives the child its own session, and has the kernel kill its process group when one of the pipe's `ends` closes.
/// Only the worker holds them, so its death kills the group. `PR_SET_PDEATHSIG` would leave grandchildren.
fn detach(ends: [RawFd; 2]) -> io::Result<()> {
    let group = setsid()?;
    for end in ends {
        for (setting, value) in [
            (libc::F_SETOWN, -group.as_raw()),
            (F_SETSIG, libc::SIGKILL),
            (libc::F_SETFL, libc::O_ASYNC),
        ] {
            // SAFETY: the descriptor is open, and these `fcntl` commands take an integer argument.
            Errno::result(unsafe { libc::fcntl(end, setting, value) })?;
        }
    }
    // Ignoring a signal discards one that came for this program's group before `setsid`.
    for stop in [Signal::SIGINT, Signal::SIGTERM] {
        for action in [SigHandler::SigIgn, SigHandler::SigDfl] {
            // SAFETY: neither signal disposition installs a handler.
            unsafe { signal(stop, action) }?;
        }
    }
    // Reset the signal mask, or the child process would inherit the worker's blocked signals.
    Ok(SigSet::empty().thread_set_mask()?)
}

/// The exit status and last error line of a child process that the worker did not terminate.
pub(super) struct ChildProcessExit {
    pub(super) status: ExitStatus,
    last_line: String,
}

impl ChildProcessExit {
    /// Whether the child process died of a stop signal, or exited with the code by which shells report that.
    pub(super) fn is_by_stop_signal(&self) -> bool {
        let told = || Some(self.status.code()? - 128);
        let signal = self.status.signal().or_else(told);
        matches!(signal, Some(libc::SIGHUP | libc::SIGINT | libc::SIGTERM))
    }

    /// Whether the exit code is one by which shells, `env` and the dynamic loader report that a program could not
    /// start.
    pub(super) fn is_spawn_failure(&self) -> bool {
        matches!(self.status.code(), Some(126 | 127))
    }

    pub(super) fn failure_reason(self) -> String {
        match (self.status.code(), self.status.signal()) {
            _ if !self.last_line.is_empty() => self.last_line,
            (Some(code), _) => format!("exit code {code}"),
            (None, number) => {
                let number = number.unwrap_or_default();
                let name = Signal::try_from(number).map(|name| format!(" ({name})"));
                format!("killed by signal {number}{}", name.unwrap_or_default())
            }
        }
    }
}

/// A command that has started. Dropping it kills its process group.
pub(super) struct RunningChildProcess {
    group: Pid,
    /// The pipe whose closing makes the kernel kill the child's process group; see [`detach`].
    _leash: (PipeReader, PipeWriter),
    status: oneshot::Receiver<io::Result<ExitStatus>>,
    last_line: oneshot::Receiver<String>,
}

impl RunningChildProcess {
    fn spawn(exec: PreparedExecve, task: &Task) -> io::Result<Self> {
        // Standard input is an in-memory file. Unlike a pipe it needs no writer, so the child may read it late, in
        // part or never.
        let input = File::from(memfd_create(c"narad-record", MFdFlags::MFD_CLOEXEC)?);
        input.write_all_at(&task.record.value, 0)?;
        // The standard library only forks and reports errors: the `pre_exec` hook calls `execve` itself.
        let mut command = Command::new("/");
        command.stdin(input).stderr(Stdio::piped());
        let leash = io::pipe()?;
        let ends = [leash.0.as_raw_fd(), leash.1.as_raw_fd()];
        // SAFETY: between fork and exec the hook makes only system calls, and allocates nothing.
        unsafe { command.pre_exec(move || detach(ends).and_then(|()| Err(exec.call()))) };
        // Spawn the monitoring thread first, so that no child process starts without one.
        let (hand_over, handed) = std::sync::mpsc::channel();
        let ((exited, status), (said, last_line)) = (oneshot::channel(), oneshot::channel());
        std::thread::Builder::new().spawn(move || {
            if let Ok(child) = handed.recv() {
                let _ = said.send(watch(child, exited));
            }
        })?;
        let child = command.spawn()?;
        let group = Pid::from_raw(child.id().cast_signed());
        let _ = hand_over.send(child);
        Ok(Self {
            group,
            _leash: leash,
            status,
            last_line,
        })
    }

    /// Waits for the child process. If `end` resolves first, the child is terminated and the job gets that failure,
    /// whatever the exit code.
    pub(super) async fn wait_or_terminate(
        mut self,
        end: impl Future<Output = Failure>,
    ) -> Result<ChildProcessExit, Failure> {
        let mut cut = None;
        let status = run_until_cancelled(&mut self.status, async { cut = Some(end.await) }).await;
        let Some(status) = status else {
            // The process group may have exited already, so a failed signal is ignored.
            let _ = killpg(self.group, Signal::SIGTERM);
            if run_until_cancelled(&mut self.last_line, tokio::time::sleep(SIGTERM_GRACE))
                .await
                .is_none()
            {
                let _ = killpg(self.group, Signal::SIGKILL);
                let _ = (&mut self.last_line).await;
            }
            return Err(cut.expect("the end has come"));
        };
        Ok(ChildProcessExit {
            status: status??,
            last_line: (&mut self.last_line).await?,
        })
    }
}

/// Forwards the child's standard error, reports its exit as soon as that is seen, and returns the last error line.
fn watch(mut child: Child, exited: oneshot::Sender<io::Result<ExitStatus>>) -> String {
    let mut errors = child.stderr.take().expect("it is a pipe");
    let (mut buffer, mut line) = (vec![0; READ_BYTES], LastLine::default());
    let (mut exited, mut since, mut is_mid_line) = (Some(exited), Instant::now(), false);
    loop {
        if let Some(status) = child.try_wait().transpose()
            && let Some(exited) = exited.take()
        {
            let _ = exited.send(status);
            since = Instant::now();
        }
        let is_last_read = exited.is_none() && since.elapsed() >= LINGER;
        if poll(
            &mut [PollFd::new(errors.as_fd(), PollFlags::POLLIN)],
            LOOK_MS,
        ) == Ok(1)
        {
            let Ok(count @ 1..) = errors.read(&mut buffer) else {
                break;
            };
            line.push(&buffer[..count]);
            is_mid_line = buffer[count - 1] != b'\n';
            // A job does not fail because nobody reads the worker's log.
            let _ = io::stderr().write_all(&buffer[..count]);
        }
        if is_last_read {
            break;
        }
    }
    if is_mid_line {
        let _ = io::stderr().write_all(b"\n");
    }
    if let Some(exited) = exited {
        let _ = exited.send(child.wait());
    }
    line.text()
}

/// Keeps the beginning of the last non-blank line of a child's standard error.
#[derive(Default)]
struct LastLine {
    bytes: Vec<u8>,
    is_ended: bool,
}

impl LastLine {
    fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if matches!(byte, b'\n' | b'\r') {
                self.is_ended = true;
            } else if self.is_ended && !byte.is_ascii_whitespace() {
                self.is_ended = false;
                self.bytes.clear();
            }
            if !self.is_ended && self.bytes.len() < NACK_REASON_MAX_BYTES {
                self.bytes.push(byte);
            }
        }
    }

    fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes).replace(char::is_control, " ");
        text.trim().to_owned()
    }
}
