//! Limits the bytes that all streams of a sending node read from disk at once.
//!
//! Invariants: only a single chunk may exceed the limit; no stream holds a permit while it sends;
//! reads of a frozen partition's tail never wait; while client latency is being protected, reads
//! let syncs of records go first, and under a limit of one request, no read overlaps a write of the
//! node's copies.
//!
//! A disk with sixteen large reads queued serves them before a later small durable write, and some
//! schedulers prefer reads outright. One or two reads keep a single disk just as busy.

use narad_core::throttle::{DISK_REQUEST_MAX_BYTES, DiskMeter, disk_request_bytes};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::Thread;

/// Runs the given read exactly once, after yielding to more urgent disk I/O.
pub type ReadScheduler = fn(&mut dyn FnMut());

/// A FIFO semaphore over in-flight read bytes.
pub(super) struct DiskReadLimiter {
    max_bytes: AtomicU64,
    protects_foreground: AtomicBool,
    /// Serializes reads with other copy I/O on the disk; see
    /// [`disk_lock`](super::listener::BulkOptions::disk_lock).
    disk_lock: Arc<Mutex<()>>,
    /// Lets urgent disk I/O go before a read; see
    /// [`schedule_read`](super::listener::BulkOptions::schedule_read).
    schedule_read: ReadScheduler,
    state: Mutex<State>,
    pub(super) meter: Arc<DiskMeter>,
}

#[derive(Default)]
struct State {
    in_flight_bytes: u64,
    /// Threads that wait for a permit, in arrival order.
    waiters: VecDeque<Arc<Waiter>>,
}

/// A thread that waits for a permit. Waiters are woken individually: with a dozen streams, waking
/// all for each read would cost more than the read.
struct Waiter {
    bytes: u64,
    granted: AtomicBool,
    thread: Thread,
}

/// A permit to read `bytes`, released on drop.
pub(super) struct DiskReadPermit<'a> {
    gate: &'a DiskReadLimiter,
    bytes: u64,
    /// The disk lock. It is released before the permit's bytes, because the next admitted reader
    /// needs it.
    disk_guard: Option<MutexGuard<'a, ()>>,
}

impl DiskReadLimiter {
    /// Creates a disk read limiter with no limit set.
    pub(super) fn new(
        disk_lock: Arc<Mutex<()>>,
        schedule_read: ReadScheduler,
        meter: Arc<DiskMeter>,
    ) -> Self {
        Self {
            max_bytes: AtomicU64::new(u64::MAX),
            protects_foreground: AtomicBool::new(false),
            disk_lock,
            schedule_read,
            state: Mutex::default(),
            meter,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock can panic")
    }

    fn fits(&self, used: u64, bytes: u64) -> bool {
        used == 0 || used.saturating_add(bytes) <= self.max_bytes.load(Ordering::Relaxed)
    }

    /// Grants permits to waiting readers in arrival order, while their bytes fit the limit.
    fn grant(&self, state: &mut State) {
        while let Some(first) = state.waiters.front()
            && self.fits(state.in_flight_bytes, first.bytes)
        {
            state.in_flight_bytes += first.bytes;
            first.granted.store(true, Ordering::Release);
            first.thread.unpark();
            state.waiters.pop_front();
        }
    }

    /// Sets the limit on bytes being read at once, effective immediately, and whether reads yield
    /// to clients.
    pub(super) fn set_limit(&self, max_bytes: u64, protects_foreground: bool) {
        self.protects_foreground
            .store(protects_foreground, Ordering::Relaxed);
        if self.max_bytes.swap(max_bytes, Ordering::Relaxed) < max_bytes {
            self.grant(&mut self.lock());
        }
    }

    pub(super) fn protects_foreground(&self) -> bool {
        self.protects_foreground.load(Ordering::Relaxed)
    }

    /// The size of one read: at most `len`, and within the limit.
    pub(super) fn max_read_bytes(&self, len: usize) -> usize {
        len.min(disk_request_bytes(self.max_bytes.load(Ordering::Relaxed)))
    }

    /// Waits for a read permit, and for the disk lock if copies yield with a single request. A
    /// stopping server ends the wait.
    pub(super) fn acquire(&self, bytes: usize, stopping: &AtomicBool) -> DiskReadPermit<'_> {
        let mut permit = self.acquire_bytes(bytes as u64, stopping);
        self.meter.begin_request(permit.bytes);

        let is_single = self.max_bytes.load(Ordering::Relaxed) <= DISK_REQUEST_MAX_BYTES;
        if self.protects_foreground() && is_single && !stopping.load(Ordering::Relaxed) {
            // The lock guards no data, so poisoning is harmless.
            permit.disk_guard = Some(
                self.disk_lock
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner),
            );
        }
        permit
    }

    /// Waits in line until `bytes` fit within the limit, or the server stops.
    fn acquire_bytes(&self, bytes: u64, stopping: &AtomicBool) -> DiskReadPermit<'_> {
        let permit = DiskReadPermit {
            gate: self,
            bytes,
            disk_guard: None,
        };

        let mut state = self.lock();
        if state.waiters.is_empty() && self.fits(state.in_flight_bytes, bytes) {
            state.in_flight_bytes += bytes;
            return permit;
        }

        let waiter = Arc::new(Waiter {
            bytes,
            granted: AtomicBool::new(false),
            thread: std::thread::current(),
        });
        state.waiters.push_back(waiter.clone());
        drop(state);

        while !waiter.granted.load(Ordering::Acquire) {
            if stopping.load(Ordering::SeqCst) {
                let mut state = self.lock();
                if !waiter.granted.load(Ordering::Acquire) {
                    // Take the bytes beyond the limit, because dropping the permit gives them back.
                    state.waiters.retain(|other| !Arc::ptr_eq(other, &waiter));
                    state.in_flight_bytes += bytes;
                }
                break;
            }
            std::thread::park();
        }
        permit
    }

    /// Wakes all waiters, so that they notice a stopping server.
    pub(super) fn wake_waiters(&self) {
        for waiter in &self.lock().waiters {
            waiter.thread.unpark();
        }
    }
}

