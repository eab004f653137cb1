//! When a catch-up stops copying and freezes.
//!
//! What this file keeps true: every catch-up ends, and no single pass ends it. One whose tail does not shrink asks
//! the source to steer records away, once; if that does not help it stops, because a chased tail only grows.

use super::Steer;
use crate::defaults::{
    FREEZE_BUDGET_MS, LAG_BOUND_MAX_BYTES, PASSES_MAX, SLOWER_PERCENT, STALL_GRACE_BYTES,
    STALL_PERCENT, STEER_KEYED_MS, STEER_MS,
};

/// A pass below this size says little about bandwidth: its time is round trips.
const SAMPLE_MIN_BYTES: u64 = 1 << 20;
/// Lag bound while no pass was large enough to measure bandwidth, in bytes: what one round trip
/// carries anyway.
const LAG_BOUND_UNMEASURED_BYTES: u64 = 256 << 10;
/// Smallest lag bound, in bytes: one block.
const LAG_BOUND_MIN_BYTES: u64 = 4 << 10;

/// Passes in a row without a shrinking tail that make a trend.
const FLAT_PASSES: u32 = 3;
/// The same with a tail that grows by a tenth: each further pass multiplies it.
const GROWING_PASSES: u32 = 2;
/// A tail that has shrunk by this factor shows that the writer is slower; one that has grown by it since is a burst.
const CLEAR_FACTOR: u64 = 2;
/// Passes before that says so: one lull of a faster writer shrinks the tail as well.
const CLEAR_PASSES: u32 = 10;
/// A short pass copies what B carries in this time, in ms. Steered passes are short, so that the end of the steering
/// is noticed soon.
const SHORT_PASS_MS: u64 = 500;
/// So is the pass after one that has not shrunk the tail, but it copies at least this part of it. A whole pass would
/// multiply the freeze by W/B just to confirm the trend.
const PROBE_SHARE: u64 = 8;
/// A steered tail that would take longer at B, in ms, is exempt from the rate limit, as it would be in the freeze.
const STEERED_THROTTLED_MS: u64 = STEER_MS * 3 / 4;

const _: () = {
    assert!(1 < GROWING_PASSES && GROWING_PASSES <= FLAT_PASSES);
    assert!(STEERED_THROTTLED_MS + SHORT_PASS_MS < STEER_MS);
    assert!(LAG_BOUND_MIN_BYTES < LAG_BOUND_UNMEASURED_BYTES);
    assert!(LAG_BOUND_UNMEASURED_BYTES < SAMPLE_MIN_BYTES);
    assert!(SAMPLE_MIN_BYTES <= LAG_BOUND_MAX_BYTES);
};

/// What to do with a tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Copy it in another pass.
    Continue,
    /// Ask the source to steer, and judge the tail again.
    Steer {
        /// Why.
        why: Stall,
    },
    /// It is short enough to be drained in the freeze.
    Converged,
    /// It will not become short: freeze and drain it anyway.
    NotConverged {
        /// Why not.
        why: Stall,
    },
}

/// Why a catch-up gives up shrinking the tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Stall {
    /// Several passes in a row have not shrunk the tail: the partition is written about as fast as it is
    /// copied (W >= B).
    TailNotShrinking,
    /// The most passes were made, or made without the tail becoming shorter.
    Passes,
}

/// What an operator may choose about a catch-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CatchUpLimits {
    /// How long a freeze should last, in ms.
    pub freeze_budget_ms: u64,
    /// Largest tail at which a move freezes, in bytes.
    pub lag_bound_max_bytes: u64,
    /// Most passes that fail to shrink the tail, counted from its shortest so far.
    pub passes_max: u32,
}

impl Default for CatchUpLimits {
    fn default() -> Self {
        Self {
            freeze_budget_ms: FREEZE_BUDGET_MS,
            lag_bound_max_bytes: LAG_BOUND_MAX_BYTES,
            passes_max: PASSES_MAX,
        }
    }
}

/// A catch-up after it has stalled.
#[derive(Clone, Copy, Debug, Hash)]
struct Stalled {
    why: Stall,
    /// What the source is asked for; `None` once it has declined.
    steer: Option<Steer>,
    hurries: bool,
}

