//! An executor that goes to sleep interrupts nobody.
//!
//! Before an executor of glommio 0.9 sleeps it raises a flag, and then looks once more for what
//! other threads have left for it; they look at the flag after they have left something. Neither
//! may be ahead of its own writing, or a wake-up is lost. glommio has the kernel see to that for
//! both sides, with `membarrier`: for each sleep, thousands a second, it interrupts every processor
//! on which a thread of the process runs, and the sleeper waits for the slowest. (On a virtual
//! machine whose other processor was taken away, that was up to 18 ms.)
//!
//! On x86-64 the others need no help: each looks at the flag with a compare-and-exchange, and reads
//! and writes do not pass such an instruction (Intel's manual, volume 3, "Memory Ordering"). A
//! fence of the sleeper's own is enough there.
//!
//! Since the barrier tells when an executor goes to sleep, what else is to be done then is done
//! here ([`before_sleep`]).
//!
//! Invariants: on other processors, and for every other system call, everything is as it was.
//!
//! A program gets this with [`runtime_hooks!`](crate::runtime_hooks).

use std::cell::Cell;
use std::ffi::{c_int, c_long};
use std::sync::OnceLock;
use std::sync::atomic::{Ordering, fence};

/// `MEMBARRIER_CMD_PRIVATE_EXPEDITED` of `linux/membarrier.h`: a barrier on all threads of the
/// process that run.
const PRIVATE_EXPEDITED: c_int = 1 << 3;

/// See [`before_sleep`].
static BEFORE_SLEEP: OnceLock<fn()> = OnceLock::new();

/// Has every executor of the process call this before each of its sleeps: for what may wait until
/// it has nothing else to do. It must not block. The first one counts; nobody calls it where the
/// program is linked without the hooks.
pub fn before_sleep(call: fn()) {
    let _ = BEFORE_SLEEP.set(call);
}

thread_local! {
    /// Barriers that interrupted nobody.
    static QUIET: Cell<u64> = const { Cell::new(0) };
}

/// A system call is about to be made, with this first argument. Whether it is made up for: it is
/// not made then, and has succeeded.
pub fn instead_of(number: c_long, first: c_long) -> bool {
    // An `int` in a register of twice its size, where the rest is anything.
    if number != nix::libc::SYS_membarrier || first as c_int != PRIVATE_EXPEDITED {
        return false;
    }
    if let Some(call) = BEFORE_SLEEP.get() {
        call();
    }
    let quiet = cfg!(target_arch = "x86_64");
    if quiet {
        fence(Ordering::SeqCst);
        QUIET.set(QUIET.get() + 1);
    }
    quiet
}

/// Barriers of this thread that interrupted nobody so far; 0 where the program is linked without
/// the hooks.
pub fn quiet() -> u64 {
    QUIET.get()
}

#[cfg(test)]
mod tests {
    use super::{PRIVATE_EXPEDITED, before_sleep, instead_of, quiet};
    use glommio::channels::shared_channel;
    use glommio::{LocalExecutorBuilder, Placement};
    use std::cell::Cell;
    use std::ffi::c_long;
    use std::time::Duration;

    /// Each of them a sleep on both sides.
    const ROUNDS: u64 = 50_000;
    /// Longer than that is for good.
    const HANG: Duration = Duration::from_secs(90);

    #[test]
    fn only_the_barrier_is_made_up_for() {
        let membarrier = nix::libc::SYS_membarrier;
        let barrier = c_long::from(PRIVATE_EXPEDITED);
        let here = cfg!(target_arch = "x86_64");
        assert_eq!(instead_of(membarrier, barrier), here);
        // What is behind an argument of 32 bits says nothing.
        assert_eq!(instead_of(membarrier, barrier | 1 << 40), here);
        for (number, first) in [
            (membarrier, 0),
            (membarrier, 1 << 4),
            (nix::libc::SYS_futex, barrier),
        ] {
            assert!(!instead_of(number, first), "{number} {first}");
        }
    }

    #[test]
    fn what_is_to_be_done_before_a_sleep_is_done_by_whoever_sleeps() {
        thread_local! {
            static DONE: Cell<u64> = const { Cell::new(0) };
        }
        before_sleep(|| DONE.set(DONE.get() + 1));
        let sleeps = || async {
            let before = DONE.get();
            // On a busy machine a timer may be over before the executor gets to sleep.
            for _ in (0..1_000).take_while(|_| DONE.get() - before < 10) {
                glommio::timer::sleep(Duration::from_millis(1)).await;
            }
            DONE.get() - before
        };
        let executor = LocalExecutorBuilder::new(Placement::Unbound).spawn(sleeps);
        assert!(executor.unwrap().join().unwrap() >= 10);
        assert_eq!(DONE.get(), 0, "this thread has no executor");
    }

    #[test]
    fn executors_that_sleep_are_woken_by_each_other() {
        let (ball, caught) = shared_channel::new_bounded(1);
        let (back, returned) = shared_channel::new_bounded(1);
        let first = LocalExecutorBuilder::new(Placement::Unbound).spawn(move || async move {
            let ball = ball.connect().await;
            let returned = returned.connect().await;
            for round in 0..ROUNDS {
                ball.send(round).await.unwrap();
                assert_eq!(returned.recv().await, Some(round));
            }
            quiet()
        });

        let second = LocalExecutorBuilder::new(Placement::Unbound).spawn(move || async move {
            let caught = caught.connect().await;
            let back = back.connect().await;
            while let Some(round) = caught.recv().await {
                back.send(round).await.unwrap();
            }
            quiet()
        });

        let (tell, told) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let both = [first, second].map(|player| player.unwrap().join().unwrap());
            tell.send(both)
        });
        for barriers in told.recv_timeout(HANG).expect("a wake-up was lost") {
            assert_eq!(barriers > 0, cfg!(target_arch = "x86_64"));
        }
    }
}
