//! The adaptive throttle: limits the copying of moving partitions so that clients keep their
//! latency.
//!
//! Without client load, copies are unlimited. They slow down as the clients' p99 rises above its
//! baseline (the p99 while nothing is copied) and speed up as it falls. The next copy starts at the
//! last limit that client traffic tolerated. Copies keep at least half of their unthrottled rate,
//! so a move always ends. They get less only while a shorter disk queue is being probed, or if the
//! machine has become slower.
//!
//! There are two limits:
//! - In-flight bytes. The disk serves requests in order, so a client sync waits behind these bytes.
//!   `queue.rs` probes for the shortest disk queue that sustains the copies on this disk.
//! - The rate. If it is at its minimum and the p99 is still high, the disk queue shrinks step by
//!   step for as long as copies reach that rate.
//!
//! Under client load, copy threads also run at a lower priority. A saturated CPU could starve them,
//! so they return to normal priority for a while when copies fall far below their allowed rate.

use alloc::collections::VecDeque;
use peak::{CopyRateConstraint, PeakCopyRate};
use queue::CopyIoDepthTuner;

mod limits;
mod peak;
mod queue;
mod wait_budget;

pub use limits::{
    BUSY_COPY_IN_FLIGHT_MAX_BYTES, COPY_IN_FLIGHT_MIN_BYTES, COPY_IN_FLIGHT_STEP_BYTES,
    CopyThrottleLimits, IDLE_COPY_IN_FLIGHT_BYTES, THROTTLE_WINDOW_MS, ThrottleWindowStats,
    disk_request_bytes,
};
pub use wait_budget::CopyWaitBudget;

/// Fewest client calls in a window for its p99 to be meaningful.
pub const LATENCY_SAMPLES_MIN: u64 = 20;
/// How many measurement windows without partition copies make up the baseline latency.
const BASELINE_WINDOWS: usize = 16;
/// Measurement windows whose median p99 is compared with the baseline, so that a single outlier is
/// ignored.
const RECENT_WINDOWS: usize = 3;
/// Measurement windows for which copies run at the minimum rate to measure a baseline, if client
/// load started after the copy.
const CALIBRATION_WINDOWS: u32 = 2;
/// Copies slow down when p99 exceeds this percentage of the baseline. It is below the documented
/// bound of 150.
const DECREASE_PERCENT: u64 = 130;
/// Copies speed up when p99 is below this percentage of the baseline.
const INCREASE_PERCENT: u64 = 115;
/// Bounds on the percentage of the copy rate that remains after a slowdown. Within them, the
/// slowdown is proportional to the excess p99 latency.
const STEP_DOWN_PERCENT: (u64, u64) = (50, 85);
/// The copy rate limit after an increase, as a percentage of the rate before.
const STEP_UP_PERCENT: u64 = 125;
/// The guaranteed copy rate, or floor: the percentage of the peak rate that copies always keep,
/// slightly above the promised half. Each extra percent is costly, since client traffic waits 1.5
/// times as long on a disk that is 3/4 busy as on one that is 2/3 busy.
const FLOOR_PERCENT: u64 = 55;
/// Measurement windows without copies after which the last copy rate limit is too stale to reuse.
const FORGET_WINDOWS: u32 = 120;
/// Consecutive windows of low p99 needed before an increase. One window's p99 rests on its slowest
/// call or two, and an excessive rate shows only after several windows.
const CALM_WINDOWS: u32 = 8;
/// Measurement windows for which copies run unlimited to measure the peak rate. A starting copy
/// fills only part of the first.
const PROBE_WINDOWS: u32 = 2;
/// Fewest bytes in one window for an unfinished measurement of the peak copy rate to count. A peak
/// taken from a smaller copy would throttle the next copy to almost nothing.
const PROBE_MIN_BYTES: u64 = 32 << 20;
/// Throttled windows between probes of the peak rate, which can fall over time. Probes hurt client
/// traffic, so they are rare enough to stay out of its p99.
const PROBE_EVERY_WINDOWS: u32 = 480;
/// Consecutive windows below a quarter of the guaranteed copy rate after which low-priority copies
/// count as starved.
const STARVED_WINDOWS: u32 = 4;
/// Measurement windows for which starved copies run at normal priority. Ten times the detection
/// time, so that a move on a busy machine makes progress most of the time.
const BOOST_WINDOWS: u32 = 40;
/// The lowest rate limit that the throttle sets on partition copies.
const FLOOR_BYTES_PER_S: u64 = 1 << 20;
/// Copies reach their limit if the best recent window exceeds this percentage of it. The best is
/// used because copies may have begun or ended in the others.
const REACHED_PERCENT: u64 = 98;
/// The copies' I/O depth is too low if their best recent rate is below this percentage of the rate
/// limit. Between this and [`REACHED_PERCENT`] the depth is left alone.
const MISSED_PERCENT: u64 = 97;

