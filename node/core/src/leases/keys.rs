//! Enforces per-key delivery order in an ordered topic.
//!
//! The owner reads the log ahead of its consumers, and [indexes](LeaseTable::index_key) each
//! unfinished record. The first of a key is its *head*, and the others wait behind it. None of this
//! is saved or sent. A new owner learns the keys from the records themselves, if it can
//! [while it copies them](super::prepared_keys). So lost state cannot put a record before an
//! earlier one of its key.
//!
//! Invariants: only a key's head is delivered, or a [run](super::runs) that begins with it; a
//! record stays the head until it is done; the key's other records were never taken, or were
//! delivered behind the head in such a run.

mod invariants;

use super::{END, Job, KeySizes, LeaseTable, OffsetRange, OffsetRangeSet};
use crate::budget::{KEY_BLOCKED_RECORD_BYTES, MEMORY_PER_ORDERED_KEY_BYTES};
use crate::ids::Offset;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most records that scheduling one delayed record may draw into the key index: a few reads,
/// and less than 1 MiB.
const UNREAD_MAX: u64 = 4_096;
/// The jobs that become fresh records again in one step: a few milliseconds of work.
const STEP_JOBS: usize = 1_024;

/// A keyed hash of a record's key. With 128 bits, no two keys ever share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub [u64; 2]);

/// The indexed records of one key.
#[derive(Clone, Debug, Hash)]
struct KeyQueue {
    head: Offset,
    /// The records that wait behind the head, in order.
    behind: VecDeque<Offset>,
}

impl KeyQueue {
    fn record_count(&self) -> usize {
        1 + self.behind.len()
    }
}

/// What is known about the keys of a partition's unfinished records.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct KeyOrderIndex {
    /// Every unfinished record below this offset is indexed.
    end: Offset,
    /// The key hash of each head (the first unfinished record of a key), by offset.
    heads: BTreeMap<Offset, KeyHash>,
    queues: BTreeMap<KeyHash, KeyQueue>,
    sizes: KeySizes<KeyHash>,
    /// The total number of records in all per-key queues.
    behind: u64,
    /// The number of finished records still in the queues. Their keys are unknown, so they stay
    /// until they reach the front.
    dropped: u64,
    /// Never-delivered records that nothing blocks: each is the first of its key, or has no key.
    free: BTreeSet<Offset>,
    /// The places that free records have inherited from the jobs that they replaced, by record.
    places: BTreeMap<Offset, Offset>,
    /// The same, by place.
    by_place: BTreeMap<Offset, Offset>,
    /// Records reserved in a batch behind their key's first record: the key of each, and its
    /// predecessor in that batch.
    followers: BTreeMap<Offset, (KeyHash, Option<Offset>)>,
}

impl KeyOrderIndex {
    /// The number of never-delivered records that wait for an earlier record of their key.
    pub(super) fn blocked_record_count(&self) -> u64 {
        self.behind - self.dropped - self.followers.len() as u64
    }

    /// The number of records in all per-key queues.
    pub(super) const fn queued_count(&self) -> u64 {
        self.behind
    }

    /// Every unfinished record below this offset is indexed.
    pub(super) const fn indexed_end(&self) -> Offset {
        self.end
    }

    /// Updates the key index before the never-delivered records of a range are marked done.
    pub(super) fn drop_undelivered_range(&mut self, run: OffsetRange, unseen: &OffsetRangeSet) {
        let end = run.to.min(self.end);
        let indexed = unseen
            .ranges_from(run.from)
            .take_while(|range| range.from < end);
        let records: u64 = indexed
            .map(|range| range.to.min(end).0 - range.from.0)
            .sum();
        self.dropped += records - self.free.range(run.from..run.to).count() as u64;
    }

    /// Notes that a record has lost its delivery state, and counts as never delivered again.
    pub(super) fn mark_undelivered(&mut self, offset: Offset) {
        if self.followers.remove(&offset).is_none() && self.is_indexed(offset) {
            self.free.insert(offset);
        }
    }

