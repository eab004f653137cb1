//! The dedup ids that a move's target collects while it copies the log.
//!
//! An owner cannot store a record with an id before it knows the ids in force. If a new owner read
//! them from its log, producers would wait for seconds after a freeze of milliseconds. But every
//! record has just passed through that node's memory. So the mover sends the partition's shard
//! *summaries* of what it stages, and the shard builds its table before it owns the partition.
//!
//! Summaries may be missing: the target may have restarted, or been short of memory or time. The
//! table therefore keeps track of the offsets that it has not been told about, and the new owner
//! reads only those from its log.
//!
//! A missing id could store a repeat. An id too many is worse, because it drops a job that exists
//! nowhere else. These are the ways in which the table could have one:
//!
//! * The copy ends below the summaries, or hides its last records, as after a forced promotion.
//!   [`PreparedIds::truncate_to`] removes those ids.
//! * The source comes back with a shorter log, and gives the same offsets to other records. Within
//!   one copy session that cannot happen, so the caller begins anew with each session.
//! * A purge frees ids, or the topic's settings change. Then the [rule](DedupRule) differs, and the
//!   table is not used.
//!
//! The simulator's `takeover.rs` tries these in every order.

use super::{DedupRule, DedupTable, EXPIRY_GRACE_MS, LATE_HOLD_MS, TimestampedIdHash};
use crate::budget::MEMORY_PER_DEDUP_ID_BYTES;
use crate::chunked_queue::ChunkedQueue;
use crate::ids::{Offset, WallMs};
use crate::leases::{LeaseTable, OffsetRange, OffsetRangeSet};
use alloc::vec::Vec;

/// The dedup ids of some records of a log.
#[derive(Clone, Debug, Default, Hash)]
pub struct IdSummaries {
    /// The rule by which the ids were hashed and chosen.
    pub rule: DedupRule,
    /// Ids that were accepted before this time are left out.
    pub since: WallMs,
    /// The offsets that were looked at.
    pub covered: Vec<OffsetRange>,
    /// The ids among those offsets that are in force.
    pub ids: Vec<(Offset, TimestampedIdHash)>,
}

impl IdSummaries {
    /// Creates empty summaries for a topic with this rule and window.
    ///
    /// They reach further back than an owner's table. A record may wait in an ingress WAL during
    /// the move, and the whole log would be read again if the table lacked that record's window.
    pub fn new(rule: DedupRule, now: WallMs, window_ms: u64) -> Self {
        let reach_ms = window_ms.saturating_add(EXPIRY_GRACE_MS + LATE_HOLD_MS);
        let since = match rule.is_until_done {
            true => WallMs(0),
            false => DedupTable::window_start(now, reach_ms),
        };

        Self {
            rule,
            since,
            ..Self::default()
        }
    }

    /// Whether the id of this record belongs in the summaries.
    pub fn wants(&self, offset: Offset, accepted: WallMs) -> bool {
        accepted >= self.since && !self.rule.forgets(offset, accepted)
    }
}

/// A table of dedup ids that is being built from summaries.
#[derive(Clone, Debug, Hash)]
pub struct PreparedIds {
    rule: DedupRule,
    table: DedupTable,
    /// The ids that have arrived, and are not in the table yet.
    pending: ChunkedQueue<(Offset, TimestampedIdHash)>,
    /// The offsets that no summary has covered.
    uncovered: OffsetRangeSet,
}

impl Default for PreparedIds {
    fn default() -> Self {
        Self::new(DedupRule::default(), WallMs(0))
    }
}

impl PreparedIds {
    /// Creates a table that covers no offset, for the ids that were accepted at `since` or later.
    pub fn new(rule: DedupRule, since: WallMs) -> Self {
        Self {
            rule,
            table: DedupTable::new(since),
            pending: ChunkedQueue::new(),
            uncovered: OffsetRangeSet::all_offsets_from(Offset(0)),
        }
    }

    /// The table is meant for the ids that were accepted at this time or later. The loader that
    /// completes it has to read the uncovered records from that time on.
    pub const fn since(&self) -> WallMs {
        self.table.since
    }

    fn covers_nothing_from(&self, offset: Offset) -> bool {
        let rest = OffsetRange {
            from: offset,
            to: Offset(u64::MAX),
        };
        self.uncovered.ranges_from(offset).next() == Some(rest)
    }

    /// Queues summaries for [`Self::insert_pending`]. If their rule is a new one, it begins anew,
    /// and returns the outdated table for the caller to free.
    ///
    /// Only new summaries make ids expire. While the source is silent, the records for it wait in
    /// ingress WALs, and they will need the ids of their own time.
    pub fn add(&mut self, summaries: IdSummaries) -> Option<DedupTable> {
        let outdated = (summaries.rule != self.rule).then(|| {
            let empty = Self::new(summaries.rule, summaries.since);
            core::mem::replace(self, empty).table
        });

        self.table.since = self.table.since.max(summaries.since);
        for range in summaries.covered {
            self.uncovered.remove(range);
        }
        for id in summaries.ids {
            self.pending.push_back(id);
        }
        outdated
    }

