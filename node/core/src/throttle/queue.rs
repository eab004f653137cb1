//! Tunes the disk queue beside clients: the bytes that copies have in flight, behind which the
//! clients' small writes wait.
//!
//! The queue begins as one short request. That request grows up to the largest size, and then the
//! number of requests grows. Copies that miss their rate are not enough of a reason, since the peer
//! or the link may hold them back. What decides is how much of the time the queue is full:
//!
//! | the queue is full | the queue |
//! | --- | --- |
//! | most of the time | is what holds copies back, and grows |
//! | some of the time | grows on trial, and stays longer only if copies get faster |
//! | seldom | is not the cause |
//!
//! Otherwise the queue shrinks, ever more rarely if it has had to grow back.

use super::limits::{
    COPY_IN_FLIGHT_MIN_BYTES, COPY_IN_FLIGHT_STEP_BYTES, DISK_REQUEST_MAX_BYTES,
    ThrottleWindowStats,
};
use super::peak::ROUTINE_PROBE_WINDOWS;

/// Copies have reached a rate at this percentage of it.
pub(super) const REACHED_PERCENT: u64 = 96;
/// Below this percentage of the floor, copies break the promise. Only that is worth a trial.
const BROKEN_PERCENT: u64 = 90;
/// A queue that is full for this much of the time holds copies back. It is never full all the time,
/// because a thread must wake between two requests.
const SATURATED_PERCENT: u64 = 75;
/// A queue that is full for less of the time cannot be what holds copies back.
const IDLE_PERCENT: u64 = 30;
/// The rate that a trial must reach, in percent of the rate before. It is above the noise.
const GAIN_PERCENT: u64 = 106;
/// Bounds of one step up, in percent of the queue before. The upper one limits what a brief stall
/// of the disk can do.
const GROWTH_MIN_PERCENT: u64 = 133;
const GROWTH_MAX_PERCENT: u64 = 200;
/// The first pause after a change that had to be taken back.
const BACKOFF_MIN_WINDOWS: u32 = 12;

/// What the queue is tuned for.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueGoal {
    pub(super) wanted_bytes_per_s: u64,
    pub(super) floor_bytes_per_s: u64,
    /// The longest queue for rates above the floor.
    pub(super) useful_bytes: u64,
    /// The longest queue for reaching the floor.
    pub(super) max_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    bytes_per_s: u64,
    full_percent: u64,
}

/// A change of the queue, until the next two windows have shown its effect.
#[derive(Clone, Copy, Debug)]
enum Change {
    Shrunk,
    Trial { from_bytes: u64, bytes_per_s: u64 },
}

#[derive(Clone, Debug)]
pub(super) struct DiskQueue {
    bytes: u64,
    /// The queue that copies last had when they were to reach only the floor.
    floor_bytes: u64,
    /// The window before, unless the queue has changed since.
    previous: Option<Sample>,
    change: Option<Change>,
    shrink_backoff: Backoff,
    trial_backoff: Backoff,
    is_exhausted: bool,
}

impl Default for DiskQueue {
    fn default() -> Self {
        Self {
            bytes: COPY_IN_FLIGHT_MIN_BYTES,
            floor_bytes: COPY_IN_FLIGHT_MIN_BYTES,
            previous: None,
            change: None,
            shrink_backoff: Backoff::default(),
            trial_backoff: Backoff::default(),
            is_exhausted: false,
        }
    }
}

impl DiskQueue {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether copies miss the floor although the longest queue is full.
    pub(super) const fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Gives up the length that only served rates above the floor.
    pub(super) fn return_to_floor(&mut self) {
        self.change_to(self.bytes.min(self.floor_bytes), None);
    }

    /// Lengthens the queue to what the floor is expected to need.
    pub(super) fn begin_with(&mut self, bytes: u64) {
        self.floor_bytes = self.floor_bytes.max(round_down(bytes));
        self.shrink_backoff.left_windows = BACKOFF_MIN_WINDOWS;
        self.change_to(self.bytes.max(self.floor_bytes), None);
    }

    /// Takes a window in which copies had this queue.
    pub(super) fn tune(&mut self, window: &ThrottleWindowStats, goal: QueueGoal) {
        self.shrink_backoff.count_down();
        self.trial_backoff.count_down();

        let requests = self.bytes.div_ceil(DISK_REQUEST_MAX_BYTES);
        let sample = Sample {
            bytes_per_s: window.copied_bytes_per_s(),
            full_percent: window.per_s(window.disk.request_us) / requests / 10_000,
        };
        let Some(previous) = self.previous.replace(sample) else {
            return;
        };

        // The better of two windows counts, since the other may have met a stall or a move's end.
        let better = Sample {
            bytes_per_s: sample.bytes_per_s.max(previous.bytes_per_s),
            full_percent: sample.full_percent.min(previous.full_percent),
        };
        self.adjust(better, goal);

        let is_on_trial = matches!(self.change, Some(Change::Trial { .. }));
        if goal.wanted_bytes_per_s <= goal.floor_bytes_per_s && !is_on_trial {
            self.floor_bytes = self.bytes;
        }
    }

