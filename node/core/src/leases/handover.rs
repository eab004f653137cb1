//! How a lease table moves with its partition.
//!
//! The target follows the source's table during the catch-up. After the ownership change it asks
//! for the last changes: the handover. The first such call closes the source's table.
//!
//! Invariants: at most one table grants or settles a lease of a record, unless the target gives up
//! waiting; a lost, late or repeated call loses no change; the freeze does none of this work.

use super::tracker::LeaseSyncRequest;
use super::{LeaseTable, LeaseTableUpdate, LeaseUpdateReceiver};
use crate::ids::{Epoch, MonoMs, NodeId, Offset};
use crate::meta::{Assignment, EpochEndCause};

/// The position of a move's target in the stream of the source's lease changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseSyncCursor(LeaseSyncRequest);

impl LeaseSyncCursor {
    /// Creates the sync cursor of a move's target that has no lease state yet. `id` is drawn at
    /// random.
    pub const fn new(id: u64) -> Self {
        Self(LeaseSyncRequest {
            stream: id,
            seq: 0,
            applied: 0,
            handover: false,
        })
    }

    /// Creates the next request. Responses to all earlier requests are ignored from now on.
    pub fn next_request(&mut self, handover: bool) -> LeaseSyncRequest {
        self.0.seq += 1;
        self.0.handover = handover;
        self.0
    }

    /// Whether the target should apply the lease update that answers `call`. If so, its next
    /// request acknowledges the update.
    #[must_use]
    pub fn accept_response(&mut self, call: LeaseSyncRequest) -> bool {
        let is_latest = call == self.0;
        if is_latest {
            self.0.applied = call.seq;
        }
        is_latest
    }
}

/// Whether and from where a partition's new owner can fetch the previous owner's leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseHandoverSource {
    /// The move was completed, so its source can be asked about the records below `end`.
    Ask {
        /// The move's source node, which owned the partition before.
        from: NodeId,
        /// The source's epoch.
        epoch: Epoch,
        /// The end of the log when the source froze.
        end: Offset,
    },
    /// The previous owner is dead, so the new owner uses the leases copied before the forced
    /// promotion.
    Promoted,
    /// There are no leases to fetch: there was no move, or the previous owner's copy has been
    /// deleted.
    Nothing,
}

impl LeaseHandoverSource {
    /// Derives the handover from how the previous owner's epoch ended.
    pub fn from_assignment(assignment: &Assignment) -> Self {
        let mut ended = assignment.ended.iter();
        let Some(previous) = ended.find(|ended| ended.epoch.next() == assignment.epoch) else {
            return Self::Nothing;
        };
        match previous.end {
            EpochEndCause::Completed { captured_end } => Self::Ask {
                from: previous.owner.clone(),
                epoch: previous.epoch,
                end: captured_end,
            },
            EpochEndCause::Promoted { .. } => Self::Promoted,
            EpochEndCause::Forgotten => Self::Nothing,
        }
    }
}

impl LeaseTable {
    /// Prepares the source's [next update](Self::next_sync_update) for a call of its target.
    /// Returns false if the call gets no update: it is late, or it is a handover while this table
    /// still awaits its own.
    #[must_use]
    pub fn accept_sync_request(&mut self, call: LeaseSyncRequest) -> bool {
        let tracker = self.trackers[LeaseUpdateReceiver::Target as usize].as_ref();
        let last = tracker.and_then(|tracker| tracker.call);
        match last.filter(|last| last.stream == call.stream) {
            _ if call.handover && self.awaits_handover() => return false,
            Some(last) if call.seq <= last.seq => return false,
            Some(last) if call.applied != last.seq => {
                self.mark_last_update_unsent(LeaseUpdateReceiver::Target)
            }
            Some(_) => {}
            None => self.start_full_sync(LeaseUpdateReceiver::Target),
        }
        if let Some(tracker) = &mut self.trackers[LeaseUpdateReceiver::Target as usize] {
            tracker.call = Some(call);
        }
        self.closed |= call.handover;
        true
    }

    /// Suspends delivering and settling the records below `end` until the previous owner has handed
    /// over its leases.
    pub fn suspend_until_handover(&mut self, end: Offset) {
        self.uncertain_below = Some(end);
    }

    /// Whether the table still waits for the previous owner's leases.
    pub const fn awaits_handover(&self) -> bool {
        self.uncertain_below.is_some()
    }

    /// Applies a lease update from the partition's previous owner. The last update ends the
    /// handover.
    pub fn apply_handover_update(&mut self, update: &LeaseTableUpdate, now: MonoMs) {
        if let Some(end) = self.uncertain_below {
            self.apply_sync_update(update, end, now, 0);
            self.uncertain_below = update.more.then_some(end);
            self.empty_bucket(now);
        }
    }

    /// Stops waiting for the previous owner's leases and continues with the known state. Records
    /// may be delivered twice.
    pub fn give_up_handover(&mut self, now: MonoMs) {
        self.uncertain_below = None;
        self.empty_bucket(now);
        self.extend_leases_by_grace(now);
    }
}
