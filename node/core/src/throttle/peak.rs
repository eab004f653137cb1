//! Estimates the peak rate: the rate of unthrottled copies.
//!
//! Invariants: the estimate is never lowered by a throttled window, or by a window in which a copy
//! or a limit began or ended. It rises to the median of unthrottled mid-copy windows. A single
//! window raises it only if there are no such samples, or if copies exceeded the estimate despite a
//! short disk queue or low priority.

use super::{ThrottleWindowStats, median, push_bounded};
use alloc::collections::VecDeque;

/// Unthrottled mid-copy windows whose median is the peak copy rate. Their maximum would
/// overestimate it (half of that is more than half of a whole copy's rate), and windows in which a
/// copy begins or ends underestimate it.
const PEAK_SAMPLES: usize = 8;

/// How this node constrained copies during a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyRateConstraint {
    /// This node did not limit partition copies, although another node may have.
    None,
    /// A rate limit slowed the partition copies.
    Rate,
    /// A low I/O depth or competition for the CPU slowed the partition copies.
    QueueOrCpu,
}

#[derive(Clone, Debug, Default)]
pub(super) struct PeakCopyRate {
    /// The estimated peak copy rate; 0 until the first sample.
    bytes_per_s: u64,
    /// Rates of recent unthrottled mid-copy windows, in bytes/s.
    samples: VecDeque<u64>,
    /// The previous window had unthrottled copies.
    copying: bool,
    /// The previous window's rate, if that window and the one before had unthrottled copies. It
    /// becomes a sample if the copy continues.
    pending_sample: Option<u64>,
}

impl PeakCopyRate {
    pub(super) const fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s
    }

    /// Whether the estimated peak copy rate rests on a full set of samples.
    pub(super) fn has_enough_samples(&self) -> bool {
        self.samples.len() == PEAK_SAMPLES
    }

    /// Updates the estimated peak copy rate from a finished measurement window. The estimate can
    /// only rise.
    pub(super) fn raise_from_window(
        &mut self,
        window: ThrottleWindowStats,
        constraint: CopyRateConstraint,
    ) {
        self.sample(window, constraint == CopyRateConstraint::None);
        let median_rate = median(&self.samples).unwrap_or(0);
        // An unthrottled window, or one limited to a share of the estimate, adds nothing to the
        // median.
        let single_window = match constraint {
            CopyRateConstraint::None | CopyRateConstraint::Rate if !self.samples.is_empty() => 0,
            CopyRateConstraint::None
            | CopyRateConstraint::Rate
            | CopyRateConstraint::QueueOrCpu => window.copied_bytes_per_s(),
        };
        self.bytes_per_s = self.bytes_per_s.max(median_rate).max(single_window);
    }

    /// Takes a finished window in which the operator had lifted all limits. The estimate becomes
    /// the median of the samples, even if that is lower.
    pub(super) fn update_from_unlimited_window(&mut self, window: ThrottleWindowStats) {
        self.sample(window, true);
        match median(&self.samples) {
            Some(median_rate) => self.bytes_per_s = median_rate,
            None => self.bytes_per_s = self.bytes_per_s.max(window.copied_bytes_per_s()),
        }
    }

    /// Skips a window that is no valid sample, for example because an operator's limit applied
    /// during part of it.
    pub(super) fn skip_window(&mut self) {
        self.pending_sample = None;
        self.copying = false;
    }

    /// Replaces the estimated peak copy rate with a directly measured one.
    pub(super) fn replace_estimate(&mut self, bytes_per_s: u64) {
        self.bytes_per_s = bytes_per_s;
        self.samples.clear();
    }

    fn sample(&mut self, window: ThrottleWindowStats, unthrottled: bool) {
        let copying = window.copied_bytes > 0;
        if let Some(reached) = self.pending_sample.take()
            && copying
        {
            push_bounded(&mut self.samples, reached, PEAK_SAMPLES);
        }
        // The first window of a run was unthrottled for only part of its time.
        self.pending_sample =
            (unthrottled && copying && self.copying).then(|| window.copied_bytes_per_s());
        self.copying = unthrottled && copying;
    }
}
