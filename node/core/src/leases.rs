//! The consumers' leases on one partition: which records are delivered, acked, given back or due
//! again.
//!
//! Invariants:
//! - the frontier never passes a record that is neither acked nor skipped;
//! - every visible record at or above the frontier is redelivered until it is acked, so none is
//!   lost;
//! - a record has at most one lease at a time, and a nonce is never used twice;
//! - memory is bounded: at most [`LEASES_MAX`] records are outstanding, and no fresh record is
//!   delivered while [`ACKED_AHEAD_MAX`] separate ranges are acked above the frontier. Outstanding
//!   leases may still be acked, so the table holds at most the sum of both.
//!
//! An acked range may have any length, so one stuck record holds no other back. A topic may set
//! other bounds ([`LeaseTable::set_bounds`]). Parked records ([`LeaseTable::park_spent`]) have a
//! bound of their own.
//!
//! Reading a record takes time, so delivery has two steps: [`LeaseTable::take`] reserves offsets,
//! and the caller then grants, gives back or skips each of them, even if its consumer has gone
//! away.

use crate::defaults::{ACKED_AHEAD_MAX, LEASES_MAX};
use crate::ids::{MonoMs, Nonce, Offset};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

mod backlog;
mod spent;

pub use backlog::{Backlog, in_order};
use spent::Parked;

/// The lease is not valid: it has expired, was acked or nacked, or was granted by another owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleLease {
    /// The record.
    pub offset: Offset,
}

impl fmt::Display for StaleLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the lease on offset {} has ended; the record is delivered again unless it was acked",
            self.offset
        )
    }
}

impl core::error::Error for StaleLease {}

/// Offsets `from..to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Run {
    /// The first offset.
    pub from: Offset,
    /// The exclusive end.
    pub to: Offset,
}

/// A newly granted lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The value that the consumer must present to settle the lease.
    pub nonce: Nonce,
    /// Deliveries of the record by this table, this one included.
    pub deliveries: u32,
    /// When the lease expires.
    pub until: MonoMs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum State {
    /// Being read for delivery.
    Reserved,
    /// Delivered, under a lease that expires at this time.
    Leased(Nonce, MonoMs),
    /// Due for redelivery at this time.
    Waiting(MonoMs),
}

#[derive(Clone, Copy, Debug, Hash)]
struct Entry {
    state: State,
    deliveries: u32,
}

/// The delivery state of one partition's records at and above the frontier.
#[derive(Clone, Debug, Hash)]
pub struct LeaseTable {
    frontier: Offset,
    /// The first offset that was never taken.
    fresh: Offset,
    next_nonce: u64,
    /// Records between `frontier` and `fresh` that are neither done nor parked.
    outstanding: BTreeMap<Offset, Entry>,
    parked: Parked,
    /// The leased and waiting records, ordered by when they are due.
    due: BTreeSet<(MonoMs, Offset)>,
    /// Acked or skipped ranges above the frontier, from start to end. No two of them touch.
    done: BTreeMap<Offset, Offset>,
    acked_ahead: u64,
    max_outstanding: usize,
    max_acked_ahead: u64,
}

impl LeaseTable {
    /// A table that starts at the durable `frontier`. `first_nonce` is drawn at random for every
    /// opening of the partition, so that nonces do not repeat across restarts and owners.
    #[must_use]
    pub const fn new(frontier: Offset, first_nonce: Nonce) -> Self {
        Self {
            frontier,
            fresh: frontier,
            next_nonce: first_nonce.0,
            outstanding: BTreeMap::new(),
            parked: Parked::new(),
            due: BTreeSet::new(),
            done: BTreeMap::new(),
            acked_ahead: 0,
            max_outstanding: LEASES_MAX,
            max_acked_ahead: ACKED_AHEAD_MAX as u64,
        }
    }

    /// Changes the bounds. Lowering them revokes no lease; it only stops fresh deliveries until the
    /// table is within them.
    pub fn set_bounds(&mut self, max_leases: u32, max_acked_ahead: u32) {
        self.max_outstanding = usize::try_from(max_leases).unwrap_or(usize::MAX);
        self.max_acked_ahead = u64::from(max_acked_ahead);
    }

    /// Every record below this offset is acked or skipped.
    #[must_use]
    pub const fn frontier(&self) -> Offset {
        self.frontier
    }

    /// Records that are leased, reserved or waiting for redelivery.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// Records that are acked or skipped above the frontier.
    #[must_use]
    pub const fn acked_ahead(&self) -> u64 {
        self.acked_ahead
    }

    /// When the next lease expires or the next delayed record is due; `None` if there is neither.
    #[must_use]
    pub fn next_due(&self) -> Option<MonoMs> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Whether [`LeaseTable::take`] would reserve a record.
    #[must_use]
    pub fn has_work(&self, now: MonoMs, hwm: Offset, max_deliveries: Option<u32>) -> bool {
        self.fresh_room(hwm) > 0
            || self.may_revive(max_deliveries)
            || self
                .due_by(now)
                .any(|offset| !self.is_spent(offset, max_deliveries))
    }

