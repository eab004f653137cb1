//! The process between the worker and one job's command, which ends everything that the command starts.
//!
//! It is a subreaper, so the job's processes stay its descendants, whatever their group or session and whichever of
//! their parents exit. It writes the command's wait status to its connection. When the worker shuts that connection
//! down, or dies, it terminates what is left. It exits once no process is.
//!
//! Invariants: it is a fork of a program with threads, so it makes only system calls, and allocates nothing. It signals
//! no process of another job.

use super::descendants;
use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigHandler, SigSet, Signal, kill, killpg, signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{ForkResult, Pid, fork, getppid, setsid};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Time between SIGTERM and SIGKILL, enough for a process to remove a temporary file.
pub(super) const SIGTERM_GRACE: Duration = Duration::from_secs(2);
/// The supervisor's exit code if it had to end processes, and all have ended.
pub(super) const EXIT_TERMINATED: i32 = 2;
/// How often SIGKILL is sent, since processes can fork meanwhile. Those of another user, or on a hung disk, outlast it.
const KILL_ROUNDS: u32 = 20;
/// The time between those rounds.
const KILL_PAUSE: Duration = Duration::from_millis(100);
/// Linux's `fcntl` command that chooses the signal of `O_ASYNC`. The crate `libc` does not name it.
const F_SETSIG: libc::c_int = 10;

/// Turns a fresh child of the worker into a supervisor. Returns only in the supervisor's own child, which is to run
/// the command, or with an error.
pub(super) fn fork_command(line: &UnixStream, worker: Pid) -> io::Result<()> {
    SigSet::all().thread_block()?;
    // In a session of its own, it survives a SIGKILL for the worker's group.
    setsid()?;
    prctl::set_child_subreaper(true)?;
    prctl::set_name(c"narad-job")?;
    // SAFETY: the default disposition installs no handler. An inherited `SIG_IGN` would discard exit statuses.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) }?;
    let wanted = [
        Signal::SIGCHLD,
        Signal::SIGHUP,
        Signal::SIGINT,
        Signal::SIGTERM,
    ];
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let signals = SignalFd::with_flags(&SigSet::from_iter(wanted), flags)?;
    let leash = io::pipe()?;
    let ends = [leash.0.as_raw_fd(), leash.1.as_raw_fd()];
    // SAFETY: this process has one thread, and both sides go on with system calls only.
    let ForkResult::Parent { child } = unsafe { fork() }? else {
        return detach(ends);
    };
    close_all_but([line.as_raw_fd(), signals.as_raw_fd(), ends[0], ends[1]]);
    let mut job = Job {
        line,
        signals,
        worker,
        command: child,
        has_reported: false,
    };
    let code = if job.wait(None) {
        0
    } else if job.terminate() {
        EXIT_TERMINATED
    } else {
        1
    };
    // SAFETY: the exit handlers and buffers that this skips are the worker's.
    unsafe { libc::_exit(code) }
}

/// Gives the command its own session, and has the kernel kill its process group when one of the pipe's `ends` closes.
/// Only the supervisor holds them, so even a SIGKILL for the supervisor ends that group.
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
    // The worker may have been started with these ignored, as a script's background job is.
    for stop in [Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: the default disposition installs no handler.
        unsafe { signal(stop, SigHandler::SigDfl) }?;
    }
    // Reset the signal mask, or the command would inherit the supervisor's blocked signals.
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Closes the worker's descriptors, which would keep its connections and other jobs' pipes open.
fn close_all_but(mut kept: [RawFd; 4]) {
    kept.sort_unstable();
    let mut first = 0;
    for end in kept.into_iter().chain([RawFd::MAX]) {
        // SAFETY: the owners of these descriptors never run again in this process.
        if first < end && unsafe { libc::syscall(libc::SYS_close_range, first, end - 1, 0) } != 0 {
            // Linux before 5.9 lacks that call.
            return descendants::for_each_number(c"/proc/self/fd", |fd, listing| {
                if fd != listing && !kept.contains(&fd) {
                    // SAFETY: as above.
                    unsafe { libc::close(fd) };
                }
            });
        }
        first = end.saturating_add(1);
    }
}

struct Job<'a> {
    line: &'a UnixStream,
    signals: SignalFd,
    worker: Pid,
    /// The command's process and group.
    command: Pid,
    has_reported: bool,
}

impl Job<'_> {
    /// Waits for `time`, or without one until the worker ends the job. Returns true as soon as no process is left.
    fn wait(&mut self, time: Option<Duration>) -> bool {
        let end = time.map(|time| Instant::now() + time);
        while !self.reap() {
            let left = end.map(|end| end.saturating_duration_since(Instant::now()));
            let timeout = left
                .and_then(|left| left.try_into().ok())
                .unwrap_or(PollTimeout::NONE);
            let mut fds = [self.signals.as_fd(), self.line.as_fd()]
                .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let polled = poll(&mut fds[..if end.is_some() { 1 } else { 2 }], timeout);
            if polled == Ok(0) || left == Some(Duration::ZERO) || fds[1].any() == Some(true) {
                return false;
            }
        }
        true
    }

    /// Handles the pending signals and collects the processes that have exited. Returns whether none is left.
    fn reap(&mut self) -> bool {
        while let Ok(Some(info)) = self.signals.read_signal() {
            let stop = Signal::try_from(info.ssi_signo.cast_signed()).ok();
            // A command may stop the worker by signalling its parent.
            if stop != Some(Signal::SIGCHLD) && getppid() == self.worker {
                let _ = kill(self.worker, stop);
            }
        }
        loop {
            let mut status = 0;
            // SAFETY: `status` outlives the call. The wrapper of `nix` fails for real-time signals.
            let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG | libc::__WALL) };
            if pid <= 0 {
                return pid < 0;
            }
            if pid == self.command.as_raw() && !std::mem::replace(&mut self.has_reported, true) {
                let _ = self.line.write_all(&status.to_ne_bytes());
            }
        }
    }

    /// Returns whether all processes have ended.
    fn terminate(&mut self) -> bool {
        // A stopped process handles SIGTERM only when it runs again.
        self.signal_all(&[Signal::SIGTERM, Signal::SIGCONT]);
        self.wait(Some(SIGTERM_GRACE))
            || (0..KILL_ROUNDS).any(|_| {
                self.signal_all(&[Signal::SIGKILL]);
                self.wait(Some(KILL_PAUSE))
            })
    }

    /// Signals whole groups, which a fork cannot escape. No group of the job has other members, since a process can
    /// join only the groups of its own session.
    fn signal_all(&self, signals: &[Signal]) {
        // All are found first, so that the processes which a cleanup starts get no signal.
        for group in descendants::ProcessGroups::find(self.command).iter() {
            for signal in signals {
                // The group may have ended meanwhile.
                let _ = killpg(group, *signal);
            }
        }
    }
}
