//! Deaths, standstills and lost answers on purpose, so that a test can put them between any two steps
//! of a move, or of a node's removal.
//!
//! What this file keeps true: a release build has none of it; a debug build dies only when
//! `NARAD_DIE_BEFORE` names the step, by SIGKILL, so nothing is flushed or said first. It stops
//! itself only at the first step that `NARAD_STOP_BEFORE` names (whoever wants it to go on sends
//! SIGCONT), and throws one answer away only when `NARAD_LOSE_REPLY` names the command.

pub(crate) mod steps;

use narad_core::meta::Command;
use nix::sys::signal::Signal;
use std::sync::atomic::{AtomicBool, Ordering};

fn wanted(variable: &str, name: Option<&str>) -> bool {
    if !cfg!(debug_assertions) || name.is_none() {
        return false;
    }
    std::env::var(variable).ok().as_deref() == name
}

fn signal(signal: Signal) {
    let _ = nix::sys::signal::kill(nix::unistd::Pid::this(), signal);
}

/// A step of a drained node's removal, named in the same variables.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Removal {
    /// Leadership is about to be handed over.
    Transfer,
    /// The node is about to be taken out of Raft's membership.
    Expel,
    /// It is out of that, and about to be removed from the metadata.
    Remove,
}

/// Ends or stops this process before the step is carried out, if the environment asks for it.
pub(crate) fn before_removal(step: Removal) {
    at(Some(match step {
        Removal::Transfer => "transfer",
        Removal::Expel => "expel",
        Removal::Remove => "remove",
    }));
}

fn at(name: Option<&str>) {
    static STOPPED: AtomicBool = AtomicBool::new(false);
    if wanted("NARAD_DIE_BEFORE", name) {
        signal(Signal::SIGKILL);
    }
    if wanted("NARAD_STOP_BEFORE", name) && !STOPPED.swap(true, Ordering::SeqCst) {
        signal(Signal::SIGSTOP);
        // Another thread may be the one that takes the signal: not a step further before it has.
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

/// Whether whoever has begun to make a learner vote stops waiting for it in the middle, once.
pub(crate) fn abandons_promotion() -> bool {
    static DONE: AtomicBool = AtomicBool::new(false);
    wanted("NARAD_LOSE_REPLY", Some("promote")) && !DONE.swap(true, Ordering::SeqCst)
}

/// Whether the answer to this command is to be taken for lost, once.
pub(crate) fn loses_reply(command: &Command) -> bool {
    static LOST: AtomicBool = AtomicBool::new(false);
    let name = matches!(command, Command::CompleteMove { .. }).then_some("flip");
    let lost = wanted("NARAD_LOSE_REPLY", name) && !LOST.swap(true, Ordering::SeqCst);
    if lost {
        tracing::warn!("this answer is thrown away on purpose");
    }
    lost
}

/// By how much a test has set the wall clock, in ms: the number in the file that `NARAD_CLOCK_FILE` names.
pub(crate) fn clock_leap_ms() -> i64 {
    static FILE: std::sync::LazyLock<Option<std::ffi::OsString>> =
        std::sync::LazyLock::new(|| std::env::var_os("NARAD_CLOCK_FILE"));
    let read = || {
        std::fs::read_to_string(FILE.as_ref()?)
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    if cfg!(debug_assertions) {
        read().unwrap_or(0)
    } else {
        0
    }
}

/// How long a test lets polls of other nodes park: `NARAD_POLL_PARK_MS`.
pub(crate) fn poll_park_ms() -> Option<u32> {
    let read = || std::env::var("NARAD_POLL_PARK_MS").ok()?.parse().ok();
    cfg!(debug_assertions).then(read)?
}
