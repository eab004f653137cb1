//! Decides when a move ends its catch-up (copying while the source serves) and freezes the
//! partition. The *tail* is the bytes not yet copied.
//!
//! B is the copy bandwidth and W the partition's write rate.
//!
//! Invariants: every catch-up ends, and no single pass makes it give up. If the tail does not
//! shrink, the source is asked once to steer records away; if that does not help, the catch-up
//! stops, because more passes would only grow the tail.

use super::Steer;
use crate::defaults::{
    CATCH_UP_BURST_MAX_BYTES, CATCH_UP_PROGRESS_PERCENT, CONVERGING_WRITE_RATE_PERCENT,
    KEYED_WRITE_STEERING_MAX_MS, LAG_AT_FREEZE_MAX_BYTES, MOVE_FREEZE_GOAL_MS,
    STALLED_COPY_PASSES_MAX, WRITE_STEERING_MAX_MS,
};

/// A smaller pass does not measure bandwidth, because round trips dominate its time.
const SAMPLE_MIN_BYTES: u64 = 1 << 20;
/// The uncopied bytes at which a move may freeze while its bandwidth is unmeasured: about what one
/// round trip carries.
const LAG_BOUND_UNMEASURED_BYTES: u64 = 256 << 10;
/// The floor of the computed limit on uncopied bytes at which a move may freeze: one block.
const LAG_BOUND_MIN_BYTES: u64 = 4 << 10;

/// A first pass shorter than this many round trips shows no trend, because TCP's slow start takes
/// up to ten of them.
const SLOW_START_PASS_TRIPS: u64 = 100;

/// A catch-up has stalled after this many consecutive copy passes that do not reduce the uncopied
/// bytes.
const FLAT_PASSES: u32 = 3;
/// A catch-up has stalled after this many consecutive passes that grow the uncopied bytes by a
/// tenth. The limit is low, because the growth compounds.
const GROWING_PASSES: u32 = 2;
/// If the uncopied tail shrinks by this factor, writes are proven slower than the copy; later
/// growth by this factor is a burst.
const CLEAR_FACTOR: u64 = 2;
/// Copy passes needed before writes count as proven slower than the copy, because one lull of a
/// faster writer also shrinks the uncopied tail.
const CLEAR_PASSES: u32 = 10;
/// The intended duration of a short copy pass. Passes are short while the source diverts writes, so
/// that the end of the diversion is noticed soon.
const SHORT_PASS_MS: u64 = 500;
/// After a pass that did not shrink the tail, the next is a probe: a short pass of at least the
/// tail divided by this. A whole pass would multiply the freeze by the ratio of write rate to
/// bandwidth just to confirm the trend.
const PROBE_SHARE: u64 = 8;
/// While writes are diverted, an uncopied tail that takes longer than this to copy is exempt from
/// the rate limit, as it would be in the freeze.
const STEERED_THROTTLED_MS: u64 = WRITE_STEERING_MAX_MS * 3 / 4;

const _: () = {
    assert!(1 < GROWING_PASSES && GROWING_PASSES <= FLAT_PASSES);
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
    unthrottled: bool,
}