    pub(super) fn is_deliverable(&self, offset: Offset) -> bool {
        self.free.contains(&offset)
    }

    /// The offset at which a deliverable record takes its turn.
    pub(super) fn place_of(&self, offset: Offset) -> Offset {
        self.places.get(&offset).copied().unwrap_or(offset)
    }

    /// Gives a key's new head the place of a finished record.
    pub(super) fn move_forward(&mut self, offset: Offset, place: Offset) {
        self.places.insert(offset, place);
        self.by_place.insert(place, offset);
    }

    /// Removes the finished records of a range from a key's queue. Behind a job that runs for
    /// hours, replaced or purged records would otherwise fill the index.
    pub(super) fn forget_finished(
        &mut self,
        key: KeyHash,
        range: OffsetRange,
        unseen: &OffsetRangeSet,
    ) {
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let count_before = queue.record_count();

        let behind = &mut queue.behind;
        let [first, end] = [range.from, range.to].map(|at| behind.partition_point(|it| *it < at));
        let mut kept_end = first;
        for index in first..end {
            if unseen.contains(behind[index]) || self.followers.contains_key(&behind[index]) {
                behind.swap(kept_end, index);
                kept_end += 1;
            }
        }
        behind.drain(kept_end..end);
        if behind.capacity() > 4 * behind.len() {
            behind.shrink_to(2 * behind.len());
        }

        let finished_count = (end - kept_end) as u64;
        self.behind -= finished_count;
        self.dropped -= finished_count;
        self.sizes.resize(key, count_before, queue.record_count());
    }

    /// The unfinished records that are indexed with a key.
    pub(super) fn keyed_record_count(&self) -> u64 {
        self.heads.len() as u64 + self.behind - self.dropped
    }

    /// A key's head, and the records behind it. Some of those may be finished.
    pub(super) fn records_of(&self, key: KeyHash) -> Option<(Offset, &VecDeque<Offset>)> {
        let queue = self.queues.get(&key)?;
        Some((queue.head, &queue.behind))
    }

    /// All keys with about their numbers of records, roughly from the largest down.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (Option<KeyHash>, usize)> {
        let size_of_key = |key: KeyHash| (Some(key), self.queues[&key].record_count());
        let several = self.sizes.largest_first().map(size_of_key);

        let single = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.behind.is_empty());
        several.chain(single.map(|(key, _)| (Some(*key), 1)))
    }

    pub(super) fn deliverable_count(&self) -> usize {
        self.free.len()
    }

    pub(super) fn has_unfinished_record_of(&self, key: KeyHash) -> bool {
        self.queues.contains_key(&key)
    }

    pub(super) fn is_batched_behind_head(&self, offset: Offset) -> bool {
        self.followers.contains_key(&offset)
    }

    pub(super) fn add_batched_behind_head(
        &mut self,
        offset: Offset,
        key: KeyHash,
        after: Option<Offset>,
    ) {
        self.followers.insert(offset, (key, after));
    }

    pub(super) fn predecessor_in_batch(&self, offset: Offset) -> Option<Offset> {
        self.followers.get(&offset)?.1
    }

    /// Given a key's first unfinished record, returns the key and the records that wait behind it.
    pub(super) fn key_queue_behind(
        &self,
        head: Offset,
    ) -> Option<(KeyHash, impl Iterator<Item = Offset>)> {
        let key = *self.heads.get(&head)?;
        Some((key, self.queues[&key].behind.iter().copied()))
    }

    /// Forgets the records of a finished range that were batched behind their key's first record.
    fn drop_followers(&mut self, run: OffsetRange) {
        while let Some((&offset, &(key, _))) = self.followers.range(run.from..run.to).next() {
            self.followers.remove(&offset);
            let queue = self.queues.get_mut(&key).expect("a follower has its queue");
            let at = queue.behind.binary_search(&offset);
            queue.behind.remove(at.expect("a follower is in its queue"));

            let count = queue.record_count();
            self.sizes.resize(key, count + 1, count);
            self.behind -= 1;
        }
    }

    pub(super) fn is_indexed(&self, offset: Offset) -> bool {
        offset < self.end
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        (self.heads.len() + self.followers.len()) as u64 * MEMORY_PER_ORDERED_KEY_BYTES
            + (self.behind + self.places.len() as u64) * KEY_BLOCKED_RECORD_BYTES
    }

    /// The first consecutive records that may be delivered, at most `max` and below `hwm`.
    pub(super) fn next_deliverable(&self, hwm: Offset, max: u64) -> Option<OffsetRange> {
        let first = self.free.first()?;
        if let Some((place, heir)) = self.by_place.first_key_value()
            && place < first
            && *heir < hwm
        {
            return (max > 0).then_some(OffsetRange::single_offset(*heir));
        }

        let max = max.min(hwm.0.saturating_sub(first.0));
        let from = *self.free.first().filter(|_| max > 0)?;
        let consecutive = (0..max)
            .zip(&self.free)
            .take_while(|(n, offset)| from.plus(*n) == **offset);
        let to = from.plus(consecutive.count() as u64);
        Some(OffsetRange { from, to })
    }

    pub(super) fn remove_from_deliverable(&mut self, run: OffsetRange) {
        while let Some(&offset) = self.free.range(run.from..run.to).next() {
            self.free.remove(&offset);
            if let Some(place) = self.places.remove(&offset) {
                self.by_place.remove(&place);
            }
        }
    }
}

