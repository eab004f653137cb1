//! Sends a lease table's changes to the journal file and to a move's target, and rebuilds a table
//! from such updates.
//!
//! Invariants: an update's size is proportional to the changes, and bounded; records below the
//! frontier are left out; a hint never revives a record that is done; nothing at or beyond a log's
//! end is applied.

use super::{
    ChangeTracker, END, Held, Job, JobSnapshot, JobStateChange, LeaseTable, LeaseTableUpdate,
    OffsetRange,
};
use crate::defaults::{
    CONFIGURABLE_LEASES_MAX, LEASE_UPDATE_CHANGES_MAX, RESTORED_LEASE_GRACE_MS, WAITING_RECORDS_MAX,
};
use crate::ids::{MonoMs, Offset};
use alloc::string::String;
use alloc::vec::Vec;

/// An exhausted record's reason counts as one change per this many bytes, so that reasons do not
/// make an update larger.
const CHANGE_BYTES: usize = 64;

/// A destination of a lease table's updates: the journal file or a move's target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseUpdateReceiver {
    /// The journal file, from which the lease table is restored after a restart.
    Journal,
    /// The target of a move.
    Target,
}

/// An entry of a lease table: one unfinished job, or a range of never-delivered records.
#[derive(Clone, Copy)]
pub(super) enum UnfinishedEntry<'a> {
    Unseen(OffsetRange),
    /// A job, and since when it is leased.
    Job(&'a Job, Option<MonoMs>),
}

impl UnfinishedEntry<'_> {
    pub(super) const fn offset_range(self) -> OffsetRange {
        match self {
            Self::Unseen(run) => run,
            Self::Job(job, _) => OffsetRange::single_offset(job.offset),
        }
    }
}

/// Merges two sequences that are in offset order.
fn merge<'a>(
    left: impl Iterator<Item = UnfinishedEntry<'a>>,
    right: impl Iterator<Item = UnfinishedEntry<'a>>,
) -> impl Iterator<Item = UnfinishedEntry<'a>> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    core::iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some(a), Some(b)) if b.offset_range().from < a.offset_range().from => right.next(),
        (Some(_), _) => left.next(),
        (None, _) => right.next(),
    })
}

impl LeaseTable {
    /// Starts tracking lease changes for a receiver that already has the table's current state.
    pub fn track_changes_for(&mut self, follower: LeaseUpdateReceiver) {
        self.trackers[follower as usize] = Some(ChangeTracker::default());
    }

    /// Starts sending the whole lease table to the journal or a move's target, in addition to new
    /// changes.
    pub fn start_full_sync(&mut self, follower: LeaseUpdateReceiver) {
        let tracker = self.trackers[follower as usize].get_or_insert_default();
        tracker.scan = Some(Offset(0));
    }

    /// Stops tracking lease changes for the journal or a move's target.
    pub fn stop_tracking_changes(&mut self, follower: LeaseUpdateReceiver) {
        self.trackers[follower as usize] = None;
    }

    /// Whether there are lease changes that this receiver has not been sent.
    pub fn has_unsent_changes(&self, follower: LeaseUpdateReceiver) -> bool {
        let tracker = self.trackers[follower as usize].as_ref();
        tracker.is_some_and(|tracker| tracker.scan.is_some() || !tracker.dirty.is_empty())
    }

    /// Marks the last lease update to this receiver as unsent, because it may not have arrived.
    pub fn mark_last_update_unsent(&mut self, follower: LeaseUpdateReceiver) {
        if let Some(tracker) = &mut self.trackers[follower as usize] {
            tracker.mark_last_update_unsent();
        }
    }

    /// Builds the next lease update for the journal or a move's target. Recent changes go first, so
    /// a full sync does not delay them.
    pub fn next_sync_update(
        &mut self,
        follower: LeaseUpdateReceiver,
        now: MonoMs,
    ) -> LeaseTableUpdate {
        self.next_sync_update_limited(follower, now, LEASE_UPDATE_CHANGES_MAX)
    }