const _: () = {
    assert!(MISSED_PERCENT < REACHED_PERCENT && REACHED_PERCENT < 100);
    assert!(
        FLOOR_PERCENT * MISSED_PERCENT >= 50 * 100,
        "half is promised"
    );
    assert!(PROBE_EVERY_WINDOWS > 200 * PROBE_WINDOWS);
    assert!(
        queue::DEPTH_DECREASE_BACKOFF_WINDOWS >= 4 * RECENT_WINDOWS as u32,
        "a try costs some windows"
    );
    assert!(BOOST_WINDOWS >= 10 * STARVED_WINDOWS);
    assert!(INCREASE_PERCENT < DECREASE_PERCENT && DECREASE_PERCENT < 150);
    assert!(STEP_DOWN_PERCENT.0 <= STEP_DOWN_PERCENT.1 && STEP_DOWN_PERCENT.1 < 100);
    assert!(STEP_UP_PERCENT > 100 && FLOOR_PERCENT >= 50);
};

/// The throttle's state machine. Each node has one.
#[derive(Clone, Debug, Default)]
pub struct AdaptiveCopyThrottle {
    /// The p99 of recent windows without copies.
    baseline_p99s_us: VecDeque<u64>,
    /// The p99 of recent windows with copies.
    recent_p99s_us: VecDeque<u64>,
    /// The copy rates of recent measurement windows.
    recent_rates: VecDeque<u64>,
    /// The current rate limit in bytes/s; `None` means unlimited.
    limit: Option<u64>,
    /// The limit on in-flight bytes.
    queue: CopyIoDepthTuner,
    /// The estimate of the unthrottled copy rate.
    peak: PeakCopyRate,
    /// During a probe of the peak copy rate: the windows left, and the highest rate so far.
    probing: Option<(u32, u64)>,
    /// The peak copy rate has been measured at least once.
    peak_known: bool,
    /// A large partition was being copied in the previous measurement window.
    had_long_range: bool,
    /// Throttled windows since the peak copy rate was last measured.
    since_probe: u32,
    /// Measurement windows left at the minimum rate to measure a baseline.
    calibrating_windows: u32,
    /// Consecutive windows with p99 below [`INCREASE_PERCENT`] of the baseline.
    calm_windows: u32,
    /// The rate limit of the last copy, and the windows since it ended.
    last_limit: Option<(u64, u32)>,
    /// Consecutive windows in which low-priority copies were starved.
    starved_windows: u32,
    /// Measurement windows for which copy threads keep normal priority after CPU starvation.
    boost_windows: u32,
    /// Copies run at low priority in the current window.
    low_priority: bool,
    /// An operator's setting overrode the throttle in the previous window.
    overridden: bool,
}

impl AdaptiveCopyThrottle {
    /// The clients' p99 without copies, once measured.
    pub fn baseline_p99_us(&self) -> Option<u64> {
        median(&self.baseline_p99s_us)
    }

