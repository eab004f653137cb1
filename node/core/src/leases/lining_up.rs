//! Decides which jobs of a [fair](super::fair) topic get an entry in the [lines](super::lines).
//!
//! An entry can cost ten times as much as its job, and only a due or leased job needs one. So a job
//! that waits for its time has none, and its key is read from the log when that time has come:
//!
//! | the record is           | the owner reads its key                                        |
//! | ----------------------- | -------------------------------------------------------------- |
//! | fresh                   | in the order of the log, from [`KeyLines::end`] on             |
//! | a delayed job or retry  | by its offset, once it is the job that is longest overdue      |
//! | leased                  | by its offset, as after a restart, a move or a late extension  |
//!
//! Without ample room, keys are read only for a consumer, and only a few of each of the first two
//! kinds wait in the lines. Neither kind can then keep the other out.
//!
//! Invariants: a read that the table asks for gives its first record an entry, or finds it delayed.

use super::lines::{KeyLines, Stage};
use super::{END, Job, KeySummary, LeaseTable, OffsetRange};
use crate::budget::{FEW_KEYS, IndexRoom};
use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::{MonoMs, Offset};

/// The due jobs that join their lines in one step: a few milliseconds of work.
const STEP_JOBS: usize = 1_024;
/// Jobs that lie closer together share a read, which then takes little longer than for one.
pub const NEIGHBOUR_RECORDS: u64 = 128;

impl LeaseTable {
    /// Tells the lines that an unfinished record has changed its state.
    pub(super) fn note_stage(&mut self, offset: Offset, stage: Stage) {
        if let Some(lines) = &mut self.lines {
            lines.set_stage(offset, stage);
        }
    }

    /// Frees the entry of a job that will not be due for a while.
    pub(super) fn leave_line(&mut self, offset: Offset) {
        if let Some(lines) = &mut self.lines {
            lines.forget(offset);
        }
    }

    /// Whether the lines may take another job, while `waiting_count` of its kind wait in them.
    fn has_room_in_lines(&self, lines: &KeyLines, waiting_count: usize, few: usize) -> bool {
        match self.allowance.index_room {
            IndexRoom::Ample if lines.record_count() < WAITING_RECORDS_MAX => true,
            IndexRoom::Ample => waiting_count < few,
            // The waiting jobs are of no use to a consumer if their keys are at their bound.
            IndexRoom::Scarce => waiting_count < few || (few > 0 && !self.has_job_in_turn(lines)),
            IndexRoom::Exhausted => waiting_count < few && lines.held_count() < FEW_KEYS,
        }
    }

    fn has_job_in_turn(&self, lines: &KeyLines) -> bool {
        lines
            .next_in_turn(self.policy.key_max_leases, 1, END)
            .is_some()
    }

    /// Each fresh record can become a job of the table, so the limits on those apply too.
    fn has_room_for_fresh_record(&self, lines: &KeyLines, few: usize) -> bool {
        !self.allowance.is_out_of_memory
            && lines.fresh_count() + self.tracked_job_count() < WAITING_RECORDS_MAX
            && self.has_room_in_lines(lines, lines.fresh_count(), few)
    }

    /// Whether the keys of further fresh records are to be read, if consumers want so many records.
    pub(super) fn wants_fresh_keys(&self, lines: &KeyLines, wanted: usize) -> bool {
        self.has_room_for_fresh_record(lines, refill_below(wanted))
    }

    /// The records to read for the keys of leases and due jobs, if consumers want so many records.
    pub fn jobs_to_index(&self, now: MonoMs, wanted: usize) -> Option<OffsetRange> {
        let lines = self.lines.as_deref()?;
        let span_max = self.key_batch_records() as u64;

        let mut leases = self.unindexed_leases();
        if let Some(first) = leases.next() {
            return Some(span_of_neighbours(first, leases, span_max));
        }

        let has_room = self.has_room_in_lines(lines, self.behind.len(), refill_below(wanted));
        let first = self.next_due_job(now).filter(|_| has_room)?.offset;
        if lines.contains(first) {
            return None;
        }

        let end = first.plus(span_max);
        let jobs = self.next_due_set()?.iter_from_offset(first.plus(1));
        let due_jobs = jobs
            .take_while(|job| job.offset < end)
            .filter(|job| job.due <= now);
        let offsets = due_jobs.map(|job| job.offset);
        Some(span_of_neighbours(first, offsets, span_max))
    }

