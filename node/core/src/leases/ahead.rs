//! The records that a worker gets beyond its free slots.
//!
//! Invariants: such a record has no counted delivery, and has at least two left if its worker dies
//! before starting it. It overtakes no due retry, and leaves half of the leases to other workers.

use super::{LeaseTable, OffsetRange, Purpose, ReserveRequest};
use crate::defaults::LEASES_MAX;
use alloc::vec::Vec;

impl LeaseTable {
    /// Adds up to `request.max` records to the `runs` that [`Self::reserve`] has just reserved.
    /// They come last, since the worker starts an answer's first records at once.
    pub fn reserve_ahead(&mut self, runs: &mut Vec<OffsetRange>, mut request: ReserveRequest) {
        request.max = request.max.min(self.room_ahead());
        request.purpose = Purpose::Consume;
        if request.max == 0 || runs.first().is_none_or(|run| self.runs_alone(run.from)) {
            return;
        }

        // Records that came back unread or were scheduled wait among the retries.
        let mut uncounted = Vec::new();
        while uncounted.len() < request.max
            && let Some(job) = self.order.next_job(self.view(), &request)
        {
            if job.deliveries > 0 || self.limits.policy.needs_isolated_delivery(&job) {
                // Stop here, and take no fresh record either: it would overtake this job.
                request.max = uncounted.len();
            } else {
                self.reserve_job(job);
                uncounted.push(job.offset);
            }
        }

        let limits = self.limits;
        for run in self.fill_with_fresh(uncounted, &limits, &request) {
            match runs.last_mut() {
                Some(last) if last.to == run.from => last.to = run.to,
                _ => runs.push(run),
            }
        }
    }

    /// How many more records may wait in workers for a free slot. Some topics allow none. With a
    /// rate, such jobs would start in bursts. With an order, a key would wait for another key's
    /// job. And a low `max_leases` or a key's bound is meant to count running jobs.
    fn room_ahead(&self) -> usize {
        let policy = self.policy();
        let max_leases = policy.max_leases as usize;
        let has_few_deliveries = policy.max_deliveries.is_some_and(|max| max <= 2);
        let is_paced = self.limits.has_rate || max_leases < LEASES_MAX;
        let depends_on_keys = self.order.is_sequential() || policy.key_max_leases.is_some();
        if has_few_deliveries || is_paced || depends_on_keys {
            return 0;
        }

        (max_leases / 2).saturating_sub(self.jobs.held().len())
    }
}
