//! The dedup ids of one partition's recent records.
//!
//! The log is the truth, and this table is rebuilt from its visible records. So nothing of it is
//! saved or sent, and an id of a hidden or torn record does not count. A move's target
//! [builds its own](PreparedIds) from the records that it copies.
//!
//! Invariants: a duplicate is dropped only if the original is durable or in the same batch; the
//! dedup window is measured between the times at which the two were accepted, however late either
//! arrives. A table is used either with a window, or with ids that count [until their records are
//! done](DedupTable::deduplicate_against_unfinished).

mod invariants;
mod prepared;
mod rule;
mod until_done;

use crate::budget::MEMORY_PER_DEDUP_ID_BYTES;
use crate::chunked_queue::ChunkedQueue;
use crate::ids::{Offset, WallMs};
use crate::leases::OffsetRange;
pub use crate::meta::DedupScope;
use alloc::collections::btree_map::{BTreeMap, Entry};
use alloc::vec::Vec;
pub use prepared::{IdSummaries, PreparedIds};
pub use rule::DedupRule;

/// Dedup ids are kept this many ms beyond their window, so that duplicates arriving from an ingress
/// WAL still match.
pub const EXPIRY_GRACE_MS: u64 = 10_000;
/// After a record arrives unusually late, no dedup id expires for this many ms: more late records
/// of its WAL will follow.
const LATE_HOLD_MS: u64 = 30_000;

/// A record's hashed dedup id, with the time at which the record was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimestampedIdHash {
    /// A keyed hash of the record's key and dedup id. With 128 bits, no two ever collide.
    pub fingerprint: [u64; 2],
    /// When a node accepted the record.
    pub accepted: WallMs,
}

/// The offset assigned to one record of a batch, and whether the record is a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedOffset {
    /// The record's offset, or the original's if it is a duplicate.
    pub offset: Offset,
    /// The record is a duplicate, and is left out of the append.
    pub is_duplicate: bool,
}

/// Why a batch cannot be appended now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmitError {
    /// The original of a duplicate is being written, and that may still fail. Ask again after
    /// [`DedupTable::finish_append`].
    Writing,
    /// The batch has new dedup ids, and there is no memory for them.
    NoRoom,
    /// The previous owner may have finished the original of a duplicate. Ask again after the
    /// handover.
    Uncertain,
}

/// A batch whose new dedup ids are in the table. The caller appends it at once, and then calls
/// [`DedupTable::finish_append`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct AdmittedBatch {
    run: OffsetRange,
    ids: Vec<TimestampedIdHash>,
}

/// The dedup ids against which a partition checks new records.
#[derive(Clone, Debug, Hash)]
pub struct DedupTable {
    offsets: BTreeMap<TimestampedIdHash, Offset>,
    /// The ids of durable records, about in the order of their times.
    expiry: ChunkedQueue<TimestampedIdHash>,
    /// The offsets of the appends in flight.
    writing: Vec<OffsetRange>,
    /// The table has the dedup id of every visible record accepted at this time or later.
    since: WallMs,
    hold_until: WallMs,
}

impl DedupTable {
    /// Creates an empty table. The caller then loads the id of every record accepted at `since` or
    /// later.
    pub const fn new(since: WallMs) -> Self {
        Self {
            offsets: BTreeMap::new(),
            expiry: ChunkedQueue::new(),
            writing: Vec::new(),
            since,
            hold_until: WallMs(0),
        }
    }

    /// The start of the dedup window of a record that was accepted at this time.
    pub const fn window_start(accepted: WallMs, window_ms: u64) -> WallMs {
        WallMs(accepted.0.saturating_sub(window_ms))
    }

    /// The time from which the table has the ids of all accepted records.
    pub const fn since(&self) -> WallMs {
        self.since
    }

    /// Whether the table has the ids of all records accepted from this time on.
    pub fn has_all_ids_since(&self, since: WallMs) -> bool {
        self.since <= since
    }

    /// Whether no append is in flight, so that the table may be replaced.
    pub const fn has_no_pending_append(&self) -> bool {
        self.writing.is_empty()
    }

    /// The table's approximate memory use.
    pub fn memory_bytes(&self) -> u64 {
        self.offsets.len().max(self.expiry.len()) as u64 * MEMORY_PER_DEDUP_ID_BYTES
    }

    /// Loads the dedup id of a visible record from the log.
    pub fn insert_from_log(&mut self, id: TimestampedIdHash, offset: Offset) {
        if id.accepted >= self.since
            && let Entry::Vacant(entry) = self.offsets.entry(id)
        {
            entry.insert(offset);
            self.expiry.push_back(id);
        }
    }

