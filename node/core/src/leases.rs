//! The lease table: which records of one partition are leased, waiting or done.
//!
//! Consumers finish records in any order, and a consumer can crash while it holds some. A single
//! committed offset cannot describe that. It would either pass an unfinished record, which loses
//! the record, or stay behind and repeat everything after it. So the owner tracks each unfinished
//! record, and gives it to one consumer at a time under a lease. Unless the consumer acks the
//! record, the record is delivered again. This is what makes delivery at-least-once.
//!
//! A record is *fresh* until it is first reserved or scheduled. From then on it has a *job*, which
//! is the table's entry for it. The *frontier* is the offset below which every record is done. A
//! *nonce* is the number that identifies one lease.
//!
//! The table has two parts. `jobs` owns the state of every record, and is the only place where one
//! ends. `order` decides which job goes next. The other submodules are the table's operations:
//! `reserve` grants leases, `settle` ends them, `follow` saves and copies the table, `handover`
//! passes it to a new owner, and `reopening` to a recovered log. `lookahead` tells the owner which
//! records it will soon need. None does I/O or reads a clock.
//!
//! # Invariants
//!
//! - The frontier never passes an unfinished record.
//! - An unfinished record below the high-watermark is offered to consumers until it is done or
//!   exhausted.
//! - A record has at most one lease at a time, and each lease gets a new nonce.
//! - Memory is bounded. The table takes no further records from the log while it tracks
//!   [`WAITING_RECORDS_MAX`] jobs. An ordered topic still delivers the records that it has indexed.
//!   The ranges of fresh records are [bounded too](crate::defaults::UNSEEN_RANGES_MAX).
//!
//! [`LeaseTable::check_invariants`] checks the collections and the indexes of keys.
//! `tests/model.rs` compares deliveries and the frontier with a model of a plain topic, and the
//! simulator covers due times, order and dead letters. `tests/retries.rs` checks the bound.

use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::{MonoMs, Nonce, Offset};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

mod ahead;
mod backlog;
mod details;
mod exhausted;
mod follow;
mod handover;
mod indexing;
mod job;
mod jobs;
mod key_listing;
mod key_purge;
mod limits;
mod lookahead;
mod memory;
mod newest;
mod notes;
mod operator_commands;
mod order;
mod policy;
mod prepared_keys;
mod purge_queue;
mod queue_delay;
mod ranges;
mod rate;
mod readiness;
mod reasons;
mod reopening;
mod request;
mod reserve;
mod retry_priority;
mod schedule;
mod settle;
mod tracker;
mod update;
mod waiting;

pub use crate::meta::Backoff;
pub use backlog::{Backlog, Block, are_valid_acked_ranges};
pub use follow::LeaseUpdateReceiver;
pub use handover::{LeaseHandoverSource, LeaseSyncCursor};
use job::{Change, Job, Queue};
use jobs::Jobs;
pub use key_listing::{KeyJobCounts, LISTED_KEYS_MAX};
pub use key_purge::{KEY_PURGE_STEP_RECORDS, KeyPurgeStep};
use limits::{Limits, View};
pub use lookahead::Horizon;
pub use operator_commands::{GiveBackError, JobState, UnfinishedJob};
use order::DeliveryOrder;
pub use order::{IndexSize, NEIGHBOUR_RECORDS};
pub use policy::DeliveryPolicy;
pub use prepared_keys::{Arrival, KeySummary, PreparedKeys};
pub use purge_queue::{
    KeyPurgeQueue, PURGE_PASSES_MAX, PassId, PassReport, PassState, PassStop, PurgeQueueFull,
    PurgeRank, PurgeTurn,
};
pub(crate) use ranges::OffsetRangeSet;
pub use rate::RateShare;
use rate::TokenBucket;
pub use readiness::Readiness;
pub use reasons::FailureReason;
pub use request::{Purpose, ReserveRequest};
pub use schedule::ClockSnapshot;
pub use settle::{Expiry, Settle, StaleLease};
pub use tracker::LeaseSyncRequest;
pub use update::{JobSnapshot, JobStateChange, LeaseTableUpdate, ReasonRef};
use waiting::WaitingJobs;

/// Offsets `from..to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OffsetRange {
    /// The first offset.
    pub from: Offset,
    /// The exclusive end.
    pub to: Offset,
}

impl OffsetRange {
    /// The range that contains only this offset.
    pub const fn single_offset(offset: Offset) -> Self {
        Self {
            from: offset,
            to: offset.plus(1),
        }
    }

    /// All offsets below `to`.
    const fn below(to: Offset) -> Self {
        let from = Offset(0);
        Self { from, to }
    }

    /// Merges consecutive offsets into ranges. Unsorted offsets keep their order.
    pub fn from_sorted_offsets(sorted: impl IntoIterator<Item = Offset>) -> Vec<Self> {
        let mut ranges: Vec<Self> = Vec::new();
        for offset in sorted {
            match ranges.last_mut() {
                Some(range) if range.to == offset => range.to = offset.plus(1),
                _ => ranges.push(Self::single_offset(offset)),
            }
        }
        ranges
    }

