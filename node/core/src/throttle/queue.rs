//! Tunes the depth of the disk queue: the in-flight bytes of partition copies, behind which
//! clients' small writes wait.
//!
//! Invariants: the disk queue grows only when copies need it, and stays longer only if that raised
//! their rate, so a machine that is slow for another reason does not get a deeper disk queue; an
//! I/O depth that was too low is retried with exponential backoff.

use super::{BUSY_COPY_IN_FLIGHT_MAX_BYTES, COPY_IN_FLIGHT_STEP_BYTES};
use super::{COPY_IN_FLIGHT_MIN_BYTES, IDLE_COPY_IN_FLIGHT_BYTES, PROBE_EVERY_WINDOWS};

/// Initial backoff before retrying an I/O depth that was too low. A disk may have been slow only
/// briefly, and until the retry client traffic waits behind the longer disk queue. The backoff
/// doubles with each repeated result, up to [`PROBE_EVERY_WINDOWS`].
pub(super) const DEPTH_DECREASE_BACKOFF_WINDOWS: u32 = 12;
/// Initial backoff before retrying a longer disk queue that gained nothing. Each trial delays
/// client traffic.
pub(super) const DEPTH_INCREASE_BACKOFF_WINDOWS: u32 = 24;
/// The rate, in percent of the rate before, that a disk queue longer by a third must reach to be
/// kept. It is above the noise.
const LONGER_GAIN_PERCENT: u64 = 104;
/// The rate that a doubled disk queue must reach. It is higher because client traffic waits twice
/// as long.
const DOUBLED_GAIN_PERCENT: u64 = 108;
/// Measurement windows without client load after which the node counts as idle. Load that starts
/// then is new, unlike that of a client that calls occasionally.
const IDLE_WINDOWS: u32 = 4;

/// A higher I/O depth on trial, which is kept only if it raises the copy rate.
#[derive(Clone, Copy, Debug)]
struct Trial {
    /// The I/O depth before the trial.
    from_bytes: u64,
    /// The copy rate that the trial must reach for its I/O depth to be kept.
    needed_bytes_per_s: u64,
    /// The previous I/O depth was too low for the guaranteed copy rate.
    below_floor: bool,
    /// Raising the I/O depth by a third has already failed to speed up copies.
    extended: bool,
}

#[derive(Clone, Debug)]
pub(super) struct CopyIoDepthTuner {
    /// The current in-flight limit.
    pub(super) bytes: u64,
    /// The lowest I/O depth that sufficed when copies were last throttled, at most
    /// [`BUSY_COPY_IN_FLIGHT_MAX_BYTES`]. Initially the minimum.
    pub(super) sufficient_bytes: u64,
    /// An I/O depth found too low for the guaranteed copy rate since the last probe of the peak
    /// copy rate; 0 if none.
    pub(super) too_short_bytes: u64,
    /// Measurement windows until an I/O depth that was too low is retried, and the next backoff.
    pub(super) shorter_backoff: Backoff,
    trial: Option<Trial>,
    /// Measurement windows until a longer disk queue is retried after gaining nothing, and the next
    /// backoff.
    longer_backoff: Backoff,
    /// An I/O depth at which copies miss the guaranteed copy rate although a longer disk queue
    /// gains nothing; 0 if none.
    plateau_bytes: u64,
    /// Consecutive windows without client load.
    idle_windows: u32,
}

impl Default for CopyIoDepthTuner {
    fn default() -> Self {
        Self {
            bytes: IDLE_COPY_IN_FLIGHT_BYTES,
            sufficient_bytes: COPY_IN_FLIGHT_MIN_BYTES,
            too_short_bytes: 0,
            shorter_backoff: Backoff::new(DEPTH_DECREASE_BACKOFF_WINDOWS),
            trial: None,
            longer_backoff: Backoff::new(DEPTH_INCREASE_BACKOFF_WINDOWS),
            plateau_bytes: 0,
            idle_windows: IDLE_WINDOWS,
        }
    }
}

impl CopyIoDepthTuner {
    pub(super) const fn clients_are_idle(&self) -> bool {
        self.idle_windows >= IDLE_WINDOWS
    }