    /// Decides which records of a batch are appended, from `base` on. `ids` has `None` for a record
    /// without one.
    ///
    /// # Errors
    /// [`AdmitError`]; nothing is changed then.
    pub fn deduplicate_batch(
        &mut self,
        ids: &[Option<TimestampedIdHash>],
        base: Offset,
        window_ms: u64,
        has_room: bool,
    ) -> Result<(Vec<AssignedOffset>, AdmittedBatch), AdmitError> {
        let first_copy = |table: &mut Self, id| Ok(table.first_copy(id, window_ms));
        self.admit_by(ids, base, has_room, first_copy, |id, _| id)
    }

    /// Deduplicates a batch like [`Self::deduplicate_batch`]. `entry` gives the table key under
    /// which a new record is stored.
    fn admit_by(
        &mut self,
        ids: &[Option<TimestampedIdHash>],
        base: Offset,
        has_room: bool,
        first_copy: impl Fn(&mut Self, TimestampedIdHash) -> Result<Option<Offset>, AdmitError>,
        entry: impl Fn(TimestampedIdHash, Offset) -> TimestampedIdHash,
    ) -> Result<(Vec<AssignedOffset>, AdmittedBatch), AdmitError> {
        let run = OffsetRange {
            from: base,
            to: base,
        };
        let mut assigned_offsets = Vec::with_capacity(ids.len());
        let mut batch = AdmittedBatch {
            run,
            ids: Vec::new(),
        };

        for id in ids {
            // Each new id enters the table at once, so that a repeat within the batch is found. So
            // a refusal has to take those ids out again.
            let original = id.map_or(Ok(None), |id| first_copy(self, id));
            let original = original.inspect_err(|_| self.forget(&batch))?;

            let obstacle = match original {
                Some(offset) if self.is_writing(offset) => Some(AdmitError::Writing),
                None if id.is_some() && !has_room => Some(AdmitError::NoRoom),
                Some(_) | None => None,
            };
            if let Some(obstacle) = obstacle {
                self.forget(&batch);
                return Err(obstacle);
            }

            assigned_offsets.push(AssignedOffset {
                offset: original.unwrap_or(batch.run.to),
                is_duplicate: original.is_some(),
            });
            if original.is_none() {
                let id = id.map(|id| entry(id, batch.run.to));
                self.offsets.extend(id.map(|id| (id, batch.run.to)));
                batch.ids.extend(id);
                batch.run.to = batch.run.to.plus(1);
            }
        }

        self.writing.push(batch.run);
        Ok((assigned_offsets, batch))
    }

    /// Ends an append. If it failed, its dedup ids are removed, so that a retry is not dropped as a
    /// duplicate.
    pub fn finish_append(&mut self, ticket: AdmittedBatch, is_durable: bool) {
        if let Some(at) = self.writing.iter().position(|run| *run == ticket.run) {
            self.writing.swap_remove(at);
        }
        if is_durable {
            for id in ticket.ids {
                self.expiry.push_back(id);
            }
        } else {
            self.forget(&ticket);
        }
    }

    /// Suspends the expiry of ids if this record arrives long after it was accepted.
    pub fn pause_expiry_if_late(&mut self, accepted: WallMs, now: WallMs) {
        if accepted.0.saturating_add(EXPIRY_GRACE_MS / 2) < now.0 {
            self.pause_expiry(now);
        }
    }

    /// Suspends the expiry of ids for a while, because late records are expected.
    pub const fn pause_expiry(&mut self, now: WallMs) {
        self.hold_until = WallMs(now.0.saturating_add(LATE_HOLD_MS));
    }

    /// Forgets at most `max` ids whose window is over. While memory `is_short`, none is kept for
    /// late duplicates.
    pub fn expire_old_ids(&mut self, now: WallMs, window_ms: u64, is_short: bool, max: usize) {
        if now < self.hold_until && !is_short {
            return;
        }
        let before = Self::window_start(now, window_ms.saturating_add(EXPIRY_GRACE_MS));
        self.forget_ids_before(before, max);
    }

    fn forget_ids_before(&mut self, before: WallMs, max: usize) {
        for _ in 0..max {
            let Some(id) = self.expiry.pop_front_if(|id| id.accepted < before) else {
                break;
            };
            self.offsets.remove(&id);
            self.since = self.since.max(WallMs(id.accepted.0 + 1));
        }
    }

    fn first_copy(&self, id: TimestampedIdHash, window_ms: u64) -> Option<Offset> {
        let reach_ms = window_ms.saturating_sub(1);
        let [from, to] = [
            id.accepted.0.saturating_sub(reach_ms),
            id.accepted.0.saturating_add(reach_ms),
        ]
        .map(|ms| TimestampedIdHash {
            accepted: WallMs(ms),
            ..id
        });
        self.offsets
            .range(from..=to)
            .next()
            .map(|(_, offset)| *offset)
    }

    fn is_writing(&self, offset: Offset) -> bool {
        let mut appends = self.writing.iter();
        appends.any(|run| run.from <= offset && offset < run.to)
    }

