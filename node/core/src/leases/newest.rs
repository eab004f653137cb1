//! Lists a table's unfinished jobs from the highest offset down.

use super::{Job, JobState, LeaseTable, Queue, UnfinishedJob};
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;

impl LeaseTable {
    /// The last `max` unfinished records below an offset, in offset order. With a `state`, only
    /// those that are in it.
    pub fn list_newest_jobs(
        &self,
        state: Option<JobState>,
        below: Offset,
        max: usize,
        now: MonoMs,
    ) -> Vec<UnfinishedJob> {
        // Each set of jobs contributes its newest `max`; the newest of them all are picked at the
        // end.
        let mut jobs = Vec::new();
        let mut add_newest = |candidates: &mut dyn Iterator<Item = (Job, Option<MonoMs>)>| {
            let listed = candidates.map(|(job, since)| self.jobs.listed(&job, since, now));
            let in_state = listed.filter(|job| state.is_none_or(|state| state == job.state));
            jobs.extend(in_state.take(max));
        };

        let held = self.jobs.held().range(..below).rev();
        add_newest(&mut held.map(|(_, held)| (held.job, held.since)));

        for queue in Queue::ALL {
            // The due times that the state allows. An exhausted record is waiting at any.
            let due_times = match (state, queue) {
                (None, _) | (Some(JobState::Waiting), Queue::Exhausted) => ANY_TIME,
                (Some(JobState::InFlight), _) | (_, Queue::Exhausted) => continue,
                (Some(JobState::Waiting), _) => MonoMs(0)..=now,
                (Some(JobState::Delayed), _) => now.plus_ms(1)..=MonoMs(u64::MAX),
            };
            let queued = self.jobs[queue].iter_down_from(below, &due_times);
            add_newest(&mut queued.map(|job| (*job, None)));
        }

        // A fresh record has no job of its own, and is delayed only if its due time is known.
        if state == Some(JobState::Delayed) {
            let delayed = self.jobs.fresh_due_times().iter_down_from(below, &ANY_TIME);
            add_newest(&mut delayed.map(|job| (*job, None)));
        } else if state != Some(JobState::InFlight) {
            let fresh = self.jobs.fresh_offsets_down_from(below);
            add_newest(&mut fresh.map(|offset| (self.jobs.fresh_job(offset, now), None)));
        }

        jobs.sort_unstable_by_key(|job| job.offset);
        jobs.split_off(jobs.len().saturating_sub(max))
    }
}

const ANY_TIME: core::ops::RangeInclusive<MonoMs> = MonoMs(0)..=MonoMs(u64::MAX);
