//! Decides which jobs of a fair topic get an entry in the [lines](super::queue).
//!
//! An entry can cost ten times as much as its job, and only a due or leased job needs one. So a job
//! that waits for its time has none, and its key is read from the log when that time has come:
//!
//! | the record is           | the owner reads its key                                        |
//! | ----------------------- | -------------------------------------------------------------- |
//! | fresh                   | in the order of the log, from the end of the index on          |
//! | a delayed job or retry  | by its offset, once it is the job that is longest overdue      |
//! | leased                  | by its offset, as after a restart, a move or a late extension  |
//!
//! Without ample room, keys are read only for a consumer, and only a few of each of the first two
//! kinds wait in the lines. Neither kind can then keep the other out.
//!
//! Invariants: a read that the table asks for gives its first record an entry, or finds it delayed.

use super::{FairOrder, Job, Jobs, Limits, Queue, Stage, View};
use crate::budget::{FEW_KEYS, IndexRoom, TableMemory};
use crate::defaults::{CONFIGURABLE_LEASES_MAX, WAITING_RECORDS_MAX};
use crate::ids::{MonoMs, Offset};
use crate::leases::order::{IndexSize, KeyIndex, STEP_JOBS};
use crate::leases::{END, KeyHash, KeyJobCounts, KeySummary, OffsetRange, ReserveRequest};
use crate::turns::Offer;
use alloc::vec::Vec;

/// Jobs that lie closer together share a read, which then takes little longer than for one.
pub const NEIGHBOUR_RECORDS: u64 = 128;

impl KeyIndex for FairOrder {
    fn end(&self) -> Offset {
        self.queue.end()
    }

    fn next_unindexed(&self, jobs: &Jobs) -> Option<OffsetRange> {
        jobs.fresh_range_from(self.end())
    }

    fn reaches(&self, offset: Offset) -> bool {
        !self.queue.ends_by(offset)
    }

    fn wants_keys(&self, table: View, wanted: usize) -> bool {
        self.has_room_for_fresh_record(table, refill_below(wanted))
    }

    fn jobs_to_index(&self, table: View, now: MonoMs, wanted: usize) -> Option<OffsetRange> {
        let View { jobs, limits } = table;
        let span_max = limits.key_batch_records(0) as u64;

        // A topic with a bound delivers nothing before it knows the keys of its leases.
        let needs_leases = limits.policy.key_max_leases.is_some() || limits.has_ample_room();
        if needs_leases && limits.is_authoritative() && self.queue.held_count() < jobs.held().len()
        {
            let held = jobs.held().keys().copied();
            let mut unindexed = held.filter(|offset| !self.queue.contains(*offset));
            if let Some(first) = unindexed.next() {
                return Some(span_of_neighbours(first, unindexed, span_max));
            }
        }

        let has_room = self.has_room(limits, jobs[Queue::Parked].len(), refill_below(wanted));
        let first = table.next_due_job(now).filter(|_| has_room)?.offset;
        if self.queue.contains(first) {
            return None;
        }

        let later = table.next_due_queue()?.iter_from_offset(first.plus(1));
        let near = later.take_while(|job| job.offset < first.plus(span_max));
        let due = near.filter(|job| job.due <= now).map(|job| job.offset);
        Some(span_of_neighbours(first, due, span_max))
    }

    /// Gives a record an entry, if it needs one and there is room. Any record may be offered.
    fn admit(&mut self, jobs: &mut Jobs, limits: &Limits, summary: KeySummary, now: MonoMs) {
        let offset = summary.offset;
        let stage = self.stage_on_entry(limits.on(jobs), offset, now);
        // A fresh record gets its entry only if it is next, so that need not be looked up again.
        if stage == Some(Stage::Fresh)
            || (!jobs.is_fresh(offset) && self.first_unindexed(jobs, offset).is_none())
        {
            self.queue.advance_to(offset.plus(1));
        }

        if stage == Some(Stage::Due) {
            let job = jobs.get(offset).expect("a due record has its job");
            jobs.enqueue(job, Queue::Parked);
        }
        if let Some(stage) = stage {
            self.queue.insert(offset, summary.key, stage);
        }
    }

    /// Moves some due jobs that have kept their entries into their lines.
    fn catch_up(&mut self, jobs: &mut Jobs, limits: &Limits, now: MonoMs) -> bool {
        let mut count = 0;
        while count < STEP_JOBS
            && let Some(job) = self.next_job_with_entry(limits.on(jobs), now)
        {
            jobs.enqueue(job, Queue::Parked);
            self.queue.set_stage(job.offset, Stage::Due);
            count += 1;
        }
        count > 0
    }

    fn lags(&self, table: View, now: MonoMs) -> bool {
        self.next_job_with_entry(table, now).is_some()
            || self.jobs_to_index(table, now, 1).is_some()
    }

