//! Decides when a move stops catching up and freezes the partition.
//!
//! The *tail* is the part of the log that the target has not copied yet. The partition takes no
//! appends while the last tail is copied, so that tail should be short. The target shortens the
//! tail by copying in *passes* while the source still appends. With a copy bandwidth B and a write
//! rate W, a pass over T bytes leaves a new tail of T * W / B bytes.
//!
//! If W is below B, the tail shrinks until it can be copied within the freeze budget, and the move
//! has *converged*. Otherwise the catch-up has *stalled*: it would never end, and further passes
//! could only lengthen the freeze. The target then asks the source to *steer* new records to the
//! topic's other partitions, which lowers W. If steering does not help, the target freezes anyway.
//! That loses nothing, but the freeze lasts T / B.
//!
//! ```text
//!             stall                 second stall, or the source does not steer
//!  copying ----------> steering ------------------------------------------------> NotConverged
//!     |                   |
//!     +-------------------+------ the tail fits the freeze budget --------------> Converged
//! ```
//!
//! A move that shares its target tries [precedence](super::precedence) before it steers.
//!
//! Real writers are bursty, so a stall is judged by the trend over several passes. A move that gave
//! up after one bad pass would freeze just when a burst had made the tail long.

mod trend;

use super::Steer;
use crate::defaults::{
    KEYED_WRITE_STEERING_MAX_MS, LAG_AT_FREEZE_MAX_BYTES, MOVE_FREEZE_GOAL_MS,
    STALLED_COPY_PASSES_MAX, WRITE_STEERING_MAX_MS,
};

/// A smaller pass does not measure bandwidth, because round trips dominate its time.
const SAMPLE_MIN_BYTES: u64 = 1 << 20;
/// The longest tail that counts as converged while the bandwidth is unmeasured. This is about what
/// one round trip carries.
const LAG_BOUND_UNMEASURED_BYTES: u64 = 256 << 10;
/// A tail of one block counts as converged however low the measured bandwidth is.
const LAG_BOUND_MIN_BYTES: u64 = 4 << 10;

/// A first pass shorter than this many round trips shows no trend, because TCP's slow start takes
/// up to ten of them.
const SLOW_START_PASS_TRIPS: u64 = 100;

/// The intended duration of a short pass. Passes are short while the source steers, so that the
/// target notices soon when the steering has ended.
const SHORT_PASS_MS: u64 = 500;
/// A pass that did not shrink the tail is followed by a *probe*, which copies the tail divided by
/// this number, or a short pass if that is more. A full pass would multiply the tail, and with it
/// the freeze, by W / B just to confirm the trend.
const PROBE_SHARE: u64 = 8;
/// A tail that takes longer than this to copy is exempt from the throttle while the source steers.
/// The steering could otherwise run out and leave the rest to the freeze, which is not throttled
/// either.
const STEERED_THROTTLED_MS: u64 = WRITE_STEERING_MAX_MS * 3 / 4;

/// How often a catch-up goes on after a slow preparation. The first syncs the bulk of the copy. If
/// the next ones are slow too, the disk is, and no further one would be quicker.
const REPEATED_PREPARATIONS_MAX: u32 = 3;
/// A tail this short comes with the capture, and costs the freeze hardly anything.
pub(super) const HARMLESS_TAIL_BYTES: u64 = 512 << 10;
/// After so long a preparation, the last reported write rate says little.
const WRITE_RATE_STALE_US: u64 = 1_000_000;

const _: () = {
    assert!(STEERED_THROTTLED_MS + SHORT_PASS_MS < WRITE_STEERING_MAX_MS);
    assert!(LAG_BOUND_MIN_BYTES < LAG_BOUND_UNMEASURED_BYTES);
    assert!(LAG_BOUND_UNMEASURED_BYTES < SAMPLE_MIN_BYTES);
    assert!(SAMPLE_MIN_BYTES <= LAG_AT_FREEZE_MAX_BYTES);
};

