//! Checks that the collections of jobs, their counts and their notes agree with each other.

use super::{END, Entry, Jobs};
use crate::ids::Offset;

impl Jobs {
    /// Panics if a job has dropped out between two collections, which would ack it. The cost is
    /// constant, so every build checks this before an ack can be saved.
    pub(in crate::leases) fn assert_none_is_missing(&self) {
        let count = self.unfinished_offset_count();
        assert_eq!(
            count,
            END.0 - self.done_count,
            "a job is missing or doubled"
        );
    }

    pub(in crate::leases) fn check_invariants(&self) {
        self.unseen.check_invariants();
        for set in self.queues.iter().chain([&self.fresh_due_times]) {
            set.check_invariants();
        }

        self.assert_none_is_missing();
        self.check_collections_are_disjoint();
        self.check_expiry_times();

        for job in self.fresh_due_times.iter_from_offset(Offset(0)) {
            let is_fresh = self.is_fresh(job.offset);
            assert!(is_fresh, "{} has kept its cached due time", job.offset);
        }
        let reasons = self.entries_from(Offset(0)).filter_map(|it| match it {
            Entry::Job(job, _) => Some(job.reason),
            Entry::Fresh(_) => None,
        });
        self.notes.check_invariants(reasons, |it| self.is_done(it));
    }

    fn check_collections_are_disjoint(&self) {
        let mut end = Offset(0);
        for range in self.entries_from(end).map(Entry::range) {
            assert!(end <= range.from, "{range:?} is in two collections");
            end = range.to;
        }

        assert_eq!(end, END, "future records would count as done");
    }

    fn check_expiry_times(&self) {
        let mut lease_count = 0;
        for (offset, held) in &self.held {
            assert_eq!(*offset, held.job.offset, "a job is filed wrongly");

            if held.since.is_some() {
                let will_expire = self.expiry.contains(&(held.job.due, *offset));
                assert!(will_expire, "the lease of {offset} would never expire");
                lease_count += 1;
            }
        }

        assert_eq!(self.expiry.len(), lease_count, "an expiry has no lease");
    }
}

#[cfg(test)]
mod tests {
    use crate::ids::{MonoMs, Nonce, Offset};
    use crate::leases::job::{Job, Queue};
    use crate::leases::{LeaseTable, LeaseUpdateReceiver};

    /// Record 0 is leased. Each test plants a slip, which a check has to catch.
    fn sound_table() -> LeaseTable {
        let mut table = LeaseTable::new(Offset(0), Nonce(1));
        table.reserve_for_delivery(MonoMs(0), Offset(4), 1, true);
        table.grant(Offset(0), MonoMs(0), 100).unwrap();
        table.check_invariants();
        table
    }

    #[test]
    #[should_panic = "a job is missing"]
    fn a_job_that_drops_out_is_never_saved_as_done() {
        let mut table = sound_table();
        table.jobs.take(Offset(0));
        table.next_sync_update(LeaseUpdateReceiver::Journal, MonoMs(0));
    }

    #[test]
    #[should_panic = "in two collections"]
    fn a_job_that_comes_back_under_another_offset() {
        let mut table = sound_table();
        table.jobs.take(Offset(0));
        table.jobs.queues[Queue::Waiting as usize].insert(Job::fresh(Offset(1), MonoMs(0)));
        table.check_invariants();
    }

    #[test]
    #[should_panic = "would never expire"]
    fn a_lease_without_an_expiry() {
        let mut table = sound_table();
        table.jobs.expiry.clear();
        table.check_invariants();
    }

    #[test]
    #[should_panic = "would revive"]
    fn a_record_that_is_done_gets_no_job() {
        let mut table = sound_table();
        table.mark_done_below(Offset(1));
        let job = Job::fresh(Offset(0), MonoMs(0));
        table.jobs.enqueue(job, Queue::Waiting);
    }
}
