//! The order of an ordered topic: each key's records go out one after the other.
//!
//! The owner reads the log ahead of its consumers, and indexes each unfinished record. The first of
//! a key is its *head*, and the others wait behind it. None of this is saved or sent. A new owner
//! learns the keys from the records themselves, if it can
//! [while it copies them](crate::leases::prepared_keys). So lost state cannot put a record before
//! an earlier one of its key.
//!
//! An SQS FIFO queue delivers several records of one key in one *batch*, which begins with the
//! head. Each later record, a *follower*, has its own lease and delivery count. One that comes back
//! is parked until it is the head, or joins the head's next batch.
//!
//! Invariants: a record stays the head until it is done; the key's other records are fresh, or are
//! followers; a follower is leased only in a response that has every earlier unfinished record of
//! its key.

mod index;
mod invariants;
mod replace;

use super::key_sizes::KeySizes;
use super::{Change, Job, Jobs, KeyIndex, Limits, Order, Queue, STEP_JOBS, View};
use crate::ids::{MonoMs, Offset};
use crate::leases::{KeyHash, OffsetRange, ReserveRequest};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use replace::VersionIndex;

/// The most records that scheduling one delayed record may draw into the key index: a few reads,
/// and less than 1 MiB.
const UNREAD_MAX: u64 = 4_096;
/// The keys that are searched for each read, to leave out their distant jobs: a few microseconds.
const LARGE_KEYS_MAX: usize = 16;

/// The indexed records of one key.
#[derive(Clone, Debug, Hash)]
struct KeyQueue {
    head: Offset,
    /// The records that wait behind the head, in order. Some may be finished.
    behind: VecDeque<Offset>,
}

impl KeyQueue {
    fn record_count(&self) -> usize {
        1 + self.behind.len()
    }
}

#[derive(Clone, Copy, Debug, Hash)]
pub(in crate::leases) struct Follower {
    key: KeyHash,
    /// The record before it in its batch. A restored follower has none.
    pub(in crate::leases) predecessor: Option<Offset>,
}

#[derive(Clone, Debug, Default, Hash)]
pub(in crate::leases) struct KeyedOrder {
    /// Every unfinished record below this offset is indexed.
    end: Offset,
    /// The key of each head, by offset.
    heads: BTreeMap<Offset, KeyHash>,
    queues: BTreeMap<KeyHash, KeyQueue>,
    sizes: KeySizes<KeyHash>,
    /// The number of records behind all heads.
    queued_count: u64,
    /// How many of those are finished. Their keys are unknown, so they stay until they reach the
    /// front.
    finished_count: u64,
    /// Fresh records that nothing blocks: each is the first of its key, or has no key.
    deliverable: BTreeSet<Offset>,
    /// The positions that deliverable records have inherited from the jobs that they replaced.
    positions: BTreeMap<Offset, Offset>,
    /// The same, by position.
    by_position: BTreeMap<Offset, Offset>,
    followers: BTreeMap<Offset, Follower>,
    /// In a replacing topic, what decides which jobs a later record ends.
    versions: VersionIndex,
}

impl Order for KeyedOrder {
    fn next_job(&self, table: View, request: &ReserveRequest) -> Option<Job> {
        let due = table.next_due_job(request.now)?;
        (!self.has_unindexed_job(table.jobs)).then_some(due)
    }

    fn next_fresh(&self, table: View, hwm: Offset, max: u64) -> Option<OffsetRange> {
        // The memory limit does not apply here. Finishing a key's first record unblocks the key's
        // other records, and the index could never shrink without that.
        let max = max.min(table.fresh_room() as u64);

        // Until the handover ends, we do not know which records the previous owner has finished,
        // and so which record is the first of its key.
        if max == 0 || !table.limits.is_authoritative() {
            return None;
        }

        let from = *self.deliverable.first()?;
        if let Some((position, heir)) = self.by_position.first_key_value()
            && *position < from
            && *heir < hwm
        {
            return Some(OffsetRange::single_offset(*heir));
        }

        let consecutive = (0..max.min(hwm.0.saturating_sub(from.0)))
            .zip(&self.deliverable)
            .take_while(|(n, offset)| from.plus(*n) == **offset);
        let to = from.plus(consecutive.count() as u64);
        (from < to).then_some(OffsetRange { from, to })
    }

