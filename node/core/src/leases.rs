//! The delivery state of one partition: which records are leased, wait, or are done.
//!
//! A record is in exactly one place: `unseen`, `scheduled`, `held`, `waiting`, `behind` or `spent`.
//! It is done once it has left all six, which only an ack, a dead letter or a skip brings about.
//! Acks therefore cost no memory. An [`LeaseTableUpdate`], which may be lost on its way, names done
//! records explicitly.
//!
//! Invariants:
//! - the frontier never passes a record that is not done;
//! - every visible record that is not done is delivered again;
//! - a record has at most one lease at a time, and a nonce is never used twice;
//! - memory is bounded: no fresh record is delivered while [`WAITING_RECORDS_MAX`] records wait.
//!
//! Reading a record takes time, so delivery has two steps: [`LeaseTable::reserve_for_delivery`]
//! reserves offsets, and the caller then grants, defers, gives back or skips each of them, even if
//! its consumer has gone away.

use crate::budget::{MEMORY_PER_LEASE_BYTES, MEMORY_PER_RETRY_BYTES};
use crate::consumers::LeaseHolderHash;
use crate::defaults::{NACK_REASON_MAX_BYTES, WAITING_RECORDS_MAX};
use crate::ids::{MonoMs, Nonce, Offset, WallMs};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

mod ahead;
mod backlog;
mod details;
mod exhausted;
mod first_delivery;
mod follow;
mod handover;
mod job;
mod keys;
mod newest;
mod operator_commands;
mod policy;
mod queue_delay;
mod ranges;
mod rate;
mod readiness;
mod reasons;
mod runs;
mod schedule;
mod settle;
mod tracker;
mod turns;
mod update;
mod waiting;

pub use crate::meta::Backoff;
pub use backlog::{Backlog, Block, are_valid_acked_ranges};
use details::FailureDetails;
pub use follow::LeaseUpdateReceiver;
pub use handover::{LeaseHandoverSource, LeaseSyncCursor};
use job::{Job, Standing};
use keys::KeyOrderIndex;
pub use operator_commands::{GiveBackError, JobState, UnfinishedJob};
pub use policy::DeliveryPolicy;
use ranges::OffsetRangeSet;
pub use rate::RateShare;
use rate::TokenBucket;
pub use readiness::Readiness;
pub use reasons::FailureReason;
use reasons::ReasonTexts;
pub use schedule::ClockSnapshot;
pub use settle::{Settle, StaleLease};
use tracker::ChangeTracker;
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

    /// Merges ascending offsets into contiguous ranges.
    pub fn from_sorted_offsets(sorted: impl IntoIterator<Item = Offset>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for offset in sorted {
            match runs.last_mut() {
                Some(run) if run.to == offset => run.to = offset.plus(1),
                _ => runs.push(Self::single_offset(offset)),
            }
        }
        runs
    }

    const fn records(self) -> u64 {
        self.to.0.saturating_sub(self.from.0)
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
    /// The record may be crashing its consumers, so the consumer should process no other record at
    /// the same time.
    pub alone: bool,
}

#[derive(Clone, Copy, Debug, Hash)]
struct Held {
    job: Job,
    /// When the lease was granted. `None`: the record is reserved, and being read.
    since: Option<MonoMs>,
}

/// The delivery state of one partition's records.
#[derive(Clone, Debug, Hash)]
pub struct LeaseTable {
    /// Records that were never reserved for delivery. The last range includes all future records.
    unseen: OffsetRangeSet,
    /// Records that wait for their own due time. Unlike retries, they never count as leases.
    scheduled: WaitingJobs,
    /// The due times of unseen records that cannot be scheduled yet, since they are not known to be
    /// the first of their keys.
    later: WaitingJobs,
    /// The offset from which cached due times may still be those of an earlier [queue's
    /// delay](DeliveryPolicy::queue_delay_ms).
    review_from: Option<Offset>,
    /// The clock reading with which due times were converted from wall time to monotonic time.
    clock: Option<ClockSnapshot>,
    held: BTreeMap<Offset, Held>,
    /// The leases of `held`, ordered by when they expire.
    expiry: BTreeSet<(MonoMs, Offset)>,
    /// Records that wait for their next delivery.
    waiting: WaitingJobs,
    /// Records that were returned from a same-key batch, and wait for an earlier record of their
    /// key.
    behind: WaitingJobs,
    /// Records that have used up their deliveries, and wait for the dead-letter topic.
    exhausted: WaitingJobs,
    /// The failure reasons that nacks gave for exhausted records.
    exhausted_reasons: BTreeMap<Offset, String>,
    /// The failure reasons that the other jobs share.
    retry_reasons: ReasonTexts,
    details: FailureDetails,
    /// The retries that have overtaken a new job since the last one was reserved.
    retries_in_row: u8,
    /// The time of each record's first lease, where it is tracked for SQS.
    first_leases: BTreeMap<Offset, WallMs>,
    /// In an ordered topic, the key index that decides which undelivered records may go out next.
    keys: KeyOrderIndex,
    policy: DeliveryPolicy,
    /// The tokens of a topic with a `max_rate`.
    bucket: Option<Box<TokenBucket>>,
    next_nonce: u64,
    /// The changes not yet sent to each [`LeaseUpdateReceiver`].
    trackers: [Option<ChangeTracker>; 2],
    /// Until the handover ends, the previous owner may have changed the records below this offset.
    uncertain_below: Option<Offset>,
    closed: bool,
    /// The node has no memory for further jobs of this table.
    out_of_memory: bool,
}

