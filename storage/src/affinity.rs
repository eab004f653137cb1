//! CPU affinity of helper threads.

use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// Lets the calling thread use all CPUs of the process. A new thread inherits the affinity of the
/// pinned executor that made it, and would compete with that executor.
pub fn unpin_thread() {
    let set = sched_getaffinity(Pid::this());
    if let Err(error) = set.and_then(|set| sched_setaffinity(Pid::from_raw(0), &set)) {
        tracing::debug!(%error, "a helper thread keeps the CPU of its maker");
    }
}
