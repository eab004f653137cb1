//! Checks that a lease table's collections, counts and indexes agree with each other.
//!
//! The memory that a table is charged for is computed from its counts, so right counts also mean a
//! right charge.

use super::{END, Job, LeaseTable};
use crate::ids::Offset;

impl LeaseTable {
    /// The number of offsets that are not done, those of all future records included.
    pub(super) fn unfinished_offset_count(&self) -> u64 {
        self.unseen.offset_count() + self.tracked_job_count() as u64
    }

    /// Panics if a job has dropped out between two collections, which would ack it. The cost is
    /// constant, so every build checks this before an ack can be saved.
    pub(super) fn assert_no_job_is_missing(&self) {
        assert_eq!(
            self.unfinished_offset_count(),
            END.0 - self.done_count,
            "a job is missing or doubled"
        );
    }

    /// About how many entries [`Self::check_invariants`] visits.
    pub fn entry_count(&self) -> usize {
        self.tracked_job_count()
            + self.later.len()
            + self.unseen.range_count()
            + self.keys.entry_count()
            + self.lined_up_count()
    }

    /// Visits the whole table.
    ///
    /// # Panics
    /// If an invariant is broken.
    pub fn check_invariants(&self) {
        self.unseen.check_invariants();
        self.later.check_invariants();
        for set in self.waiting_sets() {
            set.check_invariants();
        }

        self.assert_no_job_is_missing();
        self.check_collections_are_disjoint();
        self.check_expiry_times();
        self.check_notes_on_records();

        self.keys.check_invariants(self);
        self.versions.check_invariants(&self.keys);
        if let Some(lines) = &self.lines {
            lines.check_invariants(self);
        }
    }

    fn check_collections_are_disjoint(&self) {
        let mut end = Offset(0);
        for entry in self.unfinished_entries_from(end) {
            let range = entry.offset_range();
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

    /// Due times, reasons and details must end with their records, or their memory would leak.
    fn check_notes_on_records(&self) {
        for job in self.later.iter_from_offset(Offset(0)) {
            let is_unseen = self.unseen.contains(job.offset);
            assert!(is_unseen, "{} has kept its cached due time", job.offset);
        }

        let with_reason = self.exhausted_reasons.keys();
        let with_first_lease = self.first_leases.keys();
        let with_detail = self.details.offsets();
        for offset in with_reason.chain(with_first_lease).chain(with_detail) {
            assert!(!self.is_done(*offset), "{offset} is done, and has a note");
        }

        let reasons = self.all_jobs().map(|job| job.reason);
        self.retry_reasons.check_invariants(reasons);
        self.details.check_invariants();
    }

    fn all_jobs(&self) -> impl Iterator<Item = &Job> {
        let held = self.held.values().map(|held| &held.job);
        let sets = self.waiting_sets().into_iter();
        held.chain(sets.flat_map(|set| set.iter_from_offset(Offset(0))))
    }
}
