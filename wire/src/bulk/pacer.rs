//! A pacer for the rate limit that all streams of a sending node share.
//!
//! Invariants: bytes are paid for before they are sent, so a range of any size takes as long as on
//! a link of that speed; a pause between ranges earns at most [`BULK_BURST_US`] of credit, and a
//! late wake-up inside a range at most [`BULK_OVERSLEEP_CREDIT_US`]; a changed or lifted limit
//! applies immediately.
//!
//! [`BULK_BURST_US`]: crate::limits::BULK_BURST_US
//! [`BULK_OVERSLEEP_CREDIT_US`]: crate::limits::BULK_OVERSLEEP_CREDIT_US

use crate::limits;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// Spaces out sends to a rate in bytes/s; 0 means unlimited.
#[derive(Debug, Default)]
pub(super) struct SendRateLimiter {
    bytes_per_s: AtomicU64,
    /// The time until which the bytes admitted so far use up the rate limit.
    paid_at: Mutex<Option<Instant>>,
    changed: Condvar,
}

impl SendRateLimiter {
    /// How many bytes to send per wait for the rate limit, at most `len`. A lower rate uses smaller
    /// pieces.
    pub(super) fn chunk_bytes(&self, len: usize) -> usize {
        let rate = self.bytes_per_s.load(Ordering::Relaxed);
        if rate == 0 {
            return len;
        }
        let piece = rate.saturating_mul(limits::BULK_QUANTUM_US) / 1_000_000;
        let least = limits::BULK_QUANTUM_MIN_BYTES;
        let piece = usize::try_from(piece).map_or(len, |piece| piece.max(least) / least * least);
        len.min(piece)
    }

    /// Waits until the rate limit allows `bytes` more, the limit changes, or the sender
    /// `is_released`. `mid_range`: the bytes continue a range.
    pub(super) fn wait_for_rate_limit(
        &self,
        bytes: usize,
        mid_range: bool,
        is_released: impl Fn() -> bool,
    ) {
        let rate = self.bytes_per_s.load(Ordering::Relaxed);
        if rate == 0 {
            return;
        }

        let mut paid_at = self
            .paid_at
            .lock()
            .expect("no holder of this lock can panic");
        let now = Instant::now();
        let credit_us = if mid_range {
            limits::BULK_OVERSLEEP_CREDIT_US
        } else {
            limits::BULK_BURST_US
        };
        let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let deadline = due(*paid_at, now, cost, Duration::from_micros(credit_us));
        *paid_at = Some(deadline);

        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            let is_same_rate = self.bytes_per_s.load(Ordering::Relaxed) == rate;
            if time_left.is_zero() || !is_same_rate || is_released() {
                return;
            }
            (paid_at, _) = self
                .changed
                .wait_timeout(paid_at, time_left)
                .expect("no holder of this lock can panic");
        }
    }

    /// Sets the limit, and releases threads that wait under the previous one.
    pub(super) fn set_rate(&self, bytes_per_s: u64) {
        let mut paid_at = self
            .paid_at
            .lock()
            .expect("no holder of this lock can panic");
        if self.bytes_per_s.swap(bytes_per_s, Ordering::Relaxed) != bytes_per_s {
            *paid_at = None;
        }
        drop(paid_at);
        self.changed.notify_all();
    }

    /// Wakes waiting threads, so that they notice a stopping server or a freeze.
    pub(super) fn wake_waiters(&self) {
        drop(
            self.paid_at
                .lock()
                .expect("no holder of this lock can panic"),
        );
        self.changed.notify_all();
    }
}

/// The time at which the rate limit allows a send that uses `cost` of its time. Up to `saved` of
/// unused time is credited, so that gaps between passes and late wake-ups on a busy machine do not
/// lower the rate.
fn due(paid_at: Option<Instant>, now: Instant, cost: Duration, saved: Duration) -> Instant {
    let earliest = now.checked_sub(saved).unwrap_or(now);
    paid_at.map_or(now, |at| at.max(earliest)) + cost
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_follow_the_rate_and_are_never_longer_than_what_is_left() {
        let pacer = SendRateLimiter::default();
        assert_eq!(pacer.chunk_bytes(1 << 20), 1 << 20);
        pacer.set_rate(16 << 20);
        let piece = pacer.chunk_bytes(1 << 20);
        assert!(piece < 1 << 20 && piece.is_multiple_of(limits::BULK_QUANTUM_MIN_BYTES));
        assert_eq!(pacer.chunk_bytes(512), 512);
        pacer.set_rate(1);
        assert_eq!(pacer.chunk_bytes(1 << 20), limits::BULK_QUANTUM_MIN_BYTES);
        pacer.set_rate(u64::MAX);
        assert_eq!(pacer.chunk_bytes(1 << 20), 1 << 20);
    }

    #[test]
    fn bytes_are_paid_for_before_they_leave_also_the_first() {
        let pacer = SendRateLimiter::default();
        pacer.set_rate(1 << 20);
        let began = Instant::now();
        pacer.wait_for_rate_limit(64 << 10, false, || false);
        let first = began.elapsed();
        // A sixteenth of a second for a sixteenth of the bytes.
        assert!(first >= Duration::from_millis(62), "{first:?}");
        pacer.wait_for_rate_limit(64 << 10, false, || false);
        assert!(began.elapsed() >= Duration::from_millis(124));
    }

    #[test]
    fn a_pause_saves_up_a_burst_and_no_more() {
        let pacer = SendRateLimiter::default();
        pacer.set_rate(1 << 20);
        pacer.wait_for_rate_limit(4_096, false, || false);
        std::thread::sleep(Duration::from_millis(100));
        let began = Instant::now();
        pacer.wait_for_rate_limit(64 << 10, false, || false);
        let least = Duration::from_micros(62_500 - limits::BULK_BURST_US);
        assert!(began.elapsed() >= least, "{:?}", began.elapsed());
    }

    #[test]
    fn lateness_is_made_up_for_as_far_as_it_may_be_saved() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let now = start + ms(50);
        // The first send starts the clock.
        assert_eq!(due(None, now, ms(10), ms(5)), now + ms(10));
        // A delay of 8 ms is credited, up to the limit on credit.
        assert_eq!(due(Some(start + ms(42)), now, ms(10), ms(100)), now + ms(2));
        assert_eq!(due(Some(start + ms(42)), now, ms(10), ms(5)), now + ms(5));
        // A send queues behind those already admitted.
        assert_eq!(due(Some(start + ms(70)), now, ms(10), ms(5)), now + ms(30));
    }

    #[test]
    fn lifting_the_limit_wakes_a_sender_that_waits() {
        let pacer = SendRateLimiter::default();
        pacer.set_rate(1);
        let (tell_waiting, is_waiting) = std::sync::mpsc::channel();

        std::thread::scope(|scope| {
            // The sender asks this under the lock, and gives the lock up only by waiting. Without
            // a wake-up it would wait for twelve days.
            let is_released = move || tell_waiting.send(()).is_err();
            scope.spawn(|| pacer.wait_for_rate_limit(1 << 20, true, is_released));

            is_waiting.recv().unwrap();
            pacer.set_rate(0);
        });
    }

    #[test]
    fn a_released_sender_waits_for_nothing() {
        let pacer = SendRateLimiter::default();
        pacer.set_rate(1);
        pacer.wait_for_rate_limit(1 << 20, true, || true);
    }
}
