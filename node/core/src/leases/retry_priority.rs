//! Chooses between a due retry and a new job, so that retries cannot starve new jobs.
//!
//! A retry normally goes first, because it is older. But jobs can fail or postpone themselves
//! indefinitely. With enough such jobs some retry is always due, and no new job would ever start.
//! So after [a few](crate::defaults::RETRIES_IN_ROW_MAX) retries in a row have overtaken a new job,
//! the new job goes first. In a topic with a `max_rate`, each of those retries would cost the new
//! job a wait for another token, so retries and new jobs alternate.
//!
//! A *new job* is a fresh record, or a scheduled record whose due time has come. It goes first
//! only if the table's limits allow its delivery, so this choice never breaks a topic's order.
//!
//! `tests/retry_priority.rs` checks both limits and the order.

use super::{Job, LeaseTable, Limits, Queue, ReserveRequest, View};

impl LeaseTable {
    /// The job to reserve next, of those that are chosen one by one.
    pub(super) fn choose_job(&self, table: View, request: &ReserveRequest) -> Option<Job> {
        let next = self.order.next_job(table, request)?;

        // A due job that was never delivered is not a retry, so it does not have to yield.
        let may_overtake = self.retries_in_row < table.limits.retries_in_row_max();
        if !next.was_delivered() || may_overtake || self.order.takes_turns() {
            return Some(next);
        }

        // If there is no new job, the retry goes anyway rather than leave the consumer idle.
        self.next_new_job(table, request).or(Some(next))
    }

    /// Only retries that keep a new job waiting are counted. Otherwise a job that has just arrived
    /// would overtake retries without having waited at all.
    pub(super) fn count_retry(&mut self, job: &Job, limits: &Limits, request: &ReserveRequest) {
        if self.order.takes_turns() {
            return;
        }

        let new_job = || self.next_new_job(limits.on(&self.jobs), request);
        self.retries_in_row = match job.was_delivered() && new_job().is_some() {
            true => self.retries_in_row.saturating_add(1),
            false => 0,
        };
    }

    /// A scheduled job that is due, or else the first fresh record.
    fn next_new_job(&self, table: View, request: &ReserveRequest) -> Option<Job> {
        let scheduled = self.jobs[Queue::Scheduled].first_due_by(request.now);
        if scheduled.is_some() && table.may_release_scheduled() {
            return scheduled;
        }

        let fresh = self.order.next_fresh(table, request.hwm, 1)?;
        Some(Job::fresh(fresh.from, request.now))
    }
}
