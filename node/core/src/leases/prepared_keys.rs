//! The keys of an ordered or fair topic that a move's target collects while it copies the log.
//!
//! An ordered partition delivers nothing before it knows the keys of its running and scheduled
//! jobs, and of every unfinished record before them. Reading those from the log would take seconds.
//! So the mover sends the partition's shard a *summary* of each record that it stages.
//!
//! Indexing half a million keys takes a second even without a read, so that cannot wait for the
//! handover either. The target indexes them in its standby lease table, which goes on taking the
//! source's updates. An ack passes its key on to the next record, as it does at an owner. A job's
//! snapshot needs more care, because the source has delivered a record that is still fresh here:
//!
//! ```text
//!   here, the record is         the snapshot says    so
//!   not indexed                 anything             it gets its job
//!   the head of its key         anything             it gets its job, and is no longer deliverable
//!   behind the head of its key  never delivered      it stays there
//!   behind the head of its key  delivered            it gets its job, and the index is dropped
//! ```
//!
//! Updates tell of a key's ack before its next lease, so only the runs of a FIFO queue normally
//! reach the last row. Such a queue keeps its summaries, and indexes them after the handover.
//!
//! A fair topic's standby fills its lines in the same way. A job that is not due
//! gets no entry there, or loses it with its snapshot. If the source then leases it, the new owner
//! reads its key from the log, as after a restart.
//!
//! # Invariants
//!
//! - The index has no gap. It stops at an unfinished record without a summary, and the owner reads
//!   that record from its log. A missing summary never finishes a record.
//! - Indexing on a standby drops no lease and no delivery count. So the index ends up as one that
//!   was built after the handover, which `tests/prepared_keys.rs` and the simulator check.

use super::{ClockSnapshot, KeyHash, LeaseTable};
use crate::budget::MEMORY_PER_KEY_SUMMARY_BYTES;
use crate::chunked_queue::ChunkedQueue;
use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::{Offset, WallMs};

const _: () = assert!(size_of::<KeySummary>() as u64 <= MEMORY_PER_KEY_SUMMARY_BYTES);

/// How a record has come into its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Arrival {
    /// A producer sent it, and the owner stored it at this time.
    Stored(WallMs),
    /// It is a dead letter, or was redriven or salvaged.
    Late,
}

/// What the key index needs to know of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeySummary {
    /// The record's offset.
    pub offset: Offset,
    /// The record's key. A dead letter may have none.
    pub key: Option<KeyHash>,
    /// The due time that the record carries.
    pub due: Option<WallMs>,
    /// How the record has come, which decides what it replaces.
    pub arrival: Arrival,
}

/// The summaries that are not indexed yet, in offset order.
#[derive(Clone, Debug, Default, Hash)]
pub struct PreparedKeys {
    summaries: ChunkedQueue<KeySummary>,
}

impl PreparedKeys {
    /// Queues summaries. Those that come again or late are dropped, and so are those beyond the
    /// most records that a lease table tracks.
    pub fn add(&mut self, summaries: &[KeySummary], leases: &LeaseTable) {
        let last = self.summaries.back();
        let mut next = last.map_or(Offset(0), |last| last.offset.plus(1));
        next = next.max(leases.ack_frontier());

        for summary in summaries {
            if summary.offset >= next && self.summaries.len() < WAITING_RECORDS_MAX {
                self.summaries.push_back(*summary);
                next = summary.offset.plus(1);
            }
        }
    }

    /// Forgets the records from `end` on, as [`LeaseTable::truncate_to`] does.
    pub fn truncate_to(&mut self, end: Offset) {
        let is_beyond = |summary: &mut KeySummary| summary.offset >= end;
        while self.summaries.pop_back_if(is_beyond).is_some() {}
    }

    /// Indexes at most `max` summaries in a standby table, and returns whether it used any.
    pub fn index_on_standby(
        &mut self,
        leases: &mut LeaseTable,
        clock: ClockSnapshot,
        max: usize,
    ) -> bool {
        if leases.policy().runs {
            let frontier = leases.ack_frontier();
            let is_done = |summary: &mut KeySummary| summary.offset < frontier;
            let done = core::iter::from_fn(|| self.summaries.pop_front_if(is_done));
            return done.take(max).count() > 0;
        }

        self.index_while(leases, clock, max, |leases, summary| {
            !leases.is_delivered_behind_head(summary)
        })
    }

    /// Indexes at most `max` summaries in the new owner's table, and returns whether it used any.
    /// It uses none before the handover has ended.
    pub fn index_at_owner(
        &mut self,
        leases: &mut LeaseTable,
        clock: ClockSnapshot,
        max: usize,
    ) -> bool {
        self.index_while(leases, clock, max, |_, _| true)
    }

    fn index_while(
        &mut self,
        leases: &mut LeaseTable,
        clock: ClockSnapshot,
        max: usize,
        is_allowed: fn(&LeaseTable, &KeySummary) -> bool,
    ) -> bool {
        let count_before = self.summaries.len();
        if count_before == 0 || !leases.wants_key_summaries() {
            return false;
        }

        for _ in 0..max {
            let is_next = |summary: &mut KeySummary| {
                let index = leases.order.index();
                index.is_some_and(|it| it.first_unindexed(&leases.jobs, summary.offset).is_none())
                    && leases.accepts_next_key()
                    && is_allowed(leases, summary)
            };
            let Some(summary) = self.summaries.pop_front_if(is_next) else {
                break;
            };
            leases.index_record(summary, clock);
        }
        self.summaries.len() < count_before
    }

    /// The approximate memory use.
    pub fn memory_bytes(&self) -> u64 {
        self.summaries.len() as u64 * MEMORY_PER_KEY_SUMMARY_BYTES
    }
}

impl LeaseTable {
    /// Unlike [`Self::next_key_index_offset`], this ignores a pause and a low limit on leases. The
    /// summaries will be gone when those end.
    fn wants_key_summaries(&self) -> bool {
        let index = self.order.index();
        self.limits.is_authoritative() && index.is_some_and(|it| it.wants_summaries(self.view()))
    }

    /// Whether indexing would take this record's lease or delivery count away.
    fn is_delivered_behind_head(&self, summary: &KeySummary) -> bool {
        let KeySummary { offset, key, .. } = *summary;
        let was_delivered = self.jobs.get(offset).is_some_and(|job| job.was_delivered());

        offset >= self.indexed_end()
            && (was_delivered || self.jobs.held().contains_key(&offset))
            && self.order.is_blocked(offset, key)
    }
}
