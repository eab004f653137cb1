//! Delayed delivery of records whose producer set a due time.
//!
//! That time is in the log, and [`LeaseTable::defer_if_not_due`] compares it with the clock before
//! every lease. What the table remembers only saves reads, so losing it releases nothing early.
//!
//! Invariants: no delayed record is released while the wall clock is untrusted; when a trusted
//! clock is adjusted, scheduled jobs shift with it.

use super::{Held, Job, LeaseTable, OffsetRange};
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
    /// [`Self::reserve_for_delivery`], and before the table is saved.
    pub fn set_clock(&mut self, clock: ClockSnapshot) {
        let known = self.clock.get_or_insert(clock);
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
            self.scheduled.shift_due_times_earlier(step_ms);
            self.later.shift_due_times_earlier(step_ms);
        }
    }

    /// Notes the due time of a record that was never taken, so that no consumer has to read past
    /// it. Without room for it, [`Self::defer_if_not_due`] finds it later.
    pub fn schedule_delayed_record(&mut self, offset: Offset, at: WallMs, clock: ClockSnapshot) {
        // The gap that the record leaves outlasts its job, if a backlog waits on both sides of it.
        let has_room = !self.allowance.is_out_of_memory
            && self.gap_count() < GAPS_MAX
            && self.tracked_job_count() + self.later.len() < WAITING_RECORDS_MAX;
        let waits = has_room
            && !clock.has_passed(at)
            && self.is_authoritative_for_offset(offset)
            && self.unseen.contains(offset);
        if !waits {
            return;
        }
        let job = Job::fresh(offset, clock.to_mono(at));
        self.later.remove(offset);
        if self.keys.is_deliverable(offset) || self.may_schedule_before_indexing(offset) {
            self.unseen.remove(OffsetRange::single_offset(offset));
            self.keys
                .remove_from_deliverable(OffsetRange::single_offset(offset));
            self.hold_back(job, clock);
        } else {
            self.set_clock(clock);
            self.later.insert(job);
        }
    }

    /// Whether a reserved record must not be [granted](Self::grant), because its time has not come.
    /// It waits then.
    #[must_use]
    pub fn defer_if_not_due(&mut self, offset: Offset, at: WallMs, clock: ClockSnapshot) -> bool {
        if clock.has_passed(at) {
            return false;
        }
        if self.keys.is_batched_behind_head(offset) {
            self.release_reservation(offset, clock.mono);
            self.reschedule(offset, Some(at), clock);
        } else if let Some(Held { job, since: None }) = self.held.get(&offset).copied() {
            self.held.remove(&offset);
            let due = clock.to_mono(at);
            self.hold_back(Job { due, ..job }, clock);
        }
        true
    }

    fn hold_back(&mut self, job: Job, clock: ClockSnapshot) {
        debug_assert!(self.is_done(job.offset), "a job is in two collections");

        self.set_clock(clock);
        self.scheduled.insert(job);
        self.leave_line(job.offset);
        self.mark_changed(OffsetRange::single_offset(job.offset));
    }

    /// The number of records below `end` that are known to wait for their own due time.
    pub fn not_due_count_below(&self, end: Offset, now: MonoMs) -> u64 {
        self.scheduled.count_not_due(now, end) + self.later.count_not_due(now, end)
    }
}