    fn forget(&mut self, ticket: &AdmittedBatch) {
        for id in &ticket.ids {
            self.offsets.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::hash::Hasher;

    const WINDOW: u64 = 100;

    fn id(n: u64, accepted: u64) -> Option<TimestampedIdHash> {
        Some(TimestampedIdHash {
            fingerprint: [n, 0],
            accepted: WallMs(accepted),
        })
    }

    /// Each record's offset, negated for a repeat.
    fn append(table: &mut DedupTable, ids: &[Option<TimestampedIdHash>], base: u64) -> Vec<i64> {
        let (slots, ticket) = table
            .deduplicate_batch(ids, Offset(base), WINDOW, true)
            .unwrap();
        table.finish_append(ticket, true);
        let signed = |slot: &AssignedOffset| {
            slot.offset.0.cast_signed() * if slot.is_duplicate { -1 } else { 1 }
        };
        slots.iter().map(signed).collect()
    }

    #[test]
    fn a_scope_decides_whether_keys_and_a_purge_tell_ids_apart() {
        #[derive(Default)]
        struct Fed(Vec<u8>);
        impl Hasher for Fed {
            fn write(&mut self, bytes: &[u8]) {
                self.0.extend(bytes);
            }
            fn finish(&self) -> u64 {
                unreachable!("the bytes are compared")
            }
        }

        let fed = |across_keys, key: &[u8], id: &[u8], accepted| {
            let mut fed = Fed::default();
            let cleared = WallMs(10);
            DedupScope {
                across_keys,
                cleared,
            }
            .hash_id(Some(key), id, WallMs(accepted), &mut fed);
            fed.0
        };

        assert_ne!(fed(false, b"a", b"x", 11), fed(false, b"b", b"x", 11));
        assert_ne!(fed(false, b"a", b"bx", 11), fed(false, b"ab", b"x", 11));
        assert_eq!(fed(true, b"a", b"x", 11), fed(true, b"b", b"x", 12));
        assert_ne!(fed(true, b"a", b"x", 10), fed(true, b"a", b"x", 11));
    }

    #[test]
    fn the_window_counts_between_acceptances_in_either_direction() {
        let mut table = DedupTable::new(WallMs(0));
        let batch = [id(1, 500), None, id(1, 500), None, id(2, 500)];
        assert_eq!(append(&mut table, &batch, 1), [1, 2, -1, 3, 4]);
        let batch = [id(1, 599), id(1, 600), id(1, 401), id(1, 400), id(1, 699)];
        assert_eq!(append(&mut table, &batch, 5), [-1, 5, -1, 6, -5]);
    }

    #[test]
    fn a_repeat_waits_for_its_first_copy_and_is_new_if_that_fails() {
        let mut table = DedupTable::new(WallMs(0));
        let (_, first) = table
            .deduplicate_batch(&[id(1, 0)], Offset(1), WINDOW, true)
            .unwrap();
        let batch = [id(2, 0), id(1, 0)];
        assert_eq!(
            table.deduplicate_batch(&batch, Offset(2), WINDOW, true),
            Err(AdmitError::Writing)
        );
        // The log has refused the first, and gives its offset to another record.
        assert_eq!(append(&mut table, &[id(3, 0)], 1), [1]);
        assert_eq!(
            table.deduplicate_batch(&batch, Offset(2), WINDOW, true),
            Err(AdmitError::Writing)
        );
        table.finish_append(first, false);
        assert_eq!(append(&mut table, &batch, 2), [2, 3]);
    }

    #[test]
    fn without_room_repeats_are_answered_and_no_window_shrinks() {
        let mut table = DedupTable::new(WallMs(0));
        append(&mut table, &[id(1, 0)], 1);
        table.expire_old_ids(WallMs(WINDOW + EXPIRY_GRACE_MS), WINDOW, true, 9);
        assert_eq!(
            table.deduplicate_batch(&[id(2, 0)], Offset(2), WINDOW, false),
            Err(AdmitError::NoRoom)
        );
        assert!(
            table
                .deduplicate_batch(&[id(1, 0), None], Offset(2), WINDOW, false)
                .is_ok()
        );
    }

    #[test]
    fn a_table_says_what_it_has_forgotten_and_waits_for_a_late_wal() {
        let mut table = DedupTable::new(WallMs(0));
        let late = WallMs(1_000_000);
        append(&mut table, &[id(1, 50)], 1);
        table.pause_expiry_if_late(WallMs(60), late);
        table.expire_old_ids(late, WINDOW, false, 9);
        assert!(table.has_all_ids_since(WallMs(0)));
        table.expire_old_ids(WallMs(late.0 + LATE_HOLD_MS), WINDOW, false, 9);
        assert!(!table.has_all_ids_since(WallMs(50)) && table.has_all_ids_since(WallMs(51)));
        assert_eq!(table.memory_bytes(), 0);
    }
}
