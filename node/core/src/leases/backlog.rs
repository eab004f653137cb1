//! Read-only queries of a lease table, and the acked ranges that survive a restart or a move.
//!
//! Invariants: a saved range holds only records that are done. Omitting a range causes
//! redeliveries, never a loss.

use super::{LeaseTable, Run, State};
use crate::defaults::ACKED_AHEAD_MAX;
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;
use core::cmp::Reverse;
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
    /// Nacked with a delay that has not passed yet.
    pub delayed: u64,
    /// Time until the last delayed record is due.
    pub delayed_for_ms: u64,
    /// Not delivered because the partition has reached one of its lease bounds.
    pub blocked: u64,
    /// Delivered as often as the topic allows, and not in its dead-letter topic yet.
    pub spent: u64,
}

/// Whether `ranges` could be the [`LeaseTable::acked_ranges`] of a log that ends at `end`.
#[must_use]
pub fn in_order(ranges: &[Run], end: Offset) -> bool {
    ranges.len() <= ACKED_AHEAD_MAX
        && ranges.iter().all(|run| run.from < run.to && run.to <= end)
        && ranges.windows(2).all(|pair| pair[0].to < pair[1].from)
}

impl LeaseTable {
    /// The done ranges above the frontier in offset order, limited to the longest
    /// [`ACKED_AHEAD_MAX`].
    #[must_use]
    pub fn acked_ranges(&self) -> Vec<Run> {
        let mut ranges: Vec<Run> = self
            .done
            .iter()
            .map(|(&from, &to)| Run { from, to })
            .collect();
        if ranges.len() > ACKED_AHEAD_MAX {
            ranges
                .select_nth_unstable_by_key(ACKED_AHEAD_MAX, |run| Reverse(run.to.0 - run.from.0));
            ranges.truncate(ACKED_AHEAD_MAX);
            ranges.sort_unstable_by_key(|run| run.from);
        }
        ranges
    }

    /// Restores the acked ranges of an earlier table of this log.
    #[must_use]
    pub fn with_acked(mut self, ranges: &[Run]) -> Self {
        ranges.iter().for_each(|run| self.skip(*run));
        self
    }

    /// Why records below `hwm` are not delivered now.
    #[must_use]
    pub fn backlog(&self, now: MonoMs, hwm: Offset, max_deliveries: Option<u32>) -> Backlog {
        let due_spent = max_deliveries.map_or(0, |max| self.due_and_spent(now, max).count());
        let mut backlog = Backlog {
            acked_ahead: self.acked_ahead,
            spent: due_spent as u64 + max_deliveries.map_or(0, |max| self.parked.records(max)),
            ..Backlog::default()
        };
        for entry in self.outstanding.values() {
            let (count, for_ms, until) = match entry.state {
                State::Leased(_, until) if until > now => {
                    (&mut backlog.in_flight, &mut backlog.in_flight_for_ms, until)
                }
                State::Waiting(until) if until > now => {
                    (&mut backlog.delayed, &mut backlog.delayed_for_ms, until)
                }
                State::Reserved | State::Leased(..) | State::Waiting(_) => continue,
            };
            *count += 1;
            *for_ms = until.since(now).max(*for_ms);
        }
        // The next consumer moves or parks spent records, which makes room.
        let makes_room = due_spent > 0 && !self.parked.is_full();
        if !makes_room && !self.has_work(now, hwm, max_deliveries) {
            let unspent =
                self.frontier.0 + self.acked_ahead + (self.outstanding.len() - due_spent) as u64;
            backlog.blocked = hwm.0.saturating_sub(unspent + backlog.spent);
        }
        backlog
    }

    /// The first run of records in `within` that are neither done nor leased. If there is none,
    /// returns an empty run at the end of `within`.
    #[must_use]
    pub fn first_waiting(&self, within: Run, now: MonoMs) -> Run {
        let leased = |state: State| matches!(state, State::Leased(_, until) if until > now);
        let mut from = within.from.max(self.frontier);
        while from < within.to {
            match self.done.range(..=from).next_back() {
                Some((_, end)) if *end > from => from = *end,
                _ if self
                    .outstanding
                    .get(&from)
                    .is_some_and(|entry| leased(entry.state)) =>
                {
                    from = from.plus(1)
                }
                _ => {
                    let to = self
                        .done
                        .range(from..within.to)
                        .next()
                        .map_or(within.to, |(at, _)| *at);
                    let outstanding = self
                        .outstanding
                        .range(from..to)
                        .find(|(_, entry)| leased(entry.state));
                    return Run {
                        from,
                        to: outstanding.map_or(to, |(at, _)| *at),
                    };
                }
            }
        }
        Run {
            from: within.to.max(within.from),
            to: within.to.max(within.from),
        }
    }
}
