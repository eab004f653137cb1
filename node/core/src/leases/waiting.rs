//! A set of waiting jobs, indexed by offset and by due time.
//!
//! Two trees with an entry for each job would cost about 90 bytes a job. So jobs lie in sorted
//! chunks, and the trees have an entry for each chunk.
//!
//! Invariants: a chunk has at most [`CHUNK_MAX`] jobs, and at least [`CHUNK_MIN`] unless it is the
//! only one; the first chunk's key is offset 0.

use super::schedule::UNKNOWN_DUE_TIME;
use super::{Job, OffsetRange};
use crate::ids::{MonoMs, Offset};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::RangeInclusive;

/// The most jobs in a chunk: one memory page at most, because a chunk is scanned after every
/// change.
const CHUNK_MAX: usize = 128;
/// The fewest jobs in a chunk: enough to make the chunk's own memory overhead negligible.
const CHUNK_MIN: usize = 32;
/// A chunk's capacity grows by this many jobs at a time.
const GROWTH: usize = 8;

const _: () = assert!(size_of::<Job>() == 32 && 2 * CHUNK_MIN <= CHUNK_MAX);

#[derive(Clone, Debug, Hash)]
struct Chunk {
    /// The chunk's jobs, in offset order; never empty.
    jobs: Vec<Job>,
    first_due: MonoMs,
    last_due: MonoMs,
}

/// A set of waiting jobs, indexed by offset and by due time.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct WaitingJobs {
    /// The chunks of jobs, keyed by offset. Each has the jobs from its key up to the next chunk's
    /// key.
    chunks: BTreeMap<Offset, Chunk>,
    /// The first due time and the key of each chunk.
    by_due: BTreeSet<(MonoMs, Offset)>,
    /// The last due time and the key of each chunk.
    by_last_due: BTreeSet<(MonoMs, Offset)>,
    len: usize,
}

impl WaitingJobs {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn first_offset(&self) -> Option<Offset> {
        Some(self.chunks.values().next()?.jobs[0].offset)
    }

    pub(super) fn last_job(&self) -> Option<&Job> {
        self.chunks.values().next_back()?.jobs.last()
    }

    pub(super) fn first_due_time(&self) -> Option<MonoMs> {
        self.by_due.first().map(|(due, _)| *due)
    }

    /// The job that is due first, if that is by `now`. Of several, it has the lowest offset.
    pub(super) fn first_due_by(&self, now: MonoMs) -> Option<Job> {
        let (due, key) = self.by_due.first().filter(|(due, _)| *due <= now)?;
        let jobs = &self.chunks[key].jobs;
        jobs.iter().find(|job| job.due == *due).copied()
    }

    pub(super) fn get(&self, offset: Offset) -> Option<&Job> {
        let (_, chunk) = self.chunks.range(..=offset).next_back()?;
        let at = chunk.jobs.binary_search_by_key(&offset, |job| job.offset);
        Some(&chunk.jobs[at.ok()?])
    }

    /// A job, whose offset and due time the caller must leave alone.
    pub(super) fn get_mut(&mut self, offset: Offset) -> Option<&mut Job> {
        let (_, chunk) = self.chunks.range_mut(..=offset).next_back()?;
        let at = chunk.jobs.binary_search_by_key(&offset, |job| job.offset);
        Some(&mut chunk.jobs[at.ok()?])
    }

    /// About every `step`th job, at most one of each chunk, and at least one unless it is empty.
    pub(super) fn sample(&self, step: usize) -> impl Iterator<Item = &Job> {
        let chunk_step = (step * self.chunks.len() / self.len.max(1)).max(1);
        let chunks = self.chunks.values().step_by(chunk_step);
        chunks.map(|Chunk { jobs, .. }| &jobs[jobs.len() / 2])
    }

    /// The jobs at and above `at`, in offset order.
    pub(super) fn iter_from_offset(&self, at: Offset) -> impl Iterator<Item = &Job> {
        let chunks = self.chunks.range(self.key_of(at)..);
        chunks.flat_map(move |(_, Chunk { jobs, .. })| {
            &jobs[jobs.partition_point(|job| job.offset < at)..]
        })
    }

