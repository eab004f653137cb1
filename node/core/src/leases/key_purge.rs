//! Ends the jobs of one key, in steps between which the partition goes on working.
//!
//! A purge passes once over the unfinished offsets below its end. The index tells the key of some,
//! and the owner reads the others from the log, without indexing them. A job can enter or leave the
//! index at any time, but its offset stays. So a pass by offsets misses none, whereas one over the
//! index and then another over the rest would.
//!
//! The pass goes from the newest offset down. In an ordered topic, ending a key's head would let
//! its next job start before the next step.
//!
//! Jobs that end between fresh records of other keys leave a gap, which takes memory until the
//! records beside it have gone too. So the owner first asks how many gaps a step would add.
//!
//! # Invariants
//!
//! - Only single offsets whose key is known end, and none at or above the purge's end.
//! - A table that does not accept operator commands changes nothing.
//!
//! `node/sim/src/purging_keys.rs` checks both, and that no job of the key is left.

use super::{KeyHash, LeaseTable, OffsetRange};
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;

/// The most offsets in one step: about a millisecond of work.
pub const KEY_PURGE_STEP_RECORDS: u64 = 1_024;

/// The unfinished records of one range, as far as a purge has to care.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyPurgeStep {
    key: KeyHash,
    /// What the step covers. The next one goes on below it.
    pub offsets: OffsetRange,
    /// The records whose keys are to be read, in offset order.
    pub unknown: Vec<Offset>,
    /// The records that have the key. The caller adds those that it finds among the unknown.
    pub found: Vec<Offset>,
}

impl KeyPurgeStep {
    /// The found records that are `wanted`, as ranges in offset order.
    fn found_ranges(&self, wanted: impl Fn(Offset) -> bool) -> Vec<OffsetRange> {
        let found = self.found.iter().copied().filter(|offset| wanted(*offset));
        let mut ranges = found.map(OffsetRange::single_offset).collect();
        OffsetRange::sort_and_merge(&mut ranges);
        ranges
    }
}

impl LeaseTable {
    /// The step that covers the last `max_records` offsets with unfinished records before `end`.
    /// `None` if all are done.
    pub fn next_key_purge_step(
        &self,
        key: KeyHash,
        end: Offset,
        max_records: u64,
    ) -> Option<KeyPurgeStep> {
        assert!(max_records > 0, "a step has to advance");

        let last = self.list_newest_jobs(None, end, 1, MonoMs(0)).pop()?.offset;
        let from = Offset(last.plus(1).0.saturating_sub(max_records));
        let mut step = KeyPurgeStep {
            key,
            offsets: OffsetRange { from, to: end },
            unknown: Vec::new(),
            found: Vec::new(),
        };

        let entries = self.jobs.entries_from(from);
        let offsets = entries.flat_map(|entry| entry.range().offsets());
        for offset in offsets.take_while(|offset| *offset <= last) {
            match self.order.index().and_then(|it| it.has_key(offset, key)) {
                Some(true) => step.found.push(offset),
                Some(false) => {}
                None => step.unknown.push(offset),
            }
        }
        Some(step)
    }

    /// How many more gaps the table would have after a step. A step closes a gap where it ends all
    /// records between two others, so it may add none although it opens some.
    pub fn gaps_added_by(&self, step: &KeyPurgeStep) -> u64 {
        let mut opened_count = 0u64;
        let mut closed_count = 0;
        for range in step.found_ranges(|offset| self.jobs.is_fresh(offset)) {
            let previous = range.from.0.checked_sub(1).map(Offset);
            let is_previous_fresh = previous.is_some_and(|offset| self.jobs.is_fresh(offset));
            let is_next_fresh = self.jobs.is_fresh(range.to);

            opened_count += u64::from(is_previous_fresh && is_next_fresh);
            closed_count += u64::from(!is_previous_fresh && !is_next_fresh);
        }
        opened_count.saturating_sub(closed_count)
    }

    /// Ends the records that a step has found, whatever their state, and returns how many were not
    /// done. `None` unless the table [accepts commands](Self::accepts_operator_commands).
    #[must_use]
    pub fn purge_found(&mut self, step: &KeyPurgeStep) -> Option<u64> {
        if !self.accepts_operator_commands() {
            return None;
        }

        let found = step.found_ranges(|offset| !self.is_done(offset));
        assert!(found.last().is_none_or(|last| last.to <= step.offsets.to));

        for range in found.iter().rev() {
            self.mark_done(*range);
        }
        if let Some(index) = self.order.index_mut() {
            index.forget_finished(&self.jobs, step.key, step.offsets);
        }
        Some(found.iter().map(|range| range.records()).sum())
    }
}
