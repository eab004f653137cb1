//! The load of a partition or a node: the bytes that it stores, and the rate of its new records.
//!
//! Both count, because a healthy queue is busy and small, whereas an archive is large and idle.
//! Rates are records per hour, so that many slow partitions add up without fractions.

use crate::ids::{Epoch, MonoMs, NodeIncarnation, Offset, PartitionKey};
use alloc::collections::BTreeMap;
use alloc::sync::Arc;

/// The time over which rates are averaged. It spans several bursts of a job that runs each minute.
const RATE_WINDOW_MS: u64 = 300_000;

/// The shortest time that a rate is taken over, so that a first batch does not look like a flood.
const RATE_SPAN_MIN_MS: u64 = 60_000;

const MS_PER_HOUR: f64 = 3_600_000.0;

/// Converts a rate for display.
pub fn records_per_second(records_per_hour: u64) -> f64 {
    records_per_hour as f64 / 3_600.0
}

/// What a partition costs its owner, or the sum of that for several partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The size of the logs.
    pub bytes: u64,
    /// The rate of appends.
    pub records_per_hour: u64,
}

impl Load {
    /// The sum. It saturates, since peers report the figures.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            records_per_hour: self.records_per_hour.saturating_add(other.records_per_hour),
        }
    }

    /// The difference, or zero.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            records_per_hour: self.records_per_hour.saturating_sub(other.records_per_hour),
        }
    }

    /// The bytes and the rate, as multiples of those of `fair`.
    pub fn multiples_of(self, fair: Self) -> [f64; 2] {
        [
            self.bytes as f64 / fair.bytes.max(1) as f64,
            self.records_per_hour as f64 / fair.records_per_hour.max(1) as f64,
        ]
    }
}

impl core::iter::Sum for Load {
    fn sum<I: Iterator<Item = Self>>(loads: I) -> Self {
        loads.fold(Self::default(), Self::plus)
    }
}

/// An owner's measure of a partition's rate. It samples the end of the log, so an append pays
/// nothing for it.
///
/// The result is the plain mean until the log has been open for a whole window, and a moving
/// average after that. A node that has started a minute ago therefore does not look idle.
#[derive(Clone, Copy, Debug)]
pub struct RateMeter {
    sampled_at: MonoMs,
    sampled_end: Offset,
    span_ms: u64,
    records_per_ms: f64,
}

impl RateMeter {
    /// Begins to measure a log that ends at `end`.
    pub const fn new(now: MonoMs, end: Offset) -> Self {
        Self {
            sampled_at: now,
            sampled_end: end,
            span_ms: 1,
            records_per_ms: 0.0,
        }
    }

    /// Notes where the log ends now, and returns its records per hour.
    pub fn sample(&mut self, now: MonoMs, end: Offset) -> u64 {
        let elapsed_ms = now.since(self.sampled_at);
        let appended = end.0.saturating_sub(self.sampled_end.0) as f64;
        self.sampled_at = now;
        self.sampled_end = end;

        let expected = self.records_per_ms * elapsed_ms as f64;
        self.span_ms = (self.span_ms + elapsed_ms).min(RATE_WINDOW_MS.max(elapsed_ms));
        self.records_per_ms += (appended - expected) / self.span_ms as f64;

        let observed = (self.span_ms as f64 / RATE_SPAN_MIN_MS as f64).min(1.0);
        (self.records_per_ms * observed * MS_PER_HOUR) as u64
    }
}

/// Identifies a [`RateMeter`]. Each move and each restart of the owner begins a new one.
pub type MeterId = (Epoch, NodeIncarnation);

#[derive(Debug)]
struct RateSource {
    meter: MeterId,
    /// When the meter replaced another, and the partition's rate until then.
    inherited: Option<(MonoMs, u64)>,
}

/// The leader's table of the partitions' rates.
///
/// A new meter knows only its first seconds, in which the producers may not even have found the
/// new owner. The planner would take the target of a move for idle, and send it all busy
/// partitions. So the earlier rate stands in for the part of the window that the meter has missed.
#[derive(Debug, Default)]
pub struct ReportedRates {
    rates: Arc<BTreeMap<PartitionKey, u64>>,
    sources: BTreeMap<PartitionKey, RateSource>,
}

