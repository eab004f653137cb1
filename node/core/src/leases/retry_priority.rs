//! Chooses between a due retry and a new job, so that retries cannot starve new jobs.
//!
//! A retry normally goes first, because it is older. But jobs can fail or postpone themselves
//! indefinitely. With enough such jobs some retry is always due, and no new job would ever start.
//! So after [`RETRIES_IN_ROW_MAX`] retries in a row have overtaken a new job, the new job goes
//! first. In a topic with a `max_rate`, each of those retries would cost the new job a wait for
//! another token, so retries and new jobs alternate.
//!
//! A *new job* is a fresh record, or a scheduled record whose due time has come. It goes first
//! only if the table's limits allow its delivery, so this choice never breaks a topic's order.
//!
//! `tests/retry_priority.rs` checks both limits and the order.

use super::{Job, LeaseTable, OffsetRange};
use crate::defaults::RETRIES_IN_ROW_MAX;
use crate::ids::{MonoMs, Offset};

impl LeaseTable {
    /// The job to reserve next. Returns `None` if no retry or scheduled job is due. There is
    /// nothing to choose then, and the caller reserves fresh records in whole ranges.
    pub(super) fn next_retry_or_new_job(&self, now: MonoMs, hwm: Offset) -> Option<Job> {
        let due = self.next_due_job(now)?;
        let in_row_max = if self.bucket.is_some() {
            1
        } else {
            RETRIES_IN_ROW_MAX
        };

        // A due job that was never delivered is not a retry, so it does not have to yield.
        if !due.was_delivered() || self.retries_in_row < in_row_max {
            return Some(due);
        }

        // If there is no new job, the retry goes anyway rather than leave the consumer idle.
        self.next_new_job(now, hwm).or(Some(due))
    }

    /// Reserves the job that [`Self::next_retry_or_new_job`] has chosen.
    pub(super) fn reserve_chosen_job(&mut self, job: Job, now: MonoMs, hwm: Offset) {
        // A fresh record has no job to take. It must leave `unseen` and the key index instead, or
        // it would be reserved a second time.
        if self.take_job(job.offset).is_none() {
            let range = OffsetRange::single_offset(job.offset);
            self.unseen.remove(range);
            self.keys.remove_from_deliverable(range);
        }
        self.insert_reservation(job);

        // Only retries that keep a new job waiting are counted. Otherwise a job that has just
        // arrived would overtake retries without having waited at all.
        let has_overtaken = job.was_delivered() && self.next_new_job(now, hwm).is_some();
        if has_overtaken {
            self.retries_in_row = self.retries_in_row.saturating_add(1);
        } else {
            self.retries_in_row = 0;
        }
    }

    /// A scheduled job that is due, or else the first fresh record.
    fn next_new_job(&self, now: MonoMs, hwm: Offset) -> Option<Job> {
        let is_due = self.scheduled.first_due_time().is_some_and(|at| at <= now);
        if is_due && self.may_release_scheduled() {
            return self.scheduled.first_due_job();
        }

        let fresh = self.next_fresh(hwm, 1)?;
        Some(Job::fresh(fresh.from, now))
    }
}
