//! Deduplication without a time window: an id rejects duplicates for as long as its record is
//! unfinished.
//!
//! The lease table is asked whenever an id is looked up. So an id is free the moment that its
//! record is done, for whatever cause, and an ack costs nothing here. A sweep only frees memory.
//!
//! Invariants: the table has every unfinished record with an id, also several with one id; a
//! duplicate is never dropped for a record that another owner may have finished, or that has had
//! its last delivery.

use super::{AdmitError, AdmittedBatch, AssignedOffset, DedupTable, TimestampedIdHash};
use crate::ids::{MonoMs, Offset, WallMs};
use crate::leases::{LeaseTable, OffsetRange, UnfinishedJob};
use alloc::vec::Vec;

/// The most records with one id that a lookup checks, newest first. Exhausted ones pile up while
/// their dead-letter topic is missing, and an older one can run only after a crash or a change of
/// settings.
const RECORDS_PER_LOOKUP_MAX: usize = 8;

/// The table key of a record. This mode needs no time, so that field holds the offset, which
/// distinguishes records with the same id.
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

    /// As [`Self::deduplicate_batch`], but a record is a duplicate if a job that may still run has
    /// its id.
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
        // Sweeping more ids than are added keeps the ids of finished records a small fraction of
        // the table.
        self.sweep_finished_ids(leases, 4 * ids.len());
        let first_copy = |table: &mut Self, id| table.find_runnable(id, leases);
        self.admit_by(ids, base, has_room, first_copy, entry)
    }

    /// Ends the unfinished records below `hwm` that have this id, and returns them as they were.
    /// `None` while the partition is between two owners. The caller saves the lease table before it
    /// answers.
    #[must_use]
    pub fn cancel_by_dedup_id(
        &mut self,
        id: TimestampedIdHash,
        hwm: Offset,
        leases: &mut LeaseTable,
        now: MonoMs,
    ) -> Option<Vec<UnfinishedJob>> {
        let mut ended = leases.accepts_operator_commands().then(Vec::new)?;
        while let Some(at) = self.last_unfinished(id, hwm, leases) {
            ended.extend(leases.list_unfinished_jobs(OffsetRange::single_offset(at), true, now));
            leases.mark_done(OffsetRange::single_offset(at));
        }
        Some(ended)
    }

    /// The number of dedup ids to check in order to sweep the whole table once.
    pub fn ids_per_full_sweep(&self) -> usize {
        self.expiry.len()
    }

    /// Checks the next `max` dedup ids, round robin, and removes those whose records are done.
    pub fn sweep_finished_ids(&mut self, leases: &LeaseTable, max: usize) {
        for _ in 0..max.min(self.expiry.len()) {
            let id = self.expiry.pop_front().expect("the queue is long enough");
            if leases.is_done(Offset(id.accepted.0)) {
                self.offsets.remove(&id);
            } else {
                self.expiry.push_back(id);
            }
        }
    }

    /// The newest record with this id that may still run.
    fn find_runnable(
        &mut self,
        id: TimestampedIdHash,
        leases: &LeaseTable,
    ) -> Result<Option<Offset>, AdmitError> {
        let mut end = Offset(u64::MAX);
        for _ in 0..RECORDS_PER_LOOKUP_MAX {
            match self.last_unfinished(id, end, leases) {
                Some(at) if !leases.is_authoritative_for_offset(at) => {
                    return Err(AdmitError::Uncertain);
                }
                Some(at) if leases.is_out_of_deliveries(at) => end = at,
                found => return Ok(found),
            }
        }
        Ok(None)
    }

    /// The last unfinished record with this id below `end`. Removes finished entries on the way, so
    /// a frequently reused id stays cheap.
    fn last_unfinished(
        &mut self,
        id: TimestampedIdHash,
        end: Offset,
        leases: &LeaseTable,
    ) -> Option<Offset> {
        loop {
            let below = entry(id, Offset(0))..entry(id, end);
            let (&last, &offset) = self.offsets.range(below).next_back()?;
            if !leases.is_done(offset) {
                return Some(offset);
            }
            self.offsets.remove(&last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Nonce;
    use crate::leases::{DeliveryPolicy, Settle};

    #[test]
    fn a_job_past_its_last_delivery_stands_in_for_no_other_but_is_cancelled() {
        let id = TimestampedIdHash {
            fingerprint: [1, 0],
            accepted: WallMs(1),
        };
        let nack = Settle::Nack { delay_ms: 60_000 };

        // `None` lets the lease expire. A queue of SQS keeps such a job among the waiting ones.
        for (end, exhausted_on_receive) in [
            (Some(nack), false),
            (Some(Settle::Reject), false),
            (None, false),
            (None, true),
        ] {
            let mut leases = LeaseTable::new(Offset(0), Nonce(1));
            leases.set_policy(DeliveryPolicy {
                max_deliveries: Some(1),
                exhausted_on_receive,
                ..DeliveryPolicy::default()
            });

            let mut table = DedupTable::new(WallMs(0));
            let mut produce = |base, leases: &LeaseTable| {
                let (slots, ticket) = table
                    .deduplicate_against_unfinished(&[Some(id)], Offset(base), leases, true)
                    .unwrap();
                table.finish_append(ticket, true);
                slots[0].offset.0
            };

            assert_eq!(produce(0, &leases), 0);
            leases.reserve_for_delivery(MonoMs(0), Offset(1), 1, true);
            let lease = leases.grant(Offset(0), MonoMs(0), 10).unwrap();
            assert_eq!(produce(1, &leases), 0, "its last delivery runs");

            match end {
                Some(how) => leases
                    .settle(Offset(0), lease.nonce, how, MonoMs(1))
                    .unwrap(),
                None => assert_eq!(leases.expire(MonoMs(10)).lease_count, 1),
            }
            assert_eq!(
                [produce(1, &leases), produce(2, &leases)],
                [1, 1],
                "{end:?}"
            );

            let ended = table.cancel_by_dedup_id(id, Offset(2), &mut leases, MonoMs(10));
            assert_eq!(ended.unwrap().len(), 2);
        }
    }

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
