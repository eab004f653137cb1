//! The process between the worker and its commands, which ends everything that a job starts. It
//! runs one job at a time.
//!
//! It is a subreaper, so the job's processes stay its descendants, whatever their group or session
//! and whichever of their parents exit. Each job has a connection, its line. There it writes three
//! numbers: the error of the start or 0, the command's wait status, and one of the `ENDED_` codes
//! once no process is left. When the worker shuts the line down, or dies, it terminates what is
//! left.
//!
//! Invariants: it is a fork of a program with threads, so it makes only system calls, and allocates
//! nothing. It signals no process of another job, and takes no job while a process of the last
//! lives.

use super::descendants;
use super::launch::{self, Streams};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigHandler, SigSet, Signal, kill, killpg, signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, getppid, pipe2, setsid};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Time between SIGTERM and SIGKILL, enough for a process to remove a temporary file.
pub(super) const SIGTERM_GRACE: Duration = Duration::from_secs(2);
/// A job's files: its line, its `execve` call, its standard input and its standard error.
pub(super) const ORDER_FILES: usize = 4;
/// All processes of the job have ended by themselves.
pub(super) const ENDED_ALONE: i32 = 0;
/// The supervisor had to end processes, and all have ended.
pub(super) const ENDED_BY_SIGNALS: i32 = 1;
/// How often SIGKILL is sent, since processes can fork meanwhile. Those of another user, or on a
/// hung disk, outlast it.
const KILL_ROUNDS: u32 = 20;
/// The time between those rounds.
const KILL_PAUSE: Duration = Duration::from_millis(100);
/// Without `/proc`, the descriptors below this are looked at: four times what a worker opens.
const DESCRIPTORS_MAX: RawFd = 4_096;

/// Turns a fresh child of the worker into a supervisor. Returns only with an error.
pub(super) fn serve(orders: &UnixStream, worker: Pid) -> io::Result<()> {
    SigSet::all().thread_block()?;
    // In a session of its own, it survives a SIGKILL for the worker's group.
    setsid()?;
    prctl::set_child_subreaper(true)?;
    prctl::set_name(c"narad-job")?;

    // SAFETY: the default disposition installs no handler. An inherited `SIG_IGN` would discard
    // exit statuses.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) }?;
    let wanted = [
        Signal::SIGCHLD,
        Signal::SIGHUP,
        Signal::SIGINT,
        Signal::SIGTERM,
    ];
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let signals = SignalFd::with_flags(&SigSet::from_iter(wanted), flags)?;
    close_workers_files([orders.as_raw_fd(), signals.as_raw_fd()]);

    while receive(orders).is_some_and(|files| run(files, &signals, worker)) {}
    // SAFETY: the exit handlers and buffers that this skips are the worker's.
    unsafe { libc::_exit(0) }
}

/// Closes what an `execve` would, since it would keep the worker's connections and other jobs'
/// pipes open. What the worker has inherited stays for the commands.
fn close_workers_files(kept: [RawFd; 2]) {
    let close = |fd: RawFd| {
        // SAFETY: the owners of these descriptors never run again in this process.
        unsafe {
            if !kept.contains(&fd) && libc::fcntl(fd, libc::F_GETFD) == libc::FD_CLOEXEC {
                libc::close(fd);
            }
        }
    };

    let mut is_listed = false;
    descendants::for_each_number(c"/proc/self/fd", |fd, listing| {
        is_listed = true;
        if fd != listing {
            close(fd);
        }
    });
    if !is_listed {
        (0..DESCRIPTORS_MAX).for_each(close);
    }
}

/// A control message with the files of one job.
#[repr(C)]
struct Rights {
    header: libc::cmsghdr,
    files: [RawFd; ORDER_FILES],
}

/// The next job's files, or `None` when the worker has gone. The wrapper of `nix` would allocate.
fn receive(orders: &UnixStream) -> Option<[OwnedFd; ORDER_FILES]> {
    let mut byte = 0_u8;
    let mut data = libc::iovec {
        iov_base: (&raw mut byte).cast(),
        iov_len: 1,
    };
    // SAFETY: both are plain C structures, which may be all zeros.
    let (mut rights, mut message): (Rights, libc::msghdr) = unsafe { std::mem::zeroed() };
    message.msg_iov = &raw mut data;
    message.msg_iovlen = 1;
    message.msg_control = (&raw mut rights).cast();
    message.msg_controllen = size_of::<Rights>() as _;

    // SAFETY: the message's buffers outlive the call. All signals are blocked, so none interrupts.
    let count =
        unsafe { libc::recvmsg(orders.as_raw_fd(), &raw mut message, libc::MSG_CMSG_CLOEXEC) };
    let is_whole = count == 1 && rights.header.cmsg_len == size_of::<Rights>();

    // SAFETY: the kernel has just opened these descriptors for this process.
    is_whole.then(|| rights.files.map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// Runs one job. Returns whether all of its processes have ended.
fn run(files: [OwnedFd; ORDER_FILES], signals: &SignalFd, worker: Pid) -> bool {
    let [line, call, input, errors] = files;
    let line = UnixStream::from(line);

    // A signal that came between jobs was not a command's wish to stop the worker.
    while let Ok(Some(_)) = signals.read_signal() {}

    let launch_outcome = pipe2(OFlag::O_CLOEXEC).and_then(|leash| {
        let streams = Streams {
            input: input.as_fd(),
            errors: errors.as_fd(),
            leash: [leash.0.as_raw_fd(), leash.1.as_raw_fd()],
        };
        Ok((launch::start(call.as_fd(), streams)?, leash))
    });
    drop((call, input, errors));

    // The leash stays open for the whole job, since closing it kills the command's process group.
    let (command, _leash) = match launch_outcome {
        Ok(command_and_leash) => command_and_leash,
        Err(errno) => {
            // A failed start may leave a child to be collected.
            while waitpid(None, None) != Err(Errno::ECHILD) {}
            report(&line, errno as i32);
            return true;
        }
    };
    report(&line, 0);

    let mut job = Job {
        line: &line,
        signals,
        worker,
        command,
        has_reported: false,
    };
    let end_code = if job.wait(None) {
        ENDED_ALONE
    } else if job.terminate() {
        ENDED_BY_SIGNALS
    } else {
        return false;
    };
    report(&line, end_code);
    true
}

/// The worker may have died, which the next wait shows.
fn report(mut line: &UnixStream, number: i32) {
    let _ = line.write_all(&number.to_ne_bytes());
}

struct Job<'a> {
    line: &'a UnixStream,
    signals: &'a SignalFd,
    worker: Pid,
    /// The command's process and group.
    command: Pid,
    has_reported: bool,
}

impl Job<'_> {
    /// Waits for `time`, or without one until the worker ends the job. Returns true as soon as no
    /// process is left.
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

    /// Handles the pending signals and collects the processes that have exited. Returns whether
    /// none is left.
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
                report(self.line, status);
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

    /// Signals whole groups, which a fork cannot escape. No group of the job has other members,
    /// since a process can join only the groups of its own session.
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
