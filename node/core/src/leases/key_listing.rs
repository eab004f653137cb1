//! Tells an operator which keys have the most jobs, from the index alone.
//!
//! Invariants: the work does not grow with the number of keys or of their jobs; a job is either
//! counted for its key, or among the unindexed.

use super::{JobState, KeyHash, LeaseTable};
use crate::defaults::CONFIGURABLE_LEASES_MAX;
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;
use core::cmp::Reverse;
use serde::{Deserialize, Serialize};

/// The most keys in a listing. Each takes a read of one record.
pub const LISTED_KEYS_MAX: usize = 100;
/// The keys that a partition compares: less than a millisecond of work. If more have over half as
/// many jobs as the largest, a listing may miss that one.
const EXAMINED_KEYS_MAX: usize = 4_096;
/// An ordered topic looks up the states of so many jobs of a key, and takes the rest for ready.
const EXAMINED_JOBS_MAX: usize = 1_024;

/// The indexed jobs of one key in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyJobCounts {
    /// The jobs that are due, also if they wait for their key.
    pub ready: u64,
    /// The jobs that are leased.
    pub in_flight: u64,
    /// The jobs that wait for their time.
    pub delayed: u64,
    /// The oldest ready job, or else any job. Its record tells the key, whose hash no other node
    /// could use.
    pub sample: Offset,
}

impl KeyJobCounts {
    /// The jobs in all states.
    pub const fn total(&self) -> u64 {
        self.ready
            .saturating_add(self.in_flight)
            .saturating_add(self.delayed)
    }
}

impl LeaseTable {
    /// At most `max` keys with about their numbers of jobs, the largest first. `None` stands for
    /// the records of a fair topic that have no key.
    pub fn largest_keys(&self, max: usize) -> Vec<(Option<KeyHash>, usize)> {
        let mut keys: Vec<_> = match &self.lines {
            Some(lines) => lines.sizes().take(EXAMINED_KEYS_MAX).collect(),
            None => self.keys.sizes().take(EXAMINED_KEYS_MAX).collect(),
        };

        keys.sort_by_key(|(_, job_count)| Reverse(*job_count));
        keys.truncate(max);
        keys
    }

    /// The unfinished records below `hwm` that count for no key.
    pub fn unindexed_count(&self, hwm: Offset) -> u64 {
        let indexed_count = match &self.lines {
            Some(lines) => lines.record_count() as u64,
            None => self.keys.keyed_record_count(),
        };
        self.unfinished_count_below(hwm)
            .saturating_sub(indexed_count)
    }

    /// The jobs of one of the [largest keys](Self::largest_keys), if it still has any.
    pub fn job_counts_of_key(&self, key: Option<KeyHash>, now: MonoMs) -> Option<KeyJobCounts> {
        let Some(lines) = &self.lines else {
            return self.job_counts_in_order(key?, now);
        };

        // A line knows only its waiting jobs. The others are leased, or have just come back.
        let returned = self
            .waiting
            .iter_from_offset(Offset(0))
            .map(|job| job.offset);
        let returned = returned.take(CONFIGURABLE_LEASES_MAX as usize);
        lines.job_counts(key, returned, self.held.keys().copied())
    }

    fn job_counts_in_order(&self, key: KeyHash, now: MonoMs) -> Option<KeyJobCounts> {
        let (head, behind) = self.keys.records_of(key)?;
        let mut counts = KeyJobCounts {
            sample: head,
            ..KeyJobCounts::default()
        };

        let all = core::iter::once(&head).chain(behind).copied();
        for offset in all.take(EXAMINED_JOBS_MAX) {
            match self.state_of(offset, now) {
                Some(JobState::Waiting) if counts.ready == 0 => {
                    counts.sample = offset;
                    counts.ready = 1;
                }
                Some(JobState::Waiting) => counts.ready += 1,
                Some(JobState::InFlight) => counts.in_flight += 1,
                Some(JobState::Delayed) => counts.delayed += 1,
                None => {}
            }
        }

        counts.ready += (1 + behind.len()).saturating_sub(EXAMINED_JOBS_MAX) as u64;
        Some(counts)
    }

    /// `None` if the record is done.
    fn state_of(&self, offset: Offset, now: MonoMs) -> Option<JobState> {
        if self.unseen.contains(offset) {
            return Some(match self.later.get(offset) {
                Some(job) if job.due > now => JobState::Delayed,
                Some(_) | None => JobState::Waiting,
            });
        }

        if let Some(held) = self.held.get(&offset) {
            return Some(self.listed(&held.job, held.since, now).state);
        }
        let mut sets = self.waiting_sets().into_iter();
        let job = sets.find_map(|set| set.get(offset))?;
        Some(self.listed(job, None, now).state)
    }
}
