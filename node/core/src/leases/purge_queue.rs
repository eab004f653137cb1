//! The purges of keys that one shard works on, and how far each has come.
//!
//! A purge may have to read a whole backlog, which takes longer than a call may last. So a call
//! only [joins](KeyPurgeQueue::join) this queue, and waits for a while. The shard works the queue
//! off by itself, and a repeated call finds its purge there.
//!
//! The unit is the *pass*: one key in one partition. The shard works on one pass at a time, so the
//! memory for reads does not grow with the number of purges or partitions. After each *turn* it
//! takes the pass of the first [rank](PurgeRank), so a short purge does not wait for a long one.
//!
//! A finished pass is kept for a while. A purge is complete only when one call finds it finished at
//! all owners, and that might never happen if each repeat made the quicker owners begin anew.
//!
//! # Invariants
//!
//! - A pass is done only when its turns have covered all offsets below the end of every call that
//!   has joined it.
//! - A turn begins at the highest offset that is not covered.
//! - Each record that a pass has ended is reported to at most one call.
//!
//! `node/sim/src/purging_keys.rs` checks the first two, and `tests/purge_queue.rs` the last.

use super::{KeyHash, OffsetRange, OffsetRangeSet};
use crate::defaults::PARTITIONS_MAX;
use crate::ids::{MonoMs, Offset};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

/// The most passes in a shard's queue, which then takes about 7 MiB. That is a purge of the widest
/// topic, or 750 purges of a topic with 16 partitions.
pub const PURGE_PASSES_MAX: usize = 12_000;
const _: () = assert!(PURGE_PASSES_MAX > PARTITIONS_MAX as usize);
/// A finished pass is kept for so long after a call has last asked for it. A later call is not a
/// repeat any more, and should not be told of the records that the earlier purge has ended.
const PASS_KEPT_MS: u64 = 10 * 60 * 1_000;

/// Identifies a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PassId<Opening> {
    /// One opening of a partition. The next one may have lost acks, or may reuse offsets, so it
    /// must not inherit any progress.
    pub opening: Opening,
    /// The key whose jobs end.
    pub key: KeyHash,
    /// Set if the jobs are only counted. Each dry run has its own number, and is never joined.
    pub dry_run: Option<u64>,
}

/// The order in which purges get their turns. Shorter ones go first. Those of about the same length
/// go in the order of their calls, and so finish one after the other instead of all at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PurgeRank {
    magnitude: Option<u32>,
    call_number: u64,
}

impl PurgeRank {
    /// The rank of a call that has so many offsets to cover in all its passes.
    pub const fn new(offset_count: u64, call_number: u64) -> Self {
        Self {
            magnitude: offset_count.checked_ilog10(),
            call_number,
        }
    }
}

/// Why a pass has stopped before its end.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PassStop {
    /// The partition is changing its owner, or has been closed.
    Moved,
    /// Anything else, in words for the operator.
    Failed(String),
}

/// Where a pass stands.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PassState {
    /// It has a turn now, or waits for one.
    Queued,
    /// It has covered all its offsets.
    Done,
    /// It gets no turn until a call joins it again.
    Stopped(PassStop),
}

/// What one turn has achieved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PurgeTurn {
    /// No job of the key is left at these offsets, and that is saved.
    pub covered: OffsetRange,
    /// The records that it has ended or counted there.
    pub record_count: u64,
    /// Set if the pass cannot go on.
    pub stop: Option<PassStop>,
}

/// What a call learns of a pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PassReport {
    /// Where the pass stands.
    pub state: PassState,
    /// The records that it has ended or counted since its last report.
    pub record_count: u64,
    /// The offsets that it has yet to cover.
    pub remaining_count: u64,
}

/// The queue holds [`PURGE_PASSES_MAX`] unfinished passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PurgeQueueFull;

#[derive(Clone, Debug, Hash)]
struct Pass {
    /// The offsets that are not covered. Those from `end` on count only if a repeat raises it.
    uncovered: OffsetRangeSet,
    end: Offset,
    rank: PurgeRank,
    state: PassState,
    unreported_count: u64,
    /// When the pass last had a turn or a call.
    used_at: MonoMs,
}

impl Pass {
    /// What the pass has yet to cover. There is more than one range only if a repeat has raised the
    /// end after the pass had begun.
    fn pending(&self) -> impl Iterator<Item = OffsetRange> {
        let ranges = self.uncovered.ranges_from(Offset(0));
        let below_end = ranges.take_while(|range| range.from < self.end);
        below_end.map(|range| range.cut_at(self.end))
    }
}

/// The passes of one shard.
#[derive(Clone, Debug, Hash)]
pub struct KeyPurgeQueue<Opening> {
    passes: BTreeMap<PassId<Opening>, Pass>,
    queued: BTreeSet<(PurgeRank, PassId<Opening>)>,
    /// The passes that are not queued, by when they were last used.
    idle: BTreeSet<(MonoMs, PassId<Opening>)>,
}

