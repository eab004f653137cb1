//! Checks that a dedup table's ids and its queue for their expiry agree.

use super::DedupTable;
use crate::ids::Offset;
use crate::leases::LeaseTable;
use alloc::collections::BTreeSet;

impl DedupTable {
    /// About how many entries [`Self::check_invariants`] visits.
    pub fn entry_count(&self) -> usize {
        self.offsets.len() + self.expiry.len()
    }

    /// Visits the whole table. `until_done` is the partition's lease table, if ids count until
    /// their records are done.
    ///
    /// # Panics
    /// If an invariant is broken.
    pub fn check_invariants(&self, until_done: Option<&LeaseTable>) {
        let queued = BTreeSet::from_iter(self.expiry.iter());
        assert_eq!(queued.len(), self.expiry.len(), "an id is queued twice");

        // Any other id would never be freed, and might drop a job for a record that was not stored.
        for (id, offset) in &self.offsets {
            let is_stored = queued.contains(id) || self.is_writing(*offset);
            assert!(is_stored, "the id of {offset} has no record");
        }

        // A lookup frees the id of a finished record before the sweep reaches it.
        for id in queued {
            let is_done = until_done.is_some_and(|table| table.is_done(Offset(id.accepted.0)));
            let is_known = self.offsets.contains_key(id);
            assert!(is_known || is_done, "an id was forgotten early");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dedup::{AdmittedBatch, TimestampedIdHash};
    use crate::ids::WallMs;

    const ID: TimestampedIdHash = TimestampedIdHash {
        fingerprint: [1, 0],
        accepted: WallMs(5),
    };

    fn during_an_append() -> (DedupTable, AdmittedBatch) {
        let mut table = DedupTable::new(WallMs(0));
        let admitted = table.deduplicate_batch(&[Some(ID)], Offset(0), 100, true);
        table.check_invariants(None);
        (table, admitted.unwrap().1)
    }

    #[test]
    #[should_panic = "has no record"]
    fn an_id_that_outlives_its_failed_append_is_caught() {
        let (mut table, _) = during_an_append();
        table.writing.clear();
        table.check_invariants(None);
    }

    #[test]
    #[should_panic = "forgotten early"]
    fn an_id_that_is_forgotten_within_its_window_is_caught() {
        let (mut table, batch) = during_an_append();
        table.finish_append(batch, true);
        table.offsets.remove(&ID);
        table.check_invariants(None);
    }
}
