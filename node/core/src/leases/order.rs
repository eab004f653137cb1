//! Which job goes next: the log's order, the order of each key, or fairness between keys.
//!
//! Each order has its own data and file, and answers the questions of [`Order`]. One that has to
//! know the records' keys also answers those of [`KeyIndex`]. A further order needs such a file, a
//! variant of [`DeliveryOrder`], and the setting that chooses it. The table never asks which it is.
//! A move brings keys for an order only if [`DeliveryPolicy::needs_keys`] says so.
//!
//! Invariants: an order hears of each change of a job that it has not made itself; its data is
//! neither saved nor moved, so losing it loses no job.

mod fair;
mod key_sizes;
mod keyed;
mod log;

use super::job::{Change, Job, Queue};
use super::jobs::Jobs;
use super::limits::{Limits, View};
use super::{DeliveryPolicy, KeyHash, KeyJobCounts, KeySummary, OffsetRange, ReserveRequest};
use crate::budget::TableMemory;
use crate::ids::{MonoMs, Offset};
use crate::turns::Offer;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::{Deref, DerefMut};
use fair::FairOrder;
pub use fair::NEIGHBOUR_RECORDS;
use keyed::{Follower, KeyedOrder};
use log::LogOrder;

/// The jobs or keys that an order moves in one step: a few milliseconds of work.
const STEP_JOBS: usize = 1_024;

#[derive(Clone, Debug, Hash)]
pub(super) enum DeliveryOrder {
    Log(LogOrder),
    Keyed(Box<KeyedOrder>),
    Fair(Box<FairOrder>),
}

impl DeliveryOrder {
    /// The order that a topic asks for, which knows no key yet.
    pub(super) fn new(policy: &DeliveryPolicy) -> Self {
        if policy.ordered {
            Self::Keyed(Box::default())
        } else if policy.takes_turns() {
            Self::Fair(Box::default())
        } else {
            Self::Log(LogOrder)
        }
    }

    pub(super) fn suits(&self, policy: &DeliveryPolicy) -> bool {
        core::mem::discriminant(self) == core::mem::discriminant(&Self::new(policy))
    }

    pub(super) fn index(&self) -> Option<&dyn KeyIndex> {
        match self {
            Self::Log(_) => None,
            Self::Keyed(order) => Some(&**order),
            Self::Fair(order) => Some(&**order),
        }
    }

    pub(super) fn index_mut(&mut self) -> Option<&mut dyn KeyIndex> {
        match self {
            Self::Log(_) => None,
            Self::Keyed(order) => Some(&mut **order),
            Self::Fair(order) => Some(&mut **order),
        }
    }
}

impl Deref for DeliveryOrder {
    type Target = dyn Order;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Log(order) => order,
            Self::Keyed(order) => &**order,
            Self::Fair(order) => &**order,
        }
    }
}

impl DerefMut for DeliveryOrder {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Log(order) => order,
            Self::Keyed(order) => &mut **order,
            Self::Fair(order) => &mut **order,
        }
    }
}

/// What every order answers. The defaults are those of the log's order.
pub(super) trait Order {
    /// The next of the jobs that are chosen one by one.
    fn next_job(&self, table: View, request: &ReserveRequest) -> Option<Job> {
        table.next_due_job(request.now)
    }

    /// At most `max` consecutive fresh records that go out together, after those jobs.
    fn next_fresh(&self, table: View, hwm: Offset, max: u64) -> Option<OffsetRange>;

    /// Whether its keys take turns. It then makes [offers](KeyIndex::offer), and keeps retries from
    /// starving new jobs, so that the table [need not](super::retry_priority).
    fn takes_turns(&self) -> bool {
        false
    }

    /// Puts the ranges of one response into the order in which the consumer gets them.
    fn arrange(&self, ranges: &mut Vec<OffsetRange>) {
        OffsetRange::sort_and_merge(ranges);
    }

    /// The fresh records of a range that are about among the next `job_count` deliveries.
    fn fresh_needed_soon(&self, _: &Jobs, _: OffsetRange, _job_count: usize) -> Vec<Offset> {
        Vec::new()
    }

    /// Hears of a change to these records.
    fn note(&mut self, _range: OffsetRange, _change: Change) {}

    /// Hears that a job comes back, and tells where it has to wait.
    fn queue_for(&mut self, job: &Job, limits: &Limits) -> Queue {
        limits.policy.queue_for(job)
    }

    /// Has `jobs` [finish](Jobs::finish) a range, and releases what has waited for those records.
    fn finish(&mut self, jobs: &mut Jobs, _: &Limits, range: OffsetRange) {
        jobs.finish(range);
    }

    /// Whether the records of a key have to finish in the order of the log.
    fn is_sequential(&self) -> bool {
        false
    }

    /// Whether a record waits for an earlier one, or will once it is indexed with this key.
    fn is_blocked(&self, _: Offset, _: Option<KeyHash>) -> bool {
        false
    }

    /// Whether some job may yet turn out to be blocked, so that no job may go out.
    fn has_unindexed_job(&self, _: &Jobs) -> bool {
        false
    }