impl LeaseTable {
    /// A table in which the records below `frontier` are done. `first_nonce` is drawn at random for
    /// every table, so that nonces do not repeat across restarts and owners.
    pub fn new(frontier: Offset, first_nonce: Nonce) -> Self {
        Self {
            unseen: OffsetRangeSet::all_offsets_from(frontier),
            scheduled: WaitingJobs::default(),
            later: WaitingJobs::default(),
            review_from: None,
            clock: None,
            held: BTreeMap::new(),
            expiry: BTreeSet::new(),
            waiting: WaitingJobs::default(),
            behind: WaitingJobs::default(),
            exhausted: WaitingJobs::default(),
            first_leases: BTreeMap::new(),
            exhausted_reasons: BTreeMap::new(),
            retry_reasons: ReasonTexts::default(),
            details: FailureDetails::default(),
            retries_in_row: 0,
            keys: KeyOrderIndex::default(),
            policy: DeliveryPolicy::default(),
            bucket: None,
            next_nonce: first_nonce.0,
            trackers: [None, None],
            uncertain_below: None,
            closed: false,
            out_of_memory: false,
        }
    }

    /// Applies the topic's settings. A lower bound revokes no lease; it only stops deliveries until
    /// the table is within it.
    pub fn set_policy(&mut self, policy: DeliveryPolicy) {
        let before = core::mem::replace(&mut self.policy, policy);
        if before.queue_delay_ms != policy.queue_delay_ms {
            self.restart_due_time_review();
        }
        let limit = |policy: DeliveryPolicy| (policy.max_deliveries, policy.exhausted_on_receive);
        if limit(before) == limit(policy) {
            return;
        }
        let revived = self
            .exhausted
            .remove_matching(|job| !policy.is_exhausted(job));
        let spent = self.waiting.remove_matching(|job| policy.is_exhausted(job));
        revived.into_iter().for_each(|job| self.revive(job));
        spent.into_iter().for_each(|job| self.wait(job));
    }

    /// The table's delivery settings.
    pub const fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    /// Every record below this offset is done.
    pub fn ack_frontier(&self) -> Offset {
        let firsts = [
            self.unseen.first_range().map(|run| run.from),
            self.held.keys().next().copied(),
            self.scheduled.first_offset(),
            self.waiting.first_offset(),
            self.behind.first_offset(),
            self.exhausted.first_offset(),
        ];
        firsts.into_iter().flatten().min().unwrap_or(END)
    }

    /// The number of records that are scheduled, reserved, leased, waiting or exhausted.
    pub fn tracked_job_count(&self) -> usize {
        let sets = self.waiting_sets();
        self.held.len() + sets.into_iter().map(WaitingJobs::len).sum::<usize>()
    }

    /// The number of records in a range that are not done. It does not visit each waiting job.
    pub fn unfinished_count_within(&self, run: OffsetRange) -> u64 {
        if run.from >= run.to {
            return 0;
        }
        let unseen = self.unseen.ranges_from(run.from);
        let unseen = unseen.take_while(|range| range.from < run.to);
        let sets = self.waiting_sets();
        let jobs: usize = sets.into_iter().map(|set| set.count_within(run)).sum();
        unseen
            .map(|range| range.to.min(run.to).0 - range.from.0)
            .sum::<u64>()
            + (jobs + self.held.range(run.from..run.to).count()) as u64
    }

    /// Whether the limit on waiting records is reached, which stops first deliveries.
    pub fn is_at_waiting_limit(&self) -> bool {
        self.out_of_memory || (self.tracked_job_count() >= WAITING_RECORDS_MAX && self.room() > 0)
    }

