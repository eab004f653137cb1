//! Owns the state of every unfinished record, so that nothing else can drop one.
//!
//! There are six collections: `unseen`, `held` and the four queues. A record is done when it is in
//! none of them, so acked records take no memory. The price is that code which takes a job out of
//! one collection must put it into another, or it has acked the record by accident. So the
//! collections are private, and each change of state is one call that does both. **A record ends
//! only in [`Jobs::finish`].** The table's `mark_done` leads there, for an ack as for any other
//! cause, and so does a record that replaces earlier ones.
//!
//! ```text
//!          ┌────────┐   its producer set a later due time   ┌───────────┐
//!          │ unseen ├──────────────────────────────────────▶│ Scheduled │
//!          └───┬────┘                                       └──┬────────┘
//!              │ reserve                                       │     ▲
//!              ▼                                               │     │
//!          ┌────────────────┐◀────── reserve, once due ────────┘     │
//! ┌───────▶│ held: reserved ├─────── read, but not due yet ──────────┘
//! │        └─┬───────────┬──┘
//! │ reserve, │ release   │ grant
//! │ once due │           ▼
//! │          │        ┌──────────────┐           ack            ┌──────┐
//! │          │        │ held: leased ├─────────────────────────▶│ done │
//! │          │        └──┬───────────┘                          └──────┘
//! │          │           │ expiry, nack, postpone, reject           ▲
//! │          ├───────────┴──────┬─────────────────┐                 │ stored as a
//! │          ▼                  ▼                 ▼                 │ dead letter
//! │     ┌─────────┐        ┌────────┐       ┌───────────┐           │
//! └─────┤ Waiting │◀───────┤ Parked ├──────▶│ Exhausted ├───────────┘
//!       └─────────┘        └────────┘       └───────────┘
//! ```
//!
//! The capitalised boxes are the [`Queue`]s. The diagram omits the rarer transitions. For example,
//! retention or a purge can finish a record in any state.
//!
//! Invariants: an unfinished record is in exactly one collection; its notes end with it.

mod invariants;

use super::job::{Held, Job, Queue};
use super::notes::Notes;
use super::tracker::ChangeTracker;
use super::{END, OffsetRange, OffsetRangeSet, ReasonRef, WaitingJobs};
use crate::ids::{MonoMs, Offset};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

#[derive(Clone, Debug, Hash)]
pub(super) struct Jobs {
    /// The fresh records. The last range includes all future records.
    unseen: OffsetRangeSet,
    /// The due times of fresh records that may not be scheduled yet, since they could then overtake
    /// an earlier record of their key.
    fresh_due_times: WaitingJobs,
    held: BTreeMap<Offset, Held>,
    /// The expiry time and offset of each lease in `held`. Reservations do not expire.
    expiry: BTreeSet<(MonoMs, Offset)>,
    queues: [WaitingJobs; 4],
    /// The number of offsets that are in no collection on purpose.
    done_count: u64,
    pub(super) notes: Notes,
    /// The changes not yet sent to the journal, and to a move's target.
    pub(super) trackers: [Option<ChangeTracker>; 2],
}

/// The changes of state. Those that take a job panic if its record is done.
impl Jobs {
    pub(super) fn new(frontier: Offset) -> Self {
        Self {
            unseen: OffsetRangeSet::all_offsets_from(frontier),
            fresh_due_times: WaitingJobs::default(),
            held: BTreeMap::new(),
            expiry: BTreeSet::new(),
            queues: Default::default(),
            done_count: frontier.0,
            notes: Notes::default(),
            trackers: [None, None],
        }
    }

    /// Ends the records of a range, whatever their state.
    pub(super) fn finish(&mut self, range: OffsetRange) {
        let unfinished_before = self.unfinished_offset_count();
        self.remove(range);
        self.done_count += unfinished_before - self.unfinished_offset_count();
        self.mark_range_changed(range);
    }

    /// Makes all offsets from `end` on fresh, also those that were done.
    pub(super) fn truncate_to(&mut self, end: Offset) {
        let unfinished_before = self.unfinished_offset_count();
        self.remove(OffsetRange { from: end, to: END });
        self.unseen.insert_all_from(end);
        self.done_count -= self.unfinished_offset_count() - unfinished_before;
    }

