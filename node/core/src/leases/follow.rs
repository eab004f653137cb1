//! Turns a lease table's changes into updates, and rebuilds a table from updates.
//!
//! Two receivers need a copy of the table: the journal file, for a restart, and the target of a
//! move. A table can hold millions of jobs, so copying all of it at every save would stall the
//! shard. Instead, a tracker for each receiver remembers which offsets have changed, and an update
//! describes the current state of those offsets. A receiver that starts with nothing also gets a
//! *scan* of the whole table, which is spread over as many updates as it needs.
//!
//! ```text
//!   offset    0  1  2  3  │  4       5  6        7         8 ...
//!   table     done        │  leased  done        waiting   fresh
//!   update    frontier: 4 │  Job(4)  Done(5..7)  Job(7)    (nothing)
//! ```
//!
//! Updates can be lost, as when a crash cuts off the end of the journal. So only the frontier and
//! an explicit `Done` finish a record, and a record that no update mentions stays deliverable. If
//! absence meant done, as it does inside the table, a lost update would lose records. As it is, a
//! lost update can only repeat a record, bring a retry forward, or leave a delivery count stale.
//!
//! # Invariants
//!
//! - An update's size is bounded. Apart from a scan, it depends on the changes, not on the table.
//! - A job's snapshot never revives a record that is done.
//! - Nothing is applied at or beyond the log end that the caller gives.
//!
//! `tests/following.rs` checks all three, and `tests/model.rs` loses updates at random.

use super::job::Held;
use super::jobs::Entry;
use super::tracker::{ChangeTracker, SentUpdate};
use super::{
    Change, END, Job, JobSnapshot, JobStateChange, LeaseTable, LeaseTableUpdate, OffsetRange, Queue,
};
use crate::defaults::{LEASE_UPDATE_CHANGES_MAX, RESTORED_LEASE_GRACE_MS, TRACKED_JOBS_MAX};
use crate::ids::{MonoMs, Offset};
use alloc::string::String;
use alloc::vec::Vec;

/// An exhausted record's reason counts as one change per this many bytes. Otherwise, long reasons
/// could make an update many times larger than its budget intends.
const CHANGE_BYTES: usize = 64;

/// A destination of a lease table's updates: the journal file or a move's target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseUpdateReceiver {
    /// The journal file, from which the lease table is restored after a restart.
    Journal,
    /// The target of a move.
    Target,
}

/// Applying so many changes takes a third of a millisecond, and a whole update up to twenty.
const STEP_CHANGES: usize = 128;

impl LeaseTableUpdate {
    /// The number of calls of [`LeaseTable::apply_sync_step`] that apply this update.
    pub fn step_count(&self) -> usize {
        self.changes.len().div_ceil(STEP_CHANGES).max(1)
    }
}

impl LeaseTable {
    /// Starts tracking lease changes for a receiver that already has the table's current state.
    pub fn track_changes_for(&mut self, receiver: LeaseUpdateReceiver) {
        self.jobs.trackers[receiver as usize] = Some(ChangeTracker::default());
    }

    /// Starts sending the whole lease table to the journal or a move's target, in addition to new
    /// changes.
    pub fn start_full_sync(&mut self, receiver: LeaseUpdateReceiver) {
        let tracker = self.jobs.trackers[receiver as usize].get_or_insert_default();
        tracker.scan = Some(Offset(0));
    }

    /// Stops tracking lease changes for the journal or a move's target.
    pub fn stop_tracking_changes(&mut self, receiver: LeaseUpdateReceiver) {
        self.jobs.trackers[receiver as usize] = None;
    }

    /// Whether there are lease changes that this receiver has not been sent.
    pub fn has_unsent_changes(&self, receiver: LeaseUpdateReceiver) -> bool {
        let tracker = self.jobs.trackers[receiver as usize].as_ref();
        tracker.is_some_and(|tracker| tracker.scan.is_some() || !tracker.dirty.is_empty())
    }

    /// Marks the last lease update to this receiver as unsent, because it may not have arrived.
    pub fn mark_last_update_unsent(&mut self, receiver: LeaseUpdateReceiver) {
        if let Some(tracker) = &mut self.jobs.trackers[receiver as usize] {
            tracker.mark_last_update_unsent();
        }
    }

    /// Builds the next lease update for the journal or a move's target. Recent changes go first, so
    /// a full sync does not delay them.
    pub fn next_sync_update(
        &mut self,
        receiver: LeaseUpdateReceiver,
        now: MonoMs,
    ) -> LeaseTableUpdate {
        self.next_sync_update_limited(receiver, now, LEASE_UPDATE_CHANGES_MAX)
    }

