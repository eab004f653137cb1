//! Tracks which offsets of a lease table have changed and must be sent to one receiver (the journal
//! or a move's target).
//!
//! Invariants: an offset is forgotten only once an update that describes it has arrived. Describing
//! an offset too often does no harm, so the list may be made coarser to bound its memory.

use super::OffsetRange;
use crate::ids::Offset;
use alloc::vec::Vec;

/// The number of changed ranges at which the list is compacted: 2 MiB, and more than accumulate
/// between two saves.
const RUNS_MAX: usize = 1 << 17;

/// The lease changes not yet sent to one receiver (the journal or a move's target).
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ChangeTracker {
    /// Offsets that have changed, in any order.
    pub(super) dirty: Vec<OffsetRange>,
    /// The offset at which sending the whole table continues.
    pub(super) scan: Option<Offset>,
    /// What the last update covered, kept so that it can be sent again.
    pub(super) sent: SentUpdate,
    /// The latest lease sync request from a move's target.
    pub(super) last_request: Option<LeaseSyncRequest>,
}

/// The part of a table that one update has described.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct SentUpdate {
    /// The ranges that the update took from [`ChangeTracker::dirty`].
    pub(super) ranges: Vec<OffsetRange>,
    /// The value of [`ChangeTracker::scan`] before the update.
    pub(super) scan: Option<Offset>,
}

impl ChangeTracker {
    pub(super) fn mark_changed(&mut self, run: OffsetRange) {
        match self.dirty.last_mut() {
            Some(last) if last.from <= run.from && run.from <= last.to => {
                last.to = last.to.max(run.to);
            }
            _ => self.dirty.push(run),
        }
        if self.dirty.len() >= RUNS_MAX {
            OffsetRange::sort_and_merge(&mut self.dirty);
            if self.dirty.len() >= RUNS_MAX / 2 {
                let joined = self.dirty.chunks(2).map(|pair| OffsetRange {
                    from: pair[0].from,
                    to: pair[pair.len() - 1].to,
                });
                self.dirty = joined.collect();
            }
        }
    }

    /// Marks the offsets of the last update as unsent again.
    pub(super) fn mark_last_update_unsent(&mut self) {
        let SentUpdate { ranges, scan } = core::mem::take(&mut self.sent);
        ranges.into_iter().for_each(|run| self.mark_changed(run));
        self.scan = scan.into_iter().chain(self.scan).min();
    }
}

/// A request from a move's target for the next update of the source's lease table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseSyncRequest {
    /// A random id of the target's lease table, which identifies this stream of sync requests.
    pub stream: u64,
    /// The number of this request within its sync stream, from 1.
    pub seq: u64,
    /// The number of the last sync request whose response the target has applied; 0 if none.
    pub applied: u64,
    /// The target owns the partition now.
    pub handover: bool,
}