impl<Opening> Default for KeyPurgeQueue<Opening> {
    fn default() -> Self {
        Self {
            passes: BTreeMap::new(),
            queued: BTreeSet::new(),
            idle: BTreeSet::new(),
        }
    }
}

impl<Opening: Copy + Ord> KeyPurgeQueue<Opening> {
    /// Begins a pass over the `unfinished` offsets. A pass that exists keeps its progress and its
    /// rank, is extended to their end, and goes on if it had stopped.
    ///
    /// # Errors
    /// If the pass is new, and there is no room for it.
    pub fn join(
        &mut self,
        id: PassId<Opening>,
        unfinished: OffsetRange,
        rank: PurgeRank,
        now: MonoMs,
    ) -> Result<(), PurgeQueueFull> {
        self.forget_old_passes(now);

        if !self.passes.contains_key(&id) && self.passes.len() >= PURGE_PASSES_MAX {
            let (_, oldest) = *self.idle.first().ok_or(PurgeQueueFull)?;
            self.take(oldest);
        }

        // A pass without offsets gets a turn too, which saves the acks that have left it none.
        let mut pass = self.take(id).unwrap_or_else(|| Pass {
            uncovered: OffsetRangeSet::all_offsets_from(unfinished.from.min(unfinished.to)),
            end: unfinished.to,
            rank,
            state: PassState::Queued,
            unreported_count: 0,
            used_at: now,
        });

        pass.end = pass.end.max(unfinished.to);
        if pass.state != PassState::Done || pass.pending().next().is_some() {
            pass.state = PassState::Queued;
        }
        self.put(id, pass, now);
        Ok(())
    }

    fn forget_old_passes(&mut self, now: MonoMs) {
        while let Some(&(used_at, id)) = self.idle.first()
            && now.since(used_at) > PASS_KEPT_MS
        {
            self.take(id);
        }
    }

    /// The pass whose turn it is, and the offsets that it is to cover next, from their end down.
    pub fn next_turn(&self) -> Option<(PassId<Opening>, OffsetRange)> {
        let (_, id) = *self.queued.first()?;
        let pass = &self.passes[&id];

        let nothing = OffsetRange {
            from: pass.end,
            to: pass.end,
        };
        Some((id, pass.pending().last().unwrap_or(nothing)))
    }

    /// Notes the result of a turn. Calls may have joined the pass during that turn.
    pub fn end_turn(&mut self, id: PassId<Opening>, turn: PurgeTurn, now: MonoMs) {
        // The call of a dry run may have returned.
        let Some(mut pass) = self.take(id) else {
            return;
        };

        pass.uncovered.remove(turn.covered.cut_at(pass.end));
        pass.unreported_count += turn.record_count;
        pass.state = match turn.stop {
            Some(stop) => PassState::Stopped(stop),
            None if pass.pending().next().is_none() => PassState::Done,
            None => PassState::Queued,
        };
        self.put(id, pass, now);
    }

    /// Whether a pass will get another turn.
    pub fn is_queued(&self, id: PassId<Opening>) -> bool {
        let pass = self.passes.get(&id);
        pass.is_some_and(|pass| pass.state == PassState::Queued)
    }

    /// Tells a call that is about to return where its pass stands. That ends a dry run. Returns
    /// `None` if the pass had finished, and has made room for another.
    pub fn report(&mut self, id: PassId<Opening>, now: MonoMs) -> Option<PassReport> {
        let mut pass = self.take(id)?;
        let report = PassReport {
            state: pass.state.clone(),
            record_count: core::mem::take(&mut pass.unreported_count),
            remaining_count: pass.pending().map(OffsetRange::records).sum(),
        };

        if id.dry_run.is_none() {
            self.put(id, pass, now);
        }
        Some(report)
    }

    fn take(&mut self, id: PassId<Opening>) -> Option<Pass> {
        let pass = self.passes.remove(&id)?;
        let was_listed = match pass.state {
            PassState::Queued => self.queued.remove(&(pass.rank, id)),
            PassState::Done | PassState::Stopped(_) => self.idle.remove(&(pass.used_at, id)),
        };

        assert!(was_listed, "a pass is neither queued nor idle");
        Some(pass)
    }

    fn put(&mut self, id: PassId<Opening>, mut pass: Pass, now: MonoMs) {
        pass.used_at = now;
        match pass.state {
            PassState::Queued => self.queued.insert((pass.rank, id)),
            PassState::Done | PassState::Stopped(_) => self.idle.insert((now, id)),
        };

        self.passes.insert(id, pass);
        assert!(self.passes.len() <= PURGE_PASSES_MAX);
    }
}
