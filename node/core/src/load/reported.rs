//! The leader's table of one rate of the partitions.
//!
//! A new meter knows only its first seconds, in which the producers may not even have found the new
//! owner. The planner would take the target of a move for idle, and send it all busy partitions. So
//! the earlier rate is inherited, and fades as the new meter's result becomes as well founded.

use super::RATE_WINDOW_MS;
use crate::ids::{Epoch, MonoMs, NodeIncarnation, PartitionKey};
use alloc::collections::BTreeMap;
use alloc::sync::Arc;

/// Producers need about this long to find a new owner.
const FADE_MIN_MS: u64 = 10_000;

/// Identifies a [`LoadMeter`](super::LoadMeter). Each move and each restart of the owner begins a
/// new one.
pub type MeterId = (Epoch, NodeIncarnation);

#[derive(Debug)]
struct RateSource {
    meter: MeterId,
    /// When this leader first heard of the partition.
    watched_since: MonoMs,
    /// When the meter replaced another, and the partition's rate until then.
    inherited: Option<(MonoMs, u64)>,
}

/// The rates of all partitions that have one.
#[derive(Debug, Default)]
pub struct ReportedRates {
    rates: Arc<BTreeMap<PartitionKey, u64>>,
    sources: BTreeMap<PartitionKey, RateSource>,
}

impl ReportedRates {
    /// Notes the rate that a partition's owner has reported.
    pub fn note(&mut self, now: MonoMs, key: PartitionKey, meter: MeterId, reported: u64) {
        let source = self.sources.entry(key).or_insert(RateSource {
            meter,
            watched_since: now,
            inherited: None,
        });
        if source.meter != meter {
            source.meter = meter;
            source.inherited = Some((now, self.rates.get(&key).copied().unwrap_or(0)));
        }

        let rate = source.inherited.map_or(reported, |(since, earlier)| {
            // A low rate that was watched only briefly may merely have been measured too early. A
            // high one was real, and must last as long as that of a partition that has not moved.
            let watched_ms = since.since(source.watched_since);
            let fade_ms = match reported > earlier {
                true => watched_ms.clamp(FADE_MIN_MS, RATE_WINDOW_MS),
                false => RATE_WINDOW_MS,
            };

            let covered = (now.since(since) as f64 / fade_ms as f64).min(1.0);
            (covered * reported as f64 + (1.0 - covered) * earlier as f64) as u64
        });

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

    /// A partition's rate.
    pub fn get(&self, key: PartitionKey) -> u64 {
        self.rates.get(&key).copied().unwrap_or(0)
    }

    /// The rate of each busy partition.
    pub const fn by_partition(&self) -> &Arc<BTreeMap<PartitionKey, u64>> {
        &self.rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::TopicId;
    use crate::meta::tests::key;

    const FIRST_METER: MeterId = (Epoch(1), NodeIncarnation(1));

    #[test]
    fn a_burst_just_after_a_restart_is_no_flood() {
        let key = key(TopicId(1), 0);
        let restarted = (Epoch(1), NodeIncarnation(2));

        let mut rates = ReportedRates::default();
        rates.note(MonoMs(0), key, FIRST_METER, 0);
        rates.note(MonoMs(RATE_WINDOW_MS), key, restarted, 0);
        rates.note(MonoMs(RATE_WINDOW_MS + 60_000), key, restarted, 36_000);

        assert!(rates.get(key).abs_diff(600 * 12) <= 1);
    }

    #[test]
    fn a_rate_outlives_a_move_or_a_restart_for_one_window() {
        let key = key(TopicId(1), 0);

        for (epoch, incarnation) in [(2, 1), (1, 2)] {
            let mut rates = ReportedRates::default();
            rates.note(MonoMs(0), key, FIRST_METER, 1_000);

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

    #[test]
    fn a_low_rate_holds_a_higher_one_down_only_for_as_long_as_it_was_watched() {
        let key = key(TopicId(1), 0);
        let moved = (Epoch(2), NodeIncarnation(1));

        for (watched_ms, fade_ms) in [(0, 10_000), (60_000, 60_000), (3_600_000, RATE_WINDOW_MS)] {
            let mut rates = ReportedRates::default();
            rates.note(MonoMs(0), key, FIRST_METER, 200);
            rates.note(MonoMs(watched_ms), key, moved, 0);
            rates.note(MonoMs(watched_ms + fade_ms / 2), key, moved, 1_000);

            assert_eq!(rates.get(key), 600);
        }
    }
}
