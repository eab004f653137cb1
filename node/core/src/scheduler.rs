//! Decides when a schedule runs, and where its job goes.
//!
//! A schedule must store one job for each time, although leaders change, stall and come back, and
//! answers get lost. No single step can promise that, since the time is in Raft and the job in a
//! partition. So a run takes three:
//!
//! 1. The leader *claims* the time through Raft. The claim names the schedule's revision, so of two
//!    leaders only one wins. It fixes a partition, and gets a sequence from its log index.
//! 2. It appends the job there, as an ingress WAL would, with the schedule's number as the sender.
//!    The log's mark of that sender drops every repeat, even after the job is deleted or has moved.
//! 3. It *closes* the claim. Until then any leader repeats step 2, always at the same partition.
//!
//! A claim that is still open when the next time is due counts as skipped. So a schedule never has
//! a backlog, and an outage of any length ends with one run.

use crate::defaults::SCHEDULE_REWIND_MS;
use crate::hash::stable_hash;
use crate::ids::{PartitionIndex, ScheduleId, WalId, WallMs};
use crate::leases::ClockSnapshot;
use crate::meta::{ClaimAction, RunClaim, Schedule, Timing, Topic};
use crate::routing::partition_for_key;

/// The most missed times of a cron expression that one outage counts: a week of minutes. Each costs
/// an evaluation, and a clock can jump by years.
pub const COUNTED_MISSES_MAX: u64 = 10_000;

/// The first time of a schedule's timing that is later than the given one.
pub type NextTime<'a> = &'a dyn Fn(WallMs) -> Option<WallMs>;

/// What the leader does next about one schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Nothing.
    Wait,
    /// Append the claim's job, and close the claim.
    Send(RunClaim),
    /// Close the claim as given up.
    GiveUp(RunClaim),
    /// Propose this step.
    Claim(ClaimAction),
}

impl ScheduleId {
    /// The sender of the schedule's runs. A WAL's id has a slot in its upper half, and this none.
    pub const fn sender(self) -> WalId {
        WalId(self.0 as u64)
    }
}

/// The first multiple of an interval after `time`.
pub fn next_multiple(interval_ms: u64, time: WallMs) -> Option<WallMs> {
    let multiples = time.0.checked_div(interval_ms)?.checked_add(1)?;
    multiples.checked_mul(interval_ms).map(WallMs)
}

/// The latest due time, and how many were missed before it. `first` is due.
fn latest_due(
    timing: &Timing,
    first: WallMs,
    now: WallMs,
    next_time: NextTime<'_>,
) -> (WallMs, u64) {
    if let Timing::Every { interval_ms } = *timing {
        let missed = (now.0 - first.0) / interval_ms;
        return (WallMs(first.0 + missed * interval_ms), missed);
    }

    let due_after = |time| next_time(time).filter(|next| time < *next && *next <= now);
    let mut latest = first;
    let mut missed = 0;
    while missed < COUNTED_MISSES_MAX {
        let Some(next) = due_after(latest) else {
            return (latest, missed);
        };
        latest = next;
        missed += 1;
    }

    // Bisect the rest. Nothing is due after `end`, and `latest` is always a due time.
    let mut end = now;
    while due_after(latest).is_some() {
        let middle = WallMs(latest.0.midpoint(end.0));
        match due_after(middle) {
            Some(later) => latest = later,
            None => end = middle,
        }
    }
    (latest, missed)
}

impl Schedule {
    /// `place` chooses the partition for a time; see [`Self::partition_for_run`].
    pub fn decide(
        &self,
        clock: ClockSnapshot,
        next_time: NextTime<'_>,
        place: &dyn Fn(WallMs) -> PartitionIndex,
    ) -> Decision {
        let now = clock.wall;
        if self.is_paused || !clock.is_trusted {
            return Decision::Wait;
        }
        if now.0.saturating_add(SCHEDULE_REWIND_MS) < self.after.0 {
            return Decision::Claim(ClaimAction::Rewind { to: now });
        }

        if let Some(first) = next_time(self.after).filter(|next| *next <= now) {
            let (at, missed) = latest_due(&self.definition.timing, first, now, next_time);
            return Decision::Claim(match self.is_too_late(at, now) {
                true => ClaimAction::Skip { at, missed },
                false => ClaimAction::Run {
                    at,
                    missed,
                    partition: place(at),
                },
            });
        }

        match self.claim {
            None => Decision::Wait,
            Some(claim) if self.is_too_late(claim.at, now) => Decision::GiveUp(claim),
            Some(claim) => Decision::Send(claim),
        }
    }

    fn is_too_late(&self, at: WallMs, now: WallMs) -> bool {
        let late_ms = now.0.saturating_sub(at.0);
        self.definition
            .max_late_ms
            .is_some_and(|max_ms| late_ms > max_ms)
    }

    /// The partition of the job's key or dedup id, or else any one that is healthy.
    pub fn partition_for_run(
        &self,
        topic: &Topic,
        at: WallMs,
        is_healthy: impl Fn(PartitionIndex) -> bool,
    ) -> PartitionIndex {
        let count = topic.partitions.len() as u32;
        if let Some(key) = self.definition.job.routing_key() {
            return partition_for_key(key, count);
        }

        // Schedules that share a time, and the times of one schedule, spread over the partitions.
        let seed = stable_hash(self.name.as_bytes()) ^ at.0;
        let first = partition_for_key(&seed.to_le_bytes(), count).0;
        let mut in_turn = (first..count).chain(0..first).map(PartitionIndex);
        let healthy = in_turn.find(|index| is_healthy(*index));
        healthy.unwrap_or(PartitionIndex(first))
    }

    /// For how long the schedule has owed a job. `next` is its first time after [`Self::after`].
    pub fn overdue_ms(&self, next: Option<WallMs>, now: WallMs) -> u64 {
        let claimed = self.claim.map(|claim| claim.at);
        let since = self.failing_since.or(claimed).or(next);

        match since.filter(|_| !self.is_paused) {
            Some(since) => now.0.saturating_sub(since.0),
            None => 0,
        }
    }
}
