//! SIGTERM and SIGINT: the first asks for a graceful stop, a later one ends the process at once.
//! SIGHUP is only logged.
//!
//! Invariants: the signals are blocked before any other thread exists, so none of them interrupts
//! an executor; only the thread that waits for them sees them.

use nix::sys::signal::{SigSet, Signal};
use std::io;
use std::time::Instant;

pub use narad_text::user_input::SIGNAL_DEBOUNCE;

/// Keeps SIGHUP from ending the process. Tools send it to make a daemon reload its files, and
/// systemd would count that end as a clean one, and not restart the node. Call it before any thread
/// is spawned.
pub fn block_hangup() -> io::Result<()> {
    Ok(SigSet::from(Signal::SIGHUP).thread_block()?)
}

/// Blocks SIGTERM and SIGINT for this thread and all that it will spawn, and ignores SIGPIPE (a
/// peer that goes away is an error of that connection). Call it before any thread is spawned.
/// Returns the signals to wait for.
pub fn block_stop_signals() -> io::Result<SigSet> {
    let mut set = SigSet::empty();
    if SigSet::thread_get_mask()?.contains(Signal::SIGHUP) {
        set.add(Signal::SIGHUP);
    }
    set.add(Signal::SIGTERM);
    set.add(Signal::SIGINT);
    set.thread_block()?;
    let ignore = nix::sys::signal::SigAction::new(
        nix::sys::signal::SigHandler::SigIgn,
        nix::sys::signal::SaFlags::empty(),
        SigSet::empty(),
    );
    // SAFETY: no handler function is installed, the disposition is "ignore".
    unsafe { nix::sys::signal::sigaction(Signal::SIGPIPE, &ignore) }?;
    Ok(set)
}

/// Waits for the signals of `set` on a thread of its own: `stop` is called at the first.
///
/// # Errors
/// The OS error if the thread could not be made.
pub fn spawn_stop_signal_thread(
    set: SigSet,
    stop: impl FnOnce(Signal) + Send + 'static,
) -> io::Result<()> {
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            let Some(signal) = wait_for_stop(set) else {
                return;
            };
            let first = Instant::now();
            stop(signal);
            // This thread runs until the process exits.
            while let Some(signal) = wait_for_stop(set) {
                if first.elapsed() >= SIGNAL_DEBOUNCE {
                    tracing::warn!(
                        %signal,
                        "received a second signal; exiting without a clean shutdown"
                    );
                    std::process::exit(128 + signal as i32);
                }
            }
        })
        .map(|_| ())
}

fn wait_for_stop(set: SigSet) -> Option<Signal> {
    loop {
        match set.wait().ok()? {
            Signal::SIGHUP => tracing::warn!(
                "SIGHUP is ignored: certificates are reloaded by themselves, and other settings need a restart"
            ),
            signal => return Some(signal),
        }
    }
}