impl DiskReadPermit<'_> {
    /// Runs one read. Beside clients, the read first yields to more urgent I/O.
    pub(super) fn run_read<T>(&self, read: impl FnOnce() -> T) -> T {
        if self.disk_guard.is_none() {
            // The scheduler runs one read at a time, so one of several only waits there for a turn.
            if self.gate.protects_foreground() {
                (self.gate.schedule_read)(&mut || {});
            }
            return read();
        }
        let mut read = Some(read);
        let mut got = None;
        (self.gate.schedule_read)(&mut || got = read.take().map(|read| read()));
        got.expect("a read scheduler runs the read")
    }
}

impl Drop for DiskReadPermit<'_> {
    fn drop(&mut self) {
        self.disk_guard.take();
        self.gate.meter.end_request(self.bytes);
        let mut state = self.gate.lock();
        state.in_flight_bytes -= self.bytes;
        self.gate.grant(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::mpsc::{RecvTimeoutError, channel};
    use std::time::Duration;

    #[test]
    fn a_read_is_no_longer_than_the_bound() {
        let gate = DiskReadLimiter::new(Arc::default(), |read| read(), Arc::default());
        assert_eq!(gate.max_read_bytes(1 << 20), 1 << 20);
        gate.set_limit(300 << 10, false);
        assert_eq!(gate.max_read_bytes(1 << 20), 256 << 10);
        assert_eq!(gate.max_read_bytes(4096), 4096, "no more than is wanted");
        gate.set_limit(0, false);
        assert_eq!(gate.max_read_bytes(1 << 20), 64 << 10);
    }

    #[test]
    fn reads_are_let_in_in_the_order_in_which_they_came() {
        let gate = Arc::new(DiskReadLimiter::new(
            Arc::default(),
            |read| read(),
            Arc::default(),
        ));
        gate.set_limit(10, false);
        let first = gate.acquire(10, &AtomicBool::new(false));

        let (said, heard) = channel();
        for number in 0..4 {
            let entered = gate.clone();
            let said = said.clone();
            std::thread::spawn(move || {
                // The last waiter would fit long before the one ahead of it.
                let bytes = if number == 3 { 1 } else { 10 };
                let permit = entered.acquire(bytes, &AtomicBool::new(false));
                said.send(number).unwrap();
                drop(permit);
            });
            while waiters(&gate) <= number {
                std::thread::yield_now();
            }
        }

        drop(first);
        // Read until the channel closes, when every thread has released its permit.
        drop(said);
        let order: Vec<usize> = heard.iter().collect();
        assert_eq!(order, [0, 1, 2, 3]);
        assert_eq!(gate.lock().in_flight_bytes, 0);
    }

    fn waiters(gate: &DiskReadLimiter) -> usize {
        gate.lock().waiters.len()
    }

    #[test]
    fn a_read_waits_for_room_for_a_wider_bound_and_for_a_stop() {
        let gate = Arc::new(DiskReadLimiter::new(
            Arc::default(),
            |read| read(),
            Arc::default(),
        ));
        let stopping = Arc::new(AtomicBool::new(false));
        gate.set_limit(10, false);
        let first = gate.acquire(100, &stopping);

        let (said, heard) = channel();
        for _ in 0..3 {
            let gate = gate.clone();
            let stopping = stopping.clone();
            let said = said.clone();
            std::thread::spawn(move || {
                let permit = gate.acquire(6, &stopping);
                said.send(()).unwrap();
                std::mem::forget(permit);
            });
        }

        let none = heard.recv_timeout(Duration::from_millis(20));
        assert_eq!(none, Err(RecvTimeoutError::Timeout), "one large read alone");

        drop(first);
        heard.recv().expect("one fits");
        let none = heard.recv_timeout(Duration::from_millis(20));
        assert_eq!(
            none,
            Err(RecvTimeoutError::Timeout),
            "no more than the bound"
        );

        gate.set_limit(12, false);
        heard.recv().expect("a wider bound counts at once");

        stopping.store(true, Ordering::Relaxed);
        gate.wake_waiters();
        heard.recv().expect("a stop ends the wait");
    }
}