    /// As [`Self::next_sync_update`], describing at most `budget` entries of the table.
    pub fn next_sync_update_limited(
        &mut self,
        receiver: LeaseUpdateReceiver,
        now: MonoMs,
        mut budget: usize,
    ) -> LeaseTableUpdate {
        self.jobs.assert_none_is_missing();

        let tracker = self.jobs.trackers[receiver as usize].take();
        let mut tracker = tracker.unwrap_or_default();
        let frontier = self.ack_frontier();
        let mut changes = Vec::new();
        let mut describe = |from: Offset, to| {
            // The frontier already tells the receiver about the records below it.
            let from = from.max(frontier).min(to);
            self.describe(OffsetRange { from, to }, now, &mut budget, &mut changes)
        };

        OffsetRange::sort_and_merge(&mut tracker.dirty);

        // In an ordered topic, the receiver must not learn of a key's later ack before an earlier
        // ack. If the owner died in between, only the older record would be delivered again, and
        // would run last. So changes beyond the scan are left to the scan, which goes in offset
        // order.
        if let Some(scan) = tracker.scan
            && self.order.is_sequential()
        {
            tracker.dirty.retain_mut(|range| {
                range.to = range.to.min(scan);
                range.from < range.to
            });
        }

        // Send the changed ranges first. What the budget does not cover stays dirty.
        let mut sent_ranges = Vec::new();
        tracker.dirty.retain_mut(|range| {
            let from = range.from;
            let to = describe(range.from, range.to);
            if from.max(frontier) < to {
                sent_ranges.push(OffsetRange { from, to });
            }
            range.from = to;
            to < range.to
        });

        // This is recorded before the scan advances, so that a lost update rewinds the scan too.
        tracker.sent = SentUpdate {
            ranges: sent_ranges,
            scan: tracker.scan,
        };

        // What is left of the budget continues the scan of the whole table.
        if let Some(from) = tracker.scan {
            let scan_end = describe(from, END);
            tracker.scan = if scan_end < END { Some(scan_end) } else { None };
        }

        // A table that awaits its handover is incomplete. If the journal called it whole, a
        // restarted owner would not ask for the handover again, and the source could delete its
        // table too early.
        let whole = tracker.scan.is_none() && self.limits.uncertain_below.is_none();
        self.jobs.trackers[receiver as usize] = Some(tracker);

        LeaseTableUpdate {
            frontier,
            whole,
            more: self.has_unsent_changes(receiver),
            reasons: self.jobs.notes.retry_reasons.extract_for(&mut changes),
            changes,
        }
    }

    /// Applies an update from another table of the same log. The update was made `age_ms` before
    /// `now`.
    ///
    /// Changes at or above `end` are ignored. Those offsets may belong to other records in this
    /// log, and an ack for an old record must not finish a new one.
    pub fn apply_sync_update(
        &mut self,
        update: &LeaseTableUpdate,
        end: Offset,
        now: MonoMs,
        age_ms: u64,
    ) {
        for step in 0..update.step_count() {
            self.apply_sync_step(update, step, end, now, age_ms);
        }
    }

    /// One step of [`Self::apply_sync_update`]. The steps are applied in order, and each leaves the
    /// table as a shorter update would.
    pub fn apply_sync_step(
        &mut self,
        update: &LeaseTableUpdate,
        step: usize,
        end: Offset,
        now: MonoMs,
        age_ms: u64,
    ) {
        // The last range of fresh records must reach `END`, even if the update is malformed. A
        // scan ends only when it reaches that range.
        let end = end.min(Offset(END.0 - 1));
        self.mark_done_below(update.frontier.min(end));

        let changes = update.changes.iter().skip(step * STEP_CHANGES);
        for change in changes.take(STEP_CHANGES) {
            match change {
                JobStateChange::Done(range) => self.mark_done(range.cut_at(end)),
                JobStateChange::Job(snapshot) if snapshot.offset < end => {
                    self.apply_snapshot(*snapshot, &update.reasons, now, age_ms)
                }
                JobStateChange::Reason(offset, reason) if *offset < end => {
                    self.store_exhausted_reason(*offset, reason);
                }
                JobStateChange::Job(_) | JobStateChange::Reason(..) => {}
            }
        }
    }