    fn adjust(&mut self, sample: Sample, goal: QueueGoal) {
        let is_below = |rate: u64, percent: u64| sample.bytes_per_s < rate / 100 * percent;
        let misses_rate = is_below(goal.wanted_bytes_per_s, REACHED_PERCENT);
        let breaks_promise = is_below(goal.floor_bytes_per_s, BROKEN_PERCENT);
        let is_too_short = misses_rate && sample.full_percent >= SATURATED_PERCENT;
        self.is_exhausted = is_too_short && breaks_promise && self.bytes >= goal.max_bytes;

        match self.change.take() {
            Some(Change::Trial {
                from_bytes,
                bytes_per_s,
            }) if is_below(bytes_per_s, GAIN_PERCENT) => {
                self.trial_backoff.start();
                return self.change_to(from_bytes, None);
            }
            Some(Change::Trial { .. }) => self.shrink_backoff.start(),
            Some(Change::Shrunk) if is_too_short => self.shrink_backoff.start(),
            Some(Change::Shrunk) if !misses_rate => self.shrink_backoff = Backoff::default(),
            Some(Change::Shrunk) | None => {}
        }

        let may_help = sample.full_percent >= IDLE_PERCENT && self.bytes < goal.useful_bytes;
        if is_too_short {
            let max_bytes = if breaks_promise {
                goal.max_bytes
            } else {
                goal.useful_bytes
            };
            self.grow(sample, goal.wanted_bytes_per_s, max_bytes);
        } else if breaks_promise && may_help && self.trial_backoff.is_over() {
            let trial = Change::Trial {
                from_bytes: self.bytes,
                bytes_per_s: sample.bytes_per_s,
            };
            let longer_bytes = round_up(self.bytes * GROWTH_MIN_PERCENT / 100);
            self.change_to(longer_bytes.min(goal.useful_bytes), Some(trial));
        } else if self.bytes > COPY_IN_FLIGHT_MIN_BYTES && self.shrink_backoff.is_over() {
            self.change_to(round_down(self.bytes / 4 * 3), Some(Change::Shrunk));
        }
    }

    fn grow(&mut self, sample: Sample, wanted_bytes_per_s: u64, max_bytes: u64) {
        let lacking_percent = wanted_bytes_per_s.saturating_mul(100) / sample.bytes_per_s.max(1);
        let percent = lacking_percent.clamp(GROWTH_MIN_PERCENT, GROWTH_MAX_PERCENT);
        let mut longer_bytes = round_up(self.bytes * percent / 100).min(max_bytes);

        // One request of the largest size comes before a second request.
        if self.bytes < DISK_REQUEST_MAX_BYTES {
            longer_bytes = longer_bytes.min(DISK_REQUEST_MAX_BYTES);
        }

        if longer_bytes > self.bytes {
            // Growth that undoes no shrinking may stem from a stall, so it is soon put to the test.
            if !self.shrink_backoff.has_just_started() {
                self.shrink_backoff.left_windows = BACKOFF_MIN_WINDOWS;
            }
            self.change_to(longer_bytes, None);
        }
    }

    const fn change_to(&mut self, bytes: u64, change: Option<Change>) {
        self.bytes = bytes;
        self.change = change;
        self.previous = None;
        self.is_exhausted = false;
    }
}

/// Beyond one request, the queue is a number of whole requests.
const fn step_bytes(bytes: u64) -> u64 {
    if bytes > DISK_REQUEST_MAX_BYTES {
        DISK_REQUEST_MAX_BYTES
    } else {
        COPY_IN_FLIGHT_STEP_BYTES
    }
}

const fn round_up(bytes: u64) -> u64 {
    bytes.next_multiple_of(step_bytes(bytes))
}

fn round_down(bytes: u64) -> u64 {
    (bytes - bytes % step_bytes(bytes)).max(COPY_IN_FLIGHT_MIN_BYTES)
}

/// A pause that doubles each time.
#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    left_windows: u32,
    last_windows: u32,
}

impl Backoff {
    fn start(&mut self) {
        let doubled = 2 * self.last_windows.max(BACKOFF_MIN_WINDOWS);
        self.last_windows = doubled.min(ROUTINE_PROBE_WINDOWS);
        self.left_windows = self.last_windows;
    }

    const fn count_down(&mut self) {
        self.left_windows = self.left_windows.saturating_sub(1);
    }

    const fn has_just_started(self) -> bool {
        !self.is_over() && self.left_windows == self.last_windows
    }

    const fn is_over(self) -> bool {
        self.left_windows == 0
    }
}
