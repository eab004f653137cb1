//! Sizes a consumer's prefetch from the application's measured processing speed.
//!
//! Invariants: at the last measured speed, the prefetched records take at most a quarter of the
//! visibility timeout to process. While the speed is unknown, the prefetch starts small and doubles
//! with each batch.

use crate::limits;
use std::time::Duration;

/// How many records a poll may request from its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PollSize {
    /// Request this many records from each node, with all nodes polled concurrently.
    Concurrent(u32),
    /// Request this many records, from one node at a time and only while the application waits,
    /// because one record from every node would exceed the prefetch limit.
    Sequential(u32),
}

/// An estimate of the application's processing speed, which limits the prefetch.
#[derive(Clone, Copy, Debug)]
pub(super) struct PrefetchEstimator {
    /// The slow-start limit on prefetched records; it doubles with each batch.
    cap: u32,
    /// Time that the application takes for a record.
    per_record: Duration,
}

impl PrefetchEstimator {
    pub(super) const fn new() -> Self {
        Self {
            cap: limits::CONSUMER_FIRST_RECORDS,
            per_record: Duration::ZERO,
        }
    }

    /// Records that the application took `time` to process `records`. A slowdown applies at once
    /// and a speedup gradually, because expired leases cost more than small batches.
    pub(super) fn record_processing_time(&mut self, time: Duration, records: usize) {
        let records = u32::try_from(records).unwrap_or(u32::MAX).max(1);
        let now = time / records;
        let before = self.per_record.saturating_mul(3);
        self.per_record = now.max(before.saturating_add(now) / 4);
        self.cap = self.cap.saturating_mul(2);
    }

    /// The estimated time to process `records` records.
    pub(super) fn estimated_processing_time(&self, records: usize) -> Duration {
        let records = u32::try_from(records).unwrap_or(u32::MAX);
        self.per_record.saturating_mul(records)
    }

    /// The prefetch limit over all nodes, in records.
    fn room(&self, visibility: Duration) -> u32 {
        let work = visibility / limits::CONSUMER_PREFETCH_DIVISOR;
        let records = work.as_nanos() / self.per_record.as_nanos().max(1);
        self.cap.min(u32::try_from(records).unwrap_or(u32::MAX))
    }

    /// One poller's share of the prefetch limit, capped at `most` records.
    pub(super) fn poll_size(&self, pollers: usize, visibility: Duration, most: u32) -> PollSize {
        let room = self.room(visibility);
        let pollers = u32::try_from(pollers).unwrap_or(u32::MAX).max(1);
        match room / pollers {
            0 => PollSize::Sequential(room.clamp(1, most.max(1))),
            share => PollSize::Concurrent(share.min(most.max(1))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VISIBILITY: Duration = Duration::from_secs(30);

    fn after(per_record: Duration, batches: u32) -> PrefetchEstimator {
        let mut pace = PrefetchEstimator::new();
        for _ in 0..batches {
            pace.record_processing_time(per_record * 10, 10);
        }
        pace
    }

    fn asked(pace: &PrefetchEstimator, pollers: usize) -> (u32, bool) {
        match pace.poll_size(pollers, VISIBILITY, 500) {
            PollSize::Concurrent(records) => (records, true),
            PollSize::Sequential(records) => (records, false),
        }
    }

    #[test]
    fn what_waits_is_worked_off_long_before_its_leases_end() {
        for per_record_ms in [1, 20, 100, 1_000, 5_000, 60_000] {
            let per_record = Duration::from_millis(per_record_ms);
            let pace = after(per_record, 20);
            for pollers in [1, 3, 10, 100] {
                let (records, all) = asked(&pace, pollers);
                let waiting = if all {
                    records * u32::try_from(pollers).unwrap()
                } else {
                    records
                };
                assert!(
                    per_record * waiting <= VISIBILITY / 4 || waiting == 1,
                    "{waiting} records of {per_record_ms} ms wait from {pollers} nodes"
                );
            }
        }
    }

    #[test]
    fn a_quick_application_gets_full_batches_after_a_few_small_ones() {
        let first = asked(&PrefetchEstimator::new(), 1).0;
        assert!(first < 500, "{first} records before anything is known");
        let quick = after(Duration::from_micros(1), 20);
        assert_eq!(asked(&quick, 10), (500, true));
    }

    #[test]
    fn slower_counts_at_once_and_faster_little_by_little() {
        let mut pace = after(Duration::from_millis(1), 20);
        let before = asked(&pace, 3).0;
        pace.record_processing_time(Duration::from_secs(10), 100);
        let slow = asked(&pace, 3).0;
        assert!(slow < before / 4, "{before}, then {slow}");
        pace.record_processing_time(Duration::from_millis(100), 100);
        let next = asked(&pace, 3).0;
        assert!(slow < next && next < 2 * slow, "{slow}, then {next}");
        // Nothing that an application does makes it stand still for good.
        pace.record_processing_time(Duration::MAX, 0);
        assert_eq!(asked(&pace, 3), (1, false));
    }
}