    /// Whether to end the current window early, given its client calls and copied bytes so far.
    /// Client load that starts during an unlimited copy should not suffer it for a whole window.
    pub fn should_end_window_early(&self, samples: u64, copied_bytes: u64) -> bool {
        self.queue.clients_are_idle()
            && self.calibrating_windows == 0
            && samples >= LATENCY_SAMPLES_MIN
            && copied_bytes > 0
    }

    /// Takes a finished window's measurements and returns the copy limits for the next window.
    pub fn compute_next_limits(&mut self, window: ThrottleWindowStats) -> CopyThrottleLimits {
        let protecting = CopyThrottleLimits::yields_to_client_io(self.in_flight_bytes());
        // Copies that fall back to normal priority after starvation say nothing about the peak copy
        // rate either.
        let competing = !self.low_priority && self.boost_windows == 0;
        let constraint = match self.limit {
            Some(_) => CopyRateConstraint::Rate,
            None if protecting || !competing => CopyRateConstraint::QueueOrCpu,
            None => CopyRateConstraint::None,
        };
        if core::mem::take(&mut self.overridden) || window.elapsed_ms < THROTTLE_WINDOW_MS {
            // The window was partly under an operator's setting, or is too short to measure a rate.
            self.peak.skip_window();
        } else {
            self.peak.raise_from_window(window, constraint);
        }
        self.doubt_low_peak(window);
        let bytes_per_s = self.rate(window);
        self.low_priority = self.decide_priority(window);
        self.limits(bytes_per_s)
    }

    /// Takes a finished window in which an operator's fixed limit applied, or no limit if
    /// `unlimited`. Such a window updates the baseline and, if unlimited, the peak copy rate, but
    /// not the disk queue or the rate.
    ///
    /// Returns the limits to use if the throttle becomes adaptive again: those for a copy that
    /// starts after a pause.
    pub fn record_overridden_window(
        &mut self,
        window: ThrottleWindowStats,
        unlimited: bool,
    ) -> CopyThrottleLimits {
        if unlimited {
            self.peak.update_from_unlimited_window(window);
            if self.peak.has_enough_samples() {
                self.peak_known = true;
                self.since_probe = 0;
            }
        } else {
            self.peak.skip_window();
        }
        self.overridden = true;
        let has_foreground = self.record_baseline(window);
        self.probing = None;
        self.starved_windows = 0;
        self.boost_windows = 0;
        self.low_priority = has_foreground;
        let bytes_per_s = self.between_copies(has_foreground);
        self.limits(bytes_per_s)
    }

    fn limits(&self, bytes_per_s: Option<u64>) -> CopyThrottleLimits {
        CopyThrottleLimits {
            bytes_per_s,
            in_flight_max_bytes: self.in_flight_bytes(),
            low_priority: self.low_priority,
        }
    }

    /// Returns whether the window had enough client calls. If so, and nothing was copied or
    /// removed, adds its p99 to the baseline.
    fn record_baseline(&mut self, window: ThrottleWindowStats) -> bool {
        let has_foreground = window.samples >= LATENCY_SAMPLES_MIN;
        if has_foreground && window.copied_bytes == 0 && !window.removing {
            push_bounded(&mut self.baseline_p99s_us, window.p99_us, BASELINE_WINDOWS);
        }
        has_foreground
    }

    fn in_flight_bytes(&self) -> u64 {
        match self.probing {
            // The peak copy rate can be measured only at the highest I/O depth.
            Some(_) => IDLE_COPY_IN_FLIGHT_BYTES,
            None => self.queue.bytes,
        }
    }

