//! Judges by its tails whether a catch-up still gets on, hovers or has stalled.

use super::{CatchUpStallReason, CatchUpTracker, SAMPLE_MIN_BYTES};
use crate::defaults::{
    CATCH_UP_BURST_MAX_BYTES, CATCH_UP_PROGRESS_PERCENT, CONVERGING_WRITE_RATE_PERCENT,
};
use core::ops::RangeInclusive;

/// A catch-up has stalled after this many consecutive passes that do not shrink the tail.
const FLAT_PASSES: u32 = 3;
/// A catch-up has stalled after this many consecutive passes that grow the tail by about a tenth or
/// more. The limit is low, because the growth compounds.
const GROWING_PASSES: u32 = 2;
/// A tail that has shrunk by this factor shows that the writer is slower than the copy. Later
/// growth by this factor is taken for a burst.
const CLEAR_FACTOR: u64 = 2;
/// The passes needed before a shrunken tail counts as such evidence, because a single lull of a
/// faster writer also shrinks the tail.
const CLEAR_PASSES: u32 = 10;

/// Behind a busy disk's queue, even a pass over a few bytes takes this long. The tail then *hovers*
/// at what is written meanwhile. The upper end bounds the freeze that such a tail can cause.
const HOVERING_PASS_MS: RangeInclusive<u64> = 101..=1_000;
/// After so many passes like that without progress, a short tail counts as converged.
const HOVERING_PASSES: u32 = 2;

const _: () = assert!(1 < GROWING_PASSES && GROWING_PASSES <= FLAT_PASSES);

impl CatchUpTracker {
    /// A tail that keeps growing is no floor but a fast writer, against which steering helps.
    pub(super) fn is_hovering(&self, tail: u64) -> bool {
        self.hovering_passes >= HOVERING_PASSES
            && self.growing_passes < GROWING_PASSES
            && HOVERING_PASS_MS.contains(&self.pass_ms)
            && !self.exceeds_lag_bound_max(tail)
    }

    /// Updates the stall counters with the uncopied bytes that the latest pass left.
    pub(super) fn record_tail(&mut self, tail: u64) {
        self.first_tail.get_or_insert(tail);
        let is_ignored = core::mem::take(&mut self.is_next_pass_ignored);
        if let Some(previous_tail) = self.previous_tail.replace(tail).filter(|_| !is_ignored) {
            // The bytes that a short pass left out are part of both tails. Counting them would
            // bring the ratio close to one, and make a successful short pass look like a stall.
            let copied = previous_tail.saturating_sub(self.deferred_bytes);
            let written = tail.saturating_sub(self.deferred_bytes);
            self.copied_bytes = self.copied_bytes.saturating_add(copied);
            self.written_bytes = self.written_bytes.saturating_add(written);

            let is_flat = !is_at_most_percent(written, copied, CONVERGING_WRITE_RATE_PERCENT);
            let has_grown = is_at_most_percent(copied, written, CATCH_UP_PROGRESS_PERCENT);

            // A probe may fall between two bursts of a fast writer, so a good probe does not end a
            // streak. While the source steers, all passes are short, and any good pass ends it.
            let was_probe = self.deferred_bytes > 0 && self.stalled.is_none();
            let next_streak = |passes: u32, is_continued: bool| {
                if is_continued {
                    passes.saturating_add(1)
                } else if was_probe {
                    passes
                } else {
                    0
                }
            };
            self.flat_passes = next_streak(self.flat_passes, is_flat);
            self.growing_passes = next_streak(self.growing_passes, has_grown);
            self.probe_next = is_flat;

            if is_flat {
                self.unproductive_passes = self.unproductive_passes.saturating_add(1);
                if self.is_well_above_shortest(tail) {
                    self.burst_passes = self.burst_passes.saturating_add(1);
                }
                if self.deferred_bytes == 0 && HOVERING_PASS_MS.contains(&self.pass_ms) {
                    self.hovering_passes = self.hovering_passes.saturating_add(1);
                }
            }
        }

        // Progress restarts the count, so a large partition may take as many passes as it needs.
        // Only a clearly shorter tail is progress, or tiny gains could prolong the catch-up almost
        // without limit.
        if self
            .shortest_tail
            .is_none_or(|shortest| is_at_most_percent(tail, shortest, CATCH_UP_PROGRESS_PERCENT))
        {
            self.shortest_tail = Some(tail);
            self.unproductive_passes = 0;
            self.burst_passes = 0;
            self.hovering_passes = 0;
        }
    }

    fn is_well_above_shortest(&self, tail: u64) -> bool {
        self.shortest_tail
            .is_some_and(|best| tail > best.saturating_mul(CLEAR_FACTOR))
    }

    /// Why further passes are useless, or `None` if they may still shrink the tail.
    pub(super) fn stall_reason(&self, tail: u64) -> Option<CatchUpStallReason> {
        // The totals of written and copied bytes normally show whether the writer is slower. But
        // the writes during each round trip keep a short tail from shrinking further, and many
        // passes over such a tail bring the ratio of the totals close to one. A tail that was once
        // far below the first tail therefore counts as evidence too.
        let has_shrunk = self.passes >= CLEAR_PASSES
            && self.is_well_above_shortest(self.first_tail.unwrap_or(0));
        let writer_is_slower = self.copied_bytes >= SAMPLE_MIN_BYTES
            && (has_shrunk
                || is_at_most_percent(
                    self.written_bytes,
                    self.copied_bytes,
                    CONVERGING_WRITE_RATE_PERCENT,
                ));

        // The copy will catch up with the burst of a slower writer, so a burst is not a stall. The
        // size limit covers a writer that has become faster for good.
        let is_burst = writer_is_slower && tail < CATCH_UP_BURST_MAX_BYTES;
        let is_not_shrinking =
            self.flat_passes >= FLAT_PASSES || self.growing_passes >= GROWING_PASSES;
        if is_not_shrinking && !is_burst {
            return Some(CatchUpStallReason::TailNotShrinking);
        }

        // The limit on passes ends the remaining cases, such as a tail that alternately grows and
        // shrinks. Stopping in the middle of a burst would leave the whole burst to the freeze, so
        // the burst is copied first. That exception is limited too, or repeated bursts would
        // postpone the freeze for ever.
        let should_outlast_burst = is_burst
            && self.is_well_above_shortest(tail)
            && self.burst_passes <= self.limits.passes_max / 2;
        let is_at_limit = self.probe_next && self.unproductive_passes >= self.limits.passes_max;
        if is_at_limit && !should_outlast_burst {
            return Some(CatchUpStallReason::Passes);
        }

        None
    }
}

/// Whether `part` is at most `percent` percent of `whole`.
fn is_at_most_percent(part: u64, whole: u64, percent: u64) -> bool {
    u128::from(part) * 100 <= u128::from(whole) * u128::from(percent)
}