    /// Puts at most `max` queued ids into the table, and returns whether there were any. `leases`
    /// is the lease table that the new owner will use.
    pub fn insert_pending(&mut self, leases: &LeaseTable, max: usize) -> bool {
        let count = self.pending.len().min(max);
        let table = &mut self.table;

        for (offset, id) in core::iter::from_fn(|| self.pending.pop_front()).take(count) {
            match self.rule.is_until_done {
                true => table.insert_from_log_if_unfinished(id, offset, leases),
                false => table.insert_from_log(id, offset),
            }
        }

        // Without this, the table of a long move would grow with everything that was written.
        match self.rule.is_until_done {
            true => table.sweep_finished_ids(leases, count),
            false => table.forget_ids_before(table.since, 2 * count),
        }
        count > 0
    }

    /// Forgets the records from `end` on. Call it with the log's high-watermark when the copy is
    /// opened, before anything is appended.
    pub fn truncate_to(&mut self, end: Offset) {
        if self.covers_nothing_from(end) {
            return;
        }

        self.uncovered.insert_all_from(end);
        self.table.offsets.retain(|_, offset| *offset < end);

        let mut pending = core::mem::take(&mut self.pending);
        while let Some((offset, id)) = pending.pop_front() {
            if offset < end {
                self.pending.push_back((offset, id));
            }
        }
    }

    /// Whether an owner can go on from this table, if it has `rule` and needs the ids from `since`
    /// on. Hidden records make no difference, since [`Self::truncate_to`] has removed them.
    pub fn is_valid_for(&self, rule: DedupRule, since: WallMs) -> bool {
        let rule = DedupRule {
            hidden_end: self.rule.hidden_end,
            ..rule
        };
        rule == self.rule
            && self.table.has_all_ids_since(since)
            && !self.covers_nothing_from(Offset(0))
    }

    /// The parts of these ranges whose ids have to be read from the log.
    pub fn uncovered_within(&self, ranges: &[OffsetRange]) -> Vec<OffsetRange> {
        let mut parts = Vec::new();
        for range in ranges {
            let later = self.uncovered.ranges_from(range.from);
            for part in later.take_while(|part| part.from < range.to) {
                let to = part.to.min(range.to);
                parts.push(OffsetRange { to, ..part });
            }
        }
        parts
    }

    /// Returns the table. It lacks the ids that are [uncovered](Self::uncovered_within), and those
    /// that are still [pending](Self::insert_pending).
    pub fn into_table(self) -> DedupTable {
        self.table
    }

    /// The approximate memory use, once all pending ids are in the table.
    pub fn memory_bytes(&self) -> u64 {
        self.table.memory_bytes() + self.pending.len() as u64 * MEMORY_PER_DEDUP_ID_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Nonce;
    use alloc::vec;

    const WINDOW_MS: u64 = 1_000;

    fn range(from: u64, to: u64) -> OffsetRange {
        OffsetRange {
            from: Offset(from),
            to: Offset(to),
        }
    }

    /// Summarises records that were accepted `now`, each with an id of its own.
    fn add(prepared: &mut PreparedIds, offsets: OffsetRange, now: u64) {
        let id = |n| TimestampedIdHash {
            fingerprint: [n, 0],
            accepted: WallMs(now),
        };
        prepared.add(IdSummaries {
            covered: vec![offsets],
            ids: Vec::from_iter((offsets.from.0..offsets.to.0).map(|n| (Offset(n), id(n)))),
            ..IdSummaries::new(DedupRule::default(), WallMs(now), WINDOW_MS)
        });
    }

    fn insert_all(prepared: &mut PreparedIds) {
        let leases = LeaseTable::new(Offset(0), Nonce(1));
        while prepared.insert_pending(&leases, 7) {}
    }

    #[test]
    fn only_the_gaps_between_summaries_are_left_to_read() {
        let mut prepared = PreparedIds::default();
        add(&mut prepared, range(10, 20), 1);
        add(&mut prepared, range(25, 40), 1);

        assert_eq!(
            prepared.uncovered_within(&[range(5, 22), range(30, 45)]),
            [range(5, 10), range(20, 22), range(40, 45)]
        );
    }

    #[test]
    fn a_truncation_removes_inserted_and_pending_ids() {
        let mut prepared = PreparedIds::default();
        add(&mut prepared, range(0, 10), 1);
        insert_all(&mut prepared);
        add(&mut prepared, range(10, 20), 1);

        prepared.truncate_to(Offset(8));
        insert_all(&mut prepared);

        assert_eq!(prepared.uncovered_within(&[range(0, 20)]), [range(8, 20)]);
        assert_eq!(prepared.into_table().offsets.len(), 8);
    }

    #[test]
    fn the_table_of_a_long_move_stops_growing() {
        let mut prepared = PreparedIds::default();
        for second in 0..1_000 {
            let first = second * 10;
            add(&mut prepared, range(first, first + 10), second * 1_000);
            insert_all(&mut prepared);
        }

        let kept_s = (WINDOW_MS + EXPIRY_GRACE_MS + LATE_HOLD_MS) / 1_000 + 1;
        assert_eq!(
            prepared.memory_bytes(),
            10 * kept_s * MEMORY_PER_DEDUP_ID_BYTES
        );
    }

    #[test]
    fn a_table_without_summaries_is_not_used() {
        assert!(!PreparedIds::default().is_valid_for(DedupRule::default(), WallMs(5)));
    }

    #[test]
    fn a_table_that_has_left_out_old_ids_is_not_used_for_a_longer_window() {
        let mut prepared = PreparedIds::default();
        add(&mut prepared, range(0, 1), 100_000);

        assert!(prepared.is_valid_for(DedupRule::default(), WallMs(59_000)));
        assert!(!prepared.is_valid_for(DedupRule::default(), WallMs(58_999)));
    }
}