    /// Notes a window without client load, and lifts the limit on in-flight copy bytes.
    pub(super) fn note_no_client_load(&mut self) {
        self.bytes = IDLE_COPY_IN_FLIGHT_BYTES;
        self.trial = None;
        self.idle_windows = self.idle_windows.saturating_add(1);
    }

    /// Notes client load, and returns whether the node was idle before. If so, the disk queue drops
    /// to the last sufficient I/O depth.
    pub(super) fn note_client_load(&mut self) -> bool {
        let new = self.clients_are_idle();
        if new {
            self.set_sufficient_depth(self.sufficient_bytes);
        }
        self.idle_windows = 0;
        new
    }

    /// Sets the I/O depth and records it as sufficient.
    pub(super) fn set_sufficient_depth(&mut self, bytes: u64) {
        self.bytes = bytes;
        self.sufficient_bytes = bytes;
        self.trial = None;
        self.idle_windows = 0;
    }

    /// Returns to the last sufficient I/O depth because p99 is too high. Returns whether the disk
    /// queue was longer.
    pub(super) fn revert_to_sufficient_depth(&mut self) -> bool {
        let longer = self.bytes > self.sufficient_bytes;
        if longer {
            self.set_sufficient_depth(self.sufficient_bytes);
            self.back_off_longer(0);
        }
        longer
    }

    /// Backs off from longer disk queues, because one gained nothing or hurt client traffic.
    fn back_off_longer(&mut self, plateau_bytes: u64) {
        self.longer_backoff.start();
        self.plateau_bytes = plateau_bytes;
    }

    /// Forgets the results of I/O depth trials, because the peak copy rate was measured again.
    pub(super) fn reset_trials(&mut self) {
        self.too_short_bytes = 0;
        self.shorter_backoff = Backoff::new(DEPTH_DECREASE_BACKOFF_WINDOWS);
        self.plateau_bytes = 0;
        self.longer_backoff = Backoff::new(DEPTH_INCREASE_BACKOFF_WINDOWS);
    }

    /// Counts the backoffs down by one window. `throttled`: copies ran under a rate limit beside
    /// client load.
    pub(super) fn count_down_backoffs(&mut self, throttled: bool) {
        self.longer_backoff.left_windows = self.longer_backoff.left_windows.saturating_sub(1);
        if throttled {
            self.shorter_backoff.left_windows = self.shorter_backoff.left_windows.saturating_sub(1);
        }
    }

    /// Evaluates a running trial by the rate `reached`, and returns whether the I/O depth changed.
    /// `far_below_floor`: that rate is below three quarters of the guaranteed copy rate.
    pub(super) fn evaluate_trial(&mut self, reached: u64, far_below_floor: bool) -> bool {
        let Some(trial) = self.trial.take() else {
            return false;
        };

        // The higher depth has paid off, and stays.
        if reached >= trial.needed_bytes_per_s {
            self.longer_backoff = Backoff::new(DEPTH_INCREASE_BACKOFF_WINDOWS);
            if trial.below_floor {
                self.too_short_bytes = trial.from_bytes;
                self.shorter_backoff.start();
            }
            return false;
        }

        if trial.below_floor
            && self.bytes < BUSY_COPY_IN_FLIGHT_MAX_BYTES
            && (far_below_floor || !trial.extended)
        {
            // Copies are guaranteed half of their peak rate, and a disk with a high cost per
            // request needs far larger requests. A disk that was only briefly slow does not, and
            // may have recovered by the second step.
            let longer_bytes = if trial.extended {
                self.bytes * 4
            } else {
                add_third(self.bytes)
            };
            self.set_sufficient_depth(longer_bytes.min(BUSY_COPY_IN_FLIGHT_MAX_BYTES));
            self.trial = Some(Trial {
                extended: true,
                ..trial
            });
            return true;
        }

        // The higher depth has gained too little, so return to the one before.
        self.bytes = trial.from_bytes;
        self.sufficient_bytes = self.sufficient_bytes.min(trial.from_bytes);
        let plateau_bytes = if trial.below_floor {
            trial.from_bytes
        } else {
            0
        };
        self.back_off_longer(plateau_bytes);
        true
    }

