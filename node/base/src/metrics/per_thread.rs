//! Metrics that every call adds to. Each thread has its own cells, which a scrape sums, so shards
//! share no cache line.

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The number of per-thread cells. Further threads share cells, which is slower and still exact.
const THREADS: usize = 64;
/// Latency histogram buckets double from 100 µs to about 105 s, to cover both a disk sync and a
/// long poll.
pub(super) const FIRST_BUCKET_UPPER_BOUND: Duration = Duration::from_micros(100);
pub(super) const HISTOGRAM_BOUND_COUNT: usize = 21;

#[derive(Debug, Default)]
#[repr(align(64))]
struct Padded<T>(T);

/// A metric with a separate cell for each thread. Clones share the cells.
#[derive(Debug)]
pub struct PerThread<T>(Arc<[Padded<T>]>);

impl<T> Clone for PerThread<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Default> Default for PerThread<T> {
    fn default() -> Self {
        Self((0..THREADS).map(|_| Padded::default()).collect())
    }
}

impl<T> PerThread<T> {
    fn own(&self) -> &T {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static OWN: usize = NEXT.fetch_add(1, Relaxed) % THREADS);
        &self.0[OWN.with(|own| *own)].0
    }

    fn each(&self, cell: impl Fn(&T) -> &AtomicU64) -> impl Iterator<Item = u64> {
        self.0.iter().map(move |slot| cell(&slot.0).load(Relaxed))
    }
}

/// A metric counter with a cell for each thread, summed when it is scraped.
pub(crate) type CallCounter = PerThread<AtomicU64>;

impl CallCounter {
    pub fn get(&self) -> u64 {
        self.each(|cell| cell).sum()
    }

    pub fn inc_by(&self, count: u64) {
        self.own().fetch_add(count, Relaxed);
    }
}

impl TypedMetric for CallCounter {
    const TYPE: MetricType = MetricType::Counter;
}

impl EncodeMetric for CallCounter {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        encoder.encode_counter::<NoLabelSet, u64, u64>(&self.get(), None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// One thread's bucket counts and sum in a latency histogram.
#[derive(Debug, Default)]
pub struct DurationHistogramBuckets {
    sum_us: AtomicU64,
    counts: [AtomicU64; HISTOGRAM_BOUND_COUNT + 1],
}

/// A histogram of durations.
pub(super) type CallDurations = PerThread<DurationHistogramBuckets>;

impl CallDurations {
    pub fn observe(&self, time: Duration) {
        let own = self.own();
        let ns = time.as_nanos() as u64;
        let doublings = ns
            .div_ceil(FIRST_BUCKET_UPPER_BOUND.as_nanos() as u64)
            .next_power_of_two()
            .ilog2();
        own.counts[HISTOGRAM_BOUND_COUNT.min(doublings as usize)].fetch_add(1, Relaxed);
        own.sum_us.fetch_add(ns.div_ceil(1_000), Relaxed);
    }
}

impl TypedMetric for CallDurations {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for CallDurations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let counts = (0..).map(|at| self.each(|own| &own.counts[at]).sum());
        let buckets: Vec<(f64, u64)> = super::duration_bounds()
            .chain([f64::INFINITY])
            .zip(counts)
            .collect();
        let sum_us: f64 = self.each(|own| &own.sum_us).map(|us| us as f64).sum();
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(sum_us / 1e6, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::registry::{Metric, Registry};

    fn lines(metric: impl Metric) -> Vec<String> {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register("m", "", metric);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text.lines().map(String::from).collect()
    }

    #[test]
    fn durations_from_many_threads_read_as_those_of_the_librarys_histogram() {
        let ours = CallDurations::default();
        let theirs = crate::metrics::durations();
        for us in [0, 100, 101, 200, 201, 499_398, 104_000_000, 500_000_000] {
            let time = Duration::from_micros(us);
            std::thread::scope(|scope| {
                scope.spawn(|| ours.observe(time));
            });
            theirs.observe(time.as_secs_f64());
        }
        assert_eq!(lines(ours), lines(theirs));
    }
}