    /// Decides whether copy threads run at low priority in the next window.
    fn decide_priority(&mut self, window: ThrottleWindowStats) -> bool {
        if self.boost_windows > 0 {
            self.boost_windows -= 1;
            return self.boost_windows == 0 && window.samples >= LATENCY_SAMPLES_MIN;
        }
        // The peak copy rate can be measured only at normal thread priority.
        if window.samples < LATENCY_SAMPLES_MIN || self.probing.is_some() {
            self.starved_windows = 0;
            return false;
        }
        // A window without copied bytes may have had no copy, so it is no sign of starvation.
        if window.copied_bytes > 0 {
            let starved = window.copied_bytes_per_s() < self.floor() / 4;
            self.starved_windows = if starved { self.starved_windows + 1 } else { 0 };
        }
        if self.starved_windows == STARVED_WINDOWS {
            self.starved_windows = 0;
            self.boost_windows = BOOST_WINDOWS;
        }
        self.boost_windows == 0
    }

    /// Takes a finished window, and returns the rate limit for the next in bytes/s; `None` is
    /// unlimited.
    fn rate(&mut self, window: ThrottleWindowStats) -> Option<u64> {
        let has_foreground = self.record_baseline(window);
        self.queue
            .count_down_backoffs(has_foreground && window.copied_bytes > 0 && self.limit.is_some());

        if window.copied_bytes == 0 {
            // A copy that ended during a probe still gives the peak copy rate, if it was large
            // enough.
            let best_probe_rate = self
                .probing
                .take()
                .map_or(0, |(_, best_probe_rate)| best_probe_rate);
            let best_window_bytes = best_probe_rate / 1_000 * THROTTLE_WINDOW_MS;
            self.peak_known |= best_window_bytes >= PROBE_MIN_BYTES;
            return self.between_copies(has_foreground);
        }

        // A copy runs again, so the limit that was set aside for it applies.
        if let Some((limit, _)) = self.last_limit.take() {
            self.limit = Some(limit);
        }
        let copied_per_s = window.copied_bytes_per_s();

        if !has_foreground {
            // Without client load, an unfinished measurement of the peak copy rate is abandoned and
            // later starts over.
            self.probing = None;
            self.clear_recent();
            self.queue.note_no_client_load();
            self.increase();
            return self.limit;
        }

        if self.calibrating_windows > 0 {
            self.calibrating_windows -= 1;
            // Only the last window counts: the first still had bytes in flight from before.
            if self.calibrating_windows == 0 {
                push_bounded(&mut self.baseline_p99s_us, window.p99_us, BASELINE_WINDOWS);
                self.limit = None;
            }
            return self.limit;
        }

        let Some(baseline_p99) = self.baseline_p99_us() else {
            // The clients' latency without copies is unknown, so measure it with copies at their
            // slowest.
            self.calibrating_windows = CALIBRATION_WINDOWS;
            self.queue.set_sufficient_depth(self.queue.sufficient_bytes);
            self.clear_recent();
            self.limit = Some(FLOOR_BYTES_PER_S);
            return self.limit;
        };

        if self.queue.note_client_load() {
            return self.foreground_started();
        }
        if self.step_probe(copied_per_s) {
            return None;
        }

        push_bounded(&mut self.recent_p99s_us, window.p99_us, RECENT_WINDOWS);
        push_bounded(&mut self.recent_rates, copied_per_s, RECENT_WINDOWS);
        if let Some(best_rate) = self.best_rate() {
            let is_far_below_floor = best_rate / 3 < self.floor() / 4;
            if self.queue.evaluate_trial(best_rate, is_far_below_floor) {
                self.clear_recent();
                return self.limit;
            }
        }
        if self.shorten_queue() {
            return self.limit;
        }

        // Slow down at once when clients suffer, but speed up only after several calm windows.
        let recent_p99 = median(&self.recent_p99s_us).unwrap_or(window.p99_us);
        let is_above =
            |percent| recent_p99.saturating_mul(100) >= baseline_p99.saturating_mul(percent);
        self.calm_windows = if is_above(INCREASE_PERCENT) {
            0
        } else {
            self.calm_windows + 1
        };

        if is_above(DECREASE_PERCENT) {
            self.decrease(baseline_p99, recent_p99, copied_per_s);
        } else if !self.lengthen_queue() && self.calm_windows >= CALM_WINDOWS {
            self.calm_windows = 0;
            if !self.double_queue() {
                self.increase();
            }
        }

        // The guaranteed copy rate may have risen.
        let floor = self.floor();
        self.limit = self.limit.map(|limit| limit.max(floor));
        self.limit
    }