    /// As [`Self::next_sync_update`], describing at most `budget` entries of the table.
    pub fn next_sync_update_limited(
        &mut self,
        follower: LeaseUpdateReceiver,
        now: MonoMs,
        mut budget: usize,
    ) -> LeaseTableUpdate {
        let mut tracker = self.trackers[follower as usize].take().unwrap_or_default();
        let frontier = self.ack_frontier();
        let mut changes = Vec::new();
        let mut describe = |from: Offset, to| {
            let from = from.max(frontier).min(to);
            self.describe(OffsetRange { from, to }, now, &mut budget, &mut changes)
        };

        tracker.sort_and_merge_ranges();

        // If the owner dies, the receiver must not have a key's later ack without the earlier one,
        // or the older record would run last. So changes beyond the scan are left to the scan,
        // which sends them in order.
        if let Some(scan) = tracker.scan.filter(|_| self.policy.ordered) {
            tracker.dirty.retain_mut(|run| {
                run.to = run.to.min(scan);
                run.from < run.to
            });
        }

        // Send the changed ranges first. What the budget does not cover stays dirty.
        let mut sent_ranges = Vec::new();
        tracker.dirty.retain_mut(|run| {
            let from = run.from;
            let to = describe(run.from, run.to);
            if from.max(frontier) < to {
                sent_ranges.push(OffsetRange { from, to });
            }
            run.from = to;
            to < run.to
        });
        tracker.sent = (sent_ranges, tracker.scan);

        // What is left of the budget continues the scan of the whole table.
        let scan_end = tracker.scan.map(|from| describe(from, END));
        tracker.scan = scan_end.filter(|scan_end| *scan_end < END);
        let whole = tracker.scan.is_none() && self.uncertain_below.is_none();
        self.trackers[follower as usize] = Some(tracker);

        LeaseTableUpdate {
            frontier,
            whole,
            more: self.has_unsent_changes(follower),
            reasons: self.retry_reasons.extract_for(&mut changes),
            changes,
        }
    }

    /// Applies an update of another table of this log, as far as it is about records below `end`.
    /// The update was made `age_ms` before `now`.
    pub fn apply_sync_update(
        &mut self,
        update: &LeaseTableUpdate,
        end: Offset,
        now: MonoMs,
        age_ms: u64,
    ) {
        let end = end.min(Offset(END.0 - 1));
        self.mark_done_below(update.frontier.min(end));

        for change in &update.changes {
            match change {
                &JobStateChange::Done(OffsetRange { from, to }) => self.mark_done(OffsetRange {
                    from,
                    to: to.min(end),
                }),
                JobStateChange::Job(hint) if hint.offset < end => {
                    self.apply_hint(*hint, &update.reasons, now, age_ms)
                }
                JobStateChange::Reason(offset, reason) if *offset < end => {
                    self.store_exhausted_reason(*offset, reason);
                }
                JobStateChange::Job(_) | JobStateChange::Reason(..) => {}
            }
        }
    }

    fn apply_hint(&mut self, hint: JobSnapshot, reasons: &[String], now: MonoMs, age_ms: u64) {
        let run = OffsetRange::single_offset(hint.offset);
        let has_room =
            self.tracked_job_count() < WAITING_RECORDS_MAX + CONFIGURABLE_LEASES_MAX as usize;
        if !(has_room && self.unseen.remove(run)) && self.remove_job(hint.offset).is_none() {
            return;
        }
        let due_in_ms = hint.due_in_ms.saturating_sub_unsigned(age_ms);
        let mut job = Job::from_snapshot(hint, MonoMs(now.0.saturating_add_signed(due_in_ms)));
        if job.may_have_reason() && hint.held_ms.is_none() {
            job.reason = self.adopt_reason(hint.reason, reasons);
        }
        match hint.held_ms.map(|held_ms| held_ms.saturating_add(age_ms)) {
            Some(held_ms) => self.hold(job, MonoMs(now.0.saturating_sub(held_ms))),
            None if !job.was_delivered() && due_in_ms > 0 => self.scheduled.insert(job),
            None => self.wait(job),
        }
        self.mark_changed(run);
    }

