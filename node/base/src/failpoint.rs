//! Fault injection for tests: crashes, pauses and lost responses between steps of a move, a removal
//! or a redrive.
//!
//! Invariants: a release build has none of it; a debug build dies only when `NARAD_DIE_BEFORE`
//! names the step, by SIGKILL, so nothing is flushed or logged first. It stops itself only at the
//! first step that `NARAD_STOP_BEFORE` names (SIGCONT resumes it), and drops one response only when
//! `NARAD_LOSE_REPLY` names the command.

pub mod steps;

use narad_core::lateness::Lateness;
use narad_core::meta::Command;
use nix::sys::signal::Signal;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

/// Leaves 50 ms between two rounds of the most frequent sweep.
const SWEEP_SPEEDUP_MAX: u64 = 100;

fn wanted(variable: &str, name: Option<&str>) -> bool {
    if !cfg!(debug_assertions) || name.is_none() {
        return false;
    }
    std::env::var(variable).ok().as_deref() == name
}

fn signal(signal: Signal) {
    let _ = nix::sys::signal::kill(nix::unistd::Pid::this(), signal);
}

/// A step of a drained node's removal, as named in `NARAD_DIE_BEFORE` or `NARAD_STOP_BEFORE`.
#[derive(Clone, Copy, Debug)]
pub enum NodeRemovalStep {
    /// Leadership is about to be handed over.
    Transfer,
    /// The node is about to be taken out of Raft's membership.
    Expel,
    /// The node has left Raft's membership, and is about to be removed from the metadata.
    Remove,
}

/// Kills or pauses this process before a step of a node's removal, if a test's environment variable
/// names the step.
pub fn crash_or_pause_before_removal(step: NodeRemovalStep) {
    at(Some(match step {
        NodeRemovalStep::Transfer => "transfer",
        NodeRemovalStep::Expel => "expel",
        NodeRemovalStep::Remove => "remove",
    }));
}

/// The same for the step between claiming one dead letter and storing it.
pub fn crash_or_pause_before_redrive() {
    at(Some("redrive"));
}

/// The same for the step between salvaging a rescued copy and deleting or keeping it.
pub fn crash_or_pause_before_end_of_rescue() {
    at(Some("end_rescue"));
}

/// The same for the second step of a backup.
pub fn crash_or_pause_before_cutting_logs() {
    at(Some("cut_logs"));
}

fn at(name: Option<&str>) {
    static STOPPED: AtomicBool = AtomicBool::new(false);
    if wanted("NARAD_DIE_BEFORE", name) {
        signal(Signal::SIGKILL);
    }
    if wanted("NARAD_STOP_BEFORE", name) && !STOPPED.swap(true, Ordering::SeqCst) {
        signal(Signal::SIGSTOP);
        // Another thread may receive the signal, so wait until it takes effect.
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

/// Whether a test wants the replacement of a voter abandoned halfway. True at most once.
pub fn should_abandon_voter_replacement() -> bool {
    static DONE: AtomicBool = AtomicBool::new(false);
    wanted("NARAD_LOSE_REPLY", Some("replace")) && !DONE.swap(true, Ordering::SeqCst)
}

/// Whether a test wants the response to this command dropped. True at most once.
pub fn should_drop_reply(command: &Command) -> bool {
    static LOST: AtomicBool = AtomicBool::new(false);
    let name = matches!(command, Command::CompleteMove { .. }).then_some("flip");
    let lost = wanted("NARAD_LOSE_REPLY", name) && !LOST.swap(true, Ordering::SeqCst);
    if lost {
        tracing::warn!("this answer is thrown away on purpose, as NARAD_LOSE_REPLY asks");
    }
    lost
}

/// A test's override for the duration of long polls between nodes: `NARAD_POLL_PARK_MS`.
pub fn long_poll_override_ms() -> Option<u32> {
    let read = || std::env::var("NARAD_POLL_PARK_MS").ok()?.parse().ok();
    cfg!(debug_assertions).then(read)?
}

/// How many times as often a test wants the periodic sweeps to run: `NARAD_SWEEP_SPEEDUP`.
///
/// A sweep only looks for work that is allowed already, such as deleting expired records, so
/// running it sooner changes no outcome. Leases and fences must never go by this.
pub fn sweep_speedup() -> u64 {
    static SPEEDUP: LazyLock<u64> = LazyLock::new(|| {
        let text = std::env::var("NARAD_SWEEP_SPEEDUP").unwrap_or_default();
        text.parse().unwrap_or(1).clamp(1, SWEEP_SPEEDUP_MAX)
    });

    if cfg!(debug_assertions) { *SPEEDUP } else { 1 }
}

/// When a peer is late. A test multiplies the thresholds with `NARAD_STRETCH_LATENESS`.
pub(crate) fn lateness() -> Lateness {
    let text = std::env::var("NARAD_STRETCH_LATENESS").unwrap_or_default();

    match text.parse::<NonZeroU16>() {
        Ok(factor) if cfg!(debug_assertions) => Lateness::stretched(factor.get()),
        _ => Lateness::REAL,
    }
}

/// Whether the leader starts no move that only improves the balance: `NARAD_HOLD=rebalancing`.
/// Unlike an operator's pause, this lets drains go on, and needs no login.
pub fn should_hold_rebalancing() -> bool {
    wanted("NARAD_HOLD", Some("rebalancing"))
}

/// Awaits a read of a log. One that goes to the disk is held there for as long as the file exists
/// that `NARAD_HOLD_READS` names.
pub async fn hold_read<F: Future + Unpin>(mut read: F) -> F::Output {
    if cfg!(debug_assertions) && are_reads_held() {
        if let Poll::Ready(output) = futures::poll!(&mut read) {
            return output;
        }

        tracing::warn!("a read is held on purpose, because a test has set NARAD_HOLD_READS");
        while are_reads_held() {
            glommio::timer::sleep(std::time::Duration::from_millis(10)).await;
        }
    }
    read.await
}

fn are_reads_held() -> bool {
    static FILE: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os("NARAD_HOLD_READS").map(PathBuf::from));
    FILE.as_ref().is_some_and(|file| file.exists())
}

/// Further metrics for a test that looks for leaks: `NARAD_SHOW=allocations`.
pub(crate) fn live_allocation_samples() -> String {
    if !wanted("NARAD_SHOW", Some("allocations")) {
        return String::new();
    }

    let (blocks, bytes) = narad_storage::memory::live_blocks_and_bytes();
    format!("live_blocks {blocks}\nlive_bytes {bytes}\n")
}
