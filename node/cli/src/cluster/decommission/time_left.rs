//! Forecasts when the last partition will have left a draining node.
//!
//! Invariants: no I/O and no clock. The forecast covers every partition on the node, and goes by
//! how fast that sum has been falling, so it includes concurrency, writes and other drains. It is
//! never faster than a fixed throttle allows, and a drain that is blocked or stands still has none.

use crate::cluster::plan::totals;
use narad_text::units;
use narad_wire::client::{MemberView, MovesView, PlanView};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::{Duration, Instant};

/// Least time between the two samples that give a pace.
const MEASURE_MIN: Duration = Duration::from_secs(2);
/// The pace is that of this much time: several waves of moves, and yet a change shows soon.
const MEASURE_MAX: Duration = Duration::from_secs(30);
/// A drain whose work has not shrunk for this long stands still.
const STANDSTILL: Duration = Duration::from_secs(10);
/// A throttled move reports its progress in steps of up to this size. The three times above grow by
/// the time that the running moves' steps take, but by no more than [`PROGRESS_STEP_MAX`], which
/// bounds the samples.
const PROGRESS_STEP_BYTES: u64 = 8 << 20;
const PROGRESS_STEP_MAX: Duration = Duration::from_secs(3_600);
/// Even an empty partition takes time to move. It counts as this many bytes, or under a throttle as
/// the bytes of 1/[`EMPTY_MOVES_PER_S`] s if those are fewer. Only a drain of mixed sizes depends
/// on the two values.
const EMPTY_MOVE_BYTES: u64 = 1 << 20;
const EMPTY_MOVES_PER_S: u64 = 200;

/// What is left of a drain; `None` where it is not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DrainForecast {
    pub(super) bytes: Option<u64>,
    pub(super) eta_ms: Option<u64>,
}

impl DrainForecast {
    pub(super) const NOTHING_TO_MOVE: Self = Self {
        bytes: Some(0),
        eta_ms: Some(0),
    };
}

impl fmt::Display for DrainForecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(bytes) = self.bytes {
            write!(f, "{} to move, ", units::format_size(bytes))?;
        }
        match self.eta_ms {
            Some(ms) => write!(f, "about {} left", units::format_millis(ms.max(1))),
            None => f.write_str("time left not known"),
        }
    }
}

/// The bytes that have yet to leave the node; `None` until its partitions' sizes are reported.
fn bytes_left(member: &MemberView, plan: &PlanView, moves: &MovesView) -> Option<u64> {
    let (mut unlisted, mut unlisted_bytes, is_whole) = totals(plan);
    let mut own = BTreeMap::new();
    let planned = plan.steps.iter().chain(&plan.later);
    let planned = planned.map(|step| (&step.from, (&step.topic, step.partition), 0, step.bytes));
    let running = moves.moves.iter().filter(|view| view.source == member.id);
    let running = running.filter_map(|view| {
        let key = (&view.topic, view.partition);
        Some((&view.source, key, view.bytes_done, view.known_bytes_left()?))
    });
    for (source, key, done, left) in planned.chain(running) {
        if *source != member.id || own.insert(key, left).is_none() {
            unlisted = unlisted.saturating_sub(1);
            unlisted_bytes = unlisted_bytes.saturating_sub(done.saturating_add(left));
        }
    }
    // A plan lists only so many steps, and its totals include other nodes' drains. This node gets
    // its share of the rest.
    let others = u64::from(member.owned).saturating_sub(own.len() as u64);
    let share = scale(unlisted_bytes, others, unlisted.max(others));
    is_whole.then(|| own.into_values().fold(share, u64::saturating_add))
}

