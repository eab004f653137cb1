//! Whose turn it is while a retry is due and a new job waits.
//!
//! The retry goes first, since it is older. But a job may fail or postpone itself without end, so
//! only so many retries go in a row. With a rate, where deliveries are few, the two alternate.
//!
//! Invariants: a new job that could be delivered waits for at most that many retries of its
//! partition.

use super::{Held, Job, LeaseTable, OffsetRange};
use crate::defaults::RETRIES_IN_ROW_MAX;
use crate::ids::{MonoMs, Offset};

impl LeaseTable {
    /// The job to reserve next, while any that has waited is due.
    pub(super) fn next_in_turn(&self, now: MonoMs, hwm: Offset) -> Option<Job> {
        let due = self.next_retry(now)?;
        let in_row_max = match self.bucket {
            Some(_) => 1,
            None => RETRIES_IN_ROW_MAX,
        };
        if !due.was_delivered() || self.retries_in_row < in_row_max {
            return Some(due);
        }

        self.next_new_job(now, hwm).or(Some(due))
    }

    /// Reserves the job that [`Self::next_in_turn`] has named.
    pub(super) fn reserve_in_turn(&mut self, job: Job, now: MonoMs, hwm: Offset) {
        if self.take_job(job.offset).is_none() {
            let run = OffsetRange::single_offset(job.offset);
            self.unseen.remove(run);
            self.keys.remove_from_deliverable(run);
        }
        self.held.insert(job.offset, Held { job, since: None });

        let has_overtaken = job.was_delivered() && self.next_new_job(now, hwm).is_some();
        self.retries_in_row = match has_overtaken {
            true => self.retries_in_row.saturating_add(1),
            false => 0,
        };
    }

    /// A job whose producer's time has come, or else the first fresh one.
    fn next_new_job(&self, now: MonoMs, hwm: Offset) -> Option<Job> {
        let is_due = self.scheduled.first_due_time().is_some_and(|at| at <= now);
        if is_due && self.may_release_scheduled() {
            return self.scheduled.first_due_job();
        }

        let fresh = self.next_fresh(hwm, 1)?;
        Some(Job::fresh(fresh.from, now))
    }
}
