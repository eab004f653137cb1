//! Groups an index's keys by the power of two of their job count, so that a listing finds the
//! largest without visiting all. An exact order would cost two changes of a tree for each job.
//!
//! Invariants: a key with a single job is in no group, so a million of those cost nothing.

use alloc::collections::BTreeSet;

#[derive(Clone, Debug, Hash)]
pub(super) struct KeySizes<Id>(BTreeSet<(u8, Id)>);

impl<Id> Default for KeySizes<Id> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

fn group_of(job_count: usize) -> Option<u8> {
    (job_count > 1).then(|| job_count.ilog2() as u8)
}

impl<Id: Copy + Ord> KeySizes<Id> {
    /// Notes that a key's number of jobs has changed.
    pub(super) fn resize(&mut self, id: Id, count_before: usize, count: usize) {
        let group_before = group_of(count_before);
        let group = group_of(count);
        if group == group_before {
            return;
        }

        if let Some(group_before) = group_before {
            let was_there = self.0.remove(&(group_before, id));
            assert!(was_there, "a key has changed its size unnoticed");
        }
        self.0.extend(group.map(|group| (group, id)));
    }

    /// Compares the groups with the job counts of all keys.
    pub(super) fn check_invariants(&self, job_counts: impl Iterator<Item = (Id, usize)>) {
        let groups = job_counts.filter_map(|(id, count)| Some((group_of(count)?, id)));
        let expected = BTreeSet::from_iter(groups);
        assert!(self.0 == expected, "a key has changed its size unnoticed");
    }

    /// The keys with several jobs, from the largest group down.
    pub(super) fn largest_first(&self) -> impl Iterator<Item = Id> {
        self.0.iter().rev().map(|(_, id)| *id)
    }
}