    /// Reserves up to `max` records for delivery: first those due again, longest overdue first,
    /// then fresh ones below `hwm`. Records that have been delivered `max_deliveries` times are
    /// left for [`LeaseTable::take_spent`]. Returns runs in offset order.
    pub fn take(
        &mut self,
        now: MonoMs,
        hwm: Offset,
        max: usize,
        max_deliveries: Option<u32>,
    ) -> Vec<Run> {
        self.revive(now, max_deliveries);
        let mut taken: Vec<Offset> = self
            .due_by(now)
            .filter(|offset| !self.is_spent(*offset, max_deliveries))
            .take(max)
            .collect();
        for offset in &taken {
            self.set(*offset, State::Reserved);
        }
        while taken.len() < max && self.fresh_room(hwm) > 0 {
            let offset = self.fresh;
            self.fresh = offset.plus(1);
            self.outstanding.insert(
                offset,
                Entry {
                    state: State::Reserved,
                    deliveries: 0,
                },
            );
            taken.push(offset);
            self.advance();
        }
        taken.sort_unstable();
        runs(&taken)
    }

    /// Leases a reserved record for `visibility_ms` from `now`. Returns `None` if retention or a
    /// skip removed the record during its read; it must not be delivered then.
    ///
    /// # Panics
    /// When `offset` is leased or waiting, since it could get two leases.
    #[must_use]
    pub fn grant(&mut self, offset: Offset, now: MonoMs, visibility_ms: u64) -> Option<Grant> {
        let entry = self.outstanding.get_mut(&offset)?;
        assert!(
            entry.state == State::Reserved,
            "offset {offset} is not reserved"
        );
        let nonce = Nonce(self.next_nonce);
        self.next_nonce = self.next_nonce.wrapping_add(1);
        let until = now.plus_ms(visibility_ms.max(1));
        entry.state = State::Leased(nonce, until);
        self.due.insert((until, offset));
        entry.deliveries = entry.deliveries.saturating_add(1);
        Some(Grant {
            nonce,
            deliveries: entry.deliveries,
            until,
        })
    }

    /// Gives a reserved record back undelivered, to be due at `at`. A record that retention or a
    /// skip has removed meanwhile stays removed.
    pub fn give_back(&mut self, offset: Offset, at: MonoMs) {
        if self.is_reserved(offset) {
            self.set(offset, State::Waiting(at));
        }
    }

    /// Takes a lease back that did not reach its consumer: the delivery does not count and the
    /// record is due at once.
    ///
    /// # Errors
    /// [`StaleLease`] when the lease has ended.
    pub fn undeliver(
        &mut self,
        offset: Offset,
        nonce: Nonce,
        now: MonoMs,
    ) -> Result<(), StaleLease> {
        self.check_lease(offset, nonce, now)?;
        let entry = self.outstanding.get_mut(&offset).expect("held");
        entry.deliveries -= 1;
        self.set(offset, State::Waiting(now));
        Ok(())
    }

    /// Marks a leased record as done.
    ///
    /// # Errors
    /// [`StaleLease`] when the lease has ended.
    pub fn ack(&mut self, offset: Offset, nonce: Nonce, now: MonoMs) -> Result<(), StaleLease> {
        self.check_lease(offset, nonce, now)?;
        self.finish(offset);
        Ok(())
    }

    /// Makes a lease last `visibility_ms` from `now`.
    ///
    /// # Errors
    /// [`StaleLease`] when the lease has ended.
    pub fn extend(
        &mut self,
        offset: Offset,
        nonce: Nonce,
        now: MonoMs,
        visibility_ms: u64,
    ) -> Result<(), StaleLease> {
        self.check_lease(offset, nonce, now)?;
        self.set(
            offset,
            State::Leased(nonce, now.plus_ms(visibility_ms.max(1))),
        );
        Ok(())
    }

    /// Gives a leased record back; it is delivered again `delay_ms` from `now`.
    ///
    /// # Errors
    /// [`StaleLease`] when the lease has ended.
    pub fn nack(
        &mut self,
        offset: Offset,
        nonce: Nonce,
        now: MonoMs,
        delay_ms: u64,
    ) -> Result<(), StaleLease> {
        self.check_lease(offset, nonce, now)?;
        self.set(offset, State::Waiting(now.plus_ms(delay_ms)));
        Ok(())
    }

    /// Marks a reserved record as done, once it is durable in the dead-letter topic. Does nothing
    /// if retention or a skip has removed the record meanwhile.
    pub fn retire(&mut self, offset: Offset) {
        if self.is_reserved(offset) {
            self.finish(offset);
        }
    }