    pub(super) fn reserve(&mut self, job: Job) {
        self.take(job.offset);
        self.held.insert(job.offset, Held { job, since: None });
    }

    pub(super) fn reserve_fresh(&mut self, range: OffsetRange, now: MonoMs) {
        self.take_fresh(range);
        for offset in range.offsets() {
            let job = Job::fresh(offset, now);
            self.held.insert(offset, Held { job, since: None });
        }
    }

    /// Leases a reserved record as the job that `decide` makes of it. Nothing changes if there is
    /// none, or if retention or a purge has finished the record meanwhile.
    pub(super) fn grant(
        &mut self,
        at: Offset,
        now: MonoMs,
        decide: impl FnOnce(Job) -> Option<Job>,
    ) {
        let Some(held) = self.held.get_mut(&at) else {
            return;
        };
        assert!(held.since.is_none(), "offset {at} is not reserved");

        if let Some(job) = decide(held.job) {
            held.job = job;
            held.since = Some(now);
            self.expiry.insert((job.due, at));
            self.mark_changed(at);
        }
    }

    /// Makes a record leased from `since` until `job.due`, whatever its state.
    pub(super) fn lease(&mut self, job: Job, since: MonoMs) {
        self.take(job.offset);
        let since = Some(since);
        self.held.insert(job.offset, Held { job, since });
        self.expiry.insert((job.due, job.offset));
    }

    /// Lets a record wait as `job`, whatever its state.
    pub(super) fn enqueue(&mut self, job: Job, queue: Queue) {
        self.take(job.offset);
        self.queues[queue as usize].insert(job);
    }

    /// Moves a job to another queue as it is, with all its notes, if it waits in `from`.
    pub(super) fn transfer(&mut self, offset: Offset, from: Queue, to: impl FnOnce(&Job) -> Queue) {
        if let Some(job) = self.queues[from as usize].remove(offset) {
            self.queues[to(&job) as usize].insert(job);
        }
    }

    /// As [`Self::transfer`], for all jobs that are `wanted`. Returns those.
    pub(super) fn transfer_all(
        &mut self,
        from: Queue,
        wanted: impl Fn(&Job) -> bool,
        mut to: impl FnMut(&Job) -> Queue,
    ) -> Vec<Job> {
        let jobs = self.queues[from as usize].remove_matching(wanted);
        for job in &jobs {
            self.queues[to(job) as usize].insert(*job);
        }
        jobs
    }

    /// Lets a record that has a job count as never delivered.
    pub(super) fn make_fresh(&mut self, offset: Offset) {
        let mut job = self.take_job(offset).expect("the record has a job");
        self.notes.forget_failure(&mut job);
        self.unseen.insert(offset);
    }

    /// Notes or forgets when a fresh record is due.
    pub(super) fn set_fresh_due_time(&mut self, offset: Offset, due: Option<MonoMs>) {
        self.fresh_due_times.remove(offset);
        if let Some(due) = due {
            debug_assert!(self.is_fresh(offset), "a job has its own due time");
            self.fresh_due_times.insert(Job::fresh(offset, due));
        }
    }

    pub(super) fn forget_fresh_due_times(&mut self) {
        self.fresh_due_times = WaitingJobs::default();
    }

    /// Makes the due times that producers have set so much earlier, or later if that is negative.
    pub(super) fn shift_schedule_earlier(&mut self, ms: i64) {
        self.queues[Queue::Scheduled as usize].shift_due_times_earlier(ms);
        self.fresh_due_times.shift_due_times_earlier(ms);
    }

    /// Returns the offsets of up to `max` due exhausted jobs, which refuse late acks from now on.
    pub(super) fn revoke_exhausted_leases(&mut self, now: MonoMs, max: usize) -> Vec<Offset> {
        self.queues[Queue::Exhausted as usize].invalidate_due_job_nonces(now, max)
    }

    /// Sets the failure reason of a job that waits in a queue.
    pub(super) fn set_reason(&mut self, offset: Offset, reason: ReasonRef) {
        let job = self.queues.iter_mut().find_map(|set| set.get_mut(offset));
        job.expect("the job waits").reason = reason;
    }

