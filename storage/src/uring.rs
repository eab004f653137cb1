//! Checks and configures io_uring before a process creates an executor.
//!
//! Invariants: a refusal of io_uring is found here first, because the runtime would panic on it.

use io_uring::IoUring;
use nix::libc;
use std::io;

/// The reason why no ring can be created.
#[derive(Debug, thiserror::Error)]
pub enum UringError {
    /// The sysctl `kernel.io_uring_disabled` forbids io_uring.
    #[error(
        "io_uring is switched off on this machine (kernel.io_uring_disabled = {0}): run `sysctl -w \
         kernel.io_uring_disabled=0`, or set it to 1 and put this user into kernel.io_uring_group"
    )]
    Disabled(u8),
    /// A seccomp filter or a security module forbids io_uring, or the kernel or an emulator lacks
    /// it. The error does not tell which, since a filter can answer with any.
    #[error(
        "io_uring is forbidden to this process, or missing ({0}). Docker's default seccomp profile forbids it: on \
         Linux 5.8 or newer allow io_uring_setup, io_uring_enter and io_uring_register (`--security-opt \
         seccomp=PROFILE` or `seccomp=unconfined`; under systemd `SystemCallFilter=@aio`). A user-mode emulator \
         lacks it, as for an x86-64 container on Arm: use a build for the machine's own processor"
    )]
    Forbidden(io::Error),
    /// The limit of locked memory is reached.
    #[error("io_uring finds no locked memory left for this user: raise the limit (ulimit -l)")]
    LockedMemory,
    /// Any other error.
    #[error("io_uring cannot be used: {0}; look at the limits of this process (ulimit -a)")]
    Other(io::Error),
}

/// Tries each of io_uring's three system calls.
///
/// # Errors
/// [`UringError`], whose message names the remedy.
pub fn check() -> Result<(), UringError> {
    let tried = IoUring::new(2).and_then(|ring| {
        ring.submitter()
            .register_probe(&mut io_uring::Probe::new())?;
        ring.submit().map(drop)
    });
    tried.map_err(|error| match (error.raw_os_error(), disabled()) {
        (Some(libc::EPERM), Some(level @ 1..)) => UringError::Disabled(level),
        (Some(libc::EPERM | libc::EACCES | libc::ENOSYS | libc::EINVAL), _) => {
            UringError::Forbidden(error)
        }
        (Some(libc::ENOMEM), _) => UringError::LockedMemory,
        _ => UringError::Other(error),
    })
}

fn disabled() -> Option<u8> {
    let level = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled");
    level.ok()?.trim().parse().ok()
}

/// Keeps the kernel's io_uring workers of the calling thread on these CPUs: they do not inherit an
/// affinity.
///
/// # Errors
/// The operating system's error; Linux before 5.14 lacks this setting.
pub fn confine_workers(cpus: &[usize]) -> io::Result<()> {
    // SAFETY: a set of CPUs is plain bits, and `CPU_SET` checks its index.
    let set = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        cpus.iter().for_each(|cpu| libc::CPU_SET(*cpu, &mut set));
        set
    };
    // The workers belong to the thread, so any of its rings will do.
    IoUring::new(2)?.submitter().register_iowq_aff(&set)
}
