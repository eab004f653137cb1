//! Read-only queries of a lease table.

use super::jobs::Entry;
use super::schedule::UNKNOWN_DUE_TIME;
use super::{END, LeaseTable, OffsetRange, Queue, WaitingJobs};
use crate::defaults::{ACKED_AHEAD_MAX, WAITING_RECORDS_MAX};
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The records between frontier and high-watermark that a consumer does not get now, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlog {
    /// The number of records acked out of order.
    pub acked_ahead: u64,
    /// The number of records leased to consumers.
    pub in_flight: u64,
    /// Time until the last running lease expires.
    pub in_flight_for_ms: u64,
    /// The number of records that wait for a retry, or for their own due time.
    pub delayed: u64,
    /// Time until the last delayed record is due.
    pub delayed_for_ms: u64,
    /// The number of delayed records that wait for a due time set by their producer.
    pub scheduled: u64,
    /// The number of records that are due, but blocked from delivery.
    pub blocked: u64,
    /// Why the blocked records are not delivered. `None` if there are none, or their owner runs a
    /// release before 0.10.0.
    pub blocked_by: Option<Block>,
    /// The number of blocked records known to wait for an earlier record of their key, or for its
    /// bound on leases.
    pub behind_key: u64,
    /// The number of records that have used up their deliveries, and are not in the dead-letter
    /// topic yet.
    pub spent: u64,
    /// Duplicates that were dropped by their dedup ids since the owner opened the partition. They
    /// are not in the log.
    pub duplicates: u64,
    /// How long the oldest lease has been held.
    pub oldest_lease_ms: u64,
    /// How long the oldest record has been due without being delivered.
    pub oldest_ready_ms: u64,
    /// In a topic that deletes acked records: the approximate bytes of acked records that the
    /// oldest unfinished record keeps on disk.
    pub pinned_bytes: u64,
}

/// What keeps a partition's due records from its consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Block {
    /// All blocked records wait for other records of their keys.
    Key,
    /// The topic is paused.
    Paused,
    /// The delivery state is on its way from one owner to the next.
    Handover,
    /// Consumers hold as many records as the topic allows.
    MaxLeases,
    /// The topic has a low lease limit, and records that wait for a retry have filled it.
    Retries,
    /// The owner's share of memory for delivery state is used up.
    Memory,
    /// The partition has reached the limit on waiting records.
    WaitingLimit,
    /// The records have due times, and the owner does not trust its wall clock.
    Clock,
    /// The partition has used up its share of the topic's `max_rate`.
    Rate,
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Key => "blocked behind an earlier record of the same key",
            Self::Paused => "not delivered while the topic is paused; see narad topic resume",
            Self::Handover => "blocked for a moment, until their partition's new owner has its leases",
            Self::MaxLeases => "blocked behind those in flight: their partition is at --max-leases",
            Self::Retries => "blocked behind retries, which count as in flight under a low --max-leases",
            Self::Memory => "blocked because their node's memory for delivery state is used up; finish the delayed or waiting records of its topics, or raise its --memory",
            Self::WaitingLimit => return write!(f, "blocked because their partition has its limit of {WAITING_RECORDS_MAX} records that are delayed, spent or behind their key"),
            Self::Clock => "blocked because their node doubts its clock; set it right, or run narad cluster confirm-clock",
            Self::Rate => "blocked by the topic's --max-rate",
        })
    }
}

impl Backlog {
    /// The records that wait for a retry.
    pub const fn retries(&self) -> u64 {
        self.delayed.saturating_sub(self.scheduled)
    }
}

/// The most entries that a partial query scans, so that its cost does not grow with the table.
const ENTRIES_MAX: usize = 2 * ACKED_AHEAD_MAX;

/// Whether `ranges` could be the [`LeaseTable::acked_ranges`] of a log that ends at `end`.
pub fn are_valid_acked_ranges(ranges: &[OffsetRange], end: Offset) -> bool {
    ranges.len() <= ACKED_AHEAD_MAX
        && ranges.iter().all(|run| run.from < run.to && run.to <= end)
        && ranges.windows(2).all(|pair| pair[0].to < pair[1].from)
}

impl LeaseTable {
    /// The contiguous range of never-delivered records that starts at `from`. It may be empty.
    pub fn undelivered_range_from(&self, from: Offset) -> OffsetRange {
        let fresh = self.jobs.fresh_range_from(from);
        let fresh = fresh.filter(|range| range.from <= from);
        fresh.unwrap_or(OffsetRange { from, to: from })
    }

    /// The done ranges above the frontier, in offset order.
    pub fn done_ranges(&self) -> impl Iterator<Item = OffsetRange> {
        gaps(self.ack_frontier(), self.jobs.entries_from(Offset(0)))
    }

    /// The first acked ranges above the frontier ([`Self::done_ranges`]), as many as a move's
    /// manifest carries.
    pub fn acked_ranges(&self) -> Vec<OffsetRange> {
        if self.done_count_above_frontier() == 0 {
            return Vec::new();
        }
        let entries = self.jobs.entries_from(Offset(0)).take(ENTRIES_MAX);
        let ranges = gaps(self.ack_frontier(), entries);
        ranges.take(ACKED_AHEAD_MAX).collect()
    }

    /// The number of done records above the frontier.
    pub fn done_count_above_frontier(&self) -> u64 {
        END.0 - self.ack_frontier().0 - self.jobs.unfinished_offset_count()
    }

    /// The records of a range that are not done, in offset order.
    pub fn unfinished_ranges(&self, within: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        let runs = self.jobs.entries_from(within.from).map(Entry::range);
        let runs = runs.take_while(move |run| run.from < within.to);
        runs.map(move |run| run.cut_at(within.to))
    }