    fn prepare_to_reserve(&mut self, jobs: &mut Jobs, limits: &Limits, now: MonoMs) {
        self.catch_up(jobs, limits, now);
    }

    fn offer(&self, table: View, is_ready: bool, now: MonoMs, hwm: Offset) -> Option<Offer> {
        // Only a consume makes the owner read the key of a due job, which may have no lease.
        let request = ReserveRequest::new(now, hwm, 1);
        let level = match is_ready && !self.lags(table, now) {
            true => self.next_record(table, &request)?.key_leases,
            false => 0,
        };

        let keys = self.queue.ready_key_count().clamp(1, u32::MAX as usize) as u32;
        Some(Offer { level, keys })
    }

    fn memory(&self, _: View) -> TableMemory {
        TableMemory {
            index_bytes: self.queue.memory_bytes(),
            reads_ahead: true,
            ..TableMemory::default()
        }
    }

    fn size(&self) -> IndexSize {
        IndexSize {
            entry_count: self.queue.record_count(),
            record_count: self.queue.record_count() as u64,
        }
    }

    fn backlog(&self, table: View, _: MonoMs) -> (u64, Option<MonoMs>) {
        let bound = table.limits.policy.key_max_leases;
        let bounded_count = bound.map_or(0, |bound| self.queue.waiting_count_at(bound));
        (bounded_count, table.jobs[Queue::Parked].first_due_time())
    }

    fn key_sizes(&self, max: usize) -> Vec<(Option<KeyHash>, usize)> {
        self.queue.sizes().take(max).collect()
    }

    fn job_counts(&self, jobs: &Jobs, key: Option<KeyHash>, _: MonoMs) -> Option<KeyJobCounts> {
        // A line knows only its waiting jobs. The others are leased, or have just come back.
        let returned = jobs[Queue::Waiting].iter_from_offset(Offset(0));
        let returned = returned.take(CONFIGURABLE_LEASES_MAX as usize);
        let held = jobs.held().keys().copied();
        self.queue
            .job_counts(key, returned.map(|job| job.offset), held)
    }

    fn has_key(&self, offset: Offset, key: KeyHash) -> Option<bool> {
        self.queue.has_key(offset, key)
    }

    fn check_invariants(&self, jobs: &Jobs) {
        self.queue.check_invariants(jobs);
    }
}

impl FairOrder {
    /// Whether the lines may take another job, while `waiting_count` of its kind wait in them.
    fn has_room(&self, limits: &Limits, waiting_count: usize, few: usize) -> bool {
        let bound = limits.policy.key_max_leases;
        let is_idle = || self.queue.peek(bound, 1, END).is_none();
        match limits.allowance.index_room {
            IndexRoom::Ample if self.queue.record_count() < WAITING_RECORDS_MAX => true,
            IndexRoom::Ample => waiting_count < few,
            // The waiting jobs are of no use to a consumer if their keys are at their bound.
            IndexRoom::Scarce => waiting_count < few || (few > 0 && is_idle()),
            IndexRoom::Exhausted => waiting_count < few && self.queue.held_count() < FEW_KEYS,
        }
    }

    /// Each fresh record can become a job of the table, so the limits on those apply too.
    fn has_room_for_fresh_record(&self, table: View, few: usize) -> bool {
        !table.limits.allowance.is_out_of_memory
            && self.queue.fresh_count() + table.jobs.count() < WAITING_RECORDS_MAX
            && self.has_room(table.limits, self.queue.fresh_count(), few)
    }

    /// The stage in which a record gets an entry now, if it does.
    fn stage_on_entry(&self, table: View, offset: Offset, now: MonoMs) -> Option<Stage> {
        let View { jobs, limits } = table;
        if self.queue.contains(offset) {
            None
        } else if jobs.is_fresh(offset) {
            let is_next = self.first_unindexed(jobs, offset).is_none();
            (is_next && self.has_room_for_fresh_record(table, FEW_KEYS)).then_some(Stage::Fresh)
        } else if jobs.held().contains_key(&offset) {
            Some(Stage::Held)
        } else {
            let scheduled = jobs[Queue::Scheduled].get(offset);
            let scheduled = scheduled.filter(|_| table.may_release_scheduled());
            let job = jobs[Queue::Waiting].get(offset).or(scheduled)?;
            let has_room = self.has_room(limits, jobs[Queue::Parked].len(), FEW_KEYS);
            (has_room && job.due <= now).then_some(Stage::Due)
        }
    }

    /// The job that is longest overdue, if it has kept its entry.
    fn next_job_with_entry(&self, table: View, now: MonoMs) -> Option<Job> {
        let job = table.next_due_job(now)?;
        self.queue.contains(job.offset).then_some(job)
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