    /// About how much memory the table takes.
    pub fn memory_bytes(&self) -> u64 {
        (self.tracked_job_count() - self.held.len() + self.later.len()) as u64
            * MEMORY_PER_RETRY_BYTES
            + self.held.len() as u64 * MEMORY_PER_LEASE_BYTES
            + self.keys.memory_bytes()
            + self.first_leases.len() as u64 * MEMORY_PER_RETRY_BYTES
            + (self.exhausted_reasons.len() * NACK_REASON_MAX_BYTES) as u64
            + self.retry_reasons.memory_bytes()
            + self.details.memory_bytes()
            + self.bucket.as_deref().map_or(0, TokenBucket::memory_bytes)
    }

    /// Sets whether the node is out of memory for delivery state. If so, only retries are
    /// delivered, since they free memory.
    pub fn set_out_of_memory(&mut self, crowded: bool) {
        self.out_of_memory = crowded;
    }

    /// The next time at which a record becomes deliverable, because its delay ends or its lease
    /// expires.
    pub fn next_due_time(&self) -> Option<MonoMs> {
        let retry = self.next_to_be_due().and_then(WaitingJobs::first_due_time);
        retry.into_iter().chain(self.next_expiry()).min()
    }

    /// When the owner next has to call [`Self::expire`].
    pub fn next_expiry(&self) -> Option<MonoMs> {
        let expiry = self.expiry.first().map(|(at, _)| *at);
        expiry.filter(|_| self.is_in_charge())
    }

    /// Whether every record below `hwm` is done, exhausted or under a running lease, so that
    /// nothing can be delivered.
    pub fn has_nothing_to_deliver(&self, now: MonoMs, hwm: Offset) -> bool {
        self.unseen.first_range().is_none_or(|run| run.from >= hwm)
            && self.waiting.len() + self.scheduled.len() + self.behind.len() == 0
            // A reserved record may be given back.
            && self.reserved_count() == 0
            && self.next_expiry().is_none_or(|at| at > now)
    }

    /// Whether [`Self::reserve_for_delivery`] would reserve a record, perhaps after more keys are
    /// [indexed](Self::index_key).
    pub fn has_deliverable_record(&self, now: MonoMs, hwm: Offset) -> bool {
        self.rate_allowance(now) > 0 && self.has_record_apart_from_rate(now, hwm)
    }

    fn has_record_apart_from_rate(&self, now: MonoMs, hwm: Offset) -> bool {
        if self.next_expiry().is_some_and(|at| at <= now) {
            let mut later = self.clone();
            later.expire(now);
            return later.has_record_apart_from_rate(now, hwm);
        }
        self.next_retry(now).is_some()
            || self.next_fresh(hwm, 1).is_some()
            || self.next_key_index_offset(hwm, 1).is_some()
    }

    /// Reserves up to `max` records for delivery: first those due again, longest overdue first,
    /// then fresh ones below `hwm`, unless it is the turn of those. Returns ranges in offset order.
    /// A record that has to run [alone](GrantedLease::alone) is taken by itself, and only if the
    /// answer `is_empty` so far.
    pub fn reserve_for_delivery(
        &mut self,
        now: MonoMs,
        hwm: Offset,
        max: usize,
        is_empty: bool,
    ) -> Vec<OffsetRange> {
        self.expire(now);
        let max = max.min(self.rate_allowance(now));

        let mut reserved = Vec::new();
        while reserved.len() < max
            && let Some(job) = self.next_in_turn(now, hwm)
        {
            if self.policy.is_at_delivery_limit(&job) {
                self.mark_exhausted(job);
                continue;
            }

            let must_run_alone = self.policy.needs_isolated_delivery(&job);
            if must_run_alone && !(is_empty && reserved.is_empty()) {
                break;
            }

            self.reserve_in_turn(job, now, hwm);
            reserved.push(job.offset);
            if must_run_alone {
                return OffsetRange::from_sorted_offsets(reserved);
            }
        }

        self.fill_with_fresh(reserved, now, hwm, max)
    }

    fn reserve_waiting(&mut self, job: Job) {
        self.take_job(job.offset);
        self.held.insert(job.offset, Held { job, since: None });
    }

