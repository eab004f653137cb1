//! The adaptive throttle: limits the copying of moving partitions so that clients keep their
//! latency, while copies keep at least half of their speed.
//!
//! Without clients, copies are unlimited. Beside clients they have three limits:
//! - The rate is a share of the *peak*, the rate of unthrottled copies. The share falls to a
//!   *floor* as the clients' p99 rises above its baseline, and rises while the p99 stays low.
//! - The disk serves requests in order, so a client's sync waits behind the bytes that copies have
//!   in flight. `queue.rs` finds the shortest queue that carries the rate.
//! - Copy threads run at a lower priority, unless a saturated processor starves them.
//!
//! Both ends of a move have a throttle. If one measured its peak while the other held back, it
//! would allow half of a half, and the other would then halve that again. So the peak is measured
//! only in a *probe*, for which all nodes that copy with each other lift their limits at once
//! (`probe.rs`), and it counts only for moves like those of that moment (`peak.rs`).

use crate::ids::NodeId;
use alloc::vec::Vec;
use latency::{ClientLatency, LatencyVerdict};
use peak::PeakCopyRate;
use probe::{Probe, ProbeBudget};
use queue::{DiskQueue, QueueGoal};
use starvation::Starvation;
use width::DiskWidth;

mod latency;
mod limits;
mod meter;
mod pattern;
mod peak;
mod probe;
mod queue;
mod recent;
mod starvation;
mod wait_budget;
mod width;

pub use limits::{
    COPY_IN_FLIGHT_MAX_BYTES, COPY_IN_FLIGHT_MIN_BYTES, COPY_IN_FLIGHT_STEP_BYTES,
    CopyThrottleLimits, DISK_REQUEST_MAX_BYTES, IDLE_COPY_IN_FLIGHT_BYTES, LATENCY_SAMPLES_MIN,
    THROTTLE_WINDOW_MS, ThrottleSetting, ThrottleWindowStats, disk_request_bytes,
};
pub use meter::{DiskMeter, DiskWork};
pub use pattern::MovePattern;
pub use probe::ProbeAnswer;
pub use wait_budget::CopyWaitBudget;

/// The share of the peak that copies always keep, slightly above the promised half. Each extra
/// percent is costly, since clients wait 1.5 times as long on a disk that is 3/4 busy as on one
/// that is 2/3 busy.
const FLOOR_PERCENT: u64 = 55;
/// The share after an increase, in percent of the share before.
const STEP_UP_PERCENT: u64 = 125;
/// The disk queue grows for no more than this share. The rest would take a far longer queue.
const QUEUE_SHARE_MAX_PERCENT: u64 = 90;
/// The lowest rate limit.
const RATE_MIN_BYTES_PER_S: u64 = 1 << 20;
/// Windows for which copies run at the lowest rate to measure a baseline, if the first clients
/// come during a copy.
const CALIBRATION_WINDOWS: u32 = 2;
/// Windows without clients after which those that come are new, unlike one that calls now and then.
const IDLE_WINDOWS: u32 = 4;
/// Windows without copies after which the last share and the disk's width are too old to reuse.
const FORGET_WINDOWS: u32 = 120;
/// Probes are brief for so many windows with copies. That ends well before the first result is
/// checked, also at a peer that has begun a little later.
const BRIEF_PROBE_WINDOWS: u32 = peak::REPEAT_PROBE_WINDOWS * 2 / 3;

const _: () = assert!(
    FLOOR_PERCENT * queue::REACHED_PERCENT >= 50 * 100,
    "half is promised"
);

/// The throttle's state machine. Each node has one.
#[derive(Clone, Debug)]
pub struct AdaptiveCopyThrottle {
    setting: ThrottleSetting,
    moves: MovePattern,
    latency: ClientLatency,
    peak: PeakCopyRate,
    queue: DiskQueue,
    width: DiskWidth,
    starvation: Starvation,
    probe: Option<Probe>,
    probe_budget: ProbeBudget,
    /// The share of the peak that copies may take. At 100 they have no rate limit.
    share_percent: u64,
    /// The longest range that the last window with copies had.
    range_bytes: u64,
    calibration_windows_left: u32,
    windows_without_clients: u32,
    windows_without_copies: u32,
    /// The windows with copies since the last long rest.
    busy_windows: u32,
}

impl Default for AdaptiveCopyThrottle {
    fn default() -> Self {
        Self {
            setting: ThrottleSetting::Adaptive,
            moves: MovePattern::default(),
            latency: ClientLatency::default(),
            peak: PeakCopyRate::default(),
            queue: DiskQueue::default(),
            width: DiskWidth::default(),
            starvation: Starvation::default(),
            probe: None,
            probe_budget: ProbeBudget::default(),
            share_percent: 100,
            range_bytes: 0,
            calibration_windows_left: 0,
            windows_without_clients: IDLE_WINDOWS,
            windows_without_copies: 0,
            busy_windows: 0,
        }
    }
}

impl AdaptiveCopyThrottle {
    /// The clients' p99 without copies, once measured.
    pub fn baseline_p99_us(&self) -> Option<u64> {
        self.latency.baseline_p99_us()
    }

