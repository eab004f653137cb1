//! The lease table: which records of one partition are leased, waiting or done.
//!
//! Consumers finish records in any order, and a consumer can crash while it holds some. A single
//! committed offset cannot describe that. It would either pass an unfinished record, which loses
//! the record, or stay behind and repeat everything after it. So the owner tracks each unfinished
//! record, and gives it to one consumer at a time under a lease. Unless the consumer acks the
//! record, the record is delivered again. This is what makes delivery at-least-once.
//!
//! A *job* is the table's entry for one unfinished record. The *frontier* is the offset below which
//! every record is done. A *nonce* is the number that identifies one lease.
//!
//! # The states of a record
//!
//! Each box but `done` names the field of [`LeaseTable`] that holds the records in that state.
//!
//! ```text
//!          ┌────────┐   its producer set a later due time   ┌───────────┐
//!          │ unseen ├──────────────────────────────────────▶│ scheduled │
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
//! └─────┤ waiting │◀───────┤ behind ├──────▶│ exhausted ├───────────┘
//!       └─────────┘        └────────┘       └───────────┘
//! ```
//!
//! A record that comes back normally goes to `waiting`. It goes to `exhausted` if it was rejected
//! or has used up its deliveries. `behind` is for jobs that wait because of their key. An SQS
//! FIFO queue delivers several records of one key together: a returned record stays there while an
//! earlier record of its key is unfinished, unless it joins that record's next batch. In a fair
//! topic, due jobs wait there for their key's turn. The diagram omits the rarer transitions. For
//! example, retention or a purge can finish a record in any state, and an ack can still succeed
//! after its lease has expired.
//!
//! A record is done when it is in none of the six collections, so acked records take no memory. The
//! price is that code which takes a job out of one collection must put it into another, or it has
//! acked the record by accident. The table therefore counts the records that it finishes on
//! purpose, and compares that count before its state is saved or sent. A [`LeaseTableUpdate`]
//! follows the opposite rule and names done records explicitly, because an update can be lost.
//!
//! The table does no I/O and reads no clock. The submodule `reserve` grants leases, `settle` ends
//! them, `follow` saves and copies the table, `handover` passes it to a new owner, and `reopening`
//! to a recovered log.
//!
//! # Invariants
//!
//! - An unfinished record is in exactly one of the six collections.
//! - The frontier never passes an unfinished record.
//! - An unfinished record below the high-watermark is offered to consumers until it is done or
//!   exhausted.
//! - A record has at most one lease at a time, and each lease gets a new nonce.
//! - Memory is bounded. The table takes no further records from the log while it tracks
//!   [`WAITING_RECORDS_MAX`] jobs. An ordered topic still delivers the records that it has indexed.
//!   The ranges of `unseen` are [bounded too](crate::defaults::UNSEEN_RANGES_MAX).
//!
//! [`LeaseTable::check_invariants`] checks the collections and the indexes of keys.
//! `tests/model.rs` compares deliveries and the frontier with a model of a plain topic, and the
//! simulator covers due times, order and dead letters. `tests/retries.rs` checks the bound.

use crate::budget::TableAllowance;
use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::{MonoMs, Nonce, Offset, WallMs};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

mod ahead;
mod backlog;
mod collections;
mod details;
mod exhausted;
mod fair;
mod first_delivery;
mod follow;
mod handover;
mod indexing;
mod invariants;
mod job;
mod key_listing;
mod key_purge;
mod key_sizes;
mod keys;
mod lines;
mod lining_up;
mod memory;
mod newest;
mod operator_commands;
mod policy;
mod prepared_keys;
mod purge_queue;
mod queue_delay;
mod ranges;
mod rate;
mod readiness;
mod reasons;
mod reopening;
mod replace;
mod reserve;
mod retry_priority;
mod runs;
mod schedule;
mod settle;
mod tracker;
mod update;
mod waiting;

pub use crate::meta::Backoff;
pub use backlog::{Backlog, Block, are_valid_acked_ranges};
use details::FailureDetails;
pub use follow::LeaseUpdateReceiver;
pub use handover::{LeaseHandoverSource, LeaseSyncCursor};
use job::{Job, Standing};
pub use key_listing::{KeyJobCounts, LISTED_KEYS_MAX};
pub use key_purge::{KEY_PURGE_STEP_RECORDS, KeyPurgeStep};
use key_sizes::KeySizes;
pub use keys::KeyHash;
use keys::KeyOrderIndex;
use lines::{KeyLines, Stage};
pub use lining_up::NEIGHBOUR_RECORDS;
pub use operator_commands::{GiveBackError, JobState, UnfinishedJob};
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
use reasons::ReasonTexts;
use replace::VersionIndex;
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

