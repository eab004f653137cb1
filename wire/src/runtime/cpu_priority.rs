//! CPU scheduling: short time slices for latency-sensitive threads, and lower priority for threads
//! that copy partitions.
//!
//! Invariants: a refusal by the kernel is never an error. A thread keeps the scheduling policy that
//! the process started with. Only copy threads lower their priority, and only if they can restore
//! it: an unprivileged thread cannot undo a higher nice value or the idle class.
//!
//! A copy thread runs for milliseconds at a time, so a request on the same CPU would wait for the
//! end of its slice (3 ms by default). A thread with a short slice preempts it on wake-up, but only
//! within its fair share. Beside a dozen copy threads that share is small, so copy threads lower
//! their priority while they could delay requests. Threads on dedicated CPUs are unaffected.

use nix::libc::{self, SYS_sched_getattr, SYS_sched_setattr, c_int, sched_attr};
use std::cell::Cell;
use std::io;
use std::sync::OnceLock;

/// The requested scheduler time slice, in µs: enough for a few calls. The kernel's minimum is 100.
pub const SHORT_SLICE_US: u64 = 200;

/// Asks for short time slices for the calling thread. Linux 6.12 or newer grants it to threads of
/// the normal policy, without privileges (`sched_runtime` in sched_setattr(2)); older ones take no
/// notice.
pub fn request_short_time_slices() {
    if let Err(error) = ask(SHORT_SLICE_US) {
        tracing::debug!(%error, "time slices stay as they are");
    }
}

/// How far a copy thread's CPU priority is lowered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PriorityReduction {
    /// A third of the normal scheduler weight, for a single background thread.
    Little,
    /// A ninth of the normal scheduler weight, for each of many background threads.
    Much,
}

impl PriorityReduction {
    /// The increase of the nice value; each step divides the scheduler weight by 1.25.
    const fn steps(self) -> c_int {
        match self {
            Self::Little => 5,
            Self::Much => 10,
        }
    }
}

thread_local! {
    /// While this thread's priority is lowered: its original nice value, and how far it was
    /// lowered.
    static BEFORE: Cell<Option<(c_int, PriorityReduction)>> = const { Cell::new(None) };
}

/// Lowers the calling thread's CPU priority, or restores it with `None`. Copy threads call this
/// between chunks. If the process could not restore the priority, the thread only yields once
/// instead.
pub fn set_priority_reduction(behind: Option<PriorityReduction>) {
    match (behind, BEFORE.get()) {
        (None, None) => {}
        (None, Some((before, behind))) => {
            if let Err(error) = set_priority(0, before) {
                tracing::debug!(%error, "a thread that copies still stands behind others");
                return;
            }
            BEFORE.set(None);
            if behind == PriorityReduction::Little {
                bring_helpers(before);
            }
        }
        (Some(_), Some(_)) => {}
        (Some(behind), None) => {
            let Some(now) = priority().filter(|_| comes_back()) else {
                std::thread::yield_now();
                return;
            };
            if set_priority(0, now + behind.steps()).is_ok() {
                BEFORE.set(Some((now, behind)));
            }
        }
    }
}

/// Whether this process may restore a lowered thread priority. Tested once, on a temporary thread.
fn comes_back() -> bool {
    static COMES_BACK: OnceLock<bool> = OnceLock::new();
    *COMES_BACK.get_or_init(|| {
        let tried = std::thread::Builder::new().spawn(|| {
            let now = priority()?;
            (set_priority(0, now + 1).is_ok() && set_priority(0, now).is_ok()).then_some(())
        });
        let done = tried.ok().and_then(|thread| thread.join().ok()).flatten();
        if done.is_none() {
            tracing::info!(
                "copies cannot stand behind other work with their priority; set LimitNICE=+0, or ulimit -e 20, if calls \
                 suffer from them"
            );
        }
        done.is_some()
    })
}

/// The calling thread's nice value, which is per thread on Linux.
fn priority() -> Option<c_int> {
    nix::errno::Errno::clear();
    // SAFETY: the call takes and returns only integers; 0 is the calling thread.
    let priority = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
    // -1 is a valid nice value, so only errno shows a failure.
    (nix::errno::Errno::last_raw() == 0).then_some(priority)
}

