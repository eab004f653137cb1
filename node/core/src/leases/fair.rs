//! Lets the keys of a partition take turns, in a topic with `fair` or `key_max_leases`.
//!
//! A plain topic delivers in the order of the log, so one key's backlog holds up all later keys.
//! Here the owner reads the keys to the log's end, and puts each due job into its key's
//! [line](super::lines). The next delivery goes to the key with the fewest leases, and among equals
//! to the one that has waited longest. Simple rotation would let a key with slow jobs collect all
//! workers. [`crate::turns`] extends that rule across partitions.
//!
//! Retries and delayed jobs wait by due time, as in every topic. Once due they move to the table's
//! `behind` set and [join their line](super::lining_up). Left where they were, the first due job of
//! a key at its bound would hide the due jobs of all other keys.
//!
//! The lines are not saved or moved. An owner builds them from the log, or from the
//! [summaries](super::prepared_keys) of a move. It can deliver as soon as it knows some keys. With
//! a bound it first needs the keys of all leases, wherever in the log their records are.
//!
//! # Invariants
//!
//! - A key that is at its bound gets no reservation, except for a redrive.
//! - The first job of a key without leases waits for at most one delivery of each other key.
//! - The index has no gap among the fresh records, and goes on whenever no line has a job.
//! - An answer has its records in the order of their turns. So each key's jobs keep their order,
//!   and an answer that is cut short loses the latest turns.
//!
//! `node/sim/src/fairness.rs` checks the first three, and `tests/fair.rs` the last.

use super::Readiness;
use super::lines::{KeyLines, NextInTurn, Stage};
use super::{DeliveryPolicy, Job, LeaseTable, OffsetRange};
use crate::defaults::RETRIES_IN_ROW_MAX;
use crate::ids::{MonoMs, Offset};
use crate::turns::Offer;
use alloc::vec::Vec;

impl LeaseTable {
    /// Starts or drops the lines, if the new policy asks for that.
    pub(super) fn follow_fairness(&mut self, policy: DeliveryPolicy) {
        if policy.takes_turns() {
            self.lines.get_or_insert_default();
        } else {
            self.drop_lines();
        }
    }

    /// Forgets the lines, and lets their due jobs wait as in a plain topic.
    pub(super) fn drop_lines(&mut self) {
        if self.lines.take().is_some() {
            self.requeue_jobs_behind();
        }
    }

    fn lacks_lease_keys(&self, lines: &KeyLines) -> bool {
        self.policy.key_max_leases.is_some() && lines.held_count() < self.held.len()
    }

    /// The due job or the fresh record below `hwm` that is next, if the table's limits allow one.
    pub(super) fn next_in_turn(&self, hwm: Offset) -> Option<NextInTurn> {
        let lines = self.lines.as_deref()?;
        if self.room() == 0 || !self.is_authoritative() || self.lacks_lease_keys(lines) {
            return None;
        }

        if self.ignores_turns
            && let Some(offset) = self.oldest_in_line(lines, hwm)
        {
            return Some(NextInTurn { offset, level: 0 });
        }

        // As in `retry_priority`, but within each key.
        let due_in_row_max = match self.bucket {
            Some(_) => 1,
            None => RETRIES_IN_ROW_MAX,
        };
        lines.next_in_turn(self.policy.key_max_leases, due_in_row_max, hwm)
    }

    /// The first due job or fresh record below `hwm` in the log's order, if it is in its line.
    fn oldest_in_line(&self, lines: &KeyLines, hwm: Offset) -> Option<Offset> {
        let fresh = self.unseen.first_range().map(|range| range.from);
        let firsts = [
            self.behind.first_offset(),
            fresh.filter(|first| *first < hwm),
        ];

        let lined_up = firsts
            .into_iter()
            .flatten()
            .filter(|first| lines.contains(*first));
        lined_up.min()
    }