/// One catch-up: its passes, its tails, its bandwidth.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Convergence {
    limits: CatchUpLimits,
    passes: u32,
    previous: Option<u64>,
    stalled: Option<Stalled>,
    /// Passes in a row that have not shrunk the tail, and that have let it grow.
    flat_passes: u32,
    growing_passes: u32,
    /// The latest pass has not shrunk the tail.
    probes: bool,
    /// Bytes that the latest pass left for the next because of [`Self::pass_max_bytes`].
    deferred: u64,
    measured: Option<u64>,
    /// What the passes copied, in bytes.
    copied: u64,
    /// What was written meanwhile, in bytes: the tails behind the passes.
    written: u64,
    /// The tail before the first pass, in bytes.
    first: Option<u64>,
    /// The shortest tail so far, in bytes.
    shortest: Option<u64>,
    /// Passes that have not shrunk the tail since then.
    idle_passes: u32,
    /// Those of them that have left it well above the shortest.
    burst_passes: u32,
}

impl Convergence {
    /// A catch-up of which nothing is known.
    #[must_use]
    pub fn new(limits: CatchUpLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    /// A new catch-up over the same link: the bandwidth is kept, the passes are not.
    pub fn restart(&mut self) {
        *self = Self {
            limits: self.limits,
            measured: self.measured,
            ..Self::default()
        };
    }

    /// Time went by without a pass: the tail that comes next says nothing about the passes.
    pub fn waited(&mut self) {
        self.previous = None;
    }

    /// The same without what only measures: whether a pass was made is all that is kept.
    pub(super) fn without_pacing(&self) -> Self {
        Self {
            passes: self.passes.min(1),
            stalled: self.stalled,
            ..Self::new(self.limits)
        }
    }

    /// Passes made.
    #[must_use]
    pub fn passes(&self) -> u32 {
        self.passes
    }

    /// B as the latest pass of a measurable size showed it, in bytes/s.
    #[must_use]
    pub fn bytes_per_s(&self) -> Option<u64> {
        self.measured
    }

    /// A pass copied `bytes` in `elapsed_us`.
    pub fn pass_done(&mut self, bytes: u64, elapsed_us: u64) {
        self.passes = self.passes.saturating_add(1);
        if bytes >= SAMPLE_MIN_BYTES {
            let rate = u128::from(bytes) * 1_000_000 / u128::from(elapsed_us.max(1));
            self.measured = Some(u64::try_from(rate).unwrap_or(u64::MAX));
        }
    }

    /// The largest tail that may be left to the freeze, in bytes.
    #[must_use]
    pub fn lag_bound(&self) -> u64 {
        let most = self.limits.lag_bound_max_bytes;
        let bound = self.measured.map_or(LAG_BOUND_UNMEASURED_BYTES, |rate| {
            rate.saturating_mul(self.limits.freeze_budget_ms) / 1_000
        });
        bound.max(LAG_BOUND_MIN_BYTES).min(most)
    }

    /// Judges the tail that is left, in bytes. To be asked once before each pass, the first with
    /// everything that is to be copied.
    pub fn decide(&mut self, tail: u64) -> Decision {
        self.note(tail);
        self.deferred = self
            .pass_max_bytes()
            .map_or(0, |most| tail.saturating_sub(most));
        // Before the first pass nothing is measured: whatever there is, is copied unfrozen.
        if tail == 0 || (self.passes > 0 && tail <= self.lag_bound()) {
            return Decision::Converged;
        }
        match (self.stalled, self.stall(tail)) {
            (None, None) => Decision::Continue,
            (None, Some(why)) => {
                let passes = self.passes;
                self.restart();
                self.passes = passes;
                self.stalled = Some(Stalled {
                    why,
                    steer: Some(Steer::Unkeyed),
                    hurries: tail > self.carried(STEERED_THROTTLED_MS),
                });
                Decision::Steer { why }
            }
            (
                Some(Stalled {
                    why, steer: None, ..
                }),
                _,
            )
            | (Some(_), Some(why)) => Decision::NotConverged { why },
            (Some(stalled), None) => {
                // Half of the time is for the handoff.
                if tail <= self.carried(STEER_KEYED_MS / 2) {
                    self.stalled = Some(Stalled {
                        steer: Some(Steer::All),
                        ..stalled
                    });
                }
                Decision::Continue
            }
        }
    }

    /// What the source is to be asked to steer.
    #[must_use]
    pub fn steer(&self) -> Option<Steer> {
        self.stalled?.steer
    }

    /// The source has answered without steering.
    pub fn not_steered(&mut self) {
        if let Some(stalled) = &mut self.stalled {
            stalled.steer = None;
        }
    }

    /// Most bytes of the next pass.
    #[must_use]
    pub fn pass_max_bytes(&self) -> Option<u64> {
        let least = match self.stalled {
            Some(_) => 0,
            None => self.previous.filter(|_| self.probes)? / PROBE_SHARE,
        };
        Some((self.carried(SHORT_PASS_MS).max(least) / SAMPLE_MIN_BYTES).max(1) * SAMPLE_MIN_BYTES)
    }

    /// Whether passes are exempt from the rate limit.
    #[must_use]
    pub fn hurries(&self) -> bool {
        self.stalled.is_some_and(|stalled| stalled.hurries)
    }

    /// Bytes that B carries in so many ms; 0 while it is not measured.
    fn carried(&self, ms: u64) -> u64 {
        self.measured.unwrap_or(0).saturating_mul(ms) / 1_000
    }

    /// Adds the pass that has left this tail to the trend.
    fn note(&mut self, tail: u64) {
        self.first.get_or_insert(tail);
        if let Some(before) = self.previous.replace(tail) {
            let (copied, written) = (
                before.saturating_sub(self.deferred),
                tail.saturating_sub(self.deferred),
            );
            self.copied = self.copied.saturating_add(copied);
            self.written = self.written.saturating_add(written);
            let flat = !at_most(written, copied, SLOWER_PERCENT);
            let grew = at_most(copied, written, STALL_PERCENT);
            // A probe may fall between two bursts, so it takes a whole pass to end a trend.
            let kept = self.deferred > 0 && self.stalled.is_none();
            let count = |passes: u32, more: bool| {
                if more || kept {
                    passes.saturating_add(more.into())
                } else {
                    0
                }
            };
            self.flat_passes = count(self.flat_passes, flat);
            self.growing_passes = count(self.growing_passes, grew);
            self.probes = flat;
            self.idle_passes = self.idle_passes.saturating_add(flat.into());
            let above = flat && self.is_well_above_shortest(tail);
            self.burst_passes = self.burst_passes.saturating_add(above.into());
        }
        if self
            .shortest
            .is_none_or(|best| at_most(tail, best, STALL_PERCENT))
        {
            self.shortest = Some(tail);
            (self.idle_passes, self.burst_passes) = (0, 0);
        }
    }

    fn is_well_above_shortest(&self, tail: u64) -> bool {
        self.shortest
            .is_some_and(|best| tail > best.saturating_mul(CLEAR_FACTOR))
    }

    fn stall(&self, tail: u64) -> Option<Stall> {
        // The sums alone forget it: passes over a tail that round trips keep up bring their ratio ever closer to one.
        let has_shrunk =
            self.passes >= CLEAR_PASSES && self.is_well_above_shortest(self.first.unwrap_or(0));
        let writer_is_slower = self.copied >= SAMPLE_MIN_BYTES
            && (has_shrunk || at_most(self.written, self.copied, SLOWER_PERCENT));
        let burst = writer_is_slower && tail < STALL_GRACE_BYTES;
        let trend = self.flat_passes >= FLAT_PASSES || self.growing_passes >= GROWING_PASSES;
        if trend && !burst {
            return Some(Stall::TailNotShrinking);
        }
        // The cap must not fall on the very pass with a burst. A tail that goes on growing is none.
        let drains = burst
            && self.is_well_above_shortest(tail)
            && self.burst_passes <= self.limits.passes_max / 2;
        let capped = self.probes && self.idle_passes >= self.limits.passes_max;
        (capped && !drains).then_some(Stall::Passes)
    }
}

/// `part` is at most so many percent of `whole`.
fn at_most(part: u64, whole: u64, percent: u64) -> bool {
    u128::from(part) * 100 <= u128::from(whole) * u128::from(percent)
}

#[cfg(test)]
mod tests;