    /// Marks the records of `run` as done, whatever their state: they are corrupt, deleted or were
    /// acked earlier.
    pub fn skip(&mut self, run: Run) {
        let from = run.from.max(self.frontier);
        if from >= run.to {
            return;
        }
        let outstanding: Vec<Offset> = self
            .outstanding
            .range(from..run.to)
            .map(|(o, _)| *o)
            .collect();
        for offset in outstanding {
            self.remove(offset);
        }
        self.parked.remove(run);
        self.add_done(from, run.to);
        self.advance();
    }

    /// Skips everything below `start`, which retention has deleted. Returns how many of those
    /// records were neither acked nor skipped before.
    pub fn retained_from(&mut self, start: Offset) -> u64 {
        let from = self.frontier;
        let done = self.done.range(..start).map(|(done_from, done_to)| {
            let (from, to) = ((*done_from).max(from), (*done_to).min(start));
            to.0.saturating_sub(from.0)
        });
        let done: u64 = done.sum();
        self.skip(Run { from, to: start });
        start.0.saturating_sub(from.0) - done
    }

    fn due_by(&self, now: MonoMs) -> impl Iterator<Item = Offset> {
        self.due
            .iter()
            .take_while(move |(at, _)| *at <= now)
            .map(|(_, offset)| *offset)
    }

    fn is_spent(&self, offset: Offset, max_deliveries: Option<u32>) -> bool {
        max_deliveries.is_some_and(|max| self.outstanding[&offset].deliveries >= max)
    }

    /// How many fresh records the bounds allow now.
    fn fresh_room(&self, hwm: Offset) -> u64 {
        // A gap of parked records does not count: no ack can close it.
        let most = self.max_acked_ahead + self.parked.ranges() as u64;
        // Gaps between restored ranges are always delivered: only their acks make the ranges fewer.
        if self.done.len() as u64 >= most && self.done.range(self.fresh..).next().is_none() {
            return 0;
        }
        let room = self.max_outstanding.saturating_sub(self.outstanding.len()) as u64;
        room.min(hwm.0.saturating_sub(self.fresh.0))
    }

    fn is_reserved(&self, offset: Offset) -> bool {
        self.outstanding
            .get(&offset)
            .is_some_and(|entry| entry.state == State::Reserved)
    }

    fn check_lease(&self, offset: Offset, nonce: Nonce, now: MonoMs) -> Result<(), StaleLease> {
        match self.outstanding.get(&offset).map(|entry| entry.state) {
            Some(State::Leased(held, until)) if held == nonce && now < until => Ok(()),
            _ => Err(StaleLease { offset }),
        }
    }

    fn set(&mut self, offset: Offset, state: State) {
        let entry = self.outstanding.get_mut(&offset).expect("is out");
        if let State::Leased(_, at) | State::Waiting(at) = entry.state {
            self.due.remove(&(at, offset));
        }
        entry.state = state;
        if let State::Leased(_, at) | State::Waiting(at) = state {
            self.due.insert((at, offset));
        }
    }

    fn remove(&mut self, offset: Offset) {
        if let Some(entry) = self.outstanding.remove(&offset)
            && let State::Leased(_, at) | State::Waiting(at) = entry.state
        {
            self.due.remove(&(at, offset));
        }
    }

    /// Marks one outstanding record as done.
    fn finish(&mut self, offset: Offset) {
        self.remove(offset);
        // Most acks come in order, and need no range of their own.
        if offset == self.frontier {
            self.frontier = offset.plus(1);
        } else {
            self.add_done(offset, offset.plus(1));
        }
        self.advance();
    }

    /// Adds `from..to` to the done ranges, merging adjacent ones.
    fn add_done(&mut self, mut from: Offset, mut to: Offset) {
        if let Some((start, end)) = self.done.range(..=from).next_back().map(|(s, e)| (*s, *e))
            && end >= from
        {
            from = start;
            to = to.max(end);
        }
        while let Some((start, end)) = self.done.range(from..=to).next().map(|(s, e)| (*s, *e)) {
            self.done.remove(&start);
            self.acked_ahead -= end.0 - start.0;
            to = to.max(end);
        }
        self.done.insert(from, to);
        self.acked_ahead += to.0 - from.0;
    }

    /// Advances `frontier` and `fresh` past done ranges.
    fn advance(&mut self) {
        if let Some((start, end)) = self.done.first_key_value().map(|(s, e)| (*s, *e))
            && start <= self.frontier
        {
            self.done.remove(&start);
            self.acked_ahead -= end.0 - start.0;
            self.frontier = end;
        }
        if let Some((_, end)) = self.done.range(..=self.fresh).next_back() {
            self.fresh = self.fresh.max(*end);
        }
        self.fresh = self.fresh.max(self.frontier);
    }
}

fn runs(sorted: &[Offset]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for offset in sorted {
        match runs.last_mut() {
            Some(run) if run.to == *offset => run.to = offset.plus(1),
            _ => runs.push(Run {
                from: *offset,
                to: offset.plus(1),
            }),
        }
    }
    runs
}

#[cfg(test)]
mod tests;