/// What a move's catch-up does next, given the bytes that are still uncopied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpDecision {
    /// Copy the uncopied tail in another pass.
    Continue,
    /// Ask the source to divert new records to other partitions, and then decide again.
    Steer {
        /// Why copying alone did not catch up with the source.
        why: CatchUpStallReason,
    },
    /// So few bytes are uncopied that the move can freeze appends and copy the rest.
    Converged,
    /// The copy will not catch up with the writes: freeze appends anyway, and copy the rest.
    NotConverged {
        /// Why the move gave up catching up with the source.
        why: CatchUpStallReason,
    },
}

/// Why a catch-up gives up shrinking the uncopied tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CatchUpStallReason {
    /// Several passes in a row have not shrunk the uncopied tail: the partition is written about as
    /// fast as it is copied (W >= B).
    TailNotShrinking,
    /// Too many passes have failed to shrink the uncopied tail.
    Passes,
    /// The tail was short when the catch-up ended, and long by the freeze.
    LateTail,
}

/// The operator's settings for a catch-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CatchUpLimits {
    /// The intended length of a move's freeze, during which the partition takes no appends.
    pub freeze_budget_ms: u64,
    /// The most uncopied bytes at which a move counts as caught up.
    pub lag_bound_max_bytes: u64,
    /// The maximum number of passes that fail to shrink the uncopied tail, counted from its
    /// shortest so far.
    pub passes_max: u32,
}

impl Default for CatchUpLimits {
    fn default() -> Self {
        Self {
            freeze_budget_ms: MOVE_FREEZE_GOAL_MS,
            lag_bound_max_bytes: LAG_AT_FREEZE_MAX_BYTES,
            passes_max: STALLED_COPY_PASSES_MAX,
        }
    }
}

/// The state of a catch-up after a stall.
#[derive(Clone, Copy, Debug, Hash)]
struct Stalled {
    why: CatchUpStallReason,
    /// The diversion of writes to request from the source; `None` once the source has declined.
    steer: Option<Steer>,
    /// Whether the tail at the stall was too long to copy within [`STEERED_THROTTLED_MS`].
    unthrottled: bool,
}

/// Tracks the passes, tails and bandwidth of one catch-up.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct CatchUpTracker {
    limits: CatchUpLimits,
    passes: u32,
    /// The tail at the last decision, in bytes; `None` if the next tail is not comparable with it.
    previous_tail: Option<u64>,
    stalled: Option<Stalled>,
    /// Consecutive passes that did not shrink the tail.
    flat_passes: u32,
    /// Consecutive passes that clearly grew the tail.
    growing_passes: u32,
    /// The time of the latest pass.
    pass_ms: u64,
    /// Passes since the shortest tail that copied a whole tail slowly, and did not shrink it.
    hovering_passes: u32,
    /// The latest pass did not shrink the tail, so the next pass is a probe.
    probe_next: bool,
    /// The next pass does not count towards the trend, as other moves take a moment to give way.
    is_next_pass_ignored: bool,
    /// Bytes that the latest pass left for the next because of [`Self::pass_max_bytes`].
    deferred_bytes: u64,
    /// The bandwidth of the latest pass that was large enough to measure it.
    bytes_per_s: Option<u64>,
    /// The shortest call to the source so far.
    round_trip_us: Option<u64>,
    /// Bytes copied by all passes.
    copied_bytes: u64,
    /// Bytes written at the source during all copy passes.
    written_bytes: u64,
    /// The uncopied tail before the first pass, in bytes.
    first_tail: Option<u64>,
    /// The shortest tail so far, in bytes.
    shortest_tail: Option<u64>,
    /// Passes since the shortest tail that did not shrink the uncopied tail.
    unproductive_passes: u32,
    /// How many of the unproductive passes left a tail well above the shortest tail.
    burst_passes: u32,
    repeated_preparations: u32,
}