    /// Throttles copies harder, because the clients' p99 is `now` instead of `baseline`.
    fn decrease(&mut self, baseline: u64, now: u64, copied_per_s: u64) {
        if self.queue.revert_to_sufficient_depth() {
            // The effect of the shorter disk queue shows in the next windows. If a rate limit is
            // set, the longer disk queue served a rate that the shorter one cannot reach, so lower
            // that too.
            self.clear_recent();
            if self.limit.is_none() {
                return;
            }
        }
        let previous = self.limit.unwrap_or(copied_per_s);
        let floor = self.floor();
        if self.at_floor() {
            self.lengthen_queue();
        }
        let keep = baseline.saturating_mul(DECREASE_PERCENT) / now.max(1);
        let keep = keep.clamp(STEP_DOWN_PERCENT.0, STEP_DOWN_PERCENT.1);
        self.limit = Some((previous / 100 * keep).max(floor));
    }

    fn at_floor(&self) -> bool {
        self.limit.is_some_and(|limit| limit <= self.floor())
    }

    /// Lowers the I/O depth if copies reach their guaranteed rate with it, and returns whether it
    /// did. This ignores p99: client I/O always waits behind all in-flight bytes, and a few windows
    /// of p99 are noisy.
    fn shorten_queue(&mut self) -> bool {
        let reached =
            self.at_floor() && self.best_rate().is_some() && self.reaches(REACHED_PERCENT);
        let shorter = reached && self.queue.try_decrease_depth();
        if shorter {
            self.clear_recent();
        }
        shorter
    }

    /// Whether the best recent window reached `percent` of the limit. Copies may have begun or
    /// ended in the others.
    fn reaches(&self, percent: u64) -> bool {
        let reached = self.recent_rates.iter().copied().max().unwrap_or(u64::MAX);
        let limit = self.limit.unwrap_or_else(|| self.floor());
        reached >= limit / 100 * percent
    }

    /// The best rate of the recent windows, once there are enough of them.
    fn best_rate(&self) -> Option<u64> {
        let full = self.recent_rates.len() == RECENT_WINDOWS;
        self.recent_rates.iter().copied().max().filter(|_| full)
    }

    /// Lengthens the disk queue if it may be keeping copies below their limit, and returns whether
    /// it did.
    fn lengthen_queue(&mut self) -> bool {
        let Some(best_rate) = self.best_rate().filter(|_| !self.reaches(MISSED_PERCENT)) else {
            return false;
        };
        let below_floor = self.limit.is_none_or(|limit| limit <= self.floor());
        let longer = self.queue.try_increase_depth(best_rate, below_floor);
        if longer {
            self.clear_recent();
        }
        longer
    }

    /// Doubles the disk queue if it is the only limit on copies, and returns whether it did. Called
    /// while p99 is low.
    fn double_queue(&mut self) -> bool {
        let longer = self.limit.is_none()
            && self
                .best_rate()
                .is_some_and(|best_rate| self.queue.try_double_depth(best_rate));
        if longer {
            self.clear_recent();
        }
        longer
    }

    /// Drops to the guaranteed copy rate, if it is known, because client load has started during a
    /// copy.
    fn foreground_started(&mut self) -> Option<u64> {
        self.clear_recent();
        self.peak_known |= self.peak.has_enough_samples();
        if self.peak_known {
            let floor = self.floor();
            self.limit = Some(self.limit.map_or(floor, |limit| limit.min(floor)));
        }
        self.limit
    }

    /// Discards the recent windows, which were measured under other limits.
    fn clear_recent(&mut self) {
        self.recent_p99s_us.clear();
        self.recent_rates.clear();
    }