    /// Forgets everything about the records from `end` on, whose offsets may be used again.
    pub fn truncate_to(&mut self, end: Offset) {
        self.remove_jobs(OffsetRange { from: end, to: END });
        self.unseen.insert_all_from(end);
    }

    /// Makes every lease last at least [`RESTORED_LEASE_GRACE_MS`], after a time in which nobody
    /// could extend it.
    pub fn extend_leases_by_grace(&mut self, now: MonoMs) {
        let until = now.plus_ms(RESTORED_LEASE_GRACE_MS);
        while let Some(&(_, offset)) = self.expiry.first().filter(|(at, _)| *at < until) {
            let Held { job, since } = self.held[&offset];
            self.take_job(offset);
            self.hold(Job { due: until, ..job }, since.unwrap_or(now));
        }
    }

    pub(super) fn mark_changed(&mut self, run: OffsetRange) {
        for tracker in self.trackers.iter_mut().flatten() {
            tracker.mark_changed(run);
        }
    }

    /// The records at and above `at` that are not done, in offset order. The last entry reaches the
    /// end of all offsets.
    pub(super) fn unfinished_entries_from(
        &self,
        at: Offset,
    ) -> impl Iterator<Item = UnfinishedEntry<'_>> {
        self.unfinished_entries_due_by(at, MonoMs(u64::MAX))
    }

    /// As [`Self::unfinished_entries_from`], without the scheduled jobs and retries that are due
    /// after `due_by`.
    pub(super) fn unfinished_entries_due_by(
        &self,
        from: Offset,
        due_by: MonoMs,
    ) -> impl Iterator<Item = UnfinishedEntry<'_>> {
        let held = self.held.range(from..);
        let held = held.map(|(_, held)| UnfinishedEntry::Job(&held.job, held.since));
        let as_entry = |job| UnfinishedEntry::Job(job, None);

        let unseen = self.unseen.ranges_from(from).map(UnfinishedEntry::Unseen);
        let scheduled = self
            .scheduled
            .iter_due_from_offset(from, due_by)
            .map(as_entry);
        let waiting = self
            .waiting
            .iter_due_from_offset(from, due_by)
            .map(as_entry);
        let behind = self.behind.iter_from_offset(from).map(as_entry);
        let exhausted = self.exhausted.iter_from_offset(from).map(as_entry);

        merge(
            merge(merge(unseen, held), scheduled),
            merge(merge(waiting, behind), exhausted),
        )
    }

    /// Adds the state of a range's records to an update until its size budget is used up, and
    /// returns the offset reached.
    fn describe(
        &self,
        run: OffsetRange,
        now: MonoMs,
        budget: &mut usize,
        changes: &mut Vec<JobStateChange>,
    ) -> Offset {
        let mut cursor = run.from;
        if cursor == run.to || *budget == 0 {
            return cursor;
        }

        for entry in self.unfinished_entries_from(cursor) {
            *budget -= 1;
            // The records between two unfinished entries are done.
            let to = entry.offset_range().from.min(run.to);
            if cursor < to {
                changes.push(JobStateChange::Done(OffsetRange { from: cursor, to }));
            }

            if let UnfinishedEntry::Job(job, since) = entry
                && to < run.to
            {
                changes.push(JobStateChange::Job(job.to_snapshot(since, now)));
                if let Some(reason) = self.exhausted_reasons.get(&job.offset) {
                    *budget = budget.saturating_sub(reason.len().div_ceil(CHANGE_BYTES));
                    changes.push(JobStateChange::Reason(job.offset, reason.clone()));
                }
            }

            cursor = entry.offset_range().to.min(run.to);
            if cursor == run.to || *budget == 0 {
                break;
            }
        }

        cursor
    }
}