    /// The lowest heads go first, so the records near a reserved one follow soon. That fails for a
    /// key whose jobs outnumber the others' or are stuck, so the largest keys get only a share.
    fn fresh_needed_soon(&self, jobs: &Jobs, range: OffsetRange, job_count: usize) -> Vec<Offset> {
        let share = job_count / self.queues.len().clamp(1, LARGE_KEYS_MAX);

        let mut distant = Vec::<Offset>::new();
        for key in self.sizes.largest_first().take(LARGE_KEYS_MAX) {
            let behind = &self.queues[&key].behind;
            let first = behind.partition_point(|offset| *offset < range.from);
            let end = behind.partition_point(|offset| *offset < range.to);
            distant.extend(behind.range(share.clamp(first, end)..end));
        }
        distant.sort_unstable();

        let fresh = jobs
            .fresh_ranges_within(range)
            .flat_map(OffsetRange::offsets);
        let near = fresh.filter(|offset| distant.binary_search(offset).is_err());
        near.take(job_count).collect()
    }

    fn note(&mut self, range: OffsetRange, change: Change) {
        if change != Change::Fresh {
            self.remove_from_deliverable(range);
        } else if self.followers.remove(&range.from).is_none() && self.is_indexed(range.from) {
            self.deliverable.insert(range.from);
        }
    }

    fn queue_for(&mut self, job: &Job, limits: &Limits) -> Queue {
        self.remove_from_deliverable(OffsetRange::single_offset(job.offset));
        if limits.policy.replaces {
            self.contest_key_of(job.offset);
        }

        // From another queue, a follower could be retried or dead-lettered before its head.
        match self.followers.contains_key(&job.offset) {
            true => Queue::Parked,
            false => limits.policy.queue_for(job),
        }
    }

    fn finish(&mut self, jobs: &mut Jobs, limits: &Limits, range: OffsetRange) {
        let indexed_count = jobs.fresh_count_within(range.cut_at(self.end));
        let deliverable_count = self.deliverable.range(range.from..range.to).count();
        self.finished_count += indexed_count - deliverable_count as u64;

        // The jobs go first, so that each key passes directly to a record that is unfinished.
        jobs.finish(range);
        self.remove_from_deliverable(range);
        self.drop_followers(range);
        while let Some((&head, &key)) = self.heads.range(range.from..range.to).next() {
            self.heads.remove(&head);
            self.advance_head(jobs, limits, key);
        }
    }

    fn is_sequential(&self) -> bool {
        true
    }

    fn is_blocked(&self, offset: Offset, key: Option<KeyHash>) -> bool {
        match self.is_indexed(offset) {
            true => !self.deliverable.contains(&offset),
            false => key.is_some_and(|key| self.queues.contains_key(&key)),
        }
    }

    fn has_unindexed_job(&self, jobs: &Jobs) -> bool {
        self.last_unindexed_job(jobs).is_some()
    }

    fn may_schedule(&self, jobs: &Jobs, offset: Offset) -> bool {
        if self.is_indexed(offset) {
            return self.deliverable.contains(&offset);
        }

        // Every record before this one has to be indexed then, and no retry goes out meanwhile. So
        // only a few may be left to read.
        let indexed_count = self.blocked_count() + self.deliverable.len() as u64;
        jobs.fresh_count_before(offset) <= indexed_count + UNREAD_MAX
    }

    fn reserve_followers(
        &mut self,
        jobs: &mut Jobs,
        limits: &Limits,
        head: Offset,
        request: &ReserveRequest,
    ) -> Vec<Offset> {
        let Some(&key) = self.heads.get(&head) else {
            return Vec::new();
        };

        let is_ready = |job: &Job| {
            job.due <= request.now
                && !limits.policy.is_at_delivery_limit(job)
                && !limits.policy.needs_isolated_delivery(job)
        };
        let behind = self.queues[&key].behind.iter().copied();
        let unfinished = behind.filter(|it| self.followers.contains_key(it) || jobs.is_fresh(*it));
        // A record that came back from an earlier batch has a job; any other is fresh.
        let ready = unfinished.map_while(|offset| match self.followers.contains_key(&offset) {
            true => jobs[Queue::Parked].get(offset).copied().filter(is_ready),
            false => {
                let is_due = jobs.fresh_job(offset, request.now).due <= request.now;
                (offset < request.hwm && is_due).then(|| Job::fresh(offset, request.now))
            }
        });
        let batch: Vec<Job> = ready.take(request.max).collect();

        let mut predecessor = Some(head);
        for &job in &batch {
            jobs.reserve(job);
            let follower = Follower { key, predecessor };
            self.followers.insert(job.offset, follower);
            predecessor = Some(job.offset);
        }
        batch.iter().map(|job| job.offset).collect()
    }