/// `value * times / per`, without overflow.
pub(super) fn scale(value: u64, times: u64, per: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(times) / u128::from(per.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// The recent history of a drain's remaining work, which is its bytes plus a weight for each
/// partition.
#[derive(Default)]
pub(super) struct DrainPace {
    /// Oldest first. All were taken under `limit`.
    samples: VecDeque<(Instant, u64)>,
    limit: u64,
    /// The drain stood still at the last look.
    has_stood_still: bool,
}

impl DrainPace {
    /// Records one look at a drain, whose preview is `plan`, under a fixed `limit` in bytes/s (0:
    /// none).
    pub(super) fn observe(
        &mut self,
        member: &MemberView,
        plan: &PlanView,
        moves: &MovesView,
        limit: u64,
        now: Instant,
    ) -> DrainForecast {
        let bytes = bytes_left(member, plan, moves);

        // What blocks one node leaves the others their forecasts.
        let is_blocked = plan.blockers().any(|blocker| blocker.node == member.id);
        let movable_bytes = bytes.filter(|_| !is_blocked);
        // Earlier samples say nothing about the pace after a blockage, or under another limit.
        if movable_bytes.is_none() || limit != self.limit {
            self.samples.clear();
            self.limit = limit;
        }

        let mut outbound_moves = moves.moves.iter().filter(|view| view.source == member.id);
        let unreported_bytes = outbound_moves
            .clone()
            .map(|view| view.bytes_left.min(PROGRESS_STEP_BYTES))
            .sum();
        let report_lag =
            Duration::from_millis(self.throttled_ms(unreported_bytes)).min(PROGRESS_STEP_MAX);
        let are_all_failing = outbound_moves.clone().count() > 0
            && outbound_moves.all(|view| !view.last_error.is_empty());

        let eta_ms = movable_bytes.and_then(|bytes| {
            let work = bytes.saturating_add(u64::from(member.owned) * self.partition_weight());
            let has_shrunk = self
                .samples
                .back()
                .is_none_or(|&(_, last_work)| work < last_work);
            let eta_ms = self.eta_ms(bytes, work, report_lag, now);
            self.samples.push_back((now, work));
            // While every move fails, there is a forecast only if the work has shrunk all the same.
            eta_ms.filter(|_| has_shrunk || !are_all_failing)
        });
        DrainForecast { bytes, eta_ms }
    }

    fn partition_weight(&self) -> u64 {
        match self.limit {
            0 => EMPTY_MOVE_BYTES,
            limit => (limit / EMPTY_MOVES_PER_S).clamp(1, EMPTY_MOVE_BYTES),
        }
    }

    /// The least time in which the throttle lets `bytes` pass.
    fn throttled_ms(&self, bytes: u64) -> u64 {
        match self.limit {
            0 => 0,
            limit => scale(bytes, 1_000, limit),
        }
    }

    /// The time left at the pace of the samples. `report_lag` is the time for which the running
    /// moves may have copied without reporting it.
    fn eta_ms(&mut self, bytes: u64, work: u64, report_lag: Duration, now: Instant) -> Option<u64> {
        let is_older =
            |&(sampled_at, _): &(Instant, u64), age| now - sampled_at >= age + report_lag;
        // Of the samples that are older than the measured time, only the newest is kept.
        while self
            .samples
            .get(1)
            .is_some_and(|sample| is_older(sample, MEASURE_MAX))
        {
            self.samples.pop_front();
        }

        // A drain whose work has not shrunk since this sample stands still, and has no forecast.
        let standstill_sample = self
            .samples
            .iter()
            .rfind(|sample| is_older(sample, STANDSTILL));
        if standstill_sample.is_some_and(|&(_, earlier_work)| earlier_work <= work) {
            self.has_stood_still = true;
            return None;
        }

        // The pace after a stall does not include the stall.
        if std::mem::take(&mut self.has_stood_still) {
            self.samples.clear();
        }

        let throttled_ms = self.throttled_ms(bytes);
        let oldest_sample = self
            .samples
            .front()
            .filter(|sample| is_older(sample, MEASURE_MIN));
        match oldest_sample {
            Some(&(sampled_at, earlier_work)) if earlier_work > work => {
                let span = now - sampled_at - report_lag;
                let span_ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
                let work_done = earlier_work - work;
                Some(scale(work, span_ms, work_done).max(throttled_ms))
            }
            // Without a pace there is only the throttle, which says nothing about many tiny
            // partitions.
            _ => (Duration::from_millis(throttled_ms) >= MEASURE_MIN).then_some(throttled_ms),
        }
    }
}

#[cfg(test)]
mod tests;