    /// Reserves fresh records until they and the `reserved` ones are `max`. Returns all, in offset
    /// order.
    fn fill_with_fresh(
        &mut self,
        mut reserved: Vec<Offset>,
        now: MonoMs,
        hwm: Offset,
        max: usize,
    ) -> Vec<OffsetRange> {
        let mut remaining = (max - reserved.len()) as u64;
        reserved.sort_unstable();
        let mut runs = OffsetRange::from_sorted_offsets(reserved);

        while let Some(run) = self.next_fresh(hwm, remaining) {
            self.unseen.remove(run);
            self.keys.remove_from_deliverable(run);
            for offset in (run.from.0..run.to.0).map(Offset) {
                let job = Job::fresh(offset, now);
                self.held.insert(offset, Held { job, since: None });
            }
            self.retries_in_row = 0;
            remaining -= run.records();
            runs.push(run);
        }

        runs.sort_unstable();
        runs.dedup_by(|next, run| {
            let is_adjacent = run.to == next.from;
            if is_adjacent {
                run.to = next.to;
            }
            is_adjacent
        });
        runs
    }

    /// Leases a reserved record for `visibility_ms` from `now`. Returns `None` if the record was
    /// skipped or the table closed during its read, if its same-key batch has ended before it, or
    /// if the rate has been lowered meanwhile; it must not be delivered then.
    ///
    /// # Panics
    /// When `offset` is leased, since it would get two leases.
    #[must_use]
    pub fn grant(
        &mut self,
        offset: Offset,
        now: MonoMs,
        visibility_ms: u64,
    ) -> Option<GrantedLease> {
        let holder = LeaseHolderHash::from_nonce(Nonce(self.next_nonce));
        self.grant_to_holder(holder, offset, now, visibility_ms)
    }

    /// Leases a reserved record like [`Self::grant`], with a nonce that identifies the consumer.
    #[must_use]
    pub fn grant_to_holder(
        &mut self,
        holder: LeaseHolderHash,
        offset: Offset,
        now: MonoMs,
        visibility_ms: u64,
    ) -> Option<GrantedLease> {
        if self.is_predecessor_unleased(offset) {
            self.release_reservation(offset, now);
            return None;
        }

        let held = self.held.get_mut(&offset).filter(|_| !self.closed)?;
        assert!(held.since.is_none(), "offset {offset} is not reserved");

        let lease = GrantedLease {
            nonce: holder.make_lease_nonce(self.next_nonce),
            deliveries: held.job.deliveries.saturating_add(1),
            until: now.plus_ms(visibility_ms.max(1)),
            alone: self.policy.needs_isolated_delivery(&held.job),
        };

        if let Some(bucket) = &mut self.bucket
            && !bucket.spend(lease.nonce, now)
        {
            self.release_reservation(offset, now);
            return None;
        }

        self.next_nonce = self.next_nonce.wrapping_add(1);
        held.since = Some(now);
        held.job = Job {
            due: lease.until,
            nonce: lease.nonce,
            standing: Standing::Open,
            deliveries: lease.deliveries,
            ..held.job
        };

        self.expiry.insert((lease.until, offset));
        self.mark_changed(OffsetRange::single_offset(offset));
        Some(lease)
    }

    /// Gives a reserved record back undelivered, to be due at `at`. A record that was skipped
    /// meanwhile stays done.
    pub fn release_reservation(&mut self, offset: Offset, at: MonoMs) {
        if let Some(Held { job, since: None }) = self.held.get(&offset).copied() {
            self.held.remove(&offset);
            self.wait(Job { due: at, ..job });
        }
    }

    /// Marks the records of `run` as done, whatever their state: they are corrupt, deleted, dead
    /// letters or were acked earlier.
    pub fn mark_done(&mut self, run: OffsetRange) {
        if run.from < run.to {
            self.keys.drop_undelivered_range(run, &self.unseen);
            self.unseen.remove(run);
            self.remove_jobs(run);
            self.finish(run);
            self.mark_changed(run);
        }
    }

    /// Drops the key index entries and first-lease times of finished records.
    fn finish(&mut self, run: OffsetRange) {
        self.unblock_keys(run);
        self.forget_first_lease_times(run);
    }

    /// Skips everything below `start`, which retention has deleted. Returns how many of those
    /// records were not done before.
    pub fn mark_done_below(&mut self, start: Offset) -> u64 {
        let from = self.ack_frontier();
        if start <= from {
            return 0;
        }
        let unfinished = self.unfinished_count_below(start);
        self.mark_done(OffsetRange { from, to: start });
        unfinished
    }

    /// Permanently stops granting and settling leases, so that the next updates to the journal and
    /// a move's target are final.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Whether [`Self::close`] was called.
    pub const fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether this table is authoritative: it is neither closed nor waiting for the previous
    /// owner's handover.
    const fn is_in_charge(&self) -> bool {
        !self.closed && self.uncertain_below.is_none()
    }

    /// The number of records that are being read for a delivery.
    fn reserved_count(&self) -> usize {
        self.held.len() - self.expiry.len()
    }