impl ReportedRates {
    /// Notes the records per hour that a partition's owner has reported.
    pub fn note(&mut self, now: MonoMs, key: PartitionKey, meter: MeterId, reported: u64) {
        let inherited = match self.sources.get(&key) {
            Some(source) if source.meter == meter => source.inherited,
            Some(_) => Some((now, self.rates.get(&key).copied().unwrap_or(0))),
            None => None,
        };
        let rate = inherited.map_or(reported, |(since, earlier)| {
            let covered = (now.since(since) as f64 / RATE_WINDOW_MS as f64).min(1.0);
            (covered * reported as f64 + (1.0 - covered) * earlier as f64) as u64
        });

        self.sources.insert(key, RateSource { meter, inherited });
        let rates = Arc::make_mut(&mut self.rates);
        match rate {
            0 => rates.remove(&key),
            _ => rates.insert(key, rate),
        };
    }

    /// Drops a partition's entry.
    pub fn forget(&mut self, key: PartitionKey) {
        if self.sources.remove(&key).is_some() {
            Arc::make_mut(&mut self.rates).remove(&key);
        }
    }

    /// The records per hour of each busy partition.
    pub const fn by_partition(&self) -> &Arc<BTreeMap<PartitionKey, u64>> {
        &self.rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::TopicId;
    use crate::meta::tests::key;

    #[test]
    fn a_meter_is_right_soon_smooths_bursts_and_returns_to_zero() {
        let mut steady = RateMeter::new(MonoMs(0), Offset(5_000));
        let mut bursty = RateMeter::new(MonoMs(0), Offset(0));

        for second in 1..=3_600 {
            let now = MonoMs(second * 1_000);
            let rate = steady.sample(now, Offset(5_000 + second));
            assert!(second < 60 || rate.abs_diff(3_600) < 180, "{rate}");

            let rate = bursty.sample(now, Offset(second / 60 * 6));
            assert!(second < 900 || rate.abs_diff(360) < 50, "{rate}");
        }

        let idle = (61..120).map(|minute| steady.sample(MonoMs(minute * 60_000), Offset(8_600)));
        assert_eq!(idle.min(), Some(0));
        assert_eq!(bursty.sample(MonoMs(7_200_000), Offset(360)), 0);
    }

    #[test]
    fn a_burst_just_after_a_restart_is_no_flood() {
        let reported = RateMeter::new(MonoMs(0), Offset(0)).sample(MonoMs(3_000), Offset(600));
        assert!(reported.abs_diff(36_000) <= 1, "{reported}");

        let key = key(TopicId(1), 0);
        let mut rates = ReportedRates::default();
        for (ms, incarnation, rate) in [(0, 1, 0), (0, 2, 0), (60_000, 2, reported)] {
            rates.note(
                MonoMs(ms),
                key,
                (Epoch(1), NodeIncarnation(incarnation)),
                rate,
            );
        }
        assert!(rates.by_partition()[&key].abs_diff(600 * 12) <= 1);
    }

    #[test]
    fn a_rate_outlives_a_move_or_a_restart_for_one_window() {
        let key = key(TopicId(1), 0);

        for (epoch, incarnation) in [(2, 1), (1, 2)] {
            let mut rates = ReportedRates::default();
            rates.note(MonoMs(0), key, (Epoch(1), NodeIncarnation(1)), 1_000);

            let mut note = |ms, reported| {
                let meter = (Epoch(epoch), NodeIncarnation(incarnation));
                rates.note(MonoMs(ms), key, meter, reported);
                rates.by_partition().get(&key).copied()
            };
            assert_eq!(note(0, 0), Some(1_000));
            assert_eq!(note(RATE_WINDOW_MS / 2, 200), Some(600));
            assert_eq!(note(RATE_WINDOW_MS, 200), Some(200));
            assert_eq!(note(2 * RATE_WINDOW_MS, 0), None);
        }
    }
}