    fn follower(&self, offset: Offset) -> Option<Follower> {
        self.followers.get(&offset).copied()
    }

    fn awaits_replacements(&self, table: View, hwm: Offset) -> bool {
        let has_unread = || self.first_unindexed(table.jobs, hwm).is_some();
        table.limits.policy.replaces
            && table.limits.is_authoritative()
            && (self.versions.is_contested() || (self.has_room_for_versions(table) && has_unread()))
    }

    fn replace_jobs(&mut self, jobs: &mut Jobs, limits: &Limits, now: MonoMs) -> Option<u64> {
        let may_replace = self.versions.is_contested() && limits.is_authoritative();
        let counts = core::iter::from_fn(|| self.settle_next_key(jobs, limits, now));
        may_replace.then(|| counts.take(STEP_JOBS).sum())
    }
}

impl KeyedOrder {
    fn is_indexed(&self, offset: Offset) -> bool {
        offset < self.end
    }

    /// The number of fresh records that wait for an earlier record of their key.
    pub(in crate::leases) fn blocked_count(&self) -> u64 {
        self.queued_count - self.finished_count - self.followers.len() as u64
    }

    fn last_unindexed_job(&self, jobs: &Jobs) -> Option<Job> {
        let held = jobs.held().values().next_back().map(|held| &held.job);
        let queued = [Queue::Scheduled, Queue::Waiting].map(|queue| jobs[queue].last_job());

        let lasts = queued.into_iter().chain([held]).flatten();
        let last = lasts.max_by_key(|job| job.offset)?;
        (!self.is_indexed(last.offset)).then_some(*last)
    }

    fn remove_from_deliverable(&mut self, range: OffsetRange) {
        while let Some(&offset) = self.deliverable.range(range.from..range.to).next() {
            self.deliverable.remove(&offset);
            if let Some(position) = self.positions.remove(&offset) {
                self.by_position.remove(&position);
            }
        }
    }

    /// Forgets the followers of a finished range.
    fn drop_followers(&mut self, range: OffsetRange) {
        while let Some((&offset, follower)) = self.followers.range(range.from..range.to).next() {
            let key = follower.key;
            self.followers.remove(&offset);
            let queue = self.queues.get_mut(&key).expect("a follower has its queue");
            let at = queue.behind.binary_search(&offset);
            queue.behind.remove(at.expect("a follower is in its queue"));

            let count = queue.record_count();
            self.sizes.resize(key, count + 1, count);
            self.queued_count -= 1;
        }
    }

    /// Passes a key whose head has finished on to its next unfinished record.
    fn advance_head(&mut self, jobs: &mut Jobs, limits: &Limits, key: KeyHash) {
        let queue = self.queues.get_mut(&key).expect("a head has its queue");
        let count_before = queue.record_count();

        // An operator's command, retention or damage may have removed some of the queued records.
        let is_finished = |it: &mut Offset| !jobs.is_fresh(*it) && !self.followers.contains_key(it);
        while queue.behind.pop_front_if(is_finished).is_some() {
            self.finished_count -= 1;
        }
        let next = queue.behind.pop_front();
        self.queued_count -= (count_before - queue.record_count()) as u64;
        self.sizes.resize(key, count_before, queue.record_count());
        self.versions.follow_head(key, next);
        let Some(next) = next else {
            self.queues.remove(&key);
            return;
        };

        queue.head = next;
        self.heads.insert(next, key);
        // Give back the memory of a queue that has mostly drained.
        if queue.behind.capacity() > 4 * queue.behind.len() + 4 {
            queue.behind.shrink_to(2 * queue.behind.len());
        }

        match self.followers.remove(&next) {
            Some(_) => jobs.transfer(next, Queue::Parked, |job| self.queue_for(job, limits)),
            None => self.unblock(jobs, next),
        }
    }

    /// Makes a fresh record deliverable, now or at its due time.
    fn unblock(&mut self, jobs: &mut Jobs, offset: Offset) {
        let Some(&job) = jobs.fresh_due_times().get(offset) else {
            self.deliverable.insert(offset);
            return;
        };
        jobs.enqueue(job, Queue::Scheduled);
        jobs.mark_changed(offset);
    }
}