    /// The number of offsets in the range.
    pub const fn records(self) -> u64 {
        self.to.0.saturating_sub(self.from.0)
    }

    /// The part below `end`.
    fn cut_at(mut self, end: Offset) -> Self {
        self.to = self.to.min(end);
        self
    }

    fn offsets(self) -> impl Iterator<Item = Offset> {
        (self.from.0..self.to.0).map(Offset)
    }

    /// Sorts ranges, and merges those that touch.
    fn sort_and_merge(ranges: &mut Vec<Self>) {
        ranges.sort_unstable();
        ranges.dedup_by(|next, range| {
            let do_touch = next.from <= range.to;
            if do_touch {
                range.to = range.to.max(next.to);
            }
            do_touch
        });
    }

    fn remove_from<T>(self, map: &mut BTreeMap<Offset, T>) {
        map.extract_if(self.from..self.to, |_, _| true).count();
    }
}

/// No log reaches this offset.
const END: Offset = Offset(u64::MAX);

/// A newly granted lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantedLease {
    /// The value that the consumer must present to settle the lease.
    pub nonce: Nonce,
    /// Deliveries of the record, this one included.
    pub deliveries: u32,
    /// When the lease expires.
    pub until: MonoMs,
    /// The record is a suspected poison message. The consumer should process no other record at the
    /// same time, so that another crash costs no other record a delivery.
    pub alone: bool,
}

/// A keyed hash of a record's key. With 128 bits, no two keys ever share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub [u64; 2]);

/// The delivery state of one partition's records.
#[derive(Clone, Debug, Hash)]
pub struct LeaseTable {
    jobs: Jobs,
    order: DeliveryOrder,
    limits: Limits,
    /// The token bucket, if the topic has a `max_rate`.
    bucket: Option<Box<TokenBucket>>,
    next_nonce: u64,
    /// How many consecutive retries have overtaken a new job.
    retries_in_row: u8,
    /// After a change of a FIFO [queue's delay](DeliveryPolicy::queue_delay_ms), the offset from
    /// which cached due times still have to be recomputed.
    review_from: Option<Offset>,
    replaced_count: u64,
}

impl LeaseTable {
    /// Creates a table in which the records below `frontier` are done.
    ///
    /// `first_nonce` must be random. If every table counted from the same nonce, a late ack from
    /// before a restart or a move could settle another consumer's lease.
    pub fn new(frontier: Offset, first_nonce: Nonce) -> Self {
        let limits = Limits::default();
        Self {
            jobs: Jobs::new(frontier),
            order: DeliveryOrder::new(&limits.policy),
            limits,
            bucket: None,
            next_nonce: first_nonce.0,
            retries_in_row: 0,
            review_from: None,
            replaced_count: 0,
        }
    }

    /// Applies the topic's settings. Lowering `max_leases` revokes no lease. It only stops
    /// deliveries until enough leases have ended.
    pub fn set_policy(&mut self, policy: DeliveryPolicy) {
        let before = core::mem::replace(&mut self.limits.policy, policy);
        if !self.order.suits(&policy) {
            self.forget_keys();
        }
        if before.queue_delay_ms != policy.queue_delay_ms {
            self.restart_due_time_review();
        }

        // The rest scans every waiting job, so it runs only if the delivery limit has changed.
        if before.max_deliveries == policy.max_deliveries
            && before.exhausted_on_receive == policy.exhausted_on_receive
        {
            return;
        }

        // The new limit also applies to jobs that have already failed. Otherwise, raising the limit
        // would not save an exhausted job from the dead-letter topic.
        let revived = self.requeue_all(Queue::Exhausted, |job| !policy.is_exhausted(job));
        for job in revived {
            if let Some(reason) = self.jobs.notes.exhausted_reasons.remove(&job.offset) {
                self.record_failure_reason(job.offset, &reason);
            }
        }
        self.requeue_all(Queue::Waiting, |job| policy.is_exhausted(job));
    }

    /// The table's delivery settings.
    pub const fn policy(&self) -> DeliveryPolicy {
        self.limits.policy
    }

    /// Whether the records of a key have to finish in the order of the log.
    pub fn is_sequential(&self) -> bool {
        self.order.is_sequential()
    }

    /// Every record below this offset is done.
    pub fn ack_frontier(&self) -> Offset {
        let queued = Queue::ALL.map(|queue| self.jobs[queue].first_offset());
        let held = self.jobs.held().keys().next().copied();
        let firsts = queued.into_iter().chain([held, self.jobs.first_fresh()]);
        firsts.flatten().min().unwrap_or(END)
    }

    /// The number of unfinished records that have their own entry, which excludes fresh records.
    pub fn tracked_job_count(&self) -> usize {
        self.jobs.count()
    }

    /// The number of records in a range that are not done. It does not visit each waiting job.
    pub fn unfinished_count_within(&self, range: OffsetRange) -> u64 {
        if range.from >= range.to {
            return 0;
        }

        let queued = Queue::ALL.map(|queue| self.jobs[queue].count_within(range));
        let held_count = self.jobs.held().range(range.from..range.to).count();
        self.jobs.fresh_count_within(range) + (queued.iter().sum::<usize>() + held_count) as u64
    }