/// Sets a thread's nice value; thread 0 is the calling one.
fn set_priority(thread: libc::id_t, priority: c_int) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    let done = unsafe { libc::setpriority(libc::PRIO_PROCESS, thread, priority) };
    match done {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Restores the priority of this thread's io_uring kernel workers. They inherit the priority at
/// their creation and live for seconds, so an urgent fsync could otherwise run at low priority.
/// Takes a few hundred µs.
fn bring_helpers(priority: c_int) {
    let name = format!("iou-wrk-{}", nix::unistd::gettid());
    let Ok(threads) = std::fs::read_dir("/proc/self/task") else {
        return;
    };
    for thread in threads.flatten() {
        let comm = std::fs::read_to_string(thread.path().join("comm"));
        let id = thread.file_name().to_str().and_then(|id| id.parse().ok());
        if let (Ok(comm), Some(id)) = (comm, id)
            && comm.trim_end() == name
            && let Err(error) = set_priority(id, priority)
        {
            tracing::debug!(%error, "a worker of the kernel stands behind others for now");
        }
    }
}

fn normal(attr: &sched_attr) -> bool {
    [libc::SCHED_OTHER, libc::SCHED_BATCH]
        .iter()
        .any(|policy| *policy as u32 == attr.sched_policy)
}

const SIZE: u32 = size_of::<sched_attr>() as u32;

/// The calling thread's scheduling attributes.
fn current() -> io::Result<sched_attr> {
    // SAFETY: all fields of the struct are integers, so all zeros is a valid value.
    let mut attr: sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: 0 is the calling thread; the structure is as long as its size says and lives until
    // the call ends.
    let done = unsafe { libc::syscall(SYS_sched_getattr, 0, &raw mut attr, SIZE, 0) };
    match done {
        0 => Ok(attr),
        _ => Err(io::Error::last_os_error()),
    }
}

fn ask(slice_us: u64) -> io::Result<()> {
    let mut attr = current()?;
    if !normal(&attr) {
        // Only threads of the normal scheduling policy have an adjustable time slice; real-time
        // threads do not.
        return Ok(());
    }
    attr.sched_runtime = slice_us * 1_000;
    set(&mut attr)
}

fn set(attr: &mut sched_attr) -> io::Result<()> {
    attr.size = SIZE;
    let attr: *const sched_attr = attr;
    // SAFETY: 0 is the calling thread; the structure lives until the call ends and is only read.
    let done = unsafe { libc::syscall(SYS_sched_setattr, 0, attr, 0) };
    match done {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slice_changes_and_nothing_else() {
        std::thread::spawn(|| {
            let before = current().unwrap();
            ask(SHORT_SLICE_US).unwrap();
            let after = current().unwrap();
            assert_eq!(after.sched_policy, before.sched_policy);
            assert_eq!(after.sched_nice, before.sched_nice);
            assert_eq!(after.sched_flags, before.sched_flags);
            // A kernel that knows no such slice says none, before and after.
            let granted = after.sched_runtime == SHORT_SLICE_US * 1_000;
            assert!(granted || after.sched_runtime == before.sched_runtime);
        })
        .join()
        .unwrap();
    }

    #[test]
    fn a_thread_stands_behind_and_comes_back_or_lets_others_by() {
        std::thread::spawn(|| {
            let before = priority().unwrap();
            for behind in [PriorityReduction::Much, PriorityReduction::Little] {
                for _ in 0..2 {
                    set_priority_reduction(Some(behind));
                    let lower = if comes_back() { behind.steps() } else { 0 };
                    // 19 is the lowest there is.
                    assert_eq!(priority(), Some((before + lower).min(19)));
                }
                set_priority_reduction(None);
                assert_eq!(priority(), Some(before));
            }
        })
        .join()
        .unwrap();
    }

    #[test]
    fn other_threads_stay_where_they_are() {
        let before = priority();
        std::thread::spawn(|| set_priority_reduction(Some(PriorityReduction::Much)))
            .join()
            .unwrap();
        assert_eq!(priority(), before);
    }
}