    /// Whether the last window had enough calls of clients to protect.
    pub const fn has_clients(&self) -> bool {
        self.windows_without_clients == 0
    }

    /// Whether to end the current window early, given its client calls and copied bytes so far.
    /// Clients that come during an unlimited copy should not suffer it for a whole window.
    pub const fn should_end_window_early(&self, samples: u64, copied_bytes: u64) -> bool {
        self.windows_without_clients >= IDLE_WINDOWS
            && self.probe.is_none()
            && samples >= LATENCY_SAMPLES_MIN
            && copied_bytes > 0
    }

    /// Whether a window with this length and these bytes so far is over, because of a brief probe.
    pub const fn should_end_probe_window(&self, elapsed_ms: u64, copied_bytes: u64) -> bool {
        matches!(&self.probe, Some(probe) if probe.is_brief)
            && elapsed_ms >= probe::SHORT_WINDOW_MS
            && copied_bytes >= probe::SHORT_WINDOW_BYTES
    }

    /// Takes the operator's setting, which applies at once.
    pub fn set(&mut self, setting: ThrottleSetting) {
        self.setting = setting;
        if !self.may_probe() {
            self.probe = None;
        }
    }

    /// The limits that apply now.
    pub fn limits(&self) -> CopyThrottleLimits {
        let unthrottled = |bytes_per_s| CopyThrottleLimits {
            bytes_per_s,
            in_flight_max_bytes: self.width.in_flight_bytes(bytes_per_s),
            ..CopyThrottleLimits::UNTHROTTLED
        };

        match self.setting {
            ThrottleSetting::Fixed { bytes_per_s } => unthrottled(Some(bytes_per_s)),
            ThrottleSetting::Unlimited => unthrottled(None),
            ThrottleSetting::Adaptive if self.probe.is_some() => unthrottled(None),
            ThrottleSetting::Adaptive if !self.has_clients() => unthrottled(self.rate_limit()),
            ThrottleSetting::Adaptive => CopyThrottleLimits {
                bytes_per_s: self.rate_limit(),
                in_flight_max_bytes: self.queue.bytes(),
                yields_to_clients: true,
                low_priority: !self.starvation.is_boosted(),
            },
        }
    }

    /// Takes a finished window, and the moves that run at its end.
    pub fn end_window(&mut self, window: &ThrottleWindowStats, moves: MovePattern) {
        let has_yielded = self.limits().yields_to_clients;
        self.moves = moves;
        if self.probe.is_none() {
            self.probe_budget.earn();
        }
        self.note_clients(window);

        if window.copied_bytes == 0 {
            return self.rest(window);
        }

        self.windows_without_copies = 0;
        self.busy_windows = self.busy_windows.saturating_add(1);
        self.range_bytes = window.longest_range_bytes;
        let has_widened = self.width.observe(window);
        self.peak.observe(window);

        // An array would take several seconds to earn its requests one by one. The short requests
        // of small partitions overlap on any disk, and do not make it an array.
        if has_widened && self.range_bytes >= COPY_IN_FLIGHT_MAX_BYTES {
            self.queue.begin_with(self.width.served_bytes());
        }

        if self.probe.is_some() {
            return self.step_probe(window, has_widened);
        }

        if !self.is_protecting() {
            self.calibration_windows_left = 0;
        } else if self.step_calibration(window) {
            return;
        } else if has_yielded {
            self.steer(window);
        }

        // Bytes that only follow a log's end, or end a freeze, pass no limit and show no peak.
        if window.disk.bytes > 0 && self.is_probe_due() {
            self.begin_probe();
        }
    }

    /// Answers a peer that has begun a probe: whether this node has lifted its limits too.
    pub fn join_probe(&mut self, moves: MovePattern) -> bool {
        if let Some(probe) = &mut self.probe {
            return probe.admit_peer();
        }

        let is_affordable = !self.is_protecting() || self.probe_budget.has_one();
        if self.may_probe() && is_affordable {
            self.moves = moves;
            self.begin_probe();
        }
        self.probe.is_some()
    }

    /// The peers to invite, if a probe has begun since the last call. A new window must then begin.
    pub fn take_invitations(&mut self) -> Option<Vec<NodeId>> {
        self.probe.as_mut()?.take_invitations()
    }

    /// Takes a peer's answer to an invitation.
    pub fn record_answer(&mut self, peer: NodeId, answer: ProbeAnswer) {
        if let (Some(probe), ProbeAnswer::Joined) = (&mut self.probe, answer) {
            probe.add_participant(peer);
        }
    }

    fn is_protecting(&self) -> bool {
        self.setting == ThrottleSetting::Adaptive && self.has_clients()
    }

    const fn may_probe(&self) -> bool {
        !matches!(self.setting, ThrottleSetting::Fixed { .. })
    }

    /// The peak for the moves that run now. Without one, any limit could break the promise.
    fn expected_peak(&self) -> Option<u64> {
        let load = self.moves.load(self.range_bytes);
        self.peak.expected_bytes_per_s(&load)
    }

