//! The worker's side of its [`supervisor`]s. Each serves one job after another, since to fork the
//! worker costs more than a short command does.
//!
//! Invariants: a supervisor gets a job only when no process of its last one lives, so there are no
//! more supervisors than jobs have run at once.

use super::supervisor;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::unistd::getpid;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

/// Dropping it waits for its end, so it must be idle or ending.
pub(super) struct Supervisor {
    process: Child,
    orders: UnixStream,
}

impl Supervisor {
    fn spawn() -> io::Result<Self> {
        let (orders, far_end) = UnixStream::pair()?;
        let worker = getpid();

        // The standard library only forks and reports errors: the hook runs no program.
        let mut command = Command::new("/");
        command.stdin(Stdio::null()).stderr(Stdio::null());
        // SAFETY: the hook makes only system calls, and allocates nothing.
        unsafe { command.pre_exec(move || supervisor::serve(&far_end, worker)) };

        let process = command.spawn()?;
        Ok(Self { process, orders })
    }

    fn send(&self, files: &[RawFd; supervisor::ORDER_FILES]) -> io::Result<()> {
        let message = [IoSlice::new(&[0])];
        let rights = [ControlMessage::ScmRights(files)];
        let socket = self.orders.as_raw_fd();
        sendmsg::<()>(socket, &message, &rights, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(())
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let _ = self.orders.shutdown(Shutdown::Both);
        let _ = self.process.wait();
    }
}

/// The supervisors without a job. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Supervisors(Arc<Mutex<Vec<Supervisor>>>);

impl Supervisors {
    /// Sends a job's files to an idle supervisor, or to a new one.
    pub(super) fn order(&self, files: &[RawFd; supervisor::ORDER_FILES]) -> io::Result<Supervisor> {
        // Somebody may have killed an idle one.
        while let Some(idle) = self.take() {
            if idle.send(files).is_ok() {
                return Ok(idle);
            }
        }

        let new = Supervisor::spawn()?;
        new.send(files)?;
        Ok(new)
    }

    fn take(&self) -> Option<Supervisor> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop()
    }

    pub(super) fn put_back(&self, idle: Supervisor) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.push(idle);
    }
}