    /// Whether the limit on waiting records is reached, which stops first deliveries.
    pub fn is_at_waiting_limit(&self) -> bool {
        self.limits.allowance.is_out_of_memory
            || (self.tracked_job_count() >= WAITING_RECORDS_MAX && self.view().room() > 0)
    }

    /// When the owner next has to call [`Self::expire`]. No lease expires while the table is closed
    /// or awaits a handover, so there is no such time then.
    pub fn next_expiry(&self) -> Option<MonoMs> {
        let &(expires_at, _) = self.jobs.expiries().first()?;
        self.limits.is_authoritative().then_some(expires_at)
    }

    /// Whether every record below `hwm` is done, exhausted or under a running lease, so that
    /// nothing can be delivered.
    pub fn has_nothing_to_deliver(&self, now: MonoMs, hwm: Offset) -> bool {
        let waiting = [Queue::Waiting, Queue::Scheduled, Queue::Parked];
        self.jobs.first_fresh().is_none_or(|first| first >= hwm)
            && waiting.iter().all(|queue| self.jobs[*queue].len() == 0)
            // A reserved record may be given back.
            && self.jobs.reserved_count() == 0
            && self.next_expiry().is_none_or(|at| at > now)
    }

    /// Whether [`Self::reserve`] would reserve a record, perhaps after more keys are
    /// [indexed](Self::index_record). Call [`Self::expire`] first.
    pub fn has_deliverable_record(&self, now: MonoMs, hwm: Offset) -> bool {
        self.rate_allowance(now) > 0 && self.has_record_apart_from_rate(now, hwm)
    }

    fn has_record_apart_from_rate(&self, now: MonoMs, hwm: Offset) -> bool {
        let request = ReserveRequest::new(now, hwm, 1);
        self.order.next_job(self.view(), &request).is_some()
            || self.order.next_fresh(self.view(), hwm, 1).is_some()
            || self.has_keys_to_index(now, hwm)
    }

    /// Permanently stops granting and settling leases, so that the next updates to the journal and
    /// a move's target are final.
    pub fn close(&mut self) {
        self.limits.is_closed = true;
    }

    /// Whether [`Self::close`] was called.
    pub const fn is_closed(&self) -> bool {
        self.limits.is_closed
    }

    /// Whether a record is done.
    pub fn is_done(&self, offset: Offset) -> bool {
        self.jobs.is_done(offset)
    }

    /// Marks the records of `range` as done, whatever their state. This is for records that are
    /// acked, corrupt, deleted, purged or stored as dead letters, and for restoring earlier acks.
    pub fn mark_done(&mut self, range: OffsetRange) {
        if range.from < range.to {
            self.order.finish(&mut self.jobs, &self.limits, range);
        }
    }

    /// Marks every record below `start` as done, as when retention has deleted them. Returns how
    /// many of the records were unfinished.
    pub fn mark_done_below(&mut self, start: Offset) -> u64 {
        let from = self.ack_frontier();
        if start <= from {
            return 0;
        }

        let unfinished = self.unfinished_count_below(start);
        self.mark_done(OffsetRange { from, to: start });
        unfinished
    }

    /// About how many entries [`Self::check_invariants`] visits.
    pub fn entry_count(&self) -> usize {
        let fresh_count = self.jobs.fresh_due_times().len() + self.jobs.gap_count() + 1;
        self.jobs.count() + fresh_count + self.index_size().entry_count
    }

    /// Visits the whole table.
    ///
    /// # Panics
    /// If an invariant is broken.
    pub fn check_invariants(&self) {
        self.jobs.check_invariants();
        if let Some(index) = self.order.index() {
            index.check_invariants(&self.jobs);
        }
    }

    /// Runs `work` in the log's order, and hides it from the topic's own. That breaks the table,
    /// which is how the simulator switches off the guards of an order.
    #[doc(hidden)]
    pub fn without_order<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let log = DeliveryOrder::new(&DeliveryPolicy::default());
        let own = core::mem::replace(&mut self.order, log);
        let result = work(self);
        self.order = own;
        result
    }

    /// Lets a job wait where it has to, whatever its state.
    fn requeue(&mut self, job: Job) {
        let queue = self.order.queue_for(&job, &self.limits);
        self.jobs.enqueue(job, queue);
    }

    /// Decides anew where some jobs of a queue have to wait, and returns them.
    fn requeue_all(&mut self, from: Queue, wanted: impl Fn(&Job) -> bool) -> Vec<Job> {
        let queue_for = |job: &Job| self.order.queue_for(job, &self.limits);
        self.jobs.transfer_all(from, wanted, queue_for)
    }

    fn tell_order(&mut self, offset: Offset, change: Change) {
        self.order.note(OffsetRange::single_offset(offset), change);
    }

    const fn view(&self) -> View<'_> {
        self.limits.on(&self.jobs)
    }
}

#[cfg(test)]
mod tests;