    /// Notes that the new state of a record has to be saved, and sent to a move's target.
    pub(super) fn mark_changed(&mut self, offset: Offset) {
        self.mark_range_changed(OffsetRange::single_offset(offset));
    }

    fn mark_range_changed(&mut self, range: OffsetRange) {
        for tracker in self.trackers.iter_mut().flatten() {
            tracker.mark_changed(range);
        }
    }

    fn take(&mut self, offset: Offset) {
        if self.take_job(offset).is_none() {
            self.take_fresh(OffsetRange::single_offset(offset));
        }
    }

    fn take_fresh(&mut self, range: OffsetRange) {
        let taken_count = self.unseen.remove(range);
        assert_eq!(taken_count, range.records(), "a done record would revive");
        self.fresh_due_times.remove_range(range);
    }

    fn take_job(&mut self, offset: Offset) -> Option<Job> {
        let Some(held) = self.held.remove(&offset) else {
            self.notes.exhausted_reasons.remove(&offset);
            return self.queues.iter_mut().find_map(|set| set.remove(offset));
        };

        self.expiry.remove(&(held.job.due, offset));
        Some(held.job)
    }

    fn remove(&mut self, range: OffsetRange) {
        // An ack ends a single job, and should not pay for a search of all collections.
        if range.records() == 1
            && let Some(mut job) = self.take_job(range.from)
        {
            self.notes.forget_failure(&mut job);
            self.notes.first_leases.remove(&job.offset);
            return;
        }

        while let Some((&offset, _)) = self.held.range(range.from..range.to).next() {
            self.remove(OffsetRange::single_offset(offset));
        }

        // The reasons are found through their jobs, so they are released before the jobs go.
        self.notes.remove_range(range, &self.queues);
        for queue in &mut self.queues {
            queue.remove_range(range);
        }
        self.unseen.remove(range);
        self.fresh_due_times.remove_range(range);
    }
}

impl core::ops::Index<Queue> for Jobs {
    type Output = WaitingJobs;

    fn index(&self, queue: Queue) -> &WaitingJobs {
        &self.queues[queue as usize]
    }
}

/// The queries.
impl Jobs {
    pub(super) fn is_done(&self, offset: Offset) -> bool {
        !self.is_fresh(offset) && self.get(offset).is_none()
    }

    pub(super) fn is_fresh(&self, offset: Offset) -> bool {
        self.unseen.contains(offset)
    }

    pub(super) fn first_fresh(&self) -> Option<Offset> {
        Some(self.unseen.first_range()?.from)
    }

    /// The first consecutive fresh records at or above an offset.
    pub(super) fn fresh_range_from(&self, from: Offset) -> Option<OffsetRange> {
        self.unseen.ranges_from(from).next()
    }

    pub(super) fn fresh_offsets_down_from(&self, below: Offset) -> impl Iterator<Item = Offset> {
        self.unseen.offsets_down_from(below)
    }

