//! Enforces the node's limits, fixed or adaptive, on all inbound copies together.
//!
//! Invariants: throttled copies stay within the limit on bytes in flight to the disk, rounded up to
//! whole requests for each mover; over any second or more, they receive at most the rate limit,
//! plus one chunk each and the bucket's burst; a drain in a freeze bypasses this module, unless
//! the disk is saturated. The limit on bytes in flight then holds for it too.
//!
//! Each source applies the same rate to its output, so this limit binds only with several sources.
//! A reader that waits here slows its source through TCP backpressure.

use crate::limits::{
    COPY_CHUNK_BYTES, COPY_CHUNK_MIN_BYTES, THROTTLE_BURST_BYTES, THROTTLE_SLEEP_MAX_MS,
};
use narad_base::pace::SharedCopyThrottleState;
use narad_core::throttle::{CopyThrottleLimits, DISK_REQUEST_MAX_BYTES};
use narad_storage::{WriteGate, WritePriority};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The node's token bucket, which may go into debt by one chunk of each copy. Later chunks wait
/// until the debt is repaid.
pub(super) struct CopyTokenBucket {
    pace: Arc<SharedCopyThrottleState>,
    level: Mutex<Level>,
    /// The number of mover threads that currently run a partition move.
    busy_movers: AtomicU64,
}

struct Level {
    bytes_per_s: Option<u64>,
    tokens: f64,
    refilled_at: Instant,
}

impl CopyTokenBucket {
    /// Creates a token bucket that follows the node's current copy rate limit in `pace`.
    pub(super) fn new(pace: Arc<SharedCopyThrottleState>) -> Arc<Self> {
        Arc::new(Self {
            pace,
            level: Mutex::new(Level {
                bytes_per_s: None,
                tokens: 0.0,
                refilled_at: Instant::now(),
            }),
            busy_movers: AtomicU64::new(0),
        })
    }

    pub(super) fn set_has_precedence(&self, is_held: bool) {
        self.pace.has_precedence.store(is_held, Ordering::Relaxed);
    }

    pub(super) fn set_busy_mover_count(&self, movers: usize) {
        self.busy_movers.store(movers as u64, Ordering::Relaxed);
    }

    /// Locks the bucket's token count, and resets it if the rate limit has changed.
    fn level(&self) -> MutexGuard<'_, Level> {
        let limit = self.pace.limit_bytes_per_s.load(Ordering::Relaxed);
        let bytes_per_s = (limit > 0).then_some(limit);
        let mut level = self.level.lock().unwrap_or_else(PoisonError::into_inner);
        if level.bytes_per_s != bytes_per_s {
            *level = Level {
                bytes_per_s,
                tokens: 0.0,
                refilled_at: Instant::now(),
            };
        }
        level
    }
}

/// One mover's share of the node's limits on copy rate and disk writes in flight.
pub(super) struct InboundCopyThrottle {
    bucket: Arc<CopyTokenBucket>,
    gate: Rc<WriteGate>,
}

impl InboundCopyThrottle {
    pub(super) fn new(bucket: Arc<CopyTokenBucket>) -> Self {
        let gate = WriteGate::new(
            CopyThrottleLimits::UNTHROTTLED.in_flight_max_bytes,
            bucket.pace.disk_lock.clone(),
            bucket.pace.writes.clone(),
        );
        Self { bucket, gate }
    }

    /// The limiter of this mover's disk writes in flight, updated to its share of the node's limit.
    pub(super) fn disk_write_limiter(&self) -> &Rc<WriteGate> {
        let max_bytes = self.in_flight_bytes();
        let priority = if !self.yields_to_clients() {
            WritePriority::Normal
        } else if max_bytes > DISK_REQUEST_MAX_BYTES {
            WritePriority::Yielding
        } else {
            WritePriority::Exclusive
        };

        // Exclusive writes go one at a time, so each mover may use the whole limit. Yielding ones
        // get whole requests: a queue with unusable parts would never look full, and never grow.
        // Beside a move that has precedence, the other movers write next to nothing.
        let movers = match self.bucket.pace.has_precedence.load(Ordering::Relaxed) {
            true => 1,
            false => self.bucket.busy_movers.load(Ordering::Relaxed).max(1),
        };
        let share_bytes = match priority {
            WritePriority::Normal => max_bytes / movers,
            WritePriority::Yielding => {
                (max_bytes / movers).next_multiple_of(DISK_REQUEST_MAX_BYTES)
            }
            WritePriority::Exclusive => max_bytes,
        };

        self.gate.set_max_bytes(share_bytes);
        self.gate.set_priority(priority);
        &self.gate
    }