    /// What a fair topic's partition tells consumes, if it has this readiness.
    pub fn offer(&self, readiness: Readiness, now: MonoMs, hwm: Offset) -> Option<Offer> {
        let lines = self.lines.as_deref()?;
        let level = match readiness {
            Readiness::Empty | Readiness::Blocked => return None,
            // Only a consume makes the owner read the key of a due job, which may have no lease.
            Readiness::Ready if !self.has_unlined_job(now) => self.next_in_turn(hwm)?.level,
            Readiness::Ready | Readiness::Unindexed => 0,
        };

        let keys = u32::try_from(lines.waiting_key_count()).unwrap_or(u32::MAX);
        Some(Offer {
            level,
            keys: keys.max(1),
        })
    }

    /// Runs `reserve` so that it takes only jobs whose key has at most `ceiling` leases.
    pub fn with_turn_ceiling<T>(
        &mut self,
        ceiling: Option<u32>,
        reserve: impl FnOnce(&mut Self) -> T,
    ) -> T {
        assert_eq!(self.turn_ceiling, None, "a ceiling lasts for one call");

        self.turn_ceiling = ceiling;
        let reserved = reserve(self);
        self.turn_ceiling = None;
        reserved
    }

    /// Whether a job could be delivered, but for this ceiling.
    pub fn is_above_ceiling(&self, ceiling: Option<u32>, hwm: Offset) -> bool {
        ceiling.is_some_and(|ceiling| {
            self.next_in_turn(hwm)
                .is_some_and(|next| next.level > ceiling)
        })
    }

    pub(super) fn job_in_turn(&self, now: MonoMs, hwm: Offset) -> Option<Job> {
        let NextInTurn { offset, level } = self.next_in_turn(hwm)?;
        if self.turn_ceiling.is_some_and(|ceiling| level > ceiling) {
            return None;
        }

        let due = self.behind.get(offset).copied();
        Some(due.unwrap_or(Job::fresh(offset, now)))
    }

    pub(super) fn take_turn(&mut self, job: Job) {
        if let Some(lines) = &mut self.lines {
            lines.take_turn(job.offset, job.was_delivered());
        }

        if self.behind.remove(job.offset).is_none() {
            self.unseen.remove(OffsetRange::single_offset(job.offset));
        }
        self.insert_reservation(job);
    }

    /// As [`Self::reserve_ahead`], by the turns of the keys. It stops at the first retry.
    pub(super) fn reserve_ahead_by_turns(
        &mut self,
        now: MonoMs,
        hwm: Offset,
        max: usize,
    ) -> Vec<OffsetRange> {
        let mut reserved = Vec::new();
        while reserved.len() < max
            && let Some(job) = self.job_in_turn(now, hwm)
            && job.deliveries == 0
            && !self.policy.needs_isolated_delivery(&job)
        {
            self.take_turn(job);
            reserved.push(job.offset);
        }

        OffsetRange::from_sorted_offsets(reserved)
    }

    /// The due jobs whose keys are at their bound.
    pub(super) fn bounded_job_count(&self, lines: &KeyLines) -> u64 {
        let bound = self.policy.key_max_leases;
        bound.map_or(0, |bound| lines.waiting_count_at(bound))
    }

    /// The number of keys that have a due job in their line.
    pub fn waiting_key_count(&self) -> usize {
        self.lines.as_deref().map_or(0, KeyLines::waiting_key_count)
    }

    /// The number of records in all lines.
    pub fn lined_up_count(&self) -> usize {
        self.lines.as_deref().map_or(0, KeyLines::record_count)
    }

    /// The records of a range that are reserved, or about among the next `turns` jobs of their key.
    pub fn offsets_needed_soon(&self, range: OffsetRange, turns: usize) -> Vec<Offset> {
        let lines = self.lines.iter();
        let soon = lines.flat_map(|lines| lines.soon_within(range, turns));

        let needed = soon
            .filter(|(offset, stage)| *stage != Stage::Held || self.held[offset].since.is_none());
        needed.map(|(offset, _)| offset).collect()
    }
}
