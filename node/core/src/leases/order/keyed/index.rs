//! How an ordered topic learns its keys, and how far its index may grow.
//!
//! Invariants: an index that holds nothing can always take a key for a consumer; it can always take
//! the keys of its delayed jobs.

use super::{Follower, KeyQueue, KeyedOrder};
use crate::budget::{
    FEW_KEYS, IndexRoom, KEY_BLOCKED_RECORD_BYTES, MEMORY_PER_ORDERED_KEY_BYTES,
    MEMORY_PER_REPLACING_KEY_BYTES, MEMORY_PER_VERSION_BYTES, TableMemory,
};
use crate::defaults::{LEASES_MAX, WAITING_RECORDS_MAX};
use crate::ids::{MonoMs, Offset};
use crate::leases::order::{IndexSize, Job, Jobs, KeyIndex, Limits, Order, Queue, STEP_JOBS, View};
use crate::leases::{JobState, KeyHash, KeyJobCounts, KeySummary, OffsetRange};
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// A move's summaries are indexed until this many records can be delivered. That lasts through the
/// time between the source's last update and the handover, and costs less than 1 MiB.
const DELIVERABLE_WANTED: usize = 4 * LEASES_MAX;
/// A listing looks up the states of so many jobs of a key, and takes the rest for ready.
const EXAMINED_JOBS_MAX: usize = 1_024;

impl KeyIndex for KeyedOrder {
    fn end(&self) -> Offset {
        self.end
    }

    fn next_unindexed(&self, jobs: &Jobs) -> Option<OffsetRange> {
        Some(jobs.entries_from(self.end).next()?.range())
    }

    fn wants_keys(&self, table: View, wanted: usize) -> bool {
        let is_short = self.deliverable.len() < wanted.min(table.fresh_room());
        let is_needed = || is_short || self.has_unindexed_job(table.jobs);
        self.has_room_for_versions(table)
            || (!table.limits.policy.paused && is_needed() && self.accepts_next_key(table))
    }

    fn wants_summaries(&self, table: View) -> bool {
        self.deliverable.len() < DELIVERABLE_WANTED
            || self.has_unindexed_job(table.jobs)
            || self.has_room_for_versions(table)
    }

    fn is_full(&self, table: View) -> bool {
        match table.limits.policy.replaces {
            true => !self.has_room_for_versions(table),
            false => !self.accepts_next_key(table),
        }
    }

    /// The keys up to a job that was delivered are taken whatever the memory: an owner has had room
    /// for them before.
    fn accepts_next_key(&self, table: View) -> bool {
        let last_job = || self.last_unindexed_job(table.jobs);
        self.has_room_for_keys(table) || last_job().is_some_and(|job| job.was_delivered())
    }

    fn assured_key_count(&self, table: View) -> u64 {
        let indexed_count = self.order_bytes() / MEMORY_PER_ORDERED_KEY_BYTES;
        let for_order =
            (table.jobs.delayed_count() + FEW_KEYS as u64).saturating_sub(indexed_count);
        if table.limits.allowance.is_overdrawn {
            return for_order;
        }

        let memory = self.memory(table);
        let key_bytes = key_bytes_per_job(table.limits);
        let assured_bytes = memory.waiting_key_bytes + FEW_KEYS as u64 * key_bytes;
        for_order.max(assured_bytes.saturating_sub(memory.index_bytes) / key_bytes)
    }

    fn add_key(&mut self, jobs: &mut Jobs, limits: &Limits, summary: KeySummary) {
        let KeySummary { offset, key, .. } = summary;
        if self.is_indexed(offset) {
            return;
        }

        self.end = offset.plus(1);
        let is_fresh = jobs.is_fresh(offset);
        if !is_fresh && jobs.is_done(offset) {
            return;
        }
        if limits.policy.replaces {
            self.versions.add(summary, limits);
        }

        // The key has an unfinished record already, so this one waits behind it.
        if let Some(key) = key
            && let Some(queue) = self.queues.get_mut(&key)
        {
            queue.behind.push_back(offset);
            let count = queue.record_count();
            self.sizes.resize(key, count - 1, count);
            self.queued_count += 1;
            if !is_fresh {
                self.put_job_behind_head(jobs, limits, offset, key);
            }
            return;
        }

        // Nothing blocks this record: it is the first of its key, or has no key.
        if let Some(key) = key {
            let queue = KeyQueue {
                head: offset,
                behind: VecDeque::new(),
            };
            self.queues.insert(key, queue);
            self.heads.insert(offset, key);
        }
        if is_fresh {
            self.unblock(jobs, offset);
        }
    }