    /// The leased records whose keys are to be read. A topic with a bound delivers nothing before.
    pub fn unindexed_leases(&self) -> impl Iterator<Item = Offset> {
        let is_needed = self.policy.key_max_leases.is_some() || self.has_ample_room();
        let lines = self.lines.as_deref().filter(|lines| {
            is_needed && self.is_authoritative() && lines.held_count() < self.held.len()
        });

        lines.into_iter().flat_map(|lines| {
            let leases = self.held.keys().copied();
            leases.filter(|offset| !lines.contains(*offset))
        })
    }

    /// Gives a record an entry, if it needs one and there is room. Any record may be offered.
    pub(super) fn add_to_line(&mut self, summary: KeySummary, now: MonoMs) {
        let offset = summary.offset;
        let stage = self.stage_on_entry(offset, now);
        // A fresh record gets its entry only if it is next, so that need not be looked up again.
        let has_passed = stage == Some(Stage::Fresh)
            || (!self.unseen.contains(offset) && self.has_no_gap_before(offset));

        if stage == Some(Stage::Due) {
            let job = self.take_job(offset).expect("a due record has its job");
            self.behind.insert(job);
        }

        let lines = self.lines.as_mut().expect("the topic is fair");
        if has_passed {
            lines.advance_to(offset.plus(1));
        }
        if let Some(stage) = stage {
            lines.insert(offset, summary.key, stage);
        }
    }

    /// The stage in which a record gets an entry now, if it does.
    fn stage_on_entry(&self, offset: Offset, now: MonoMs) -> Option<Stage> {
        let lines = self.lines.as_deref()?;
        if lines.contains(offset) {
            return None;
        }

        if self.unseen.contains(offset) {
            let is_next = self.has_no_gap_before(offset);
            (is_next && self.has_room_for_fresh_record(lines, FEW_KEYS)).then_some(Stage::Fresh)
        } else if self.held.contains_key(&offset) {
            Some(Stage::Held)
        } else {
            let has_room = self.has_room_in_lines(lines, self.behind.len(), FEW_KEYS);
            (has_room && self.is_due_job(offset, now)).then_some(Stage::Due)
        }
    }

    fn is_due_job(&self, offset: Offset, now: MonoMs) -> bool {
        let scheduled = || {
            let job = self.scheduled.get(offset);
            job.filter(|_| self.may_release_scheduled())
        };
        let job = self.waiting.get(offset).or_else(scheduled);
        job.is_some_and(|job| job.due <= now)
    }

    /// The job that is longest overdue, if it has kept its entry.
    fn next_job_with_entry(&self, now: MonoMs) -> Option<Job> {
        let lines = self.lines.as_deref()?;
        self.next_due_job(now)
            .filter(|job| lines.contains(job.offset))
    }

    /// Moves some due jobs that have kept their entries into their lines, and returns whether there
    /// were any.
    pub(super) fn line_up_due_jobs(&mut self, now: MonoMs) -> bool {
        let mut count = 0;
        while count < STEP_JOBS
            && let Some(job) = self.next_job_with_entry(now)
        {
            self.take_job(job.offset);
            self.behind.insert(job);
            self.note_stage(job.offset, Stage::Due);
            count += 1;
        }
        count > 0
    }

    /// Whether the owner has to [catch up](Self::catch_up) or read keys before it knows whose turn
    /// it is.
    pub(super) fn has_unlined_job(&self, now: MonoMs) -> bool {
        self.next_job_with_entry(now).is_some() || self.jobs_to_index(now, 1).is_some()
    }

    /// Lets a due job whose key could not be read wait until `at`, so that it hides no other.
    pub fn retry_key_later(&mut self, offset: Offset, at: MonoMs) {
        let is_waiting = self.waiting.get(offset).or(self.scheduled.get(offset));
        if is_waiting.is_some()
            && let Some(job) = self.take_job(offset)
        {
            self.requeue(Job { due: at, ..job });
        }
    }
}

/// Without ample room, keys are read once fewer jobs of their kind wait. Refilling the lines after
/// each delivery would take a read for each job.
const fn refill_below(wanted: usize) -> usize {
    if wanted > 0 { FEW_KEYS / 2 } else { 0 }
}

/// The range from `first` over those of the ascending `later` offsets that are worth the same read.
fn span_of_neighbours(
    first: Offset,
    later: impl Iterator<Item = Offset>,
    span_max: u64,
) -> OffsetRange {
    let mut span = OffsetRange::single_offset(first);
    for offset in later {
        if offset >= span.to.plus(NEIGHBOUR_RECORDS) || offset >= first.plus(span_max) {
            break;
        }
        span.to = offset.plus(1);
    }
    span
}