impl LeaseTable {
    /// Whether an ordered topic needs more keys before `wanted` records can be taken.
    pub(super) fn needs_ordered_keys(&self, wanted: usize) -> bool {
        if !self.policy.ordered || self.policy.paused {
            return false;
        }

        let is_short = self.keys.free.len() < wanted.min(self.fresh_room());
        (is_short || self.has_unindexed_job()) && self.accepts_next_key()
    }

    /// Whether the next record may be [indexed](Self::index_record). The keys up to a job that was
    /// delivered are taken whatever the memory: an owner has had room for them before.
    pub fn accepts_next_key(&self) -> bool {
        let was_delivered = |job: Job| job.was_delivered();
        !self.policy.ordered
            || self.has_room_for_keys()
            || self.last_unindexed_job().is_some_and(was_delivered)
    }

    fn last_unindexed_job(&self) -> Option<Job> {
        let held = self.held.values().next_back().map(|held| &held.job);
        let lasts = [held, self.scheduled.last_job(), self.waiting.last_job()];

        let last = lasts.into_iter().flatten().max_by_key(|job| job.offset)?;
        (!self.keys.is_indexed(last.offset)).then_some(*last)
    }

    /// The last job that a full index cannot reach. It was never delivered.
    pub(super) fn last_unreachable_job(&self) -> Option<Job> {
        let is_full = self.is_authoritative() && !self.accepts_next_key();
        is_full.then(|| self.last_unindexed_job())?
    }

    /// Lets some of those jobs count as fresh records again, and returns whether there were any. No
    /// retry goes out while they are jobs.
    pub(super) fn unschedule_unreachable_jobs(&mut self) -> bool {
        let mut count = 0;
        while count < STEP_JOBS
            && let Some(job) = self.last_unreachable_job()
        {
            self.make_fresh_again(job.offset);
            count += 1;
        }
        count > 0
    }

    /// Drops a record's job, but remembers a due time that its producer has set.
    fn make_fresh_again(&mut self, offset: Offset) {
        if let Some(job) = self.scheduled.get(offset) {
            self.later.insert(Job::fresh(offset, job.due));
        }
        self.remove_job(offset);
        self.unseen.insert(offset);
    }