    /// Lets some unreachable jobs count as fresh records again. No retry goes out before that.
    fn catch_up(&mut self, jobs: &mut Jobs, limits: &Limits, _: MonoMs) -> bool {
        let mut count = 0;
        while count < STEP_JOBS
            && let Some(job) = self.last_unreachable_job(limits.on(jobs))
        {
            unschedule(jobs, job.offset);
            count += 1;
        }
        count > 0
    }

    fn lags(&self, table: View, _: MonoMs) -> bool {
        self.last_unreachable_job(table).is_some()
    }

    fn memory(&self, View { jobs, limits }: View) -> TableMemory {
        let delayed_count = jobs.delayed_count();
        let failed_count = (jobs[Queue::Waiting].len() + jobs[Queue::Exhausted].len()) as u64;
        let delayed_order_bytes = delayed_count * MEMORY_PER_ORDERED_KEY_BYTES;

        TableMemory {
            index_bytes: self.order_bytes() + self.versions.memory_bytes(),
            reads_ahead: limits.policy.replaces,
            waiting_key_bytes: (delayed_count + failed_count) * key_bytes_per_job(limits),
            delayed_key_bytes: delayed_count * key_bytes_per_job(limits),
            delayed_index_bytes: self.order_bytes().min(delayed_order_bytes),
            ..TableMemory::default()
        }
    }

    fn size(&self) -> IndexSize {
        IndexSize {
            entry_count: self.heads.len() + self.deliverable.len() + self.queued_count as usize,
            record_count: self.heads.len() as u64 + self.queued_count - self.finished_count,
        }
    }

    fn backlog(&self, View { jobs, .. }: View, now: MonoMs) -> (u64, Option<MonoMs>) {
        let waiting_count = self.blocked_count() + jobs[Queue::Parked].len() as u64;
        let not_due_count = jobs.fresh_due_times().count_not_due(now, self.end);
        (waiting_count - not_due_count, None)
    }

    fn key_sizes(&self, max: usize) -> Vec<(Option<KeyHash>, usize)> {
        let size_of_key = |key: KeyHash| (Some(key), self.queues[&key].record_count());
        let several = self.sizes.largest_first().map(size_of_key);

        let single = self.queues.iter().filter(|(_, it)| it.behind.is_empty());
        let single = single.map(|(key, _)| (Some(*key), 1));
        several.chain(single).take(max).collect()
    }

    fn job_counts(&self, jobs: &Jobs, key: Option<KeyHash>, now: MonoMs) -> Option<KeyJobCounts> {
        let queue = self.queues.get(&key?)?;
        let mut counts = KeyJobCounts {
            sample: queue.head,
            ..KeyJobCounts::default()
        };

        let all = core::iter::once(&queue.head).chain(&queue.behind).copied();
        for offset in all.take(EXAMINED_JOBS_MAX) {
            match jobs.listed_at(offset, now).map(|job| job.state) {
                Some(JobState::Waiting) if counts.ready == 0 => {
                    counts.sample = offset;
                    counts.ready = 1;
                }
                Some(JobState::Waiting) => counts.ready += 1,
                Some(JobState::InFlight) => counts.in_flight += 1,
                Some(JobState::Delayed) => counts.delayed += 1,
                None => {}
            }
        }

        counts.ready += queue.record_count().saturating_sub(EXAMINED_JOBS_MAX) as u64;
        Some(counts)
    }

