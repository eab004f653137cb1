//! The inputs and outputs of the adaptive throttle that a node's executors share: produce latency
//! and the current limits on copies.
//!
//! Invariants: recording a call costs one atomic addition and no lock; readers subtract an earlier
//! snapshot, so the counts are never reset.

use narad_core::throttle::DiskMeter;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Buckets per power of two, for a relative error of at most 1/16.
const SUB_BUCKETS: usize = 16;
/// Powers of two covered: from one microsecond to over a minute.
const DOUBLINGS: usize = 26;
const BUCKETS: usize = SUB_BUCKETS * DOUBLINGS;

/// A lock-free log-linear histogram of call latencies.
#[derive(Debug)]
pub struct LatencyHistogram(Vec<AtomicU64>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self((0..BUCKETS).map(|_| AtomicU64::new(0)).collect())
    }
}

fn bucket(us: u64) -> usize {
    let us = us.max(1);
    let doubling = us.ilog2() as usize;
    let step = if doubling >= 4 {
        (us >> (doubling - 4)) as usize % SUB_BUCKETS
    } else {
        (us << (4 - doubling)) as usize % SUB_BUCKETS
    };
    (doubling * SUB_BUCKETS + step).min(BUCKETS - 1)
}

/// The upper bound of a latency histogram bucket, in microseconds.
fn upper_us(bucket: usize) -> u64 {
    let doubling = bucket / SUB_BUCKETS;
    let step = (bucket % SUB_BUCKETS) as u64;
    ((SUB_BUCKETS as u64 + step + 1) << doubling) / SUB_BUCKETS as u64
}

impl LatencyHistogram {
    /// Counts one call that took `us` microseconds.
    pub fn record(&self, us: u64) {
        self.0[bucket(us)].fetch_add(1, Ordering::Relaxed);
    }

    /// The number of calls since the snapshot `before`.
    pub fn calls_since(&self, before: &[u64]) -> u64 {
        let calls: u64 = self.0.iter().map(|n| n.load(Ordering::Relaxed)).sum();
        calls - before.iter().sum::<u64>()
    }

    /// The number of calls since the snapshot `before`, and their p99 in microseconds. Updates the
    /// snapshot.
    pub fn count_and_p99_since(&self, before: &mut Vec<u64>) -> (u64, u64) {
        before.resize(BUCKETS, 0);
        let mut counts = Vec::with_capacity(BUCKETS);
        for (known, now) in before.iter_mut().zip(&self.0) {
            let now = now.load(Ordering::Relaxed);
            counts.push(now - *known);
            *known = now;
        }
        let all: u64 = counts.iter().sum();
        let mut left = all - all / 100;
        for (bucket, count) in counts.iter().enumerate() {
            left = left.saturating_sub(*count);
            if left == 0 && all > 0 {
                return (all, upper_us(bucket));
            }
        }
        (all, 0)
    }
}

/// Throttle state shared by all executors of a node.
#[derive(Debug, Default)]
pub struct SharedCopyThrottleState {
    /// Latencies of produce calls.
    pub foreground: LatencyHistogram,
    /// Bytes received by throttled inbound copies.
    pub received_bytes: AtomicU64,
    /// The longest segment byte range that inbound moves have read from in the throttle's current
    /// window.
    pub longest_range_bytes: AtomicU64,
    /// The rate limit, for inbound and for outbound copies each; 0 means unlimited.
    pub limit_bytes_per_s: AtomicU64,
    /// The metadata index since which this node has seen the throttle's setting unchanged.
    pub setting_since: AtomicU64,
    /// The limit on bytes that inbound copies have in flight to the disk; 0 until first decided.
    pub in_flight_bytes: AtomicU64,
    /// The disk writes under that limit.
    pub writes: Arc<DiskMeter>,
    /// The disk reads of outbound copies, under the same limit.
    pub reads: Arc<DiskMeter>,
    /// Whether that limit is the copies' part of a saturated disk, and so holds for all writes.
    pub is_disk_saturated: AtomicBool,
    /// Whether an inbound move has precedence.
    pub has_precedence: AtomicBool,
    /// Whether the copies' writes give way to the clients'.
    pub yields_to_clients: AtomicBool,
    /// Whether copy threads run at low CPU priority, except for a frozen partition.
    pub low_priority: AtomicBool,
    /// Serializes the disk I/O of all partition copies while the throttle protects the clients'
    /// latency.
    pub disk_lock: Arc<Mutex<()>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_p99_is_right_within_a_sixteenth() {
        let histogram = LatencyHistogram::default();
        let mut before = Vec::new();
        assert_eq!(histogram.count_and_p99_since(&mut before), (0, 0));
        for n in 1..=1_000 {
            histogram.record(n * 10);
        }
        let (count, p99) = histogram.count_and_p99_since(&mut before);
        assert_eq!(count, 1_000);
        assert!((9_900..=9_900 * 17 / 16 + 1).contains(&p99), "{p99}");
        assert_eq!(
            histogram.count_and_p99_since(&mut before),
            (0, 0),
            "only what came since"
        );
        for us in [0, 1, 3, 15, 16, 17, 1_000, 1_000_000, u64::MAX / 2] {
            let at = bucket(us);
            assert!(at < BUCKETS);
            if us < 1 << 25 {
                assert!(upper_us(at) >= us, "{us} in {at}: {}", upper_us(at));
            }
        }
    }
}
