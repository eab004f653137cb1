//! Estimates the peak, the rate of unthrottled copies, and says when to measure it again.
//!
//! An estimate that is too high costs clients some latency, but one that is too low makes a drain
//! crawl. So the estimate rises on any evidence, and is scaled up for a load beyond the measured
//! one. After a full probe it falls only with two low ones in a row, since a single one may have
//! met a hiccup.

use super::limits::ThrottleWindowStats;
use super::pattern::CopyLoad;
use super::probe::{Measurement, ProbeNeed, ProbeOutcome};
use super::recent::Recent;

/// Windows with copies between routine probes.
pub(super) const ROUTINE_PROBE_WINDOWS: u32 = 480;
/// Windows until a first or a low result is checked, and until a peer that took no part is invited
/// again.
pub(super) const REPEAT_PROBE_WINDOWS: u32 = 60;
/// Fewest windows between two probes, so that moves which begin one after another share one.
const PROBE_GAP_WINDOWS: u32 = 6;
/// A result below this percentage of the estimate is low. Probes of one disk differ by less.
const LOW_PERCENT: u64 = 85;
/// A load has grown if copies could exceed this percentage of the estimate. Less is rounding.
const GROWN_PERCENT: u64 = 110;
/// The median of this many windows raises the estimate. One alone may only have filled a buffer.
const RAISING_WINDOWS: usize = 5;

#[derive(Clone, Debug)]
pub(super) struct PeakCopyRate {
    /// The highest rate, and the largest load, since the estimate last fell.
    estimate: Option<Measurement>,
    /// The last probe's result, if it was low.
    low_result: Option<Measurement>,
    is_confirmed: bool,
    /// The last result was that of a brief probe, so the next full one replaces the estimate.
    is_rough: bool,
    had_absent_peer: bool,
    has_probe_hurt_clients: bool,
    windows_since_probe: u32,
    recent_bytes_per_s: Recent<RAISING_WINDOWS>,
}

impl Default for PeakCopyRate {
    fn default() -> Self {
        Self {
            estimate: None,
            low_result: None,
            is_confirmed: false,
            is_rough: false,
            had_absent_peer: false,
            has_probe_hurt_clients: false,
            windows_since_probe: ROUTINE_PROBE_WINDOWS,
            recent_bytes_per_s: Recent::default(),
        }
    }
}

impl PeakCopyRate {
    /// The rate that copies have really reached; 0 before the first probe.
    pub(super) fn measured_bytes_per_s(&self) -> u64 {
        self.estimate.as_ref().map_or(0, |peak| peak.bytes_per_s)
    }

    /// The most that unthrottled copies would reach under this load, if that can be told.
    pub(super) fn expected_bytes_per_s(&self, load: &CopyLoad) -> Option<u64> {
        let peak = self.estimate_for(load)?;
        match peak.load.growth_percent(load) {
            ..GROWN_PERCENT => Some(peak.bytes_per_s),
            percent => Some((peak.bytes_per_s / 100).saturating_mul(percent)),
        }
    }

    fn estimate_for(&self, load: &CopyLoad) -> Option<&Measurement> {
        let estimate = self.estimate.as_ref();
        estimate.filter(|peak| peak.load.has_ranges_like(load))
    }

    /// Takes any window with copies.
    pub(super) fn observe(&mut self, window: &ThrottleWindowStats) {
        self.windows_since_probe = self.windows_since_probe.saturating_add(1);
        self.recent_bytes_per_s.push(window.settled_bytes_per_s());

        if let Some(peak) = &mut self.estimate
            && self.recent_bytes_per_s.is_full()
        {
            let reached = self.recent_bytes_per_s.median().unwrap_or(0);
            peak.bytes_per_s = peak.bytes_per_s.max(reached);
        }
    }

    pub(super) fn record(&mut self, outcome: ProbeOutcome) {
        self.windows_since_probe = 0;
        self.had_absent_peer = outcome.has_absent_peer;
        self.has_probe_hurt_clients = outcome.has_hurt_clients;

        let Some(result) = outcome.measurement else {
            return;
        };
        let was_rough = core::mem::replace(&mut self.is_rough, outcome.was_brief);
        let Some(peak) = &mut self.estimate else {
            self.estimate = Some(result);
            return;
        };

        let is_low = result.bytes_per_s < peak.bytes_per_s / 100 * LOW_PERCENT;
        self.is_confirmed = !is_low && !self.is_rough;
        match self.low_result.take() {
            _ if was_rough && !self.is_rough => *peak = result.clone(),
            Some(earlier) if is_low => *peak = earlier,
            None if is_low => self.low_result = Some(result.clone()),
            _ => {}
        }

        peak.bytes_per_s = peak.bytes_per_s.max(result.bytes_per_s);
        peak.load.widen_to(result.load);
    }

    pub(super) fn routine_probe_need(&self) -> Option<ProbeNeed> {
        (self.windows_since_probe >= ROUTINE_PROBE_WINDOWS).then_some(ProbeNeed::Essential)
    }

    /// Whether to probe under this load. `is_out_of_reach`: copies miss the floor even with the
    /// longest disk queue, so the disk may have become slower.
    pub(super) fn probe_need(&self, load: &CopyLoad, is_out_of_reach: bool) -> Option<ProbeNeed> {
        let may_repeat = self.windows_since_probe >= REPEAT_PROBE_WINDOWS;
        if self.windows_since_probe < PROBE_GAP_WINDOWS || (self.had_absent_peer && !may_repeat) {
            return None;
        }

        let estimate = self.estimate_for(load);
        let Some(peak) = estimate.filter(|peak| peak.load.has_peers_of(load)) else {
            return Some(ProbeNeed::Essential);
        };

        // The estimate errs on the high side meanwhile, so waiting costs the copies nothing.
        if self.has_probe_hurt_clients && !may_repeat {
            return None;
        }

        let has_grown = peak.load.growth_percent(load) >= GROWN_PERCENT;
        let is_doubted = has_grown || is_out_of_reach || (may_repeat && !self.is_confirmed);
        self.routine_probe_need()
            .or(is_doubted.then_some(ProbeNeed::Optional))
    }
}
