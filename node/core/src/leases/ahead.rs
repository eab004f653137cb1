//! The records that a worker gets beyond its free slots.
//!
//! Invariants: such a record has no counted delivery, and has at least two left if its worker dies
//! before starting it. It overtakes no due retry, and leaves half of the leases to other workers.

use super::{LeaseTable, OffsetRange};
use crate::defaults::LEASES_MAX;
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;

impl LeaseTable {
    /// Adds up to `ahead` records to the `runs` that [`Self::reserve_for_delivery`] has just
    /// reserved. They come last, since the worker starts an answer's first records at once.
    pub fn reserve_ahead(
        &mut self,
        runs: &mut Vec<OffsetRange>,
        now: MonoMs,
        hwm: Offset,
        ahead: usize,
    ) {
        let mut max = ahead.min(self.room_ahead());
        if max == 0 || runs.first().is_none_or(|run| self.runs_alone(run.from)) {
            return;
        }

        if self.lines.is_some() {
            return runs.extend(self.reserve_ahead_by_turns(now, hwm, max));
        }

        // Records that came back unread or were scheduled wait among the retries.
        let mut uncounted = Vec::new();
        while uncounted.len() < max
            && let Some(job) = self.next_due_job(now)
        {
            if job.deliveries > 0 || self.policy.needs_isolated_delivery(&job) {
                // Stop here, and take no fresh record either: it would overtake this job.
                max = uncounted.len();
            } else {
                self.reserve_waiting(job);
                uncounted.push(job.offset);
            }
        }

        for run in self.fill_with_fresh(uncounted, now, hwm, max) {
            match runs.last_mut() {
                Some(last) if last.to == run.from => last.to = run.to,
                _ => runs.push(run),
            }
        }
    }

    fn runs_alone(&self, offset: Offset) -> bool {
        let held = self.held.get(&offset);
        held.is_some_and(|held| self.policy.needs_isolated_delivery(&held.job))
    }

    /// A rate's starts would bunch, a key's next record would wait for another key's job, and a
    /// low `max_leases` or a key's bound is meant to count running jobs.
    fn room_ahead(&self) -> usize {
        let max_leases = self.policy.max_leases as usize;
        let has_few_deliveries = self.policy.max_deliveries.is_some_and(|max| max <= 2);
        let is_paced = self.bucket.is_some() || self.policy.ordered || max_leases < LEASES_MAX;
        if has_few_deliveries || is_paced || self.policy.key_max_leases.is_some() {
            return 0;
        }

        (max_leases / 2).saturating_sub(self.held.len())
    }
}
