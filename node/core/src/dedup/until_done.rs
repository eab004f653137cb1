//! Deduplication without a time window: an id rejects duplicates for as long as its record is unfinished.
//!
//! The lease table is asked whenever an id is looked up. So an id is free the moment that its record is done, for
//! whatever cause, and an ack costs nothing here. A sweep only frees memory.
//!
//! Invariants: the table has every unfinished record with an id, also several with one id; a duplicate is never
//! dropped for a record that another owner may have finished.

use super::{AdmitError, AdmittedBatch, AssignedOffset, DedupTable, TimestampedIdHash};
use crate::ids::{MonoMs, Offset, WallMs};
use crate::leases::{LeaseTable, OffsetRange, UnfinishedJob};
use alloc::vec::Vec;

/// The table key of a record. This mode needs no time, so that field holds the offset, which distinguishes records
/// with the same id.
const fn entry(id: TimestampedIdHash, offset: Offset) -> TimestampedIdHash {
    TimestampedIdHash {
        accepted: WallMs(offset.0),
        ..id
    }
}

impl DedupTable {
    /// Loads the dedup id of a visible record from the log, unless the record is done.
    pub fn insert_from_log_if_unfinished(
        &mut self,
        id: TimestampedIdHash,
        offset: Offset,
        leases: &LeaseTable,
    ) {
        if !leases.is_done(offset) {
            self.insert_from_log(entry(id, offset), offset);
        }
    }

    /// As [`Self::deduplicate_batch`], but a record is a duplicate if any unfinished record has its id.
    ///
    /// # Errors
    /// [`AdmitError`]; no id is noted then.
    pub fn deduplicate_against_unfinished(
        &mut self,
        ids: &[Option<TimestampedIdHash>],
        base: Offset,
        leases: &LeaseTable,
        has_room: bool,
    ) -> Result<(Vec<AssignedOffset>, AdmittedBatch), AdmitError> {
        // Sweeping more ids than are added keeps the ids of finished records a small fraction of the table.
        self.sweep_finished_ids(leases, 4 * ids.len());
        let first_copy = |table: &mut Self, id| match table.next_unfinished(id, leases) {
            Some(at) if !leases.is_authoritative_for_offset(at) => Err(AdmitError::Uncertain),
            first => Ok(first),
        };
        self.admit_by(ids, base, has_room, first_copy, entry)
    }

    /// Ends the unfinished records below `hwm` that have this id, and returns them as they were. `None` while the
    /// partition is between two owners. The caller saves the lease table before it answers.
    #[must_use]
    pub fn cancel_by_dedup_id(
        &mut self,
        id: TimestampedIdHash,
        hwm: Offset,
        leases: &mut LeaseTable,
        now: MonoMs,
    ) -> Option<Vec<UnfinishedJob>> {
        let mut ended = leases.accepts_operator_commands().then(Vec::new)?;
        while let Some(at) = self.next_unfinished(id, leases).filter(|at| *at < hwm) {
            ended.extend(leases.list_unfinished_jobs(OffsetRange::single_offset(at), true, now));
            leases.mark_done(OffsetRange::single_offset(at));
        }
        Some(ended)
    }

    /// The number of dedup ids to check in order to sweep the whole table once.
    #[must_use]
    pub fn ids_per_full_sweep(&self) -> usize {
        self.expiry.len()
    }

    /// Checks the next `max` dedup ids, round robin, and removes those whose records are done.
    pub fn sweep_finished_ids(&mut self, leases: &LeaseTable, max: usize) {
        for _ in 0..max.min(self.expiry.len()) {
            match self
                .expiry
                .pop_front_if(|id| leases.is_done(Offset(id.accepted.0)))
            {
                Some(id) => drop(self.offsets.remove(&id)),
                None => self.expiry.rotate_left(1),
            }
        }
        self.shrink();
    }

    /// The first unfinished record with this id. Removes finished entries on the way, so a frequently reused id stays
    /// cheap.
    fn next_unfinished(&mut self, id: TimestampedIdHash, leases: &LeaseTable) -> Option<Offset> {
        loop {
            let all = entry(id, Offset(0))..=entry(id, Offset(u64::MAX));
            let (&first, &offset) = self.offsets.range(all).next()?;
            if !leases.is_done(offset) {
                return Some(offset);
            }
            self.offsets.remove(&first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Nonce;

    #[test]
    fn memory_follows_the_unfinished_records() {
        let mut leases = LeaseTable::new(Offset(0), Nonce(1));
        let mut table = DedupTable::new(WallMs(0));
        for n in 0..10_000 {
            // One job in a hundred stays, and the others share a few ids.
            let stays = n % 100 == 0;
            let id = Some(TimestampedIdHash {
                fingerprint: if stays { [n, 1] } else { [n % 7, 0] },
                accepted: WallMs(1),
            });
            let (slots, ticket) = table
                .deduplicate_against_unfinished(&[id, id], Offset(n), &leases, true)
                .unwrap();
            assert!(!slots[0].is_duplicate && slots[1].is_duplicate);
            table.finish_append(ticket, true);
            if !stays {
                leases.mark_done(OffsetRange::single_offset(Offset(n)));
            }
            assert!(table.ids_per_full_sweep() < 150);
        }
        table.sweep_finished_ids(&leases, usize::MAX);
        assert_eq!(
            table.memory_bytes(),
            100 * crate::budget::MEMORY_PER_DEDUP_ID_BYTES
        );
    }
}