/// A record that is reserved or leased.
#[derive(Clone, Copy, Debug, Hash)]
struct Held {
    job: Job,
    /// When the lease was granted, or `None` while the record is only reserved.
    since: Option<MonoMs>,
}

/// The delivery state of one partition's records.
#[derive(Clone, Debug, Hash)]
pub struct LeaseTable {
    /// Records that were never reserved for delivery. The last range includes all future records.
    unseen: OffsetRangeSet,
    /// Records that wait for the due time that their producer set. Unlike retries, they never count
    /// towards `max_leases`.
    scheduled: WaitingJobs,
    /// In an ordered topic, the cached due times of records that are still in `unseen`. Such a
    /// record stays out of `scheduled` because it could overtake an earlier record of its key from
    /// there.
    later: WaitingJobs,
    /// After a change of a FIFO [queue's delay](DeliveryPolicy::queue_delay_ms), the offset from
    /// which cached due times still have to be recomputed.
    review_from: Option<Offset>,
    /// The clock reading with which due times were converted from wall time to monotonic time.
    clock: Option<ClockSnapshot>,
    /// Records that are reserved or leased.
    held: BTreeMap<Offset, Held>,
    /// The expiry time and offset of each lease in `held`. Reservations do not expire.
    expiry: BTreeSet<(MonoMs, Offset)>,
    /// Records that wait for their next delivery.
    waiting: WaitingJobs,
    /// Records that were returned from a same-key batch, and wait for an earlier record of their
    /// key. In a fair topic, the due jobs that wait for their key's turn.
    behind: WaitingJobs,
    /// Records that have used up their deliveries, and wait for the dead-letter topic.
    exhausted: WaitingJobs,
    /// The number of offsets that are in none of the six collections on purpose.
    done_count: u64,
    /// The failure reasons that nacks gave for exhausted records.
    exhausted_reasons: BTreeMap<Offset, String>,
    /// The failure reasons of retries. Jobs with the same reason share one copy of the text.
    retry_reasons: ReasonTexts,
    details: FailureDetails,
    /// How many consecutive retries have overtaken a new job.
    retries_in_row: u8,
    /// The time of each record's first lease, where it is tracked for SQS.
    first_leases: BTreeMap<Offset, WallMs>,
    /// In an ordered topic, the key index that decides which undelivered records may go out next.
    keys: KeyOrderIndex,
    /// In a replacing topic, what decides which jobs a later record ends.
    versions: VersionIndex,
    replaced_count: u64,
    /// In a fair topic, the index that decides whose turn it is.
    lines: Option<Box<KeyLines>>,
    /// Set only during [`Self::with_turn_ceiling`].
    turn_ceiling: Option<u32>,
    /// Set only during [`Self::reserve_for_redrive`].
    ignores_turns: bool,
    policy: DeliveryPolicy,
    /// The token bucket, if the topic has a `max_rate`.
    bucket: Option<Box<TokenBucket>>,
    next_nonce: u64,
    /// The changes not yet sent to each [`LeaseUpdateReceiver`].
    trackers: [Option<ChangeTracker>; 2],
    /// Until the handover ends, the previous owner may have changed the records below this offset.
    uncertain_below: Option<Offset>,
    /// The partition was closed or handed over. See [`Self::close`].
    closed: bool,
    /// What the node has memory for.
    allowance: TableAllowance,
}