    /// Sets the disk queue and the rate limit for the next copy. With client load, the disk queue
    /// starts short, because a whole window passes before any correction. The last sufficient disk
    /// queue length is kept.
    fn between_copies(&mut self, has_foreground: bool) -> Option<u64> {
        if has_foreground {
            self.queue.set_sufficient_depth(self.queue.sufficient_bytes);
        } else {
            self.queue.note_no_client_load();
        }
        self.clear_recent();
        if self.calibrating_windows > 0 {
            self.calibrating_windows = 0;
            // Drop the minimum rate limit, which served only to measure the baseline latency.
            self.limit = None;
        }
        self.starting_limit(has_foreground)
    }

    /// The rate limit for the next copy: the last limit while that is fresh, then the guaranteed
    /// copy rate if there is client load, because a whole window passes before any correction.
    fn starting_limit(&mut self, has_foreground: bool) -> Option<u64> {
        self.last_limit = match (self.limit.take(), self.last_limit) {
            (Some(limit), _) => Some((limit, 0)),
            (None, Some((limit, since))) if since < FORGET_WINDOWS => Some((limit, since + 1)),
            (None, _) if has_foreground && self.peak.bytes_per_s() > 0 => {
                Some((self.floor(), FORGET_WINDOWS))
            }
            (None, _) => None,
        };
        self.last_limit.map(|(limit, _)| limit)
    }

    /// Measures the peak copy rate again when a large copy begins under a low estimate. That
    /// estimate may stem from small partitions or short tails, which wait for syncs and round
    /// trips. Source and target see the same beginning, and their probes are long enough to
    /// overlap.
    fn doubt_low_peak(&mut self, window: ThrottleWindowStats) {
        let is_long = window.longest_range_bytes >= crate::defaults::SMALL_PARTITION_BYTES;
        let begins = !core::mem::replace(&mut self.had_long_range, is_long) && is_long;
        let is_low = self.peak.bytes_per_s() / 1_000 * THROTTLE_WINDOW_MS < PROBE_MIN_BYTES;
        if begins && is_low && self.peak_known {
            self.probing = Some((PROBE_WINDOWS + 1, 0));
        }
    }

    /// Advances the probe of the peak rate, and returns whether copies run unlimited in the next
    /// window.
    fn step_probe(&mut self, copied_per_s: u64) -> bool {
        self.since_probe = match self.limit {
            Some(_) => self.since_probe + 1,
            None => 0,
        };
        let known = self.peak_known && self.since_probe < PROBE_EVERY_WINDOWS;
        let (left, max) = match self.probing {
            Some((left, max)) => (left - 1, max.max(copied_per_s)),
            None if known => return false,
            // The window just ended was throttled, or only partly filled.
            None => (PROBE_WINDOWS - 1, copied_per_s),
        };
        self.probing = (left > 0).then_some((left, max));
        if left == 0 {
            self.peak.replace_estimate(max);
            self.peak_known = true;
            self.since_probe = 0;
            self.queue.reset_trials();
        }
        left > 0
    }

    fn increase(&mut self) {
        let Some(limit) = self.limit else { return };
        let more = limit / 100 * STEP_UP_PERCENT;
        self.limit = (more < self.peak.bytes_per_s() / 100 * STEP_UP_PERCENT).then_some(more);
    }

    fn floor(&self) -> u64 {
        (self.peak.bytes_per_s() / 100 * FLOOR_PERCENT).max(FLOOR_BYTES_PER_S)
    }
}

fn push_bounded(values: &mut VecDeque<u64>, value: u64, max: usize) {
    if values.len() == max {
        values.pop_front();
    }
    values.push_back(value);
}

fn median(values: &VecDeque<u64>) -> Option<u64> {
    let mut sorted: alloc::vec::Vec<u64> = values.iter().copied().collect();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

#[cfg(test)]
mod tests;