    /// Replaces the state of one unfinished record. `reasons` are the texts of the snapshot's
    /// update.
    fn apply_snapshot(
        &mut self,
        snapshot: JobSnapshot,
        reasons: &[String],
        now: MonoMs,
        age_ms: u64,
    ) {
        let offset = snapshot.offset;
        if let Some(mut replaced) = self.jobs.get(offset) {
            self.jobs.notes.forget_failure(&mut replaced);
        } else if !self.admit_snapshot(snapshot) {
            return;
        }

        // No two tables share a monotonic clock, so the snapshot's times are relative. Without
        // subtracting its age, every restart would prolong all leases and delays.
        let due_in_ms = snapshot.due_in_ms.saturating_sub_unsigned(age_ms);
        let mut job = Job::from_snapshot(snapshot, MonoMs(now.0.saturating_add_signed(due_in_ms)));
        if job.may_have_reason() && snapshot.held_ms.is_none() {
            job.reason = self.adopt_reason(snapshot.reason, reasons);
        }

        // The target of a move may have indexed the record as one that is due.
        if snapshot.held_ms.is_none() && due_in_ms > 0 {
            self.tell_order(offset, Change::Deferred);
        }

        if let Some(held_ms) = snapshot.held_ms {
            let held_ms = held_ms.saturating_add(age_ms);
            self.jobs.lease(job, MonoMs(now.0.saturating_sub(held_ms)));
            self.tell_order(offset, Change::Leased);
        } else if !job.was_delivered() && due_in_ms > 0 {
            // Among the retries, this job would count towards a low `max_leases` and block other
            // records until its due time.
            self.jobs.enqueue(job, Queue::Scheduled);
        } else {
            self.requeue(job);
        }

        // This table has its own receivers. A new owner must save what the handover brings.
        self.jobs.mark_changed(offset);
    }

    /// Whether a record without a job gets this one. Drops an index that could not cope with that.
    fn admit_snapshot(&mut self, snapshot: JobSnapshot) -> bool {
        // An old snapshot must not revive a record that is done. And updates come from a disk or a
        // peer, so they must not grow the table without bound. A record that does not fit stays
        // fresh, and is later delivered as if it were new.
        if !self.jobs.is_fresh(snapshot.offset) || self.jobs.count() >= TRACKED_JOBS_MAX {
            return false;
        }

        // The target of a move indexes keys while updates still arrive; see `prepared_keys`.
        if self.order.is_blocked(snapshot.offset, None) {
            let job = Job::from_snapshot(snapshot, MonoMs(0));
            if snapshot.held_ms.is_none() && !job.was_delivered() {
                return false;
            }
            self.forget_keys();
        }
        true
    }

    /// Makes all offsets from `end` on fresh again.
    ///
    /// A log can be shorter than its table, as after a forced promotion. New records then reuse the
    /// missing offsets. They would never be delivered if they inherited the old acks.
    pub fn truncate_to(&mut self, end: Offset) {
        if self.order.index().is_some_and(|index| index.reaches(end)) {
            self.forget_keys();
        }
        self.jobs.truncate_to(end);
    }

    /// Makes every lease last at least [`RESTORED_LEASE_GRACE_MS`] from `now`. Consumers cannot
    /// extend leases during a restart or a failed handover. Without this time to find the owner
    /// again, their running jobs would be delivered a second time.
    pub fn extend_leases_by_grace(&mut self, now: MonoMs) {
        let until = now.plus_ms(RESTORED_LEASE_GRACE_MS);
        while let Some(&(expires_at, offset)) = self.jobs.expiries().first()
            && expires_at < until
        {
            let Held { job, since } = self.jobs.held()[&offset];
            self.jobs
                .lease(Job { due: until, ..job }, since.unwrap_or(now));
        }
    }

    /// Adds the state of a range's records to an update until its size budget is used up, and
    /// returns the offset reached.
    fn describe(
        &self,
        range: OffsetRange,
        now: MonoMs,
        budget: &mut usize,
        changes: &mut Vec<JobStateChange>,
    ) -> Offset {
        let mut cursor = range.from;
        if cursor == range.to || *budget == 0 {
            return cursor;
        }

        for entry in self.jobs.entries_from(cursor) {
            *budget -= 1;
            // The records between two unfinished entries are done.
            let to = entry.range().from.min(range.to);
            if cursor < to {
                changes.push(JobStateChange::Done(OffsetRange { from: cursor, to }));
            }

            // An entry beyond the range only marks where the done records end. A fresh range
            // needs no change, because records start as fresh at the receiver.
            if let Entry::Job(job, since) = entry
                && to < range.to
            {
                changes.push(JobStateChange::Job(job.to_snapshot(since, now)));
                // The reason must follow its job, because the receiver drops a reason without a
                // job.
                if let Some(reason) = self.jobs.notes.exhausted_reasons.get(&job.offset) {
                    *budget = budget.saturating_sub(reason.len().div_ceil(CHANGE_BYTES));
                    changes.push(JobStateChange::Reason(job.offset, reason.clone()));
                }
            }

            cursor = entry.range().to.min(range.to);
            if cursor == range.to || *budget == 0 {
                break;
            }
        }

        cursor
    }
}