    /// Whether a fresh record may wait among the scheduled jobs, and go out once it is due.
    fn may_schedule(&self, _: &Jobs, _: Offset) -> bool {
        true
    }

    /// Reserves the records that may go out in one batch behind `head`.
    fn reserve_followers(
        &mut self,
        _: &mut Jobs,
        _: &Limits,
        _head: Offset,
        _: &ReserveRequest,
    ) -> Vec<Offset> {
        Vec::new()
    }

    /// Set if a record was reserved in a batch behind the first of its key.
    fn follower(&self, _: Offset) -> Option<Follower> {
        None
    }

    /// Whether some waiting job may still turn out to be replaced by a record below `hwm`.
    fn awaits_replacements(&self, _: View, _hwm: Offset) -> bool {
        false
    }

    /// Ends some jobs that later records replace, and returns their number, or `None` if there was
    /// nothing to look at. It must not be called on a standby table.
    fn replace_jobs(&mut self, _: &mut Jobs, _: &Limits, _now: MonoMs) -> Option<u64> {
        None
    }
}

/// The size of an index of keys.
#[derive(Default)]
pub struct IndexSize {
    /// About how many entries a check of its invariants visits.
    pub entry_count: usize,
    /// The unfinished records whose keys it knows.
    pub record_count: u64,
}

/// What an order answers that learns the keys of records from the log.
pub(super) trait KeyIndex {
    /// The index has passed every record below this offset.
    fn end(&self) -> Offset;

    /// The first records from there on that it has to read in the order of the log.
    fn next_unindexed(&self, jobs: &Jobs) -> Option<OffsetRange>;

    /// The first of those, if it lies below `hwm`.
    fn first_unindexed(&self, jobs: &Jobs, hwm: Offset) -> Option<Offset> {
        let next = (self.end() < hwm).then(|| self.next_unindexed(jobs))??;
        (next.from < hwm).then_some(next.from)
    }

    /// Whether it knows anything about a record at or above this offset.
    fn reaches(&self, offset: Offset) -> bool {
        offset < self.end()
    }

    /// Whether further keys are to be read, if consumers want so many records.
    fn wants_keys(&self, table: View, wanted: usize) -> bool;

    /// Whether it wants the keys that a move has brought, which will be gone later.
    fn wants_summaries(&self, table: View) -> bool {
        self.wants_keys(table, 0)
    }

    /// Whether it lacks the room to read as far as it should.
    fn is_full(&self, table: View) -> bool {
        !self.wants_keys(table, 0)
    }

    /// Whether it may be offered the next record.
    fn accepts_next_key(&self, _: View) -> bool {
        true
    }

    /// How many more keys it may take, whatever other partitions hold.
    fn assured_key_count(&self, _: View) -> u64 {
        0
    }

    /// The jobs whose keys are to be read out of the log's order.
    fn jobs_to_index(&self, _: View, _now: MonoMs, _wanted: usize) -> Option<OffsetRange> {
        None
    }

    /// Takes a record's key, before the table notes the record's due time.
    fn add_key(&mut self, _: &mut Jobs, _: &Limits, _: KeySummary) {}

    /// Takes the same key again, now that the table knows whether the record is due.
    fn admit(&mut self, _: &mut Jobs, _: &Limits, _: KeySummary, _now: MonoMs) {}

    /// Takes one step of the work that needs no read, and returns whether there was any.
    fn catch_up(&mut self, jobs: &mut Jobs, limits: &Limits, now: MonoMs) -> bool;

    /// Whether catching up, or reading the keys of jobs, may make a record deliverable.
    fn lags(&self, table: View, now: MonoMs) -> bool;

    /// Does the part of catching up that each reservation has to see.
    fn prepare_to_reserve(&mut self, _: &mut Jobs, _: &Limits, _now: MonoMs) {}

    /// What the partition tells the consumes of other partitions, to be fair across them.
    fn offer(&self, _: View, _is_ready: bool, _now: MonoMs, _hwm: Offset) -> Option<Offer> {
        None
    }

    /// The memory of the index, and what it needs for the keys of the waiting jobs.
    fn memory(&self, table: View) -> TableMemory;

    fn size(&self) -> IndexSize;

    /// How many due records wait for their keys, and since when a parked job has been ready.
    fn backlog(&self, table: View, now: MonoMs) -> (u64, Option<MonoMs>);

    /// At most `max` keys with about their numbers of jobs, roughly from the largest down.
    fn key_sizes(&self, max: usize) -> Vec<(Option<KeyHash>, usize)>;

    fn job_counts(&self, jobs: &Jobs, key: Option<KeyHash>, now: MonoMs) -> Option<KeyJobCounts>;

    /// Whether an unfinished record has this key, if the index knows that.
    fn has_key(&self, offset: Offset, key: KeyHash) -> Option<bool>;

    /// Frees what it still holds for the finished records of a key within a range.
    fn forget_finished(&mut self, _: &Jobs, _: KeyHash, _: OffsetRange) {}

    fn check_invariants(&self, jobs: &Jobs);
}