    fn has_key(&self, offset: Offset, key: KeyHash) -> Option<bool> {
        let is_among =
            |it: &KeyQueue| offset == it.head || it.behind.binary_search(&offset).is_ok();
        let has_key = || self.queues.get(&key).is_some_and(is_among);
        self.is_indexed(offset).then(has_key)
    }

    /// Behind a job that runs for hours, replaced or purged records would otherwise fill the index.
    fn forget_finished(&mut self, jobs: &Jobs, key: KeyHash, range: OffsetRange) {
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let count_before = queue.record_count();

        let behind = &mut queue.behind;
        let [first, end] = [range.from, range.to].map(|at| behind.partition_point(|it| *it < at));
        let mut kept_end = first;
        for index in first..end {
            if jobs.is_fresh(behind[index]) || self.followers.contains_key(&behind[index]) {
                behind.swap(kept_end, index);
                kept_end += 1;
            }
        }
        behind.drain(kept_end..end);
        if behind.capacity() > 4 * behind.len() {
            behind.shrink_to(2 * behind.len());
        }

        let finished_count = (end - kept_end) as u64;
        self.queued_count -= finished_count;
        self.finished_count -= finished_count;
        self.sizes.resize(key, count_before, queue.record_count());
    }

    fn check_invariants(&self, jobs: &Jobs) {
        self.check_against(jobs);
    }
}

impl KeyedOrder {
    /// The memory of the index, without what only replacing needs.
    fn order_bytes(&self) -> u64 {
        (self.heads.len() + self.followers.len()) as u64 * MEMORY_PER_ORDERED_KEY_BYTES
            + (self.queued_count + self.positions.len() as u64) * KEY_BLOCKED_RECORD_BYTES
    }

    pub(super) fn has_room_for_keys(&self, table: View) -> bool {
        let allowance = table.limits.allowance;
        let has_memory =
            !allowance.is_out_of_memory && allowance.index_room != IndexRoom::Exhausted;

        self.queued_count + (table.jobs.count() as u64) < WAITING_RECORDS_MAX as u64
            && (has_memory || self.assured_key_count(table) > 0)
    }

    /// The last job that a full index cannot reach. It was never delivered.
    fn last_unreachable_job(&self, table: View) -> Option<Job> {
        let is_full = table.limits.is_authoritative() && !self.accepts_next_key(table);
        is_full.then(|| self.last_unindexed_job(table.jobs))?
    }

    /// A job can turn out not to be the first of its key: it was scheduled, was in a batch, or its
    /// predecessor's ack was lost in a crash. Only a follower keeps its lease and delivery count.
    fn put_job_behind_head(&mut self, jobs: &mut Jobs, limits: &Limits, at: Offset, key: KeyHash) {
        let is_retry = |job: &Job| job.deliveries > 0;
        let was_in_batch = limits.policy.runs
            && (jobs[Queue::Waiting].get(at).is_some_and(is_retry)
                || jobs.held().contains_key(&at)
                || jobs[Queue::Exhausted].get(at).is_some());
        if !was_in_batch {
            return unschedule(jobs, at);
        }

        let predecessor = None;
        self.followers.insert(at, Follower { key, predecessor });
        jobs.transfer(at, Queue::Waiting, |_| Queue::Parked);
    }
}

/// Drops a record's job, but remembers a due time that its producer has set.
fn unschedule(jobs: &mut Jobs, offset: Offset) {
    let due = jobs[Queue::Scheduled].get(offset).map(|job| job.due);
    jobs.make_fresh(offset);
    jobs.set_fresh_due_time(offset, due);
}

/// What the index needs for a job that is not due, if no other job has its key.
const fn key_bytes_per_job(limits: &Limits) -> u64 {
    let version_bytes = MEMORY_PER_REPLACING_KEY_BYTES + MEMORY_PER_VERSION_BYTES;
    MEMORY_PER_ORDERED_KEY_BYTES
        + if limits.policy.replaces {
            version_bytes
        } else {
            0
        }
}
