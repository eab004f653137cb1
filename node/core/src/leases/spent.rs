//! Spent records, which have been delivered as often as their topic allows.
//!
//! While the dead-letter topic is missing they are parked. A parked record is not done, so the
//! frontier stays below it. It counts against neither of the table's bounds, so later records are
//! still delivered.

use super::{Entry, LeaseTable, Run, State};
use crate::defaults::LEASE_BOUND_MAX;
use crate::ids::{MonoMs, Offset};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Most separate ranges of parked records. Each costs memory as a lease does, and allows one more acked range.
pub(super) const PARKED_RANGES_MAX: usize = LEASE_BOUND_MAX as usize;

/// The parked records of a table.
#[derive(Clone, Debug, Hash)]
pub(super) struct Parked {
    /// The end of each range, by the deliveries of its records and its first offset.
    ranges: BTreeMap<(u32, Offset), Offset>,
}

impl Parked {
    pub(super) const fn new() -> Self {
        Self {
            ranges: BTreeMap::new(),
        }
    }

    pub(super) fn ranges(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.ranges.len() >= PARKED_RANGES_MAX
    }

    /// Counts the records that have been delivered at least `deliveries` times.
    pub(super) fn records(&self, deliveries: u32) -> u64 {
        let ranges = self.ranges.range((deliveries, Offset(0))..);
        ranges.map(|((_, from), to)| to.0 - from.0).sum()
    }

    /// Whether a raised or lifted limit allows a record another delivery.
    pub(super) fn has_unspent(&self, max_deliveries: Option<u32>) -> bool {
        let fewest = self.ranges.keys().next();
        fewest.is_some_and(|(deliveries, _)| max_deliveries.is_none_or(|max| *deliveries < max))
    }

    fn add(&mut self, offset: Offset, deliveries: u32) {
        let next = offset.plus(1);
        let to = self.ranges.remove(&(deliveries, next)).unwrap_or(next);
        let mut below = self
            .ranges
            .range((deliveries, Offset(0))..(deliveries, offset));
        let from = match below.next_back() {
            Some(((_, from), end)) if *end == offset => *from,
            _ => offset,
        };
        self.ranges.insert((deliveries, from), to);
    }

    /// Removes the least delivered record that has been delivered at least `deliveries` times.
    fn pop(&mut self, deliveries: u32) -> Option<(u32, Offset)> {
        let (&(deliveries, from), &to) = self.ranges.range((deliveries, Offset(0))..).next()?;
        self.ranges.remove(&(deliveries, from));
        if from.plus(1) < to {
            self.ranges.insert((deliveries, from.plus(1)), to);
        }
        Some((deliveries, from))
    }

    /// Removes the records of a run.
    pub(super) fn remove(&mut self, run: Run) {
        let mut rests = Vec::new();
        self.ranges.retain(|&(deliveries, from), to| {
            if from < run.to && run.to < *to {
                rests.push(((deliveries, run.to), *to));
            }
            if from < run.to {
                *to = run.from.min(*to);
            }
            from < *to
        });
        self.ranges.extend(rests);
    }
}

impl LeaseTable {
    /// Reserves up to `max` due or parked records that have been delivered `max_deliveries` times. Each is
    /// to be made durable in the dead-letter topic and then [`LeaseTable::retire`]d, or given back.
    pub fn take_spent(&mut self, now: MonoMs, max: usize, max_deliveries: u32) -> Vec<Offset> {
        let mut spent: Vec<Offset> = self.due_and_spent(now, max_deliveries).take(max).collect();
        for offset in &spent {
            self.set(*offset, State::Reserved);
        }
        // Allow one batch beyond the bound, so that consumers holding every lease do not block
        // dead-lettering, and failed attempts do not pile up.
        while spent.len() < max
            && self.outstanding.len() < self.max_outstanding.saturating_add(max)
            && let Some(offset) = self.unpark(max_deliveries)
        {
            spent.push(offset);
        }
        spent
    }

    /// Parks the due records that have been delivered `max_deliveries` times, as far as there is room. They come back
    /// through [`LeaseTable::take_spent`], or through [`LeaseTable::take`] under a higher limit.
    pub fn park_spent(&mut self, now: MonoMs, max_deliveries: u32) {
        let spent: Vec<Offset> = self.due_and_spent(now, max_deliveries).collect();
        for offset in spent {
            if self.parked.is_full() {
                return;
            }
            self.parked
                .add(offset, self.outstanding[&offset].deliveries);
            self.remove(offset);
        }
    }

    /// Whether a parked record may be delivered again, and there is room for its lease.
    pub(super) fn may_revive(&self, max_deliveries: Option<u32>) -> bool {
        self.outstanding.len() < self.max_outstanding && self.parked.has_unspent(max_deliveries)
    }

    /// Makes parked records due while [`Self::may_revive`] holds.
    pub(super) fn revive(&mut self, now: MonoMs, max_deliveries: Option<u32>) {
        while self.may_revive(max_deliveries)
            && let Some(offset) = self.unpark(0)
        {
            self.set(offset, State::Waiting(now));
        }
    }

    pub(super) fn due_and_spent(
        &self,
        now: MonoMs,
        max_deliveries: u32,
    ) -> impl Iterator<Item = Offset> {
        self.due_by(now)
            .filter(move |offset| self.is_spent(*offset, Some(max_deliveries)))
    }

    /// Reserves a parked record that has been delivered at least `deliveries` times.
    fn unpark(&mut self, deliveries: u32) -> Option<Offset> {
        let (deliveries, offset) = self.parked.pop(deliveries)?;
        let state = State::Reserved;
        self.outstanding.insert(offset, Entry { state, deliveries });
        Some(offset)
    }
}
