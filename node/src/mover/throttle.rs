//! Enforces the node's limits, fixed or adaptive, on all inbound copies together.
//!
//! Invariants: throttled copies stay within the limit on bytes in flight to the disk; over any
//! second or more, they receive at most the rate limit, plus one chunk each and the bucket's burst;
//! a drain in a freeze bypasses this module.
//!
//! Each source applies the same rate to its output, so this limit binds only with several sources.
//! A reader that waits here slows its source through TCP backpressure.

use super::limits::{CHUNK_BYTES, CHUNK_MIN_BYTES, THROTTLE_BURST_BYTES, THROTTLE_WAIT_MS};
use crate::pace::Pace;
use narad_core::throttle::Limits;
use narad_storage::WriteGate;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A token bucket that may go into debt by one request. Later requests wait until the debt is
/// repaid.
pub(super) struct Throttle {
    pace: Arc<Pace>,
    bytes_per_s: Cell<Option<u64>>,
    tokens: Cell<f64>,
    refilled_at: Cell<Instant>,
    gate: Rc<WriteGate>,
}

impl Throttle {
    /// Creates a throttle that follows the current limits in `pace`.
    pub(super) fn new(pace: Arc<Pace>) -> Self {
        let gate = WriteGate::new(Limits::NONE.under_way_bytes, pace.disk_lock.clone());
        Self {
            pace,
            bytes_per_s: Cell::new(None),
            tokens: Cell::new(0.0),
            refilled_at: Cell::new(Instant::now()),
            gate,
        }
    }

    /// The gate for the writes of all throttled copies, updated to the current in-flight limit.
    pub(super) fn gate(&self) -> &Rc<WriteGate> {
        let max_bytes = self.in_flight_bytes();
        self.gate.set_max_bytes(max_bytes);
        self.gate
            .set_low_priority(Limits::protects_foreground(max_bytes));
        &self.gate
    }

    fn in_flight_bytes(&self) -> u64 {
        match self.pace.in_flight_bytes.load(Ordering::Relaxed) {
            0 => Limits::NONE.under_way_bytes,
            max_bytes => max_bytes,
        }
    }

    /// The size of one write. It may exceed a low in-flight limit: the disk then gets the write in
    /// pieces, which costs no extra wake-ups.
    pub(super) fn chunk_bytes(&self) -> usize {
        let max_bytes = usize::try_from(self.in_flight_bytes()).unwrap_or(usize::MAX);
        match max_bytes > CHUNK_MIN_BYTES {
            true => CHUNK_BYTES,
            false => CHUNK_MIN_BYTES,
        }
    }

    /// Loads the current rate limit, and empties the bucket if the limit has changed.
    fn refresh_limit(&self) {
        let limit = self.pace.limit_bytes_per_s.load(Ordering::Relaxed);
        let bytes_per_s = (limit > 0).then_some(limit);
        if self.bytes_per_s.replace(bytes_per_s) != bytes_per_s {
            self.tokens.set(0.0);
            self.refilled_at.set(Instant::now());
        }
    }

    /// Refills the bucket and takes `bytes` from it, or returns how long to wait before trying
    /// again.
    fn wait_at(&self, now: Instant, bytes: u64) -> Option<Duration> {
        self.refresh_limit();
        let rate = self.bytes_per_s.get()? as f64;
        let earned = now.duration_since(self.refilled_at.get()).as_secs_f64() * rate;
        self.refilled_at.set(now);
        // The burst covers short pauses, and the reordering between the streams of one move: bytes
        // are sent evenly but consumed range by range.
        let burst = (rate / 10.0).max(THROTTLE_BURST_BYTES as f64);
        let tokens = (self.tokens.get() + earned).min(burst);
        if tokens >= 0.0 {
            self.tokens.set(tokens - bytes as f64);
            return None;
        }
        self.tokens.set(tokens);
        let wait = Duration::from_secs_f64(-tokens / rate);
        Some(wait.clamp(
            Duration::from_millis(1),
            Duration::from_millis(THROTTLE_WAIT_MS),
        ))
    }

    /// Charges for `bytes` that have arrived, after waiting for earlier debt to be repaid. Dropping
    /// the future charges nothing.
    pub(super) async fn take(&self, bytes: u64) {
        while let Some(wait) = self.wait_at(Instant::now(), bytes) {
            glommio::timer::sleep(wait).await;
        }
        self.pace.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(super) fn set(&self, bytes_per_s: Option<u64>) {
        let limit = bytes_per_s.unwrap_or(0);
        self.pace.limit_bytes_per_s.store(limit, Ordering::Relaxed);
        self.refresh_limit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_kept_over_time_and_none_is_none() {
        let throttle = Throttle::new(Arc::default());
        let start = Instant::now();
        assert_eq!(throttle.wait_at(start, u64::MAX), None);
        throttle.set(Some(1_000_000));
        let mut now = Instant::now();
        let begin = now;
        let mut taken = 0;
        for _ in 0..100 {
            while let Some(wait) = throttle.wait_at(now, 100_000) {
                now += wait;
            }
            taken += 100_000;
        }
        let seconds = now.duration_since(begin).as_secs_f64();
        let allowed = seconds.mul_add(1_000_000.0, 200_000.0);
        assert!(f64::from(taken) <= allowed, "{taken} in {seconds} s");
        assert!(
            seconds < 11.0,
            "it is not slower than the limit: {seconds} s"
        );
    }

    #[test]
    fn a_limit_that_is_lifted_counts_at_once() {
        let throttle = Throttle::new(Arc::default());
        throttle.set(Some(1));
        let now = Instant::now();
        throttle.wait_at(now, 1_000_000);
        assert!(throttle.wait_at(now, 1).is_some());
        throttle.set(None);
        assert_eq!(throttle.wait_at(now, 1), None);
    }
}