    /// How many more records consumers may hold.
    fn room(&self) -> usize {
        match self.policy.paused {
            true => 0,
            false => (self.policy.max_leases as usize).saturating_sub(self.held.len()),
        }
    }

    /// How many more records may be delivered for the first time.
    fn fresh_room(&self) -> usize {
        let retries = if self.policy.counts_retries_as_leases() {
            self.waiting.len()
        } else {
            0
        };
        self.room().saturating_sub(retries)
    }

    /// The set of waiting jobs from which the next delivery comes, once its first job is due.
    fn next_to_be_due(&self) -> Option<&WaitingJobs> {
        let sets = [
            (&self.waiting, self.room() > 0),
            (&self.scheduled, self.may_release_scheduled()),
        ];
        let open = sets
            .into_iter()
            .filter(|(set, is_open)| *is_open && set.len() > 0);
        let first = open
            .map(|(set, _)| set)
            .min_by_key(|set| set.first_due_time());
        first.filter(|_| self.is_in_charge() && !self.has_unindexed_job())
    }

    fn may_release_scheduled(&self) -> bool {
        self.fresh_room() > 0 && self.clock.is_none_or(|clock| clock.is_trusted)
    }

    fn next_retry(&self, now: MonoMs) -> Option<Job> {
        let set = self.next_to_be_due()?;
        (set.first_due_time()? <= now).then(|| set.first_due_job())?
    }

    /// The next never-delivered records that the table's limits allow, at most `max`.
    fn next_fresh(&self, hwm: Offset, max: u64) -> Option<OffsetRange> {
        if self.policy.ordered {
            // The memory limit does not apply here: finishing a key's first record unblocks the
            // others, which frees memory.
            let max = max.min(self.fresh_room() as u64);
            return self
                .keys
                .next_deliverable(hwm, max)
                .filter(|_| self.is_in_charge());
        }

        if self.closed
            || self.out_of_memory
            || (self.policy.counts_retries_as_leases() && !self.is_in_charge())
        {
            return None;
        }

        let room = self
            .fresh_room()
            .min(WAITING_RECORDS_MAX.saturating_sub(self.tracked_job_count()));
        // During a handover, the previous owner may have delivered the records below this offset.
        let first_certain = self.uncertain_below.unwrap_or_default();
        let OffsetRange { from, to } = self.unseen.ranges_from(first_certain).next()?;
        let to = to.min(hwm).min(from.plus(max.min(room as u64)));
        (from < to).then_some(OffsetRange { from, to })
    }

    fn wait(&mut self, job: Job) {
        if self.keys.is_batched_behind_head(job.offset) {
            self.behind.insert(job);
        } else if self.policy.is_exhausted(&job) {
            self.exhausted.insert(job);
        } else {
            self.waiting.insert(job);
        }
    }

    fn hold(&mut self, job: Job, since: MonoMs) {
        let since = Some(since);
        self.expiry.insert((job.due, job.offset));
        self.held.insert(job.offset, Held { job, since });
    }

    /// The sets of the jobs that are neither reserved nor leased.
    const fn waiting_sets(&self) -> [&WaitingJobs; 4] {
        [
            &self.scheduled,
            &self.waiting,
            &self.behind,
            &self.exhausted,
        ]
    }

    /// Removes a record's job, and drops its reason. The record counts as done unless the caller
    /// reinserts the job.
    fn remove_job(&mut self, offset: Offset) -> Option<Job> {
        let mut job = self.take_job(offset)?;
        self.forget_failure(&mut job);
        Some(job)
    }

    /// Takes a job out of whichever set holds it. It keeps its reason, so the caller must reinsert
    /// it.
    fn take_job(&mut self, offset: Offset) -> Option<Job> {
        let Some(held) = self.held.remove(&offset) else {
            self.exhausted_reasons.remove(&offset);
            let sets = [
                &mut self.waiting,
                &mut self.scheduled,
                &mut self.behind,
                &mut self.exhausted,
            ];
            return sets.into_iter().find_map(|set| set.remove(offset));
        };
        self.expiry.remove(&(held.job.due, offset));
        Some(held.job)
    }

    fn remove_jobs(&mut self, run: OffsetRange) {
        while let Some((&offset, _)) = self.held.range(run.from..run.to).next() {
            self.remove_job(offset);
        }
        self.release_reasons(run);
        self.scheduled.remove_range(run);
        self.later.remove_range(run);
        self.waiting.remove_range(run);
        self.behind.remove_range(run);
        self.exhausted.remove_range(run);
    }
}

#[cfg(test)]
mod tests;

// Programs written against earlier releases use these names.
#[doc(hidden)]
pub use self::OffsetRange as Run;
