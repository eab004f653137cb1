//! An executor does not set and cancel the same timers at every turn.
//!
//! For each sleep glommio 0.9 makes five requests for itself: two timers that count completions,
//! the timer that preempts tasks, one for the nearest timer of a task, and a poll that links its
//! two rings. With them and their cancellations a sleep takes ten system calls, and without two.
//! glommio never looks at their results: it reads the clock and its rings at every turn. So they
//! are completed here at once, and the kernel gets only what is not there yet (`Standing`).
//!
//! Invariants: after a timer is asked for, something completes in its ring by that time and
//! `SLACK_NS`; an executor sleeps only while its rings are linked and the kernel has taken all
//! their entries; every other request is passed on in its order, also each cancellation, since
//! glommio soon gives a completed request's number to another.
//!
//! The price: a timer that is no longer needed still ends a sleep, so an idle executor wakes once
//! in each preemption interval. And a turn ends by time alone, not after so many completions.

use crate::liburing::{Completion, Entry, IO_LINK, POLL_ADD, Ring, TIMEOUT};
use nix::errno::Errno;
use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::time::Instant;

/// A timer stands in for one that is due so much earlier: the kernel's default slack. glommio gives
/// durations, so the same due time differs by microseconds from turn to turn.
const SLACK_NS: u64 = 50_000;
/// The `user_data` of the link. That of a timer has its due time added. glommio's are small
/// indexes.
const OWN: u64 = 1 << 63;
/// Over a century. With [`OWN`] it stays below the value that liburing keeps for itself.
const DUE_MAX_NS: u64 = 1 << 62;

/// What an entry is for.
#[derive(Clone, Copy, Debug)]
enum Request {
    Timer { due_ns: u64 },
    CountingTimer,
    Link,
    Other,
}

/// What becomes of an entry.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    /// The kernel gets it with this `user_data`.
    Sent(u64),
    Dropped,
}

/// The requests that stand in one ring for those of glommio.
#[derive(Default)]
struct Standing {
    /// Due times, the nearest last. Each is nearer than all before it by the slack, so there are no
    /// more than tasks have set.
    timers: Vec<u64>,
    is_linked: bool,
    /// The `user_data` of requests that are complete, and of which glommio has not heard.
    completed: Vec<u64>,
}

impl Standing {
    /// Decides whether the kernel gets an entry. glommio's timers and link are completed at once,
    /// and a standing request goes in their place if there is none yet.
    fn decide(&mut self, request: Request, user_data: u64) -> Fate {
        let fate = match request {
            Request::Timer { due_ns } => {
                let is_covered = self
                    .timers
                    .last()
                    .is_some_and(|nearest_ns| *nearest_ns <= due_ns + SLACK_NS);
                if is_covered {
                    Fate::Dropped
                } else {
                    self.timers.push(due_ns);
                    Fate::Sent(OWN + due_ns)
                }
            }
            Request::CountingTimer => Fate::Dropped,
            Request::Link => {
                if self.is_linked {
                    Fate::Dropped
                } else {
                    self.is_linked = true;
                    Fate::Sent(OWN)
                }
            }
            Request::Other => return Fate::Sent(user_data),
        };

        self.completed.push(user_data);
        fate
    }

    fn ended(&mut self, user_data: u64) {
        match user_data - OWN {
            0 => self.is_linked = false,
            due_ns => self.timers.retain(|at| *at != due_ns),
        }
    }
}

/// The rings of a thread.
struct Rings {
    began: Instant,
    /// By file descriptor.
    all: Vec<(c_int, Standing)>,
    /// The ring of the latest timer. Every turn sets one before any sleep, and a poll of that ring
    /// is the link.
    timed: Option<c_int>,
}

impl Rings {
    fn of(&mut self, fd: c_int) -> &mut Standing {
        let at = self.all.iter().position(|(ring_fd, _)| *ring_fd == fd);
        let at = at.unwrap_or_else(|| {
            self.all.push((fd, Standing::default()));
            self.all.len() - 1
        });
        &mut self.all[at].1
    }

    fn classify(&mut self, fd: c_int, entry: &Entry) -> Request {
        match entry.opcode {
            TIMEOUT if entry.offset > 0 => Request::CountingTimer,
            TIMEOUT => {
                self.timed = Some(fd);
                // SAFETY: a timer's address is that of its seconds and nanoseconds, which live
                // until it completes.
                let [seconds, ns] = unsafe { *(entry.address as *const [u64; 2]) };
                let now_ns = self.began.elapsed().as_nanos() as u64;
                let due_ns = seconds
                    .saturating_mul(1_000_000_000)
                    .saturating_add(ns + now_ns);
                Request::Timer {
                    due_ns: due_ns.clamp(1, DUE_MAX_NS),
                }
            }
            POLL_ADD if Some(entry.fd) == self.timed => Request::Link,
            _ => Request::Other,
        }
    }

