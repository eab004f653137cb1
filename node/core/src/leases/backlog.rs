//! Read-only queries of a lease table.

use super::follow::Entry;
use super::schedule::UNKNOWN_DUE;
use super::{END, LeaseTable, Run, Waiting};
use crate::defaults::ACKED_AHEAD_MAX;
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The records between frontier and high-watermark that a consumer does not get now, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlog {
    /// Acked out of order.
    pub acked_ahead: u64,
    /// Leased to consumers.
    pub in_flight: u64,
    /// Time until the last of those leases expires.
    pub in_flight_for_ms: u64,
    /// Waiting for a retry, or for their own due time.
    pub delayed: u64,
    /// Time until the last delayed record is due.
    pub delayed_for_ms: u64,
    /// Of the delayed ones, those that wait for their own due time.
    pub scheduled: u64,
    /// Not delivered because the partition has reached its bound of leases or of waiting records, doubts its clock, is paused, or keeps their key in order.
    pub blocked: u64,
    /// Of the blocked ones, those known to wait for an earlier record of their key.
    pub behind_key: u64,
    /// Delivered as often as the topic allows, and not in its dead-letter topic yet.
    pub spent: u64,
    /// Repeats that were dropped by their dedup ids since the owner opened the partition. They are not in the log.
    pub duplicates: u64,
    /// How long the oldest lease has been held.
    pub oldest_lease_ms: u64,
    /// How long the oldest record has been due without being delivered.
    pub oldest_ready_ms: u64,
    /// In a topic that deletes what is acked: about how many bytes of acked records stay for the unfinished one at the frontier.
    pub pinned_bytes: u64,
}

impl Backlog {
    /// The records that wait for a retry.
    #[must_use]
    pub const fn retries(&self) -> u64 {
        self.delayed.saturating_sub(self.scheduled)
    }
}

/// Entries that a query of a part of the table looks at, so that its cost does not grow with the table.
const ENTRIES_MAX: usize = 2 * ACKED_AHEAD_MAX;

/// Whether `ranges` could be the [`LeaseTable::acked_ranges`] of a log that ends at `end`.
#[must_use]
pub fn in_order(ranges: &[Run], end: Offset) -> bool {
    ranges.len() <= ACKED_AHEAD_MAX
        && ranges.iter().all(|run| run.from < run.to && run.to <= end)
        && ranges.windows(2).all(|pair| pair[0].to < pair[1].from)
}

impl LeaseTable {
    /// The records from `from` on up to the first one that was ever taken. The run may be empty.
    #[must_use]
    pub fn unseen_from(&self, from: Offset) -> Run {
        let unseen = self.unseen.from(from).next().filter(|run| run.from <= from);
        let to = unseen.map_or(from, |run| run.to);
        Run { from, to }
    }

    /// The done ranges above the frontier, in offset order.
    pub fn done_ranges(&self) -> impl Iterator<Item = Run> {
        gaps(self.frontier(), self.entries(Offset(0)))
    }

    /// The first [`Self::done_ranges`], for a manifest.
    #[must_use]
    pub fn acked_ranges(&self) -> Vec<Run> {
        if self.acked_ahead() == 0 {
            return Vec::new();
        }
        let entries = self.entries(Offset(0)).take(ENTRIES_MAX);
        let ranges = gaps(self.frontier(), entries);
        ranges.take(ACKED_AHEAD_MAX).collect()
    }

    /// Marks the acked ranges of a manifest as done.
    #[must_use]
    pub fn with_acked(mut self, ranges: &[Run]) -> Self {
        ranges.iter().for_each(|run| self.skip(*run));
        self
    }

    /// The number of done records above the frontier.
    #[must_use]
    pub fn acked_ahead(&self) -> u64 {
        END.0 - self.frontier().0 - self.unseen.offsets() - self.outstanding() as u64
    }

    /// The number of records below `end` that are not done.
    #[must_use]
    pub fn unfinished_below(&self, end: Offset) -> u64 {
        let runs = self.entries(Offset(0)).map(Entry::run);
        let below = runs.take_while(|run| run.from < end);
        below.map(|run| run.to.min(end).0 - run.from.0).sum()
    }

    /// Why records below `hwm` are not delivered now. Call [`Self::expire`] first. The age leaves out
    /// [fresh records](Self::first_fresh), whose times are in the log.
    #[must_use]
    pub fn backlog(&self, now: MonoMs, hwm: Offset) -> Backlog {
        let (retries, last_retry) = self.waiting.not_due(now);
        let (scheduled, last_scheduled) = self.scheduled.not_due(now);
        let (delayed, last_due) = (retries + scheduled, last_retry.max(last_scheduled));
        let first_dues = [&self.waiting, &self.scheduled].map(Waiting::first_due);
        let first_due = first_dues
            .into_iter()
            .flatten()
            .filter(|due| *due != UNKNOWN_DUE)
            .min();
        let last_expiry = self.expiry.last().map_or(now, |(at, _)| *at);
        let oldest = self.held.values().filter_map(|held| held.since).min();
        let behind_key = self.keys.behind() + self.behind.len() as u64;
        let mut backlog = Backlog {
            acked_ahead: self.acked_ahead(),
            in_flight: self.expiry.len() as u64,
            in_flight_for_ms: last_expiry.since(now),
            delayed,
            delayed_for_ms: last_due.since(now),
            scheduled,
            blocked: behind_key,
            behind_key,
            spent: self.spent.len() as u64,
            duplicates: 0,
            pinned_bytes: 0,
            oldest_lease_ms: oldest.map_or(0, |since| now.since(since)),
            oldest_ready_ms: first_due.map_or(0, |due| now.since(due)),
        };
        if self.is_in_charge() && !self.has_work(now, hwm) {
            let unseen = self.unseen.offsets().saturating_sub(END.0 - hwm.0);
            backlog.blocked = unseen
                + (self.waiting.len() + self.scheduled.len() + self.behind.len()) as u64
                - delayed;
        }
        backlog
    }

    /// The first record below `hwm` that no consumer has had. It has been due since it was stored.
    #[must_use]
    pub fn first_fresh(&self, hwm: Offset) -> Option<Offset> {
        let unread = self.waiting.earliest().filter(|job| job.deliveries == 0);
        let unseen = self.unseen.first().map(|run| run.from);
        let fresh = unseen.into_iter().chain(unread.map(|job| job.offset));
        fresh.min().filter(|first| *first < hwm)
    }

    /// The first run of records in `within` that are neither done nor leased, or its beginning. If
    /// there is none, returns an empty run at the end of `within`.
    #[must_use]
    pub fn first_waiting(&self, within: Run, now: MonoMs) -> Run {
        let waiting = self.entries(within.from).filter_map(|entry| match entry {
            Entry::Job(job, Some(_)) if job.due > now => None,
            _ => Some(entry.run()),
        });
        let mut runs = waiting.take_while(|run| run.from < within.to);
        let end = within.to.max(within.from);
        let Some(Run { from, mut to }) = runs.next() else {
            return Run { from: end, to: end };
        };
        for next in runs.take(ENTRIES_MAX) {
            if next.from != to {
                break;
            }
            to = next.to;
        }
        let to = to.min(end);
        Run { from, to }
    }
}

/// The ranges from `at` on that lie between the entries.
fn gaps<'a>(mut at: Offset, entries: impl Iterator<Item = Entry<'a>>) -> impl Iterator<Item = Run> {
    entries.filter_map(move |entry| {
        let (from, to) = (at, entry.run().from);
        at = entry.run().to;
        (from < to).then_some(Run { from, to })
    })
}