    /// Notes the hash of a record's key. The caller goes on from [`Self::next_key_index_offset`]
    /// without a gap, and [skips](Self::mark_done) what cannot be read.
    pub fn index_key(&mut self, offset: Offset, key: Option<KeyHash>) {
        if !self.policy.ordered || !self.is_authoritative() || self.keys.is_indexed(offset) {
            return;
        }

        self.keys.end = offset.plus(1);
        let is_unseen = self.unseen.contains(offset);
        if !is_unseen && self.is_done(offset) {
            return;
        }

        // The key has an unfinished record already, so this one waits behind it.
        if let Some(key) = key
            && let Some(key_queue) = self.keys.queues.get_mut(&key)
        {
            key_queue.behind.push_back(offset);
            let count = key_queue.record_count();
            self.keys.sizes.resize(key, count - 1, count);
            self.keys.behind += 1;
            // The record was scheduled, or its predecessor's ack was lost in a crash. Treat it as
            // never delivered.
            if !is_unseen && !self.restore_job_behind_head(offset, key) {
                self.make_fresh_again(offset);
            }
            return;
        }

        // Nothing blocks this record: it is the first of its key, or has no key.
        if let Some(key) = key {
            let queue = KeyQueue {
                head: offset,
                behind: VecDeque::new(),
            };
            self.keys.queues.insert(key, queue);
            self.keys.heads.insert(offset, key);
        }
        if is_unseen {
            self.free(offset);
        }
    }

    /// Makes a record deliverable, now or at its due time, once no earlier record of its key blocks
    /// it.
    fn free(&mut self, offset: Offset) {
        let Some(job) = self.later.remove(offset) else {
            self.keys.free.insert(offset);
            return;
        };
        self.unseen.remove(OffsetRange::single_offset(offset));
        self.scheduled.insert(job);
        self.mark_changed(OffsetRange::single_offset(offset));
    }

    /// Whether a record may be scheduled before its key is known. Every record before it has to be
    /// indexed then, and no retry goes out meanwhile. So only a few may be left to read.
    pub(super) fn may_schedule_before_indexing(&self, offset: Offset) -> bool {
        let unseen = self.unseen.offset_count().saturating_sub(END.0 - offset.0);
        let unread =
            unseen.saturating_sub(self.keys.blocked_record_count() + self.keys.free.len() as u64);
        !self.policy.ordered || (!self.keys.is_indexed(offset) && unread <= UNREAD_MAX)
    }

    /// Whether a restored or scheduled job may have an earlier record of its key that is not done.
    pub fn has_unindexed_job(&self) -> bool {
        self.policy.ordered && self.last_unindexed_job().is_some()
    }

    /// Unblocks the next record of each key whose first record is in this finished range.
    pub(super) fn unblock_keys(&mut self, run: OffsetRange) {
        self.keys.remove_from_deliverable(run);
        self.keys.drop_followers(run);

        while let Some((&head, &key)) = self.keys.heads.range(run.from..run.to).next() {
            let keys = &mut self.keys;
            keys.heads.remove(&head);
            let queue = keys.queues.get_mut(&key).expect("a head has its queue");
            let count_before = queue.record_count();

            let mut queued_offsets =
                core::iter::from_fn(|| queue.behind.pop_front()).inspect(|_| keys.behind -= 1);
            // An operator's command, retention or damage may have removed some of the queued
            // records.
            let is_unfinished = |next: &_| {
                let is_unfinished =
                    self.unseen.contains(*next) || keys.followers.contains_key(next);
                keys.dropped -= u64::from(!is_unfinished);
                is_unfinished
            };
            let next = queued_offsets.find(is_unfinished);
            keys.sizes.resize(key, count_before, queue.record_count());
            let Some(next) = next else {
                keys.queues.remove(&key);
                self.versions.follow_head(key, None);
                continue;
            };

            queue.head = next;
            keys.heads.insert(next, key);
            self.versions.follow_head(key, Some(next));
            // Give back the memory of a queue that has mostly drained.
            if queue.behind.capacity() > 4 * queue.behind.len() + 4 {
                queue.behind.shrink_to(2 * queue.behind.len());
            }

            // A record that was batched behind the old head has been taken before, so it is not a
            // fresh one.
            if keys.followers.remove(&next).is_none() {
                self.free(next);
            } else if let Some(job) = self.behind.remove(next) {
                self.requeue(job);
            }
        }
    }
}