impl LeaseTable {
    /// Creates a table in which the records below `frontier` are done.
    ///
    /// `first_nonce` must be random. If every table counted from the same nonce, a late ack from
    /// before a restart or a move could settle another consumer's lease.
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
            done_count: frontier.0,
            first_leases: BTreeMap::new(),
            exhausted_reasons: BTreeMap::new(),
            retry_reasons: ReasonTexts::default(),
            details: FailureDetails::default(),
            retries_in_row: 0,
            keys: KeyOrderIndex::default(),
            versions: VersionIndex::default(),
            replaced_count: 0,
            lines: None,
            turn_ceiling: None,
            ignores_turns: false,
            policy: DeliveryPolicy::default(),
            bucket: None,
            next_nonce: first_nonce.0,
            trackers: [None, None],
            uncertain_below: None,
            closed: false,
            allowance: TableAllowance::default(),
        }
    }

    /// Applies the topic's settings. Lowering `max_leases` revokes no lease. It only stops
    /// deliveries until enough leases have ended.
    pub fn set_policy(&mut self, policy: DeliveryPolicy) {
        let before = core::mem::replace(&mut self.policy, policy);
        self.follow_fairness(policy);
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
        let revived = self
            .exhausted
            .remove_matching(|job| !policy.is_exhausted(job));
        let exhausted = self.waiting.remove_matching(|job| policy.is_exhausted(job));
        for job in revived {
            self.revive(job);
        }
        for job in exhausted {
            self.requeue(job);
        }
    }

    /// The table's delivery settings.
    pub const fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    /// Every record below this offset is done.
    pub fn ack_frontier(&self) -> Offset {
        let firsts = [
            self.unseen.first_range().map(|range| range.from),
            self.held.keys().next().copied(),
            self.scheduled.first_offset(),
            self.waiting.first_offset(),
            self.behind.first_offset(),
            self.exhausted.first_offset(),
        ];
        firsts.into_iter().flatten().min().unwrap_or(END)
    }

    /// The number of unfinished records that have their own entry, which excludes unseen records.
    pub fn tracked_job_count(&self) -> usize {
        let sets = self.waiting_sets();
        self.held.len() + sets.into_iter().map(WaitingJobs::len).sum::<usize>()
    }

    /// The number of records in a range that are not done. It does not visit each waiting job.
    pub fn unfinished_count_within(&self, range: OffsetRange) -> u64 {
        if range.from >= range.to {
            return 0;
        }

        let unseen: u64 = self
            .unseen
            .ranges_from(range.from)
            .take_while(|unseen| unseen.from < range.to)
            .map(|unseen| unseen.to.min(range.to).0 - unseen.from.0)
            .sum();
        let sets = self.waiting_sets();
        let waiting: usize = sets.into_iter().map(|set| set.count_within(range)).sum();
        let held = self.held.range(range.from..range.to).count();

        unseen + (waiting + held) as u64
    }

    /// Whether the limit on waiting records is reached, which stops first deliveries.
    pub fn is_at_waiting_limit(&self) -> bool {
        self.allowance.is_out_of_memory
            || (self.tracked_job_count() >= WAITING_RECORDS_MAX && self.room() > 0)
    }

    /// The next time at which a record becomes deliverable, because its delay ends or its lease
    /// expires.
    pub fn next_due_time(&self) -> Option<MonoMs> {
        let retry = self.next_due_set().and_then(WaitingJobs::first_due_time);
        retry.into_iter().chain(self.next_expiry()).min()
    }

    /// When the owner next has to call [`Self::expire`]. No lease expires while the table is closed
    /// or awaits a handover, so there is no such time then.
    pub fn next_expiry(&self) -> Option<MonoMs> {
        if !self.is_authoritative() {
            return None;
        }
        self.expiry.first().map(|(expires_at, _)| *expires_at)
    }

    /// Whether every record below `hwm` is done, exhausted or under a running lease, so that
    /// nothing can be delivered.
    pub fn has_nothing_to_deliver(&self, now: MonoMs, hwm: Offset) -> bool {
        self.unseen.first_range().is_none_or(|range| range.from >= hwm)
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
        // A reservation first expires overdue leases, which can make records deliverable. This
        // query must not change the table, so it expires them in a copy.
        if self.next_expiry().is_some_and(|at| at <= now) {
            let mut copy = self.clone();
            copy.expire(now);
            return copy.has_record_apart_from_rate(now, hwm);
        }

        // In a fair topic, a due job has to join its line first.
        (self.lines.is_none() && self.next_due_job(now).is_some())
            || self.has_undelayed_record(hwm)
            || self.has_keys_to_index(now, hwm)
    }

    /// Whether a record could be reserved that is not among the retries and the scheduled jobs.
    fn has_undelayed_record(&self, hwm: Offset) -> bool {
        match self.lines {
            Some(_) => self.next_in_turn(hwm).is_some(),
            None => self.next_fresh(hwm, 1).is_some(),
        }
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

    /// Whether this table decides about all records of the partition. It does not once it is
    /// closed, or while the previous owner may still be granting and settling leases.
    const fn is_authoritative(&self) -> bool {
        !self.closed && self.uncertain_below.is_none()
    }
}

#[cfg(test)]
mod tests;