impl CatchUpTracker {
    /// Creates a catch-up without measurements.
    pub fn new(limits: CatchUpLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    /// Starts a new catch-up over the same link. Only the measured bandwidth and round trip are
    /// kept.
    pub fn restart(&mut self) {
        *self = Self {
            limits: self.limits,
            bytes_per_s: self.bytes_per_s,
            round_trip_us: self.round_trip_us,
            ..Self::default()
        };
    }

    /// Excludes the next tail from the trend. The tail grows while the target pauses, which would
    /// otherwise look like a writer that is faster than the copy.
    pub fn record_pause(&mut self) {
        self.previous_tail = None;
    }

    /// Decides whether to look at the tail again, after the copy has stood still for `elapsed_us`
    /// to prepare its handoff.
    pub fn decide_to_look_again(&mut self, elapsed_us: u64, write_bytes_per_s: u64) -> bool {
        let written_bytes = write_bytes_per_s.saturating_mul(elapsed_us) / 1_000_000;

        let harmless_bytes = self.max_lag_for_freeze().max(HARMLESS_TAIL_BYTES);
        let has_grown = written_bytes > harmless_bytes || self.exceeds_lag_bound_max(written_bytes);
        let may_have_grown = elapsed_us >= WRITE_RATE_STALE_US && self.repeated_preparations == 0;
        if !(has_grown || may_have_grown) || self.repeated_preparations == REPEATED_PREPARATIONS_MAX
        {
            return false;
        }

        // The trend begins anew. Beside the short tail before, each further pass would count as
        // one without progress.
        self.repeated_preparations += 1;
        self.shortest_tail = None;
        self.record_pause();
        true
    }

    /// Whether a tail is longer than the operator allows a converged move, however fast the copy.
    pub fn exceeds_lag_bound_max(&self, tail: u64) -> bool {
        tail > self.limits.lag_bound_max_bytes
    }

    /// Drops the measurements, so that model checks can merge states that differ only in timing.
    pub(super) fn without_timing_state(&self) -> Self {
        Self {
            passes: self.passes.min(1),
            stalled: self.stalled,
            ..Self::new(self.limits)
        }
    }

    /// The number of copy passes made so far.
    pub fn copy_pass_count(&self) -> u32 {
        self.passes
    }

    /// The copy bandwidth, from the latest pass that was large enough to measure it.
    pub fn bytes_per_s(&self) -> Option<u64> {
        self.bytes_per_s
    }

    /// Records the duration of a call to the source. The shortest call is the best estimate of the
    /// round trip, because queueing only ever adds time.
    pub fn record_round_trip(&mut self, us: u64) {
        let shortest_us = self.round_trip_us.unwrap_or(us);
        self.round_trip_us = Some(shortest_us.min(us));
    }

    /// Records that a pass has copied `bytes` in `elapsed_us`.
    pub fn record_copy_pass(&mut self, bytes: u64, elapsed_us: u64) {
        // A short first pass runs below the link's bandwidth because of TCP's slow start. It could
        // make a slow writer look faster than the copy, so the trend begins after that pass.
        let round_trip_us = self.round_trip_us.unwrap_or(0);
        if self.passes == 0 && elapsed_us / SLOW_START_PASS_TRIPS < round_trip_us {
            self.previous_tail = None;
            self.first_tail = None;
            self.shortest_tail = None;
        }

        self.passes = self.passes.saturating_add(1);
        self.pass_ms = elapsed_us / 1_000;
        if bytes >= SAMPLE_MIN_BYTES {
            let rate = u128::from(bytes) * 1_000_000 / u128::from(elapsed_us.max(1));
            self.bytes_per_s = Some(u64::try_from(rate).unwrap_or(u64::MAX));
        }
    }

    /// The largest tail that may be left to the freeze, in bytes.
    pub fn max_lag_for_freeze(&self) -> u64 {
        // A freeze takes three round trips even without a tail. On a link with high latency,
        // another half of a round trip adds little, and the configured budget may be out of reach.
        let half_round_trip_ms = self.round_trip_us.unwrap_or(0) / 2_000;
        let budget_ms = self.limits.freeze_budget_ms.max(half_round_trip_ms);

        let bound = match self.bytes_per_s {
            Some(rate) => rate.saturating_mul(budget_ms) / 1_000,
            None => LAG_BOUND_UNMEASURED_BYTES,
        };
        bound
            .max(LAG_BOUND_MIN_BYTES)
            .min(self.limits.lag_bound_max_bytes)
    }

    /// Decides what to do about the remaining `tail` bytes. Call this exactly once before each
    /// pass, because each call counts towards the trend. The first tail is the whole size to copy.
    pub fn decide_copy_or_freeze(&mut self, tail: u64) -> CatchUpDecision {
        // `record_tail` needs the deferred bytes of the previous pass, so it has to come first.
        self.record_tail(tail);
        self.plan_pass(tail);

        // Before the first pass, nothing shows that the copy works or how fast it is. Even a small
        // partition is therefore copied once without a freeze.
        if tail == 0 || (self.passes > 0 && tail <= self.max_lag_for_freeze()) {
            return CatchUpDecision::Converged;
        }
        if self.is_hovering(tail) {
            return CatchUpDecision::Converged;
        }

        match (self.stalled, self.stall_reason(tail)) {
            (None, None) => CatchUpDecision::Continue,
            // This is the first stall. Steering changes the write rate, so the trend starts again.
            // Records with a key stay for now, because steering them interrupts their order.
            (None, Some(why)) => {
                let passes = self.passes;
                self.restart();
                self.passes = passes;
                self.stalled = Some(Stalled {
                    why,
                    steer: Some(Steer::Unkeyed),
                    unthrottled: tail > self.bytes_in(STEERED_THROTTLED_MS),
                });
                CatchUpDecision::Steer { why }
            }
            // The source has declined to steer, or the copy has stalled in spite of the steering.
            (
                Some(Stalled {
                    why, steer: None, ..
                }),
                _,
            )
            | (Some(_), Some(why)) => CatchUpDecision::NotConverged { why },
            (Some(stalled), None) => {
                // Records with a key may be steered only briefly. That begins once the tail can be
                // copied in half of the allowed time, which leaves the other half for the handoff.
                if tail <= self.bytes_in(KEYED_WRITE_STEERING_MAX_MS / 2) {
                    self.stalled = Some(Stalled {
                        steer: Some(Steer::All),
                        ..stalled
                    });
                }
                CatchUpDecision::Continue
            }
        }
    }

    /// Whether the catch-up has stalled, and asks for steering or has done so.
    pub const fn has_stalled(&self) -> bool {
        self.stalled.is_some()
    }

    /// Whether the partition was written at more than half of the speed of its copy so far.
    pub const fn is_slow_to_converge(&self) -> bool {
        self.written_bytes > self.copied_bytes / 2
    }

    /// Starts the trend again at `tail`, and takes back a stall, because the copy is about to get
    /// more of its target. That may not help, so the next passes are only probes.
    pub fn restart_trend(&mut self, tail: u64) {
        let passes = self.passes;
        self.restart();
        self.passes = passes;

        self.record_tail(tail);
        self.probe_next = true;
        self.is_next_pass_ignored = true;
        self.plan_pass(tail);
    }

    /// Notes what the next pass leaves of `tail`.
    fn plan_pass(&mut self, tail: u64) {
        self.deferred_bytes = match self.pass_max_bytes() {
            Some(max_bytes) => tail.saturating_sub(max_bytes),
            None => 0,
        };
    }

    /// Which new records the target should ask the source to steer to other partitions, if any.
    pub fn write_steering_to_request(&self) -> Option<Steer> {
        self.stalled?.steer
    }

    /// Notes that the source declined to divert new records to other partitions.
    pub fn record_steering_declined(&mut self) {
        if let Some(stalled) = &mut self.stalled {
            stalled.steer = None;
        }
    }

    /// The size limit of the next pass, if that pass is a probe or the source is steering.
    pub fn pass_max_bytes(&self) -> Option<u64> {
        let min_bytes = if self.stalled.is_some() {
            0
        } else if self.probe_next {
            self.previous_tail? / PROBE_SHARE
        } else {
            return None;
        };

        // The limit is at least one sample, so that the pass still measures the bandwidth.
        let bytes = self.bytes_in(SHORT_PASS_MS).max(min_bytes);
        let samples = (bytes / SAMPLE_MIN_BYTES).max(1);
        Some(samples * SAMPLE_MIN_BYTES)
    }

    /// Whether passes are exempt from the rate limit.
    pub fn is_exempt_from_throttle(&self) -> bool {
        self.stalled.is_some_and(|stalled| stalled.unthrottled)
    }

    /// The bytes that can be copied in `ms` at the measured bandwidth; 0 until that is measured.
    fn bytes_in(&self, ms: u64) -> u64 {
        self.bytes_per_s.unwrap_or(0).saturating_mul(ms) / 1_000
    }
}

#[cfg(test)]
mod tests;