    fn in_flight_bytes(&self) -> u64 {
        match self.bucket.pace.in_flight_bytes.load(Ordering::Relaxed) {
            0 => CopyThrottleLimits::UNTHROTTLED.in_flight_max_bytes,
            max_bytes => max_bytes,
        }
    }

    /// The size of one write. It may exceed a low in-flight limit: the disk then gets the write in
    /// pieces, which costs no extra wake-ups.
    pub(super) fn chunk_bytes(&self) -> usize {
        let max_bytes = usize::try_from(self.in_flight_bytes()).unwrap_or(usize::MAX);
        match max_bytes > COPY_CHUNK_MIN_BYTES {
            true => COPY_CHUNK_BYTES,
            false => COPY_CHUNK_MIN_BYTES,
        }
    }

    /// Whether even a copy that is exempt from the throttle has to keep to the in-flight limit.
    pub(super) fn is_disk_saturated(&self) -> bool {
        self.bucket.pace.is_disk_saturated.load(Ordering::Relaxed)
    }

    /// Whether the copy's writes give way to those of clients.
    pub(super) fn yields_to_clients(&self) -> bool {
        self.bucket.pace.yields_to_clients.load(Ordering::Relaxed)
    }

    /// Refills the bucket. If it is in debt, returns how long to wait before asking again.
    fn wait_at(&self, now: Instant) -> Option<Duration> {
        let mut level = self.bucket.level();
        let rate = level.bytes_per_s? as f64;
        let earned = now.duration_since(level.refilled_at).as_secs_f64() * rate;
        level.refilled_at = level.refilled_at.max(now);
        // The burst covers short pauses, and the reordering between the streams of one move: bytes
        // are sent evenly but consumed range by range.
        let burst = (rate / 10.0).max(THROTTLE_BURST_BYTES as f64);
        level.tokens = (level.tokens + earned).min(burst);
        (level.tokens < 0.0).then(|| {
            Duration::from_secs_f64(-level.tokens / rate).clamp(
                Duration::from_millis(1),
                Duration::from_millis(THROTTLE_SLEEP_MAX_MS),
            )
        })
    }

    /// Waits until the token bucket is out of debt.
    pub(super) async fn wait_until_repaid(&self) {
        while let Some(wait) = self.wait_at(Instant::now()) {
            glommio::timer::sleep(wait).await;
        }
    }

    /// Takes tokens for received `bytes` of a copy that lacked `tail_bytes`.
    pub(super) fn charge(&self, bytes: u64, tail_bytes: u64) {
        // Without a limit the count means nothing, and a new limit resets it.
        self.bucket.level().tokens -= bytes as f64;
        let pace = &self.bucket.pace;
        pace.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        pace.longest_range_bytes
            .fetch_max(tail_bytes, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(super) fn set_rate_limit(&self, bytes_per_s: Option<u64>) {
        let limit = bytes_per_s.unwrap_or(0);
        self.bucket
            .pace
            .limit_bytes_per_s
            .store(limit, Ordering::Relaxed);
        drop(self.bucket.level());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_kept_over_time_and_none_is_none() {
        let throttle = InboundCopyThrottle::new(CopyTokenBucket::new(Arc::default()));
        throttle.charge(1 << 40, 0);
        assert_eq!(throttle.wait_at(Instant::now()), None);
        throttle.set_rate_limit(Some(1_000_000));
        let mut now = Instant::now();
        let begin = now;
        let mut taken = 0;
        for _ in 0..100 {
            while let Some(wait) = throttle.wait_at(now) {
                now += wait;
            }
            throttle.charge(100_000, 0);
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
    fn movers_share_the_rate() {
        let bucket = CopyTokenBucket::new(Arc::default());
        let [first, second] = [(); 2].map(|()| InboundCopyThrottle::new(bucket.clone()));
        first.set_rate_limit(Some(1_000));
        let now = Instant::now();
        assert_eq!(first.wait_at(now), None);
        first.charge(1_000_000, 0);
        assert!(second.wait_at(now).is_some());
    }

    #[test]
    fn a_limit_that_is_lifted_counts_at_once() {
        let throttle = InboundCopyThrottle::new(CopyTokenBucket::new(Arc::default()));
        throttle.set_rate_limit(Some(1));
        let now = Instant::now();
        throttle.charge(1_000_000, 0);
        assert!(throttle.wait_at(now).is_some());
        throttle.set_rate_limit(None);
        assert_eq!(throttle.wait_at(now), None);
    }
}