    /// The jobs at and above `at` that are due by a time, in offset order. Chunks without such a
    /// job are passed over.
    pub(super) fn iter_due_from_offset(
        &self,
        at: Offset,
        by: MonoMs,
    ) -> impl Iterator<Item = &Job> {
        let is_any_due = self.first_due_time().is_some_and(|first| first <= by);
        let chunks = is_any_due.then(|| self.chunks.range(self.key_of(at)..));

        chunks
            .into_iter()
            .flatten()
            .filter(move |(_, chunk)| chunk.first_due <= by)
            .flat_map(move |(_, Chunk { jobs, .. })| {
                &jobs[jobs.partition_point(|job| job.offset < at)..]
            })
            .filter(move |job| job.due <= by)
    }

    /// The jobs below an offset that are due within a time, the highest first. Chunks without such
    /// a job are passed over.
    pub(super) fn iter_down_from(
        &self,
        below: Offset,
        due: &RangeInclusive<MonoMs>,
    ) -> impl Iterator<Item = &Job> {
        let chunks = self.chunks.range(..below).rev().map(|(_, chunk)| chunk);

        chunks
            .filter(|chunk| chunk.first_due <= *due.end() && chunk.last_due >= *due.start())
            .flat_map(|chunk| chunk.jobs.iter().rev())
            .filter(move |job| job.offset < below && due.contains(&job.due))
    }

    /// The number of jobs in a range. Only the chunks at its ends are searched.
    pub(super) fn count_within(&self, run: OffsetRange) -> usize {
        let chunks = self.chunks.range(self.key_of(run.from)..run.to);
        let counts = chunks.map(|(_, Chunk { jobs, .. })| {
            let below = |at| match jobs.last() {
                Some(last) if last.offset < at => jobs.len(),
                _ if at <= jobs[0].offset => 0,
                _ => jobs.partition_point(|job| job.offset < at),
            };
            below(run.to) - below(run.from)
        });
        counts.sum()
    }

    /// The number of jobs below `end` that are due after `now`. Counting the whole set visits no
    /// chunk if all jobs are due, and otherwise only those that have due jobs.
    pub(super) fn count_not_due(&self, now: MonoMs, end: Offset) -> u64 {
        if self.last_due_time().is_none_or(|last| last <= now) {
            return 0;
        }
        if self.iter_from_offset(end).next().is_none() {
            return (self.len - self.count_due(now)) as u64;
        }

        let chunks = self.chunks.range(..end).map(|(_, chunk)| chunk);
        let counts = chunks.filter(|chunk| chunk.last_due > now).map(|chunk| {
            let jobs = &chunk.jobs[..chunk.jobs.partition_point(|job| job.offset < end)];
            match chunk.first_due > now {
                true => jobs.len(),
                false => jobs.iter().filter(|job| job.due > now).count(),
            }
        });
        counts.sum::<usize>() as u64
    }

    fn count_due(&self, now: MonoMs) -> usize {
        let begun = self.by_due.iter().take_while(|(first, _)| *first <= now);
        let counts = begun.map(|(_, key)| {
            let chunk = &self.chunks[key];
            match chunk.last_due <= now {
                true => chunk.jobs.len(),
                false => chunk.jobs.iter().filter(|job| job.due <= now).count(),
            }
        });

        counts.sum()
    }

    pub(super) fn last_due_time(&self) -> Option<MonoMs> {
        self.by_last_due.last().map(|(due, _)| *due)
    }

    /// Returns the offsets of up to `max` due jobs, and makes those jobs refuse late acks.
    pub(super) fn invalidate_due_job_nonces(&mut self, now: MonoMs, max: usize) -> Vec<Offset> {
        let mut offsets = Vec::new();
        for (due, key) in &self.by_due {
            if *due > now || offsets.len() == max {
                break;
            }
            let jobs = self.chunks.get_mut(key).map(|chunk| &mut chunk.jobs);
            let due = jobs.into_iter().flatten().filter(|job| job.due <= now);
            for job in due.take(max - offsets.len()) {
                *job = job.without_lease();
                offsets.push(job.offset);
            }
        }
        offsets
    }

