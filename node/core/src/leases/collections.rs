//! Moves jobs into and out of the collections of a [`LeaseTable`].
//!
//! Invariant: a job is in at most one collection, and a fair topic's lines learn of each insertion.

use super::{Held, Job, LeaseTable, OffsetRange, Stage, WaitingJobs};
use crate::ids::{MonoMs, Offset};

impl LeaseTable {
    /// The number of records that are being read for a delivery.
    pub(super) fn reserved_count(&self) -> usize {
        self.held.len() - self.expiry.len()
    }

    /// Puts a job that is in no collection into the set in which it has to wait.
    pub(super) fn requeue(&mut self, job: Job) {
        debug_assert!(self.is_done(job.offset), "a job is in two collections");

        // The entry saves a read of the key, but jobs that keep failing must not fill the index.
        if self.has_ample_room() && !self.policy.is_exhausted(&job) {
            self.note_stage(job.offset, Stage::Returned);
        } else {
            self.leave_line(job.offset);
        }
        if self.policy.replaces {
            self.contest_key_of(job.offset);
        }

        // Key order is checked first. From either of the other sets, the job could be retried or
        // dead-lettered before an earlier record of its key.
        if self.keys.is_batched_behind_head(job.offset) {
            self.behind.insert(job);
        } else if self.policy.is_exhausted(&job) {
            self.exhausted.insert(job);
        } else {
            self.waiting.insert(job);
        }
    }

    /// Empties `behind`, after the index that could release its jobs is gone.
    pub(super) fn requeue_jobs_behind(&mut self) {
        for job in self.behind.remove_matching(|_| true) {
            self.requeue(job);
        }
    }

    /// As [`Self::requeue`], for a job that is due `delay_ms` after the time that it has.
    pub(super) fn requeue_after(&mut self, job: Job, delay_ms: u64) {
        if delay_ms > 0 {
            self.leave_line(job.offset);
        }

        let due = job.due.plus_ms(delay_ms);
        self.requeue(Job { due, ..job });
    }

    /// Stores a job that is in no collection as reserved.
    pub(super) fn insert_reservation(&mut self, job: Job) {
        debug_assert!(self.is_done(job.offset), "a job is in two collections");

        self.held.insert(job.offset, Held { job, since: None });
        self.note_stage(job.offset, Stage::Held);
    }

    /// Stores a job that is in no collection as leased from `since` until `job.due`.
    pub(super) fn insert_lease(&mut self, job: Job, since: MonoMs) {
        debug_assert!(self.is_done(job.offset), "a job is in two collections");

        let since = Some(since);
        self.expiry.insert((job.due, job.offset));
        self.held.insert(job.offset, Held { job, since });
        self.note_stage(job.offset, Stage::Held);
    }

    /// The sets of the jobs that are neither reserved nor leased.
    pub(super) const fn waiting_sets(&self) -> [&WaitingJobs; 4] {
        [
            &self.scheduled,
            &self.waiting,
            &self.behind,
            &self.exhausted,
        ]
    }

    /// Removes a record's job, and drops its reason. The record counts as done unless the caller
    /// reinserts the job.
    pub(super) fn remove_job(&mut self, offset: Offset) -> Option<Job> {
        let mut job = self.take_job(offset)?;
        self.forget_failure(&mut job);
        Some(job)
    }

    /// Takes a job out of the collection that holds it. The job keeps its reference to a shared
    /// failure reason. The caller must reinsert the job or call [`Self::forget_failure`], or the
    /// reason's text is never freed. Its line hears of the change when the job is reinserted or
    /// finished.
    pub(super) fn take_job(&mut self, offset: Offset) -> Option<Job> {
        let Some(held) = self.held.remove(&offset) else {
            self.exhausted_reasons.remove(&offset);
            let sets = [
                &mut self.waiting,
                &mut self.scheduled,
                &mut self.behind,
                &mut self.exhausted,
            ];
            return sets.into_iter().find_map(|set| set.remove(offset));
        };

        self.expiry.remove(&(held.job.due, offset));
        Some(held.job)
    }

    /// Removes all jobs of a range, with their failure reasons and cached due times.
    pub(super) fn remove_jobs(&mut self, range: OffsetRange) {
        while let Some((&offset, _)) = self.held.range(range.from..range.to).next() {
            self.remove_job(offset);
        }

        // The reasons are found through their jobs, so they are released before the jobs go.
        self.release_reasons(range);
        self.scheduled.remove_range(range);
        self.later.remove_range(range);
        self.waiting.remove_range(range);
        self.behind.remove_range(range);
        self.exhausted.remove_range(range);
    }

    /// Marks the records of `range` as done, whatever their state. This is for records that are
    /// corrupt, deleted, purged or stored as dead letters, and for restoring earlier acks.
    pub fn mark_done(&mut self, range: OffsetRange) {
        if range.from >= range.to {
            return;
        }

        // The key index counts the dropped records by looking at `unseen`, so it goes first.
        self.keys.drop_undelivered_range(range, &self.unseen);
        let unfinished_before = self.unfinished_offset_count();
        self.unseen.remove(range);
        self.remove_jobs(range);
        self.done_count += unfinished_before - self.unfinished_offset_count();

        // Keys are unblocked after the removal, so that each key passes directly to a record that
        // is still unfinished.
        self.finish(range);
        self.mark_changed(range);
    }

    /// Unblocks the keys of finished records, and drops their first-lease times.
    pub(super) fn finish(&mut self, range: OffsetRange) {
        self.unblock_keys(range);
        if let Some(lines) = &mut self.lines {
            lines.remove(range);
        }
        self.forget_first_lease_times(range);
    }

    /// Marks every record below `start` as done, as when retention has deleted them. Returns how
    /// many of the records were unfinished.
    pub fn mark_done_below(&mut self, start: Offset) -> u64 {
        let from = self.ack_frontier();
        if start <= from {
            return 0;
        }

        let unfinished = self.unfinished_count_below(start);
        self.mark_done(OffsetRange { from, to: start });
        unfinished
    }
}