/// Tracks the passes, tails and bandwidth of one catch-up.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct CatchUpTracker {
    limits: CatchUpLimits,
    passes: u32,
    previous: Option<u64>,
    stalled: Option<Stalled>,
    /// Consecutive passes that did not shrink the uncopied tail, and (below) that grew it.
    flat_passes: u32,
    growing_passes: u32,
    /// The latest copy pass did not shrink the uncopied tail, so the next is a short trial pass.
    probe_next: bool,
    /// Bytes that the latest pass left for the next because of [`Self::pass_max_bytes`].
    deferred: u64,
    measured: Option<u64>,
    /// The shortest call to the source so far.
    round_trip_us: Option<u64>,
    /// Bytes copied by all passes.
    copied: u64,
    /// Bytes written at the source during all copy passes.
    written: u64,
    /// The uncopied tail before the first pass, in bytes.
    first: Option<u64>,
    /// The shortest tail so far, in bytes.
    shortest: Option<u64>,
    /// Passes since the shortest tail that did not shrink the uncopied tail.
    unproductive_passes: u32,
    /// The copy passes since the shortest uncopied tail that left the tail well above that minimum.
    burst_passes: u32,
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
            measured: self.measured,
            round_trip_us: self.round_trip_us,
            ..Self::default()
        };
    }

    /// Notes a pause between passes, so that the next tail does not count toward the trend.
    pub fn record_pause(&mut self) {
        self.previous = None;
    }

    /// Drops the measurements, keeping only the stall and whether any pass was made.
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
        self.measured
    }

    /// A call to the source took `us`.
    pub fn record_round_trip(&mut self, us: u64) {
        self.round_trip_us = Some(self.round_trip_us.map_or(us, |known| known.min(us)));
    }

    /// A pass copied `bytes` in `elapsed_us`.
    pub fn record_copy_pass(&mut self, bytes: u64, elapsed_us: u64) {
        let round_trip_us = self.round_trip_us.unwrap_or(0);
        if self.passes == 0 && elapsed_us / SLOW_START_PASS_TRIPS < round_trip_us {
            self.previous = None;
            self.first = None;
            self.shortest = None;
        }
        self.passes = self.passes.saturating_add(1);
        if bytes >= SAMPLE_MIN_BYTES {
            let rate = u128::from(bytes) * 1_000_000 / u128::from(elapsed_us.max(1));
            self.measured = Some(u64::try_from(rate).unwrap_or(u64::MAX));
        }
    }

    /// The largest tail that may be left to the freeze, in bytes.
    pub fn max_lag_for_freeze(&self) -> u64 {
        let most = self.limits.lag_bound_max_bytes;
        // A freeze takes three round trips whatever its tail, so a wide link allows for half of
        // one.
        let budget_ms = self
            .limits
            .freeze_budget_ms
            .max(self.round_trip_us.unwrap_or(0) / 2_000);
        let bound = self.measured.map_or(LAG_BOUND_UNMEASURED_BYTES, |rate| {
            rate.saturating_mul(budget_ms) / 1_000
        });
        bound.max(LAG_BOUND_MIN_BYTES).min(most)
    }

    /// Decides on the remaining `tail` bytes. Call once before each pass, the first time with the
    /// whole size to copy.
    pub fn decide_copy_or_freeze(&mut self, tail: u64) -> CatchUpDecision {
        self.record_tail(tail);
        self.deferred = self
            .pass_max_bytes()
            .map_or(0, |max_bytes| tail.saturating_sub(max_bytes));

        // Nothing is measured before the first pass, so any data is first copied unfrozen.
        if tail == 0 || (self.passes > 0 && tail <= self.max_lag_for_freeze()) {
            return CatchUpDecision::Converged;
        }

        match (self.stalled, self.stall(tail)) {
            (None, None) => CatchUpDecision::Continue,
            // The first stall: count anew, with unkeyed records diverted to other partitions.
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
            // The source has declined to divert, or the copy has stalled in spite of it.
            (
                Some(Stalled {
                    why, steer: None, ..
                }),
                _,
            )
            | (Some(_), Some(why)) => CatchUpDecision::NotConverged { why },
            (Some(stalled), None) => {
                // The other half of the time for which writes are diverted is left for the handoff.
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

    /// The diversion of new records to other partitions that the target should request from the
    /// source.
    pub fn write_steering_to_request(&self) -> Option<Steer> {
        self.stalled?.steer
    }

    /// Notes that the source declined to divert new records to other partitions.
    pub fn record_steering_declined(&mut self) {
        if let Some(stalled) = &mut self.stalled {
            stalled.steer = None;
        }
    }

    /// The size limit of the next copy pass, if it is a short trial or writes are being diverted.
    pub fn pass_max_bytes(&self) -> Option<u64> {
        let least = match self.stalled {
            Some(_) => 0,
            None => self.previous.filter(|_| self.probe_next)? / PROBE_SHARE,
        };
        Some((self.bytes_in(SHORT_PASS_MS).max(least) / SAMPLE_MIN_BYTES).max(1) * SAMPLE_MIN_BYTES)
    }

    /// Whether passes are exempt from the rate limit.
    pub fn is_exempt_from_throttle(&self) -> bool {
        self.stalled.is_some_and(|stalled| stalled.unthrottled)
    }

    /// The bytes that can be copied in `ms` at the measured bandwidth; 0 until that is measured.
    fn bytes_in(&self, ms: u64) -> u64 {
        self.measured.unwrap_or(0).saturating_mul(ms) / 1_000
    }

    /// Updates the stall counters with the uncopied bytes that the latest pass left.
    fn record_tail(&mut self, tail: u64) {
        self.first.get_or_insert(tail);
        if let Some(previous_tail) = self.previous.replace(tail) {
            // Bytes that the pass left out on purpose are in both tails, and count in neither.
            let copied = previous_tail.saturating_sub(self.deferred);
            let written = tail.saturating_sub(self.deferred);
            self.copied = self.copied.saturating_add(copied);
            self.written = self.written.saturating_add(written);

            let is_flat = !at_most(written, copied, CONVERGING_WRITE_RATE_PERCENT);
            let has_grown = at_most(copied, written, CATCH_UP_PROGRESS_PERCENT);
            // A short trial pass may fall between two write bursts, so only a full pass resets the
            // stall count.
            let keeps_count = self.deferred > 0 && self.stalled.is_none();
            let next_streak = |passes: u32, is_continued: bool| {
                if is_continued {
                    passes.saturating_add(1)
                } else if keeps_count {
                    passes
                } else {
                    0
                }
            };
            self.flat_passes = next_streak(self.flat_passes, is_flat);
            self.growing_passes = next_streak(self.growing_passes, has_grown);
            self.probe_next = is_flat;

            self.unproductive_passes = self.unproductive_passes.saturating_add(is_flat.into());
            let is_burst = is_flat && self.is_well_above_shortest(tail);
            self.burst_passes = self.burst_passes.saturating_add(is_burst.into());
        }

        // A clearly shorter tail is progress, and starts the count of wasted passes anew.
        if self
            .shortest
            .is_none_or(|shortest| at_most(tail, shortest, CATCH_UP_PROGRESS_PERCENT))
        {
            self.shortest = Some(tail);
            self.unproductive_passes = 0;
            self.burst_passes = 0;
        }
    }

    fn is_well_above_shortest(&self, tail: u64) -> bool {
        self.shortest
            .is_some_and(|best| tail > best.saturating_mul(CLEAR_FACTOR))
    }

    fn stall(&self, tail: u64) -> Option<CatchUpStallReason> {
        // The sums alone would lose this evidence: passes over a tail that round trips sustain
        // bring their ratio ever closer to one.
        let has_shrunk =
            self.passes >= CLEAR_PASSES && self.is_well_above_shortest(self.first.unwrap_or(0));
        let writer_is_slower = self.copied >= SAMPLE_MIN_BYTES
            && (has_shrunk || at_most(self.written, self.copied, CONVERGING_WRITE_RATE_PERCENT));
        let burst = writer_is_slower && tail < CATCH_UP_BURST_MAX_BYTES;
        let trend = self.flat_passes >= FLAT_PASSES || self.growing_passes >= GROWING_PASSES;
        if trend && !burst {
            return Some(CatchUpStallReason::TailNotShrinking);
        }
        // A burst may drain before the cap applies. A tail that keeps growing is no burst.
        let drains = burst
            && self.is_well_above_shortest(tail)
            && self.burst_passes <= self.limits.passes_max / 2;
        let capped = self.probe_next && self.unproductive_passes >= self.limits.passes_max;
        (capped && !drains).then_some(CatchUpStallReason::Passes)
    }
}

/// Whether `part` is at most `percent` percent of `whole`.
fn at_most(part: u64, whole: u64, percent: u64) -> bool {
    u128::from(part) * 100 <= u128::from(whole) * u128::from(percent)
}

#[cfg(test)]
mod tests;
