//! Moves a lease table with its partition.
//!
//! Consumers keep working during a move, so the source's table changes right up to the cutover. A
//! new owner without those changes would give running jobs to a second consumer, and would repeat
//! acked jobs. Copying the table during the freeze would make the freeze grow with the table.
//!
//! Instead, the target keeps a standby copy of the table up to date while it copies the log. Once
//! it owns the partition, it asks for the remaining changes. That last exchange is the *handover*.
//! It follows the *handoff*, which freezes the log and changes the owner.
//!
//! ```text
//!   source                                       target
//!   serves consumers  ◀── request ─────────────  keeps a standby table
//!                     ─── update ─────────────▶  (repeated while the log is copied)
//!
//!   ═══════════════ cutover: Raft makes the target the owner ═══════════════
//!
//!   may still serve                              suspends the records that the source has
//!   closes its table  ◀── request, handover ───
//!                     ─── update ─────────────▶  (repeated until no changes remain)
//!                                                serves all records
//! ```
//!
//! Requests are numbered, and each request names the last response that the target applied. So the
//! source can tell that a response was lost, and sends those changes again. If the source does not
//! respond, the target gives up and uses its standby table. That can repeat records, but it cannot
//! lose any.
//!
//! # Invariants
//!
//! - At most one table grants or settles (acks, nacks, extends and so on) the leases of a record,
//!   unless the target gives up.
//! - A lost, late or repeated request loses no change.
//!
//! `tests/following.rs` checks both, and the simulator explores the interleavings.

use super::tracker::LeaseSyncRequest;
use super::{LeaseTable, LeaseTableUpdate, LeaseUpdateReceiver};
use crate::ids::{Epoch, MonoMs, NodeId, Offset};
use crate::meta::{Assignment, EpochEndCause};

/// The position of a move's target in the stream of the source's lease changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseSyncCursor(LeaseSyncRequest);

impl LeaseSyncCursor {
    /// Creates the cursor of a target that has no lease state yet. `id` must be random, because a
    /// new id is how the source learns that it has to send its whole table.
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

    /// Whether the target should apply the update that it received for `request`. If so, the next
    /// request tells the source that the update was applied.
    ///
    /// A second response to the latest request would be accepted too. The source never sends a
    /// second update, because it refuses a repeated request.
    #[must_use]
    pub fn accept_response(&mut self, request: LeaseSyncRequest) -> bool {
        // A delayed response could overwrite a newer lease with an older one. Ignoring the response
        // is safe, because the source sends its changes again.
        let is_latest = request == self.0;
        if is_latest {
            self.0.applied = request.seq;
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
    /// Prepares the source's [next update](Self::next_sync_update) for a request of the target.
    /// Returns false if the request must get no update.
    #[must_use]
    pub fn accept_sync_request(&mut self, request: LeaseSyncRequest) -> bool {
        // The partition has moved again before our own handover has ended. Our table is still
        // incomplete, but the next owner would take it as final.
        if request.handover && self.awaits_handover() {
            return false;
        }

        let tracker = self.jobs.trackers[LeaseUpdateReceiver::Target as usize].as_ref();
        if let Some(last) = tracker.and_then(|tracker| tracker.last_request)
            && last.stream == request.stream
        {
            // The request is late or repeated. The target would ignore our response, and so miss
            // the changes in it.
            if request.seq <= last.seq {
                return false;
            }

            // The target did not apply our last response.
            if request.applied != last.seq {
                self.mark_last_update_unsent(LeaseUpdateReceiver::Target);
            }
        } else {
            // We do not know what the target of another stream has, so it gets everything.
            self.start_full_sync(LeaseUpdateReceiver::Target);
        }

        // The tracker always exists here: it was found above, or `start_full_sync` created it.
        if let Some(tracker) = &mut self.jobs.trackers[LeaseUpdateReceiver::Target as usize] {
            tracker.last_request = Some(request);
        }

        // A handover request proves the cutover, even if our metadata does not show it yet. The
        // target would never learn of a lease or an ack that came after our last update.
        if request.handover {
            self.limits.is_closed = true;
        }
        true
    }

    /// Suspends delivering and settling the records below `end` until the previous owner has handed
    /// over its leases. The previous owner never had the later records, so it cannot have leased
    /// them.
    pub fn suspend_until_handover(&mut self, end: Offset) {
        self.limits.uncertain_below = Some(end);
    }

    /// Whether the table still waits for the previous owner's leases.
    pub const fn awaits_handover(&self) -> bool {
        self.limits.uncertain_below.is_some()
    }

    /// Applies a lease update from the partition's previous owner. The last update ends the
    /// handover.
    pub fn apply_handover_update(&mut self, update: &LeaseTableUpdate, now: MonoMs) {
        // Once the handover has ended or was given up, this table grants its own leases, which a
        // late update would overwrite.
        let Some(end) = self.limits.uncertain_below else {
            return;
        };

        // The update has just arrived. Ignoring its time in transit only makes leases and delays
        // end that much later. The records from `end` on were appended here, so the previous owner
        // must not change their state.
        let age_ms = 0;
        self.apply_sync_update(update, end, now, age_ms);
        if !update.more {
            self.limits.uncertain_below = None;
        }

        // A topic's `max_rate` is enforced by a token bucket, and each delivery spends a token. The
        // previous owner could spend tokens while ours accumulated. Keeping ours would let the two
        // nodes together exceed the topic's rate.
        self.empty_bucket(now);
    }

    /// Stops waiting for the previous owner's leases and continues with the known state. Records
    /// may be delivered twice.
    ///
    /// The caller checks that a handover is pending. A needless call would only delay deliveries,
    /// by emptying the token bucket and prolonging leases.
    pub fn give_up_handover(&mut self, now: MonoMs) {
        self.limits.uncertain_below = None;
        self.empty_bucket(now);

        // Consumers could not extend their leases here while we waited, and we may have missed
        // extensions at the source. Without a grace period, running jobs would expire at once.
        self.extend_leases_by_grace(now);
    }
}
