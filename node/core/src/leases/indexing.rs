//! What a lease table wants to learn from its log, and how it is told.
//!
//! An ordered topic reads keys only as far as its consumers need them. A
//! [replacing](super::replace) or [fair](super::fair) topic reads them to the log's end, because
//! the newest record may change what goes out next.
//!
//! Invariants: only a table that decides about all its records takes keys.

use super::lines::KeyLines;
use super::{ClockSnapshot, KeyOrderIndex, KeySummary, LeaseTable, VersionIndex, WaitingJobs};
use crate::ids::{MonoMs, Offset};

impl LeaseTable {
    /// The offset from which the log is to be read and [indexed](Self::index_record), so that
    /// `wanted` records can be taken.
    pub fn next_key_index_offset(&self, hwm: Offset, wanted: usize) -> Option<Offset> {
        let is_needed = match &self.lines {
            Some(lines) => self.wants_fresh_keys(lines, wanted),
            None => self.has_room_for_versions() || self.needs_ordered_keys(wanted),
        };

        (is_needed && self.is_authoritative()).then(|| self.first_unindexed(hwm))?
    }

    /// Whether the table indexes records that no consumer has asked for, and has room for more.
    pub(super) fn indexes_to_end(&self) -> bool {
        match &self.lines {
            Some(lines) => self.wants_fresh_keys(lines, 0),
            None => self.has_room_for_versions(),
        }
    }

    /// Whether the table would index the records below `hwm` if it had the room.
    pub fn is_index_full(&self, hwm: Offset) -> bool {
        let has_room = match self.policy.indexes_whole_log() {
            true => self.indexes_to_end(),
            false => self.accepts_next_key(),
        };
        !has_room && self.first_unindexed(hwm).is_some()
    }

    /// The index has passed every record below this offset.
    pub fn indexed_end(&self) -> Offset {
        let lines = self.lines.as_deref();
        lines.map_or(self.keys.indexed_end(), KeyLines::end)
    }

    /// The first unfinished record below `hwm` that the index has not passed. In a fair topic only
    /// fresh records count, since the keys of jobs are [read by offset](Self::jobs_to_index).
    pub(super) fn first_unindexed(&self, hwm: Offset) -> Option<Offset> {
        let indexed_end = self.indexed_end();
        if indexed_end >= hwm {
            return None;
        }

        let next = match self.lines {
            Some(_) => self.unseen.ranges_from(indexed_end).next()?,
            None => self
                .unfinished_entries_from(indexed_end)
                .next()?
                .offset_range(),
        };
        Some(next.from).filter(|first| *first < hwm)
    }

    /// Whether the index needs no record below this offset to go on.
    pub(super) fn has_no_gap_before(&self, offset: Offset) -> bool {
        self.first_unindexed(offset).is_none()
    }

    /// Notes a record's key and due time. The caller goes on from [`Self::next_key_index_offset`]
    /// without a gap while the table [accepts keys](Self::accepts_next_key), and
    /// [skips](Self::mark_done) what cannot be read. It then calls [`Self::catch_up`].
    pub fn index_record(&mut self, summary: KeySummary, clock: ClockSnapshot) {
        if !self.is_authoritative() {
            return;
        }

        if self.lines.is_none() && !self.keys.is_indexed(summary.offset) {
            self.index_key(summary.offset, summary.key);
            if self.policy.replaces {
                self.add_version(summary);
            }
        }

        // In a FIFO queue, the queue's delay counts in place of the record's due time.
        if let Some(due) = summary.due
            && self.policy.queue_delay_ms.is_none()
        {
            self.schedule_delayed_record(summary.offset, due, clock);
        }

        // This comes last, so that a delayed record is known as one and gets no entry.
        if self.lines.is_some() {
            self.add_to_line(summary, clock.mono);
        }
    }

    /// Takes one step of the work that needs no read, such as replacing jobs, or putting due jobs
    /// into their lines. Returns whether there was any. Only the owner may call this.
    pub fn catch_up(&mut self, now: MonoMs) -> bool {
        self.settle_contested_keys(now)
            || self.line_up_due_jobs(now)
            || self.unschedule_unreachable_jobs()
    }

    /// Whether indexing or [catching up](Self::catch_up) may make a record deliverable.
    pub(super) fn has_keys_to_index(&self, now: MonoMs, hwm: Offset) -> bool {
        !self.policy.paused
            && (self.next_key_index_offset(hwm, 1).is_some()
                || self.awaits_replacements(hwm)
                || self.has_unlined_job(now)
                || self.last_unreachable_job().is_some())
    }

    /// Drops the key index, which leaves the table as if it had just been restored. The keys are
    /// then read from the log.
    pub fn forget_keys(&mut self) {
        self.keys = KeyOrderIndex::default();
        self.versions = VersionIndex::default();
        self.later = WaitingJobs::default();
        self.drop_lines();

        // These jobs came back from a same-key batch. Only the index could have released them.
        self.requeue_jobs_behind();
        self.follow_fairness(self.policy);
    }
}