    /// The number of records below `end` that are not done.
    pub fn unfinished_count_below(&self, end: Offset) -> u64 {
        self.unfinished_count_within(OffsetRange::below(end))
    }

    /// Why records below `hwm` are not delivered now. Call [`Self::expire`] first. The age leaves
    /// out [fresh records](Self::first_undelivered), whose times are in the log.
    pub fn backlog_breakdown(&self, now: MonoMs, hwm: Offset) -> Backlog {
        let retries = &self.jobs[Queue::Waiting];
        let timed = &self.jobs[Queue::Scheduled];
        let scheduled = self.not_due_count_below(END, now);
        let delayed = retries.count_not_due(now, END) + scheduled;
        let last_dues =
            [retries, timed, self.jobs.fresh_due_times()].map(WaitingJobs::last_due_time);
        let last_due = last_dues.into_iter().flatten().max().unwrap_or(now);

        let of_keys = self.order.index().map(|it| it.backlog(self.view(), now));
        let (behind_key, parked_since) = of_keys.unwrap_or_default();
        let first_dues = [retries, timed].map(WaitingJobs::first_due_time);
        let first_dues = first_dues.into_iter().flatten().chain(parked_since);
        let first_due = first_dues.filter(|due| *due != UNKNOWN_DUE_TIME).min();

        let expiries = self.jobs.expiries();
        let last_expiry = expiries.last().map_or(now, |(expiry, _)| *expiry);
        let grants = self.jobs.held().values().filter_map(|held| held.since);

        let mut backlog = Backlog {
            acked_ahead: self.done_count_above_frontier(),
            in_flight: expiries.len() as u64,
            in_flight_for_ms: last_expiry.since(now),
            delayed,
            delayed_for_ms: last_due.since(now),
            scheduled,
            blocked: behind_key,
            blocked_by: (behind_key > 0).then_some(Block::Key),
            behind_key,
            spent: self.jobs[Queue::Exhausted].len() as u64,
            duplicates: 0,
            pinned_bytes: 0,
            oldest_lease_ms: grants.min().map_or(0, |since| now.since(since)),
            oldest_ready_ms: first_due.map_or(0, |due| now.since(due)),
        };

        let job_count = retries.len() + timed.len() + self.jobs[Queue::Parked].len();
        let due_count =
            (self.jobs.fresh_count_before(hwm) + job_count as u64).saturating_sub(delayed);
        let due_apart_from_keys = due_count.saturating_sub(behind_key);

        // If no record can be delivered, all that are due count as blocked.
        if !self.has_record_apart_from_rate(now, hwm) {
            backlog.blocked = due_count;
            if due_apart_from_keys > 0 {
                backlog.blocked_by = Some(self.block(due_apart_from_keys, now));
            }
            return backlog;
        }

        let beyond_rate = due_apart_from_keys.saturating_sub(self.rate_allowance(now) as u64);
        if beyond_rate > 0 {
            backlog.blocked += beyond_rate;
            backlog.blocked_by = Some(match self.limits.is_authoritative() {
                true => Block::Rate,
                false => Block::Handover,
            });
        }

        backlog
    }

    /// Why these due records are not delivered, although no earlier record of their key blocks
    /// them.
    fn block(&self, records: u64, now: MonoMs) -> Block {
        let scheduled = &self.jobs[Queue::Scheduled];
        let timed = scheduled.len() as u64 - scheduled.count_not_due(now, END);
        if self.limits.policy.paused {
            Block::Paused
        } else if !self.limits.is_authoritative() {
            Block::Handover
        } else if self.view().room() == 0 {
            Block::MaxLeases
        } else if self.view().fresh_room() == 0 {
            Block::Retries
        } else if records == timed {
            Block::Clock
        } else if self.limits.allowance.is_out_of_memory
            || (self.order.index().is_some() && !self.limits.has_ample_room())
        {
            Block::Memory
        } else {
            Block::WaitingLimit
        }
    }

    /// The first record below `hwm` that no consumer has had. It has been due since it was stored.
    pub fn first_undelivered(&self, hwm: Offset) -> Option<Offset> {
        let first_due = self.jobs[Queue::Waiting].first_due_by(MonoMs(u64::MAX));
        let unread = first_due.filter(|job| !job.was_delivered());
        let firsts = [unread.map(|job| job.offset), self.jobs.first_fresh()];
        firsts.into_iter().flatten().min().filter(|it| *it < hwm)
    }

    /// The first range of records in `within` that are neither done nor leased, or a prefix of that
    /// range. If there is none, returns an empty range at the end of `within`.
    pub fn first_unleased_unfinished_range(&self, within: OffsetRange, now: MonoMs) -> OffsetRange {
        let is_leased = |entry: &Entry| matches!(entry, Entry::Job(job, Some(_)) if job.due > now);
        let entries = self.jobs.entries_from(within.from);
        let waiting = entries.filter(|it| !is_leased(it)).map(Entry::range);
        let mut runs = waiting.take_while(|run| run.from < within.to);
        let end = within.to.max(within.from);
        let Some(OffsetRange { from, mut to }) = runs.next() else {
            return OffsetRange { from: end, to: end };
        };
        for next in runs.take(ENTRIES_MAX) {
            if next.from != to {
                break;
            }
            to = next.to;
        }
        let to = to.min(end);
        OffsetRange { from, to }
    }
}

/// The offset ranges from `at` on that none of the given entries covers.
fn gaps<'a>(
    mut at: Offset,
    entries: impl Iterator<Item = Entry<'a>>,
) -> impl Iterator<Item = OffsetRange> {
    entries.filter_map(move |entry| {
        let from = at;
        let to = entry.range().from;
        at = entry.range().to;
        (from < to).then_some(OffsetRange { from, to })
    })
}