    /// Lowers the copies' I/O depth, unless the lower depth is known to be insufficient. Returns
    /// whether it did.
    pub(super) fn try_decrease_depth(&mut self) -> bool {
        if self.bytes <= self.too_short_bytes {
            // The I/O depth that was found too low suffices after all.
            self.too_short_bytes = 0;
        }
        let backing_off = self.shorter_backoff.left_windows > 0;
        let shorter = match self.too_short_bytes {
            0 => self.bytes / 2,
            too_short_bytes if backing_off => self.bytes.midpoint(too_short_bytes),
            _ => self.bytes / 4 * 3,
        };
        let shorter = shorter / COPY_IN_FLIGHT_STEP_BYTES * COPY_IN_FLIGHT_STEP_BYTES;
        let shorter = shorter.max(COPY_IN_FLIGHT_MIN_BYTES);
        let backing_off = backing_off && shorter <= self.too_short_bytes;
        let changes = !backing_off && shorter != self.bytes && self.trial.is_none();
        if changes {
            self.set_sufficient_depth(shorter);
        }
        changes
    }

    /// Starts a trial of a disk queue longer by a third, because throttled copies achieve only
    /// `reached`, which is below their limit. `below_floor`: that limit is the guaranteed copy
    /// rate. Returns whether a trial began.
    pub(super) fn try_increase_depth(&mut self, reached: u64, below_floor: bool) -> bool {
        let from_bytes = self.bytes;
        // An I/O depth that gained nothing above the guaranteed copy rate may still be needed to
        // reach that rate.
        let backing_off = self.longer_backoff.left_windows > 0
            && (!below_floor || from_bytes == self.plateau_bytes);
        if from_bytes >= BUSY_COPY_IN_FLIGHT_MAX_BYTES || backing_off || self.trial.is_some() {
            return false;
        }
        self.bytes = add_third(from_bytes).min(BUSY_COPY_IN_FLIGHT_MAX_BYTES);
        if below_floor {
            // A trial above the guaranteed copy rate leaves the sufficient I/O depth unchanged.
            self.sufficient_bytes = self.bytes;
        }
        self.trial = Some(Trial {
            from_bytes,
            needed_bytes_per_s: reached / 100 * LONGER_GAIN_PERCENT,
            below_floor,
            extended: false,
        });
        true
    }

    /// Starts a trial of a doubled disk queue, for copies that have no other limit while p99 is
    /// low. The disk queue stays within the limit for client load. Returns whether a trial began.
    pub(super) fn try_double_depth(&mut self, reached: u64) -> bool {
        if self.bytes >= BUSY_COPY_IN_FLIGHT_MAX_BYTES
            || self.longer_backoff.left_windows > 0
            || self.trial.is_some()
        {
            return false;
        }
        self.trial = Some(Trial {
            from_bytes: self.bytes,
            needed_bytes_per_s: reached / 100 * DOUBLED_GAIN_PERCENT,
            below_floor: false,
            extended: false,
        });
        self.bytes = (self.bytes * 2).min(BUSY_COPY_IN_FLIGHT_MAX_BYTES);
        true
    }
}

/// Raises an I/O depth by a third, rounded up to the limit's granularity.
fn add_third(bytes: u64) -> u64 {
    (bytes * 4)
        .div_ceil(3)
        .next_multiple_of(COPY_IN_FLIGHT_STEP_BYTES)
}

/// A pause between trials, in measurement windows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backoff {
    left_windows: u32,
    pub(super) next_windows: u32,
}

impl Backoff {
    const fn new(first_windows: u32) -> Self {
        Self {
            left_windows: 0,
            next_windows: first_windows,
        }
    }

    /// Starts the pending backoff and doubles the next one.
    fn start(&mut self) {
        self.left_windows = self.next_windows;
        self.next_windows = (self.next_windows * 2).min(PROBE_EVERY_WINDOWS);
    }
}