    /// Adds a job whose offset is not in the set.
    pub(super) fn insert(&mut self, job: Job) {
        let key = self.key_of(job.offset);
        // Most jobs change neither the chunk's place in `by_due` nor the number of chunks.
        if let Some(chunk) = self.chunks.get_mut(&key)
            && chunk.jobs.len() < CHUNK_MAX
            && chunk.first_due <= job.due
        {
            if job.due > chunk.last_due {
                self.by_last_due.remove(&(chunk.last_due, key));
                self.by_last_due.insert((job.due, key));
                chunk.last_due = job.due;
            }
            self.len += 1;
            return insert_sorted(&mut chunk.jobs, job);
        }
        let mut jobs = self.take_chunk(key);
        insert_sorted(&mut jobs, job);
        self.put_chunk(key, jobs);
    }

    pub(super) fn remove(&mut self, offset: Offset) -> Option<Job> {
        let (&key, chunk) = self.chunks.range_mut(..=offset).next_back()?;
        let at = chunk.jobs.binary_search_by_key(&offset, |job| job.offset);
        let at = at.ok()?;
        let job = chunk.jobs[at];

        // Most jobs change neither the chunk's last due time nor its memory.
        let keeps_last_due = job.due < chunk.last_due || chunk.first_due == chunk.last_due;
        if !keeps_last_due || chunk.jobs.len() <= CHUNK_MIN || is_oversized(&chunk.jobs) {
            self.remove_range(OffsetRange::single_offset(offset));
            return Some(job);
        }

        chunk.jobs.remove(at);
        self.len -= 1;

        let first_due = chunk.jobs.iter().map(|job| job.due).min();
        let first_due = first_due.expect("the chunk has further jobs");
        if first_due != chunk.first_due {
            self.by_due.remove(&(chunk.first_due, key));
            self.by_due.insert((first_due, key));
            chunk.first_due = first_due;
        }
        Some(job)
    }

    pub(super) fn remove_range(&mut self, run: OffsetRange) {
        while self.len > 0 {
            let next = self.iter_from_offset(run.from).next().map(|job| job.offset);
            let Some(first) = next.filter(|first| *first < run.to) else {
                return;
            };
            let key = self.key_of(first);
            let mut jobs = self.take_chunk(key);
            let [from, to] = [first, run.to].map(|at| jobs.partition_point(|job| job.offset < at));
            jobs.drain(from..to);
            self.put_chunk(key, jobs);
        }
    }

    /// Removes and returns the jobs that satisfy `wanted`.
    pub(super) fn remove_matching(&mut self, wanted: impl Fn(&Job) -> bool) -> Vec<Job> {
        let all = self.iter_from_offset(Offset(0));
        let found: Vec<Job> = all.filter(|job| wanted(job)).copied().collect();
        for run in OffsetRange::from_sorted_offsets(found.iter().map(|job| job.offset)) {
            self.remove_range(run);
        }
        found
    }

    /// Makes every job due so much earlier, or later if that is negative.
    pub(super) fn shift_due_times_earlier(&mut self, ms: i64) {
        let shift = |due: &mut MonoMs| {
            if *due != UNKNOWN_DUE_TIME {
                due.0 = due.0.saturating_sub_signed(ms);
            }
        };
        self.by_due.clear();
        self.by_last_due.clear();
        for (key, chunk) in &mut self.chunks {
            chunk.jobs.iter_mut().for_each(|job| shift(&mut job.due));
            shift(&mut chunk.first_due);
            shift(&mut chunk.last_due);
            self.by_due.insert((chunk.first_due, *key));
            self.by_last_due.insert((chunk.last_due, *key));
        }
    }

    pub(super) fn check_invariants(&self) {
        for (&key, chunk) in &self.chunks {
            let due_times = chunk.jobs.iter().map(|job| job.due);
            assert_eq!(Some(chunk.first_due), due_times.clone().min());
            assert_eq!(Some(chunk.last_due), due_times.max());
            assert!(self.by_due.contains(&(chunk.first_due, key)));
            assert!(self.by_last_due.contains(&(chunk.last_due, key)));

            let first = chunk.jobs[0].offset;
            let last = chunk.jobs[chunk.jobs.len() - 1].offset;
            let is_in_place = self.key_of(first) == key && self.key_of(last) == key;
            assert!(is_in_place, "a job would not be found in its chunk");
            assert!(chunk.jobs.is_sorted_by(|a, b| a.offset < b.offset));
        }

        let job_count: usize = self.chunks.values().map(|chunk| chunk.jobs.len()).sum();
        assert_eq!(self.len, job_count, "waiting jobs are miscounted");
        assert_eq!(self.by_due.len(), self.chunks.len());
        assert_eq!(self.by_last_due.len(), self.chunks.len());
    }

