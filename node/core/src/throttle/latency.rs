//! Compares the clients' p99 during copies with its baseline, the p99 while nothing is copied.

use super::recent::Recent;

/// Windows without copies that make up the baseline.
const BASELINE_WINDOWS: usize = 16;
/// Windows whose median p99 is compared with the baseline, so that a single outlier is ignored.
const RECENT_WINDOWS: usize = 3;
/// Copies slow down when the p99 reaches this percentage of the baseline.
const HIGH_PERCENT: u64 = 130;
/// A p99 of this percentage of the baseline has jumped: requests queue behind the copies.
const JUMP_PERCENT: u64 = 400;
/// Copies speed up when the p99 stays below this percentage of the baseline.
const CALM_PERCENT: u64 = 115;
/// Calm windows in a row before an increase. One window's p99 rests on its slowest call or two, and
/// an excessive rate shows only after several windows.
pub(super) const CALM_WINDOWS: u32 = 8;
/// A slowdown is proportional to the excess latency, but leaves no more than this of the rate.
const KEEP_MAX_PERCENT: u64 = 85;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LatencyVerdict {
    High { keep_percent: u64 },
    Calm,
    Undecided,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ClientLatency {
    baseline_p99s_us: Recent<BASELINE_WINDOWS>,
    recent_p99s_us: Recent<RECENT_WINDOWS>,
    calm_windows: u32,
}

impl ClientLatency {
    pub(super) fn baseline_p99_us(&self) -> Option<u64> {
        self.baseline_p99s_us.median()
    }

    pub(super) fn add_to_baseline(&mut self, p99_us: u64) {
        self.baseline_p99s_us.push(p99_us);
    }

    /// Discards the recent windows, because the next ones have other limits.
    pub(super) fn forget_recent(&mut self) {
        self.recent_p99s_us.clear();
    }

    pub(super) fn is_calm(&self, p99_us: u64) -> bool {
        self.percent_of_baseline(p99_us) < CALM_PERCENT
    }

    pub(super) fn has_jumped(&self, p99_us: u64) -> bool {
        self.percent_of_baseline(p99_us) >= JUMP_PERCENT
    }

    fn percent_of_baseline(&self, p99_us: u64) -> u64 {
        p99_us.saturating_mul(100) / self.baseline_p99_us().unwrap_or(0).max(1)
    }

    /// Takes the p99 of a window with copies. A high one counts at once, a low one only in the long
    /// run.
    pub(super) fn judge(&mut self, p99_us: u64) -> LatencyVerdict {
        self.recent_p99s_us.push(p99_us);
        let recent_p99_us = self.recent_p99s_us.median().unwrap_or(p99_us);
        let percent = self.percent_of_baseline(recent_p99_us);

        if percent < CALM_PERCENT {
            self.calm_windows += 1;
        } else {
            self.calm_windows = 0;
        }

        if percent >= HIGH_PERCENT {
            let keep_percent = (100 * HIGH_PERCENT / percent).min(KEEP_MAX_PERCENT);
            LatencyVerdict::High { keep_percent }
        } else if self.calm_windows == CALM_WINDOWS {
            self.calm_windows = 0;
            LatencyVerdict::Calm
        } else {
            LatencyVerdict::Undecided
        }
    }
}
