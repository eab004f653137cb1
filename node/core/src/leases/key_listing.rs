//! Tells an operator which keys have the most jobs, from the index alone.
//!
//! Invariants: the work does not grow with the number of keys or of their jobs; a job is either
//! counted for its key, or among the unindexed.

use super::{KeyHash, LeaseTable};
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;
use core::cmp::Reverse;
use serde::{Deserialize, Serialize};

/// The most keys in a listing. Each takes a read of one record.
pub const LISTED_KEYS_MAX: usize = 100;
/// The keys that a partition compares: less than a millisecond of work. If more have over half as
/// many jobs as the largest, a listing may miss that one.
const EXAMINED_KEYS_MAX: usize = 4_096;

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
        let index = self.order.index();
        let mut keys = index.map_or(Vec::new(), |index| index.key_sizes(EXAMINED_KEYS_MAX));

        keys.sort_by_key(|(_, job_count)| Reverse(*job_count));
        keys.truncate(max);
        keys
    }

    /// The unfinished records below `hwm` that count for no key.
    pub fn unindexed_count(&self, hwm: Offset) -> u64 {
        let unfinished_count = self.unfinished_count_below(hwm);
        unfinished_count.saturating_sub(self.index_size().record_count)
    }

    /// The jobs of one of the [largest keys](Self::largest_keys), if it still has any.
    pub fn job_counts_of_key(&self, key: Option<KeyHash>, now: MonoMs) -> Option<KeyJobCounts> {
        self.order.index()?.job_counts(&self.jobs, key, now)
    }
}