    fn key_of(&self, offset: Offset) -> Offset {
        let below = self.chunks.range(..=offset).next_back();
        below.map_or(Offset(0), |(key, _)| *key)
    }

    fn take_chunk(&mut self, key: Offset) -> Vec<Job> {
        let Some(chunk) = self.chunks.remove(&key) else {
            return Vec::new();
        };
        self.by_due.remove(&(chunk.first_due, key));
        self.by_last_due.remove(&(chunk.last_due, key));
        self.len -= chunk.jobs.len();
        chunk.jobs
    }

    /// Stores a chunk, after joining it with a neighbour or splitting it if its size asks for that.
    fn put_chunk(&mut self, key: Offset, mut jobs: Vec<Job>) {
        if jobs.len() < CHUNK_MIN {
            if let Some((&next_key, _)) = self.chunks.range(key..).next() {
                jobs.extend(self.take_chunk(next_key));
            } else if let Some((&previous_key, _)) = self.chunks.last_key_value() {
                let mut joined = self.take_chunk(previous_key);
                joined.extend(jobs);
                return self.put_chunk(previous_key, joined);
            }
        }

        if jobs.len() > CHUNK_MAX {
            let upper_half = jobs.split_off(jobs.len() / 2);
            self.put_chunk(upper_half[0].offset, upper_half);
        }
        if is_oversized(&jobs) {
            jobs.shrink_to_fit();
        }

        let due_times = || jobs.iter().map(|job| job.due);
        // An empty chunk has no due times, and is not stored.
        if let Some((first_due, last_due)) = due_times().min().zip(due_times().max()) {
            self.len += jobs.len();
            self.by_due.insert((first_due, key));
            self.by_last_due.insert((last_due, key));
            let chunk = Chunk {
                jobs,
                first_due,
                last_due,
            };
            self.chunks.insert(key, chunk);
        }
    }

    /// The bytes that the chunks have allocated, with the trees' entries at half-full nodes.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        let entries = 2 * (size_of::<(Offset, Chunk)>() + 2 * size_of::<(MonoMs, Offset)>());
        let chunks = self.chunks.values();
        chunks
            .map(|chunk| chunk.jobs.capacity() * size_of::<Job>() + entries)
            .sum()
    }
}

const fn is_oversized(jobs: &Vec<Job>) -> bool {
    jobs.capacity() > jobs.len() + jobs.len() / 8 + GROWTH
}

fn insert_sorted(jobs: &mut Vec<Job>, job: Job) {
    if jobs.len() == jobs.capacity() {
        jobs.reserve_exact(GROWTH);
    }
    jobs.insert(jobs.partition_point(|other| other.offset < job.offset), job);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Rng;

    #[test]
    fn questions_about_due_times_match_a_recount() {
        let mut rng = Rng::new(1);
        let mut set = WaitingJobs::default();

        for _ in 0..4_000 {
            let offset = Offset(rng.below(900) as u64);
            let time = MonoMs(1 + offset.0 + rng.below(60) as u64);
            if rng.chance(1) {
                set.shift_due_times_earlier(rng.below(41) as i64 - 20);
            } else if rng.chance(25) {
                set.remove(offset);
            } else if set.get(offset).is_none() {
                set.insert(Job::fresh(offset, time));
            }

            let all = || set.iter_from_offset(Offset(0));
            assert_eq!(set.last_due_time(), all().map(|job| job.due).max());

            let due = all().filter(|job| job.offset >= offset && job.due <= time);
            let found = set.iter_due_from_offset(offset, time);
            assert!(found.map(|job| job.offset).eq(due.map(|job| job.offset)));

            for end in [Offset(rng.below(900) as u64), Offset(u64::MAX)] {
                let not_due = all().filter(|job| job.offset < end && job.due > time);
                assert_eq!(set.count_not_due(time, end), not_due.count() as u64);
            }
        }
    }
}
