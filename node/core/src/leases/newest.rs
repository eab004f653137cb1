//! Lists a table's unfinished jobs from the highest offset down.

use super::{Job, JobState, LeaseTable, UnfinishedJob};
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
            let listed = candidates.map(|(job, since)| self.listed(&job, since, now));
            let in_state = listed.filter(|job| state.is_none_or(|state| state == job.state));
            jobs.extend(in_state.take(max));
        };

        let held = self.held.range(..below).rev();
        add_newest(&mut held.map(|(_, held)| (held.job, held.since)));

        // The due times that the state allows. An exhausted record is waiting at any.
        let (due_times, exhausted_due_times) = match state {
            None => (Some(ANY_TIME), Some(ANY_TIME)),
            Some(JobState::Waiting) => (Some(MonoMs(0)..=now), Some(ANY_TIME)),
            Some(JobState::Delayed) => (Some(now.plus_ms(1)..=MonoMs(u64::MAX)), None),
            Some(JobState::InFlight) => (None, None),
        };
        for (set, due_times) in [
            (&self.scheduled, &due_times),
            (&self.waiting, &due_times),
            (&self.behind, &due_times),
            (&self.exhausted, &exhausted_due_times),
        ] {
            let candidates_in_set = due_times
                .iter()
                .flat_map(|due_times| set.iter_down_from(below, due_times));
            add_newest(&mut candidates_in_set.map(|job| (*job, None)));
        }

        // A record that was never delivered has no job of its own, and is delayed only if `later`
        // has its due time.
        if state == Some(JobState::Delayed) {
            let later = self.later.iter_down_from(below, &ANY_TIME);
            let later = later.filter(|job| self.unseen.contains(job.offset));
            add_newest(&mut later.map(|job| (*job, None)));
        } else if state != Some(JobState::InFlight) {
            let unseen = self.unseen.offsets_down_from(below).map(|offset| {
                let delayed_job = self.later.get(offset).copied();
                (delayed_job.unwrap_or(Job::fresh(offset, now)), None)
            });
            add_newest(&mut { unseen });
        }

        jobs.sort_unstable_by_key(|job| job.offset);
        jobs.split_off(jobs.len().saturating_sub(max))
    }
}

const ANY_TIME: core::ops::RangeInclusive<MonoMs> = MonoMs(0)..=MonoMs(u64::MAX);