    pub(super) fn fresh_ranges_within(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = OffsetRange> {
        let fresh = self.unseen.ranges_from(range.from);
        let within = fresh.take_while(move |fresh| fresh.from < range.to);
        within.map(move |fresh| fresh.cut_at(range.to))
    }

    pub(super) fn fresh_count_within(&self, range: OffsetRange) -> u64 {
        self.fresh_ranges_within(range)
            .map(OffsetRange::records)
            .sum()
    }

    /// The number of fresh records below `end`, at a constant cost. It takes all offsets from `end`
    /// on for fresh, so it is too low by those of them that have a job or are done.
    pub(super) fn fresh_count_before(&self, end: Offset) -> u64 {
        self.unseen.offset_count().saturating_sub(END.0 - end.0)
    }

    /// The number of gaps between the fresh records. Records leave one if they go out of the log's
    /// order, as by a purge of their key, by a delay or in a fair topic.
    pub(super) fn gap_count(&self) -> usize {
        self.unseen.range_count().saturating_sub(1)
    }

    pub(super) const fn fresh_due_times(&self) -> &WaitingJobs {
        &self.fresh_due_times
    }

    /// A fresh record as a job, which is due `now` unless its due time is known.
    pub(super) fn fresh_job(&self, offset: Offset, now: MonoMs) -> Job {
        let delayed = self.fresh_due_times.get(offset).copied();
        delayed.unwrap_or(Job::fresh(offset, now))
    }

    /// A record's job, unless the record is fresh or done.
    pub(super) fn get(&self, offset: Offset) -> Option<Job> {
        let held = self.held.get(&offset).map(|held| held.job);
        held.or_else(|| self.find_in(&Queue::ALL, offset))
    }

    pub(super) fn find_in(&self, queues: &[Queue], offset: Offset) -> Option<Job> {
        queues.iter().find_map(|it| self[*it].get(offset)).copied()
    }

    /// The records that are reserved or leased.
    pub(super) const fn held(&self) -> &BTreeMap<Offset, Held> {
        &self.held
    }

    pub(super) fn is_leased(&self, offset: Offset) -> bool {
        self.held.get(&offset).is_some_and(|it| it.since.is_some())
    }

    pub(super) fn reservation(&self, offset: Offset) -> Option<Job> {
        let held = self.held.get(&offset)?;
        held.since.is_none().then_some(held.job)
    }

    /// When each lease expires, and its offset, the earliest first.
    pub(super) const fn expiries(&self) -> &BTreeSet<(MonoMs, Offset)> {
        &self.expiry
    }

    /// The number of records that are being read for a delivery.
    pub(super) fn reserved_count(&self) -> usize {
        self.held.len() - self.expiry.len()
    }

    /// The number of records that are known to have a due time from their producer.
    pub(super) fn delayed_count(&self) -> u64 {
        (self[Queue::Scheduled].len() + self.fresh_due_times.len()) as u64
    }

    /// The number of jobs, which excludes the fresh records.
    pub(super) fn count(&self) -> usize {
        self.held.len() + self.queues.iter().map(WaitingJobs::len).sum::<usize>()
    }

    /// The number of offsets that are not done, those of all future records included.
    pub(super) fn unfinished_offset_count(&self) -> u64 {
        self.unseen.offset_count() + self.count() as u64
    }

    /// The records at and above `from` that are not done, in offset order. The last entry reaches
    /// the end of all offsets.
    pub(super) fn entries_from(&self, from: Offset) -> impl Iterator<Item = Entry<'_>> {
        self.entries_due_by(from, MonoMs(u64::MAX))
    }

    /// As [`Self::entries_from`], without the scheduled jobs and retries that are due later.
    pub(super) fn entries_due_by(
        &self,
        from: Offset,
        due_by: MonoMs,
    ) -> impl Iterator<Item = Entry<'_>> {
        let queued = |queue: Queue, due_by| {
            let jobs = self[queue].iter_due_from_offset(from, due_by);
            jobs.map(|job| Entry::Job(job, None))
        };
        let fresh = self.unseen.ranges_from(from).map(Entry::Fresh);
        let held = self.held.range(from..);
        let held = held.map(|(_, held)| Entry::Job(&held.job, held.since));

        let [scheduled, waiting] = [Queue::Scheduled, Queue::Waiting].map(|it| queued(it, due_by));
        let parked = queued(Queue::Parked, MonoMs(u64::MAX));
        let exhausted = queued(Queue::Exhausted, MonoMs(u64::MAX));
        merge(
            merge(merge(fresh, held), scheduled),
            merge(merge(waiting, parked), exhausted),
        )
    }
}

/// Unfinished records.
#[derive(Clone, Copy)]
pub(super) enum Entry<'a> {
    Fresh(OffsetRange),
    /// A job, and when its lease was granted if it is leased.
    Job(&'a Job, Option<MonoMs>),
}

impl Entry<'_> {
    pub(super) const fn range(self) -> OffsetRange {
        match self {
            Self::Fresh(range) => range,
            Self::Job(job, _) => OffsetRange::single_offset(job.offset),
        }
    }
}

/// Merges two sequences that are in offset order.
fn merge<'a>(
    left: impl Iterator<Item = Entry<'a>>,
    right: impl Iterator<Item = Entry<'a>>,
) -> impl Iterator<Item = Entry<'a>> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    core::iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some(a), Some(b)) if b.range().from < a.range().from => right.next(),
        (Some(_), _) => left.next(),
        (None, _) => right.next(),
    })
}
