//! What limits a table's deliveries, in whichever order they go out.

use super::job::{Job, Queue};
use super::jobs::Jobs;
use super::{ClockSnapshot, DeliveryPolicy, WaitingJobs};
use crate::budget::{FEW_KEYS, IndexRoom, TableAllowance};
use crate::defaults::RETRIES_IN_ROW_MAX;
use crate::ids::{MonoMs, Offset};

/// The most records that are read at a time to learn their keys: a millisecond or two of work.
const KEY_BATCH_RECORDS: usize = 1_024;

/// What a table has been told about its topic, its node and its ownership.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Limits {
    pub(super) policy: DeliveryPolicy,
    pub(super) has_rate: bool,
    pub(super) allowance: TableAllowance,
    /// The clock reading with which due times were converted from wall time to monotonic time.
    pub(super) clock: Option<ClockSnapshot>,
    /// Until the handover ends, the previous owner may have changed the records below this offset.
    pub(super) uncertain_below: Option<Offset>,
    /// The partition was closed or handed over.
    pub(super) is_closed: bool,
}

impl Limits {
    /// Whether this table decides about all records of the partition. It does not once it is
    /// closed, or while the previous owner may still be granting and settling leases.
    pub(super) const fn is_authoritative(&self) -> bool {
        !self.is_closed && self.uncertain_below.is_none()
    }

    pub(super) fn has_ample_room(&self) -> bool {
        self.allowance.index_room == IndexRoom::Ample
    }

    /// How many consecutive retries may [overtake](super::retry_priority) a new job.
    pub(super) const fn retries_in_row_max(&self) -> u8 {
        if self.has_rate { 1 } else { RETRIES_IN_ROW_MAX }
    }

    /// How many records are worth reading at a time, for an index that is assured of so many keys.
    pub(super) fn key_batch_records(&self, assured_count: u64) -> usize {
        match self.has_ample_room() {
            true => KEY_BATCH_RECORDS,
            false => assured_count.clamp(FEW_KEYS as u64, KEY_BATCH_RECORDS as u64) as usize,
        }
    }

    pub(super) const fn on<'a>(&'a self, jobs: &'a Jobs) -> View<'a> {
        View { jobs, limits: self }
    }
}

/// A table's jobs under some limits.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) jobs: &'a Jobs,
    pub(super) limits: &'a Limits,
}

impl<'a> View<'a> {
    /// How many more records consumers may hold.
    pub(super) fn room(self) -> usize {
        if self.limits.policy.paused {
            return 0;
        }
        (self.limits.policy.max_leases as usize).saturating_sub(self.jobs.held().len())
    }

    /// How many more records may be delivered for the first time.
    pub(super) fn fresh_room(self) -> usize {
        // With a low `max_leases`, a retry keeps its slot while it waits. Otherwise a topic that
        // allows one lease in order to stay sequential would let a new record overtake the retry.
        match self.limits.policy.counts_retries_as_leases() {
            true => self.room().saturating_sub(self.jobs[Queue::Waiting].len()),
            false => self.room(),
        }
    }

    /// Whether scheduled jobs may be reserved. While the wall clock is not trusted, we cannot tell
    /// whether their due times have come, so each job would be read only to be deferred again.
    pub(super) fn may_release_scheduled(self) -> bool {
        self.fresh_room() > 0 && self.limits.clock.is_none_or(|clock| clock.is_trusted)
    }

    /// The queue from which the next delivery comes, once its first job is due.
    pub(super) fn next_due_queue(self) -> Option<&'a WaitingJobs> {
        let retries = &self.jobs[Queue::Waiting];
        let scheduled = &self.jobs[Queue::Scheduled];
        let has_retry = retries.len() > 0 && self.room() > 0;
        let has_scheduled = scheduled.len() > 0 && self.may_release_scheduled();
        let queue = match (has_retry, has_scheduled) {
            (false, false) => return None,
            (false, true) => scheduled,
            (true, true) if scheduled.first_due_time() < retries.first_due_time() => scheduled,
            (true, _) => retries,
        };

        // While the partition changes owners, the other node may have leased these jobs.
        self.limits.is_authoritative().then_some(queue)
    }

    /// The retry or scheduled job that is longest overdue, if the limits allow a delivery.
    pub(super) fn next_due_job(self, now: MonoMs) -> Option<Job> {
        self.next_due_queue()?.first_due_by(now)
    }
}
