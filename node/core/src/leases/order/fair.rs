//! The order of a topic with `fair` or `key_max_leases`: fair queuing between its keys.
//!
//! A plain topic delivers in the order of the log, so one key's backlog holds up all later keys.
//! Here the owner reads the keys to the log's end, and puts each due job into its key's
//! [line](queue). The next delivery goes to the key with the fewest leases, and among equals to the
//! one that has waited longest. Simple rotation would let a key with slow jobs collect all workers.
//! [`crate::turns`] extends that rule across partitions.
//!
//! Retries and delayed jobs wait by due time, as in every topic. Once due they are parked, and
//! [join their line](index). Left where they were, the first due job of a key at its bound would
//! hide the due jobs of all other keys.
//!
//! An owner builds the lines from the log, or from the [summaries](crate::leases::prepared_keys) of
//! a move. It can deliver as soon as it knows some keys. With a bound it first needs the keys of
//! all leases, wherever in the log their records are.
//!
//! # Invariants
//!
//! - A key that is at its bound gets no reservation, except for a redrive.
//! - The first job of a key without leases waits for at most one delivery of each other key.
//! - The index has no gap among the fresh records, and goes on whenever no line has a job.
//! - A response has its records in the order in which they were chosen. So each key's jobs keep
//!   their order, and a response that is cut short loses the latest choices.
//!
//! `node/sim/src/fairness.rs` checks the first three, and `leases/tests/fair.rs` the last.

mod index;
mod queue;

use super::{Change, Job, Jobs, Limits, Order, Queue, View};
use crate::ids::Offset;
use crate::leases::{OffsetRange, Purpose, ReserveRequest};
use alloc::vec::Vec;
pub use index::NEIGHBOUR_RECORDS;
use queue::{FairQueue, NextRecord, Stage};

#[derive(Clone, Debug, Default, Hash)]
pub(in crate::leases) struct FairOrder {
    queue: FairQueue,
}

impl Order for FairOrder {
    fn next_job(&self, table: View, request: &ReserveRequest) -> Option<Job> {
        let NextRecord { offset, key_leases } = self.next_record(table, request)?;
        if request.turn_ceiling.is_some_and(|max| key_leases > max) {
            return None;
        }

        let due = table.jobs[Queue::Parked].get(offset).copied();
        Some(due.unwrap_or(Job::fresh(offset, request.now)))
    }

    /// Fresh records are chosen one by one too.
    fn next_fresh(&self, _: View, _: Offset, _: u64) -> Option<OffsetRange> {
        None
    }

    /// Retries overtake only the jobs of their own key, and each line counts that itself.
    fn takes_turns(&self) -> bool {
        true
    }

    fn arrange(&self, _: &mut Vec<OffsetRange>) {}

    fn fresh_needed_soon(&self, _: &Jobs, range: OffsetRange, job_count: usize) -> Vec<Offset> {
        let turns = job_count / self.queue.ready_key_count().max(1);
        self.queue.fresh_within_turns(range, turns).collect()
    }

    fn note(&mut self, range: OffsetRange, change: Change) {
        debug_assert_eq!(range.records(), 1, "records are chosen one by one");
        match change {
            Change::Reserved { is_retry } => self.queue.serve(range.from, is_retry),
            Change::Leased => self.queue.set_stage(range.from, Stage::Held),
            Change::Deferred => self.queue.forget(range.from),
            // Only a FIFO queue's delay makes a job fresh again.
            Change::Fresh => {}
        }
    }

    fn queue_for(&mut self, job: &Job, limits: &Limits) -> Queue {
        // The entry saves a read of the key, but jobs that keep failing must not fill the index.
        let queue = limits.policy.queue_for(job);
        match limits.has_ample_room() && queue == Queue::Waiting {
            true => self.queue.set_stage(job.offset, Stage::Returned),
            false => self.queue.forget(job.offset),
        }
        queue
    }

    fn finish(&mut self, jobs: &mut Jobs, _: &Limits, range: OffsetRange) {
        jobs.finish(range);
        self.queue.remove(range);
    }
}

impl FairOrder {
    /// The due job or the fresh record that is next, if the table's limits allow one.
    fn next_record(&self, table: View, request: &ReserveRequest) -> Option<NextRecord> {
        let View { jobs, limits } = table;
        let bound = limits.policy.key_max_leases;
        let lacks_lease_keys = bound.is_some() && self.queue.held_count() < jobs.held().len();
        if table.room() == 0 || !limits.is_authoritative() || lacks_lease_keys {
            return None;
        }

        if request.purpose == Purpose::Redrive {
            let fresh = jobs.first_fresh().filter(|first| *first < request.hwm);
            let firsts = fresh.into_iter().chain(jobs[Queue::Parked].first_offset());
            if let Some(offset) = firsts.filter(|it| self.queue.contains(*it)).min() {
                let key_leases = 0;
                return Some(NextRecord { offset, key_leases });
            }
        }

        let in_row_max = limits.retries_in_row_max();
        self.queue.peek(bound, in_row_max, request.hwm)
    }
}
