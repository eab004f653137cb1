//! Processes that end even if their parent is killed, and limits on what they may do.

use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{LazyLock, mpsc};
use std::time::Duration;

type Request = (Command, mpsc::Sender<io::Result<Child>>);

/// The kernel sends the death signal when the parent *thread* ends, so one lasting thread is the
/// parent of all.
static PARENT: LazyLock<mpsc::Sender<Request>> = LazyLock::new(|| {
    let (sender, requests) = mpsc::channel::<Request>();
    std::thread::spawn(move || {
        for (mut command, answer) in requests {
            let _ = answer.send(command.spawn());
        }
    });
    sender
});

/// Starts the parent now, since a thread inherits the network namespace of the one that starts it.
pub(crate) fn start_parent() {
    LazyLock::force(&PARENT);
}

/// Starts a command that appends its output to `log`, and is killed when this process ends.
pub(crate) fn spawn(mut command: Command, log: &Path) -> io::Result<Child> {
    let log = File::options().create(true).append(true).open(log)?;
    command.stdout(log.try_clone()?).stderr(log);
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
    let (answer, child) = mpsc::channel();
    PARENT.send((command, answer)).expect("the thread lasts");
    child.recv().expect("the thread lasts")
}

/// Has the kernel end the command with SIGALRM after `limit`, which also ends every wait for it or
/// its output.
pub fn limit_time(command: &mut Command, limit: Duration) {
    let alarm = move || {
        nix::unistd::alarm::set(limit.as_secs().max(1) as u32);
        Ok(())
    };
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(alarm) };
}

/// Has the kernel answer a system call with an error, for this thread and all that it starts.
///
/// # Errors
/// The system's, if it has no seccomp.
pub fn forbid_call(call: libc::c_long, errno: i32) -> io::Result<()> {
    let step = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut filter = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, call as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | errno as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: 4,
        filter: filter.as_mut_ptr(),
    };

    nix::sys::prctl::set_no_new_privs()?;
    // SAFETY: the kernel copies the program and its filter, which outlive the call.
    let status = unsafe {
        libc::prctl(
            libc::PR_SET_SECCOMP,
            libc::SECCOMP_MODE_FILTER,
            &raw const program,
        )
    };
    nix::errno::Errno::result(status)?;
    Ok(())
}

/// Signals a child that has not been waited for.
pub fn signal(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id() as i32), signal).expect("the process is ours");
}

/// Stops a child with SIGSTOP, and waits until all of its threads stand. On a busy machine, they
/// would go on answering until one of them has taken the signal.
pub fn pause(pid: i32) {
    let pid = Pid::from_raw(pid);
    kill(pid, Signal::SIGSTOP).expect("the process is ours");

    // A child that has ended is left for its owner to collect.
    let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
    waitid(Id::Pid(pid), flags).expect("the process is our child");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;

    #[test]
    fn a_command_outlives_the_thread_that_started_it_but_not_its_time() {
        let mut command = Command::new("sleep");
        limit_time(command.arg("60"), Duration::from_secs(1));
        let thread = std::thread::spawn(|| spawn(command, Path::new("/dev/null")));
        let status = thread.join().unwrap().unwrap().wait().unwrap();
        assert_eq!(status.signal(), Some(Signal::SIGALRM as i32));
    }

    #[test]
    fn a_command_ends_when_its_parent_is_killed() {
        if std::env::var_os("NARAD_IS_PARENT").is_some() {
            let mut command = Command::new("sh");
            command.args([
                "-c",
                "kill -KILL $PPID; for n in $(seq 60); do sleep 1; done; echo survived",
            ]);
            let _ = spawn(command, Path::new("/dev/stdout")).unwrap().wait();
            return;
        }
        let output = Command::new(std::env::current_exe().unwrap())
            .arg("when_its_parent_is_killed")
            .env("NARAD_IS_PARENT", "1")
            .output()
            .unwrap();
        assert_eq!(output.status.signal(), Some(Signal::SIGKILL as i32));
        assert!(!String::from_utf8_lossy(&output.stdout).contains("survived"));
    }
}