    /// Removes the entries that the kernel need not see, and returns their number.
    fn sift(&mut self, ring: &mut Ring) -> u32 {
        let mut read_index = ring.head;
        let mut write_index = ring.head;
        let mut is_chained_to_dropped = false;
        while read_index != ring.tail {
            let mut entry = *ring.entry(read_index);
            read_index = read_index.wrapping_add(1);
            // The write behind a counting timer goes with it. It has no `user_data`, so nobody
            // waits for it.
            if std::mem::take(&mut is_chained_to_dropped) {
                continue;
            }

            let request = self.classify(ring.fd, &entry);
            match self.of(ring.fd).decide(request, entry.user_data) {
                Fate::Sent(user_data) => {
                    entry.user_data = user_data;
                    *ring.entry(write_index) = entry;
                    write_index = write_index.wrapping_add(1);
                }
                Fate::Dropped => is_chained_to_dropped = entry.flags & IO_LINK != 0,
            }
        }

        ring.tail = write_index;
        read_index.wrapping_sub(write_index)
    }
}

thread_local! {
    static RINGS: RefCell<Rings> = RefCell::new(Rings {
        began: Instant::now(),
        all: Vec::new(),
        timed: None,
    });
    /// The completion that glommio is reading, if it is made here.
    static MADE: Cell<Completion> = const {
        Cell::new(Completion { user_data: 0, result: 0, flags: 0 })
    };
    /// The kernel has not taken all entries, and glommio may believe that it has.
    static IS_BEHIND: Cell<bool> = const { Cell::new(false) };
    static SUBMISSIONS: Cell<u64> = const { Cell::new(0) };
}

/// liburing's `io_uring_submit`.
pub type Submit = unsafe extern "C" fn(*mut Ring) -> c_int;
/// liburing's `io_uring_peek_cqe`.
pub type Peek = unsafe extern "C" fn(*mut Ring, *mut *mut Completion) -> c_int;
/// liburing's `io_uring_cqe_seen`.
pub type Seen = unsafe extern "C" fn(*mut Ring, *mut Completion);

/// Forgets the ring that had this descriptor before.
pub fn ring_is_made(ring: &Ring) {
    RINGS.with_borrow_mut(|rings| *rings.of(ring.fd) = Standing::default());
}

/// Submits the entries that the kernel needs, and counts the others as submitted too.
///
/// # Safety
/// As for `real`, which is called with the same ring.
pub unsafe fn submit(real: Submit, ring: *mut Ring) -> c_int {
    // SAFETY: the caller's promise; the reference is not used after the call of `real`.
    let filled_ring = unsafe { &mut *ring };
    let dropped_count = match crate::rings::is_as_asked() {
        true => 0,
        false => RINGS.with_borrow_mut(|rings| rings.sift(filled_ring)) as c_int,
    };

    let fd = filled_ring.fd;
    let unsent_count = filled_ring.unsent() as c_int;
    // Every entry was dropped, so there is nothing to submit.
    if dropped_count > 0 && unsent_count == 0 {
        if filled_ring.has_unposted() {
            // Any system call has them posted. A task that only computes and yields would make
            // none.
            let _ = nix::unistd::getppid();
        }
        return dropped_count;
    }

    SUBMISSIONS.set(SUBMISSIONS.get() + 1);
    // SAFETY: the caller's promise.
    let sent_count = unsafe { real(ring) };
    if sent_count < unsent_count {
        // A standing request may be among the rest. One too many only ends a sleep early.
        RINGS.with_borrow_mut(|rings| {
            let standing = rings.of(fd);
            standing.timers.clear();
            standing.is_linked = false;
        });
        IS_BEHIND.set(true);
    }

    // The dropped entries count as submitted even if the kernel has refused the others.
    if dropped_count == 0 {
        sent_count
    } else {
        dropped_count + sent_count.max(0)
    }
}

/// Finds the next completion for glommio: those made here first, and none of a standing request.
///
/// # Safety
/// As for `real`, which is called with the same arguments.
pub unsafe fn peek(real: Peek, seen: Seen, ring: *mut Ring, found: *mut *mut Completion) -> c_int {
    // SAFETY: the caller's promise.
    let fd = unsafe { (*ring).fd };
    if let Some(user_data) = RINGS.with_borrow_mut(|rings| rings.of(fd).completed.pop()) {
        MADE.set(Completion {
            user_data,
            result: 0,
            flags: 0,
        });
        // SAFETY: the caller's promise. glommio copies the completion before it looks for the next.
        unsafe { *found = MADE.with(Cell::as_ptr) };
        return 0;
    }

    // The completions of standing requests are consumed here, until one for glommio comes or none
    // is left.
    loop {
        // SAFETY: the caller's promise. After a success `found` points to a completion, which stays
        // until it is seen.
        unsafe {
            let status = real(ring, found);
            if status != 0 || (**found).user_data < OWN {
                return status;
            }
            let user_data = (**found).user_data;
            RINGS.with_borrow_mut(|rings| rings.of(fd).ended(user_data));
            seen(ring, *found);
        }
    }
}

/// Gives a completion's place back to the kernel, unless it was made here.
///
/// # Safety
/// As for `real`, which is called with the same arguments.
pub unsafe fn seen(real: Seen, ring: *mut Ring, completion: *mut Completion) {
    if completion != MADE.with(Cell::as_ptr) {
        // SAFETY: the caller's promise.
        unsafe { real(ring, completion) };
    }
}

/// glommio is about to sleep: what it gets to hear instead, if it has entries to submit again
/// first.
pub fn refusal() -> Option<c_int> {
    IS_BEHIND.take().then_some(-(Errno::EINTR as c_int))
}

/// System calls that have submitted entries for this thread's executors; 0 where the program is
/// linked without the hooks.
pub fn submissions() -> u64 {
    SUBMISSIONS.get()
}

#[cfg(test)]
mod tests;
