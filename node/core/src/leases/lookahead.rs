//! Tells the owner which records it will soon deliver, so that it keeps them from its reads.
//!
//! A plain backlog leaves in the order of the log, and the log reads ahead for it. All other jobs
//! are *scattered*: retries and delayed jobs leave by their due times, and an ordered or fair topic
//! goes by its keys. A read brings many neighbours of such a job, but memory may not hold a whole
//! backlog. So the owner says how many jobs it has room for, and gets a [`Horizon`].
//!
//! Invariants: nothing here changes the table, so a wrong guess costs a read and nothing else.

use super::job::Held;
use super::{Job, LeaseTable, OffsetRange, Queue};
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;

/// Jobs that are due within this time are needed soon. Consumers that keep up with a stream of
/// delayed jobs would otherwise cause a read for each.
const DUE_SOON_MS: u64 = 10_000;
/// The due times that are sampled to place a horizon. It is then off by about 3 % of the jobs.
const SAMPLES: usize = 256;

/// How far the owner looks ahead of its consumers.
#[derive(Clone, Copy, Debug)]
pub struct Horizon {
    job_count: usize,
    /// The last retry or delayed job within it. Jobs that are due together leave by offset.
    last_due: (MonoMs, Offset),
}

impl LeaseTable {
    /// The horizon that holds about the next `job_count` deliveries.
    pub fn horizon(&self, job_count: usize, now: MonoMs) -> Horizon {
        let queues = [&self.jobs[Queue::Waiting], &self.jobs[Queue::Scheduled]];
        let waiting_count = queues[0].len() + queues[1].len();

        let mut last_due = (now.plus_ms(DUE_SOON_MS), Offset(0));
        if waiting_count > job_count {
            let step = waiting_count / SAMPLES;
            let jobs = queues.into_iter().flat_map(|queue| queue.sample(step));
            let mut samples = Vec::from_iter(jobs.map(|job| (job.due, job.offset)));

            let rank = samples.len() * job_count / waiting_count;
            let (_, quantile, _) = samples.select_nth_unstable(rank);
            last_due = last_due.min(*quantile);
        }

        Horizon {
            job_count,
            last_due,
        }
    }

    /// The records of a range that wait within a horizon, in no particular order. They include the
    /// exhausted ones, which are read for the dead-letter topic, and the leased ones beside those.
    pub fn offsets_needed_soon(&self, range: OffsetRange, horizon: Horizon) -> Vec<Offset> {
        if horizon.job_count == 0 {
            return Vec::new();
        }

        let mut offsets = self
            .order
            .fresh_needed_soon(&self.jobs, range, horizon.job_count);
        for queue in Queue::ALL {
            let has_due_order = matches!(queue, Queue::Waiting | Queue::Scheduled);
            let is_soon = |job: &&Job| !has_due_order || (job.due, job.offset) <= horizon.last_due;

            let later = self.jobs[queue].iter_from_offset(range.from);
            let within = later.take_while(|job| job.offset < range.to);
            offsets.extend(within.filter(is_soon).map(|job| job.offset));
        }

        // Jobs mostly fail together, but are reported one by one. Each would then take a read.
        if self.jobs[Queue::Exhausted].count_within(range) > 0 {
            let held = self.jobs.held().range(range.from..range.to);
            let leased = held.filter(|(_, held)| held.since.is_some());
            offsets.extend(leased.map(|(offset, _)| *offset));
        }
        offsets
    }

    /// The scattered records of a range that a consume has reserved at `now`, in offset order.
    pub fn scattered_reservations(&self, range: OffsetRange, now: MonoMs) -> Vec<Offset> {
        let held = self.jobs.held().range(range.from..range.to);
        let scattered =
            held.filter(|(_, held)| held.since.is_none() && !self.follows_log(held, now));
        scattered.map(|(offset, _)| *offset).collect()
    }

    /// Whether a record that is to be read at `now` leaves out of the log's order.
    pub fn is_scattered(&self, offset: Offset, now: MonoMs) -> bool {
        let held = self.jobs.held().get(&offset);
        held.is_none_or(|held| !self.follows_log(held, now))
    }

    /// A fresh record is due at the time of its reservation. A delayed job that has become due in
    /// that very millisecond looks the same, and merely gets a read of its own.
    fn follows_log(&self, held: &Held, now: MonoMs) -> bool {
        !self.needs_keys() && held.job == Job::fresh(held.job.offset, now)
    }
}
