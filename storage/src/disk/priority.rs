//! Priority writes: durable writes that a client waits for, and to which copies yield.
//!
//! A durable write is two or three consecutive requests, and each one queues behind the piece that
//! a copy submitted before. Low-priority copies therefore submit nothing while a priority write is
//! in flight, which then waits for one piece at most. Copies are woken when the writing executor
//! goes to sleep, not when the write ends: the executor must send its answer first, and a woken
//! copy competes for the CPU. `shared.rs` extends this to all nodes on the disk.
//!
//! Invariants: no executor waits here. A copy waits no longer than its wait budget allows, so it
//! always makes progress.

use super::progress::WatchedWrite;
use super::shared::{Member, member};
use narad_core::throttle::CopyWaitBudget;
use std::cell::Cell;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

static COPY_BUDGET: Mutex<CopyBudget> = Mutex::new(CopyBudget {
    wait: CopyWaitBudget::new(),
    last: None,
});

thread_local! {
    /// The last priority write ended on this thread, and the waiting copies have not been woken
    /// yet.
    static WAKE_PENDING: Cell<bool> = const { Cell::new(false) };
}

struct CopyBudget {
    wait: CopyWaitBudget,
    /// When a copy last resumed.
    last: Option<Instant>,
}

/// Marks a priority write as in flight until dropped.
#[derive(Debug)]
pub(crate) struct PriorityWrite {
    member: &'static Member,
    _watched: WatchedWrite,
}

impl PriorityWrite {
    pub(crate) fn begin() -> Self {
        let member = member();
        member.begin_write();
        Self {
            member,
            _watched: WatchedWrite::begin(),
        }
    }
}

impl Drop for PriorityWrite {
    fn drop(&mut self) {
        if self.member.end_write() {
            WAKE_PENDING.set(true);
        }
    }
}

/// Wakes the copies that waited for this thread's finished priority writes. An executor calls this
/// before it sleeps; without the call, copies wait for their whole budget.
pub fn wake_copies() {
    if WAKE_PENDING.take() {
        member().wake_copies();
    }
}

/// Runs a blocking durable write to which copies yield, as they do to appends.
pub fn with_write_priority<T>(write: impl FnOnce() -> T) -> T {
    let guard = PriorityWrite::begin();
    let done = write();
    drop(guard);
    wake_copies();
    done
}

/// Blocks while priority writes are in flight on this disk, for a millisecond at most, and returns
/// the time waited. Low-priority copies call this before each disk request.
pub fn wait_for_priority_writes() -> Duration {
    let member = member();
    let (now, max_wait_us) = {
        let mut budget = budget();
        let now = Instant::now();
        let worked = budget.last.map_or(Duration::ZERO, |last| now - last);
        budget.last = Some(now);
        (now, budget.wait.credit_work_time(micros(worked)))
    };
    if max_wait_us == 0 || !member.is_busy() {
        return Duration::ZERO;
    }
    let ended = member.wait(Duration::from_micros(max_wait_us));
    let mut budget = budget();
    if !ended {
        member.clear_dead_members();
    }
    let end = Instant::now();
    budget.wait.charge_wait_time(micros(end - now));
    budget.last = Some(end);
    end - now
}

/// Runs one disk request of a copy after the priority writes in flight, and exclusive of other
/// nodes' copies on the disk. Waits a few milliseconds at most. Waiting for another copy does not
/// use the wait budget, because copies as a whole progress meanwhile.
pub fn with_low_priority<T>(request: impl FnOnce() -> T) -> T {
    wait_for_priority_writes();
    let mut guard = member().lock_request();
    let waits = budget().wait.credit_work_time(0) > 0;
    if waits && member().is_busy() {
        // A priority write began during the wait for the lock.
        drop(guard);
        wait_for_priority_writes();
        guard = member().lock_request();
    }
    let done = request();
    drop(guard);
    done
}

/// Runs the writes and flushes of one chunk, exclusive of other nodes on the disk. A flush writes
/// out the cached data of all nodes, so concurrent chunks would make each flush longer.
pub(super) fn with_flush_lock<T>(chunk: impl FnOnce() -> T) -> T {
    let _guard = member().lock_flush();
    chunk()
}

fn budget() -> MutexGuard<'static, CopyBudget> {
    COPY_BUDGET.lock().unwrap_or_else(PoisonError::into_inner)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::{PriorityWrite, wait_for_priority_writes, wake_copies};
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// One round must show the effect; threads may run late, and other tests use the same budget.
    const ROUNDS: usize = 1_000;
    /// Long enough to earn the longest wait.
    const WORK: Duration = Duration::from_millis(3);

    #[test]
    fn copies_wait_until_a_priority_write_ends_or_their_budget_is_used() {
        wait_for_priority_writes();
        let write = PriorityWrite::begin();
        let waits = (0..ROUNDS).filter(|_| {
            std::thread::sleep(Duration::from_micros(100));
            wait_for_priority_writes() > Duration::ZERO
        });
        assert!(waits.count() > 0);
        drop(write);

        // Part of the same test, because parallel tests would use up each other's wait budget.
        let of = |ends: bool| {
            std::thread::sleep(WORK);
            let mut write = Some(PriorityWrite::begin());
            let (sender, receiver) = channel();
            let copy = std::thread::spawn(move || {
                sender.send(()).unwrap();
                wait_for_priority_writes()
            });
            receiver.recv().unwrap();
            if ends {
                write.take();
                wake_copies();
            }
            copy.join().unwrap()
        };
        // An overlong wait on a stalled machine leaves a debt that must be paid off first.
        let whole = (0..ROUNDS)
            .map(|_| of(false))
            .filter(|waited| !waited.is_zero());
        let whole = whole.take(5).max().unwrap();
        let early = |waited: Duration| waited > Duration::ZERO && waited < whole / 2;
        assert!(
            (0..ROUNDS).any(|_| early(of(true))),
            "none within {whole:?}"
        );
    }
}