    fn rate_limit(&self) -> Option<u64> {
        if self.calibration_windows_left > 0 {
            return Some(RATE_MIN_BYTES_PER_S);
        }

        let peak = self.expected_peak().filter(|_| self.share_percent < 100)?;
        Some((peak / 100 * self.share_percent).max(RATE_MIN_BYTES_PER_S))
    }

    /// New clients get the floor at once, because a whole window passes before any correction.
    fn note_clients(&mut self, window: &ThrottleWindowStats) {
        if window.samples < LATENCY_SAMPLES_MIN {
            // A probe can slow clients down so much that they seem to have left.
            if self.probe.is_some() {
                return;
            }

            self.windows_without_clients = self.windows_without_clients.saturating_add(1);
            self.scale_share(STEP_UP_PERCENT);
            self.latency.forget_recent();
        } else if core::mem::take(&mut self.windows_without_clients) >= IDLE_WINDOWS {
            self.slow_down(0);
        }
    }

    /// Takes a window without copies.
    fn rest(&mut self, window: &ThrottleWindowStats) {
        self.end_probe();
        self.calibration_windows_left = 0;
        self.latency.forget_recent();

        if window.samples >= LATENCY_SAMPLES_MIN && !window.removing {
            self.latency.add_to_baseline(window.p99_us);
        }

        self.windows_without_copies = self.windows_without_copies.saturating_add(1);
        if self.windows_without_copies == FORGET_WINDOWS {
            self.width = DiskWidth::default();
            self.busy_windows = 0;
            self.slow_down(0);
        }
    }

    /// Measures a missing baseline with copies at their slowest. Returns whether that goes on.
    fn step_calibration(&mut self, window: &ThrottleWindowStats) -> bool {
        if self.baseline_p99_us().is_some() {
            return false;
        }

        // Only the last window counts: the first still had bytes in flight from before.
        if self.calibration_windows_left == 1 {
            self.latency.add_to_baseline(window.p99_us);
        }
        let windows_left = self.calibration_windows_left.checked_sub(1);
        self.calibration_windows_left = windows_left.unwrap_or(CALIBRATION_WINDOWS);
        self.calibration_windows_left > 0
    }

    /// Adjusts the three limits after a window in which they have applied.
    fn steer(&mut self, window: &ThrottleWindowStats) {
        let floor_bytes_per_s = self.peak.measured_bytes_per_s() / 100 * FLOOR_PERCENT;
        self.starvation.observe(window, floor_bytes_per_s);

        let peak = self.expected_peak().unwrap_or(u64::MAX);
        let goal = QueueGoal {
            wanted_bytes_per_s: peak / 100 * self.share_percent.min(QUEUE_SHARE_MAX_PERCENT),
            floor_bytes_per_s,
            useful_bytes: self.width.useful_bytes(),
            max_bytes: self.width.in_flight_bytes(None),
        };
        self.queue.tune(window, goal);

        match self.latency.judge(window.p99_us) {
            LatencyVerdict::High { keep_percent } if self.share_percent > FLOOR_PERCENT => {
                self.slow_down(keep_percent);
            }
            LatencyVerdict::Calm => self.scale_share(STEP_UP_PERCENT),
            LatencyVerdict::High { .. } | LatencyVerdict::Undecided => {}
        }
    }

    fn scale_share(&mut self, percent: u64) {
        self.share_percent = (self.share_percent * percent / 100).clamp(FLOOR_PERCENT, 100);
    }

    fn slow_down(&mut self, keep_percent: u64) {
        self.scale_share(keep_percent);
        self.queue.return_to_floor();
    }

    fn is_probe_due(&self) -> bool {
        if !self.may_probe() || self.moves.is_empty() {
            return false;
        }

        // Without clients, a node only keeps a peak ready for those that may come.
        let need = if self.is_protecting() {
            let load = self.moves.load(self.range_bytes);
            self.peak.probe_need(&load, self.queue.is_exhausted())
        } else {
            self.peak.routine_probe_need()
        };
        need.is_some_and(|need| self.probe_budget.allows(need))
    }

    fn begin_probe(&mut self) {
        if self.is_protecting() {
            self.probe_budget.spend();
        }
        self.calibration_windows_left = 0;
        let is_brief = self.busy_windows < BRIEF_PROBE_WINDOWS;
        self.probe = Some(Probe::new(self.moves.clone(), is_brief));
    }

    fn step_probe(&mut self, window: &ThrottleWindowStats, has_widened: bool) {
        let clients = self.is_protecting().then_some(&self.latency);
        if let Some(probe) = &mut self.probe
            && !probe.step(window, &self.moves, has_widened, clients)
        {
            self.end_probe();
        }
    }

    fn end_probe(&mut self) {
        let Some(probe) = self.probe.take() else {
            return;
        };
        self.latency.forget_recent();

        // Clients that have not noticed unlimited copies need no rate limit.
        let outcome = probe.outcome();
        if outcome.measurement.is_some() && self.latency.is_calm(outcome.worst_p99_us) {
            self.share_percent = 100;
        } else if self.share_percent == FLOOR_PERCENT {
            self.queue.return_to_floor();
        }
        self.peak.record(outcome);
    }
}

#[cfg(test)]
mod tests;
