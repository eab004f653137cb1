//! An owner's measure of how fast a partition grows.

use super::RATE_WINDOW_MS;
use crate::ids::{MonoMs, Offset};

/// The shortest time that a new log's rates are taken over, so that its first batch does not look
/// like a flood.
const NEW_LOG_SPAN_MIN_MS: u64 = 60_000;

/// The same for a log that opens with records. It is short, because a new leader has no earlier
/// rate to go by, and would take the former leader for idle just after that one's restart.
const REOPENED_LOG_SPAN_MIN_MS: u64 = 3_000;

/// A writer may pause for this long, however short its work has been.
const PAUSE_MIN_MS: u64 = 5_000;

const MS_PER_HOUR: f64 = 3_600_000.0;

/// The average rates of a partition's appends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppendRates {
    /// The rate of records.
    pub records_per_hour: u64,
    /// The rate of bytes. It is 0 once the writer seems to have finished.
    pub written_bytes_per_s: u64,
}

/// A time with appends, which no pause of a whole window interrupts.
#[derive(Clone, Copy, Debug)]
struct Activity {
    began: MonoMs,
    latest: MonoMs,
}

/// Measures a partition's rates. It samples the end of the log, so an append pays next to nothing.
///
/// The result is the plain mean until the log has been open for a whole window, and a moving
/// average after that. A node that has just started therefore does not look idle for long.
#[derive(Clone, Copy, Debug)]
pub struct LoadMeter {
    sampled_at: MonoMs,
    sampled_end: Offset,
    unsampled_bytes: u64,
    span_ms: u64,
    span_min_ms: u64,
    records_per_ms: f64,
    bytes_per_ms: f64,
    activity: Option<Activity>,
}

impl LoadMeter {
    /// Begins to measure a log that ends at `end`.
    pub const fn new(now: MonoMs, end: Offset) -> Self {
        Self {
            sampled_at: now,
            sampled_end: end,
            unsampled_bytes: 0,
            span_ms: 1,
            span_min_ms: match end.0 {
                0 => NEW_LOG_SPAN_MIN_MS,
                _ => REOPENED_LOG_SPAN_MIN_MS,
            },
            records_per_ms: 0.0,
            bytes_per_ms: 0.0,
            activity: None,
        }
    }

    /// Counts bytes that were written to the log.
    pub const fn count_written(&mut self, bytes: u64) {
        self.unsampled_bytes = self.unsampled_bytes.saturating_add(bytes);
    }

    /// Notes where the log ends now, and returns its rates.
    pub fn sample(&mut self, now: MonoMs, end: Offset) -> AppendRates {
        let elapsed_ms = now.since(self.sampled_at);
        let records = end.0.saturating_sub(self.sampled_end.0);
        let bytes = core::mem::take(&mut self.unsampled_bytes);
        self.sampled_at = now;
        self.sampled_end = end;

        self.span_ms = (self.span_ms + elapsed_ms).min(RATE_WINDOW_MS.max(elapsed_ms));
        let span_ms = self.span_ms as f64;
        let average = |per_ms: f64, added: u64| {
            per_ms + (added as f64 - per_ms * elapsed_ms as f64) / span_ms
        };
        self.records_per_ms = average(self.records_per_ms, records);
        self.bytes_per_ms = average(self.bytes_per_ms, bytes);

        if bytes > 0 {
            self.note_activity(now);
        }

        let observed = (span_ms / self.span_min_ms as f64).min(1.0);
        AppendRates {
            records_per_hour: (self.records_per_ms * observed * MS_PER_HOUR) as u64,
            written_bytes_per_s: match self.is_written(now) {
                true => (self.bytes_per_ms * observed * 1_000.0) as u64,
                false => 0,
            },
        }
    }

    fn note_activity(&mut self, now: MonoMs) {
        let is_recent = |activity: &Activity| now.since(activity.latest) < RATE_WINDOW_MS;
        let earlier = self.activity.filter(is_recent);

        self.activity = Some(Activity {
            began: earlier.map_or(now, |activity| activity.began),
            latest: now,
        });
    }

    /// A finished import would dominate the average for minutes, and hide the steady writers. So a
    /// log counts as written only until it has been silent for longer than it had been active.
    fn is_written(&self, now: MonoMs) -> bool {
        self.activity.is_some_and(|activity| {
            let active_ms = activity.latest.since(activity.began);
            now.since(activity.latest) <= active_ms.max(PAUSE_MIN_MS)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The written bytes per second at each second of a log that gets `bytes_at` each second.
    fn written(seconds: u64, bytes_at: impl Fn(u64) -> u64) -> alloc::vec::Vec<u64> {
        let mut meter = LoadMeter::new(MonoMs(0), Offset(1));
        let rates = (0..=seconds).map(|second| {
            meter.count_written(bytes_at(second));
            meter.sample(MonoMs(second * 1_000), Offset(1))
        });
        rates.map(|rates| rates.written_bytes_per_s).collect()
    }

    #[test]
    fn a_meter_is_right_soon_smooths_bursts_and_returns_to_zero() {
        let mut steady = LoadMeter::new(MonoMs(0), Offset(5_000));
        let mut bursty = LoadMeter::new(MonoMs(0), Offset(0));

        for second in 1..=3_600 {
            let now = MonoMs(second * 1_000);
            let rate = steady.sample(now, Offset(5_000 + second)).records_per_hour;
            assert!(second < 3 || rate.abs_diff(3_600) < 180, "{rate}");

            let rate = bursty.sample(now, Offset(second / 60 * 6)).records_per_hour;
            assert!(second < 900 || rate.abs_diff(360) < 50, "{rate}");
        }

        let idle = (61..120).map(|minute| steady.sample(MonoMs(minute * 60_000), Offset(8_600)));
        assert_eq!(idle.last(), Some(AppendRates::default()));
        let rates = bursty.sample(MonoMs(7_200_000), Offset(360));
        assert_eq!(rates, AppendRates::default());
    }

    #[test]
    fn the_first_batch_of_a_new_log_is_no_flood() {
        let rates = LoadMeter::new(MonoMs(0), Offset(0)).sample(MonoMs(3_000), Offset(600));
        assert!(rates.records_per_hour.abs_diff(36_000) <= 1, "{rates:?}");
    }

    #[test]
    fn an_import_counts_only_for_as_long_again_as_it_has_lasted() {
        let rates = written(60, |second| {
            if (1..=21).contains(&second) {
                1 << 20
            } else {
                0
            }
        });

        assert!(rates[41] > 500_000);
        assert_eq!(rates[42], 0);
    }

    #[test]
    fn a_writer_that_comes_each_minute_counts_between_its_visits() {
        let rates = written(900, |second| if second % 60 == 1 { 60_000 } else { 0 });

        assert!(rates[120..].iter().all(|rate| rate.abs_diff(1_000) < 500));
    }
}
