//! Delayed delivery of records whose producer set a due time.
//!
//! That time is in the log, and [`LeaseTable::defer_if_not_due`] compares it with the clock before
//! every lease. What the table remembers only saves reads, so losing it releases nothing early.
//!
//! Invariants: no delayed record is released while the wall clock is untrusted; when a trusted
//! clock is adjusted, scheduled jobs shift with it.

use super::{Change, Job, LeaseTable, Queue};
use crate::defaults::{GAPS_MAX, WAITING_RECORDS_MAX};
use crate::ids::{BootTime, MonoMs, Offset, WallMs};

/// The smallest change that counts as a clock adjustment, since wall and monotonic clocks are not
/// read at the same instant.
const STEP_MIN_MS: u64 = 20;

/// The due time of a job whose record is to be read again as soon as the clock is trusted. No step
/// of the clock moves it.
pub(super) const UNKNOWN_DUE_TIME: MonoMs = MonoMs(0);

/// One reading of a node's clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClockSnapshot {
    /// The monotonic time.
    pub mono: MonoMs,
    /// The wall time.
    pub wall: WallMs,
    /// The wall clock has not jumped, or has been confirmed since.
    pub is_trusted: bool,
}

impl ClockSnapshot {
    const fn has_passed(self, at: WallMs) -> bool {
        self.is_trusted && at.0 <= self.wall.0
    }

    /// Converts a wall time to monotonic time. The result is unknown while the wall clock is
    /// untrusted.
    const fn to_mono(self, at: WallMs) -> MonoMs {
        match self.is_trusted {
            true => self.mono.plus_ms(at.0.saturating_sub(self.wall.0)),
            false => UNKNOWN_DUE_TIME,
        }
    }

    /// Whether the wall clock was adjusted since an `earlier` reading, or has gained or lost trust.
    pub const fn has_changed_since(self, earlier: Self) -> bool {
        self.is_trusted != earlier.is_trusted
            || self.boot_time().0.abs_diff(earlier.boot_time().0) >= STEP_MIN_MS
    }

    const fn boot_time(self) -> BootTime {
        BootTime::from_clocks(self.wall, self.mono)
    }
}

impl LeaseTable {
    /// Gives the lease table the current wall and monotonic time. Call it before
    /// [`Self::reserve`], and before the table is saved.
    pub fn set_clock(&mut self, clock: ClockSnapshot) {
        let known = self.limits.clock.get_or_insert(clock);
        // The correction of an untrusted clock is not applied either: a handover may have brought
        // correct due times meanwhile.
        let is_sure =
            core::mem::replace(&mut known.is_trusted, clock.is_trusted) && clock.is_trusted;
        let step_ms = clock.boot_time().0.saturating_sub(known.boot_time().0);
        if step_ms.unsigned_abs() >= STEP_MIN_MS {
            *known = clock;
            // A wrong shift would be saved and moved with the jobs, so in doubt their due times are
            // reread from the log.
            let step_ms = if is_sure { step_ms } else { i64::MAX };
            self.jobs.shift_schedule_earlier(step_ms);
        }
    }

    /// Notes the due time of a record that was never taken, so that no consumer has to read past
    /// it. Without room for it, [`Self::defer_if_not_due`] finds it later.
    pub fn schedule_delayed_record(&mut self, offset: Offset, at: WallMs, clock: ClockSnapshot) {
        // The gap that the record leaves outlasts its job, if a backlog waits on both sides of it.
        let has_room = !self.limits.allowance.is_out_of_memory
            && self.jobs.gap_count() < GAPS_MAX
            && self.jobs.count() + self.jobs.fresh_due_times().len() < WAITING_RECORDS_MAX;
        let waits = has_room
            && !clock.has_passed(at)
            && self.is_authoritative_for_offset(offset)
            && self.jobs.is_fresh(offset);
        if !waits {
            return;
        }

        let due = clock.to_mono(at);
        if self.order.may_schedule(&self.jobs, offset) {
            self.hold_back(Job::fresh(offset, due), clock);
        } else {
            self.set_clock(clock);
            self.jobs.set_fresh_due_time(offset, Some(due));
        }
    }

    /// Whether a reserved record must not be [granted](Self::grant), because its time has not come.
    /// It waits then.
    #[must_use]
    pub fn defer_if_not_due(&mut self, offset: Offset, at: WallMs, clock: ClockSnapshot) -> bool {
        if clock.has_passed(at) {
            return false;
        }
        if self.order.follower(offset).is_some() {
            self.release_reservation(offset, clock.mono);
            self.reschedule(offset, Some(at), clock);
        } else if let Some(job) = self.jobs.reservation(offset) {
            let due = clock.to_mono(at);
            self.hold_back(Job { due, ..job }, clock);
        }
        true
    }

    fn hold_back(&mut self, job: Job, clock: ClockSnapshot) {
        self.set_clock(clock);
        self.jobs.enqueue(job, Queue::Scheduled);
        self.tell_order(job.offset, Change::Deferred);
        self.jobs.mark_changed(job.offset);
    }

    /// The number of records below `end` that are known to wait for their own due time.
    pub fn not_due_count_below(&self, end: Offset, now: MonoMs) -> u64 {
        self.jobs[Queue::Scheduled].count_not_due(now, end)
            + self.jobs.fresh_due_times().count_not_due(now, end)
    }
}
