//! Durable writes that somebody waits for, and copies that let them go first.
//!
//! A disk serves in the order of arrival, and a durable write is two or three requests, one after the other. Each waits
//! for the piece of a copy that has come before it. So where copies spare others, they hand over no piece while such a
//! write is under way: it waits for one at most, and not for one at each step. They go on when the executor whose
//! write has ended goes to sleep, and not at the end itself: it has an answer to send first, and a copy that is woken wants
//! a processor. Other nodes with their data on the same disk are seen to as well (`neighbours.rs`).
//!
//! What this file keeps true: no executor ever waits here; a copy waits no longer than its [`WaitBudget`] allows, so it always
//! gets on.

use super::neighbours::{Seat, seat};
use narad_core::throttle::WaitBudget;
use std::cell::Cell;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

static COPIES: Mutex<Copies> = Mutex::new(Copies {
    patience: WaitBudget::new(),
    last: None,
});

thread_local! {
    /// The last one ended here, and copies that waited for that have not been told.
    static UNTOLD: Cell<bool> = const { Cell::new(false) };
}

struct Copies {
    patience: WaitBudget,
    /// When they went on last.
    last: Option<Instant>,
}

/// An urgent write, until this is dropped.
#[derive(Debug)]
pub(crate) struct Urgent(&'static Seat);

impl Urgent {
    pub(crate) fn begins() -> Self {
        let seat = seat();
        seat.begins();
        Self(seat)
    }
}

impl Drop for Urgent {
    fn drop(&mut self) {
        if self.0.ends() {
            UNTOLD.set(true);
        }
    }
}

/// Lets copies go on that have waited for urgent writes of this thread, if those have ended: what an executor calls before it
/// sleeps. Where nobody does, copies wait for as long as they may.
pub fn copies_go_on() {
    if UNTOLD.take() {
        seat().tell();
    }
}

/// Runs a durable write that others wait for, on a thread that may block: copies let it go first as they do with records.
pub fn urgently<T>(write: impl FnOnce() -> T) -> T {
    let urgent = Urgent::begins();
    let done = write();
    drop(urgent);
    copies_go_on();
    done
}

/// Blocks while records are being made durable on this disk, a millisecond at most: what copies call before each request
/// to it where they are to spare others. Returns how long that was.
pub fn appends_first() -> Duration {
    let seat = seat();
    let (now, most) = {
        let mut copies = copies();
        let now = Instant::now();
        let worked = copies.last.map_or(Duration::ZERO, |last| now - last);
        copies.last = Some(now);
        (now, copies.patience.worked(micros(worked)))
    };
    if most == 0 || !seat.is_busy() {
        return Duration::ZERO;
    }
    let ended = seat.wait(Duration::from_micros(most));
    let mut copies = copies();
    if !ended {
        seat.forget_ended();
    }
    let end = Instant::now();
    copies.patience.waited(micros(end - now));
    copies.last = Some(end);
    end - now
}

/// Runs a request of a copy to this disk where others are to be spared: behind the durable writes that are under way, and
/// while no copy of another node's on the same disk has one there. It waits some milliseconds at most. (While copies wait for
/// one another they get on as a whole: that is no use of their [`WaitBudget`].)
pub fn behind_appends<T>(request: impl FnOnce() -> T) -> T {
    appends_first();
    let mut turn = seat().turn();
    let waits = copies().patience.worked(0) > 0;
    if waits && seat().is_busy() {
        // One began while this waited for its turn.
        drop(turn);
        appends_first();
        turn = seat().turn();
    }
    let done = request();
    drop(turn);
    done
}

/// Runs what writes a chunk of a copy and flushes it piece by piece, while no other node on this disk does: a flush writes out what
/// all of them have written since the last one, and others wait for it.
pub(super) fn one_writes<T>(chunk: impl FnOnce() -> T) -> T {
    let _writes = seat().writes();
    chunk()
}

fn copies() -> MutexGuard<'static, Copies> {
    COPIES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::{Urgent, appends_first, copies_go_on};
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// Rounds of which one has to show it: threads may be late, and other tests wait as well.
    const ROUNDS: usize = 1_000;
    /// Long enough to earn the longest wait.
    const WORK: Duration = Duration::from_millis(3);

    #[test]
    fn copies_wait_for_an_urgent_write_until_it_ends_or_they_may_not() {
        appends_first();
        let write = Urgent::begins();
        let waits = (0..ROUNDS).filter(|_| {
            std::thread::sleep(Duration::from_micros(100));
            appends_first() > Duration::ZERO
        });
        assert!(waits.count() > 0);
        drop(write);

        // In the same test: what one waits, the other could not.
        let of = |ends: bool| {
            std::thread::sleep(WORK);
            let mut write = Some(Urgent::begins());
            let (tell, told) = channel();
            let copy = std::thread::spawn(move || {
                tell.send(()).unwrap();
                appends_first()
            });
            told.recv().unwrap();
            if ends {
                write.take();
                copies_go_on();
            }
            copy.join().unwrap()
        };
        // A wait that took far too long, on a machine that stood still, is worked off first.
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
