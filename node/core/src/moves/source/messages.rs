//! Inputs, effects and refusals of a move's source.
//!
//! Invariants: the enums are closed; no refusal stands for an unknown outcome.

use crate::ids::{Epoch, HandoffId, MoveId, NodeId, RaftIndex};
use crate::meta::Assignment;

/// An event for the state machine of a move's source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveSourceInput {
    /// Metadata up to `index` is applied. Feed this before any call that arrived after that version
    /// was published. Unchanged assignments may be fed.
    AssignmentApplied {
        /// Version of the metadata.
        index: RaftIndex,
        /// The partition's assignment in that version; `None` if this incarnation of the topic is
        /// gone.
        assignment: Option<Assignment>,
    },
    /// `openCopy`: the target opens or reopens its copy session.
    OpenSession {
        /// The epoch that the target expects to copy.
        epoch: Epoch,
        /// The id of the partition move that the request belongs to.
        move_id: MoveId,
        /// The calling node.
        target: NodeId,
    },
    /// `refreshCopy`: the target asks for the current manifest.
    Refresh {
        /// The id of the partition move that the request belongs to.
        move_id: MoveId,
    },
    /// `freeze`: the target asks for appends to stop, and for the final manifest.
    Freeze {
        /// The id of the partition move that the request belongs to.
        move_id: MoveId,
        /// The handoff that permits the freeze.
        handoff_id: HandoffId,
    },
    /// The wait begun by [`MoveSourceEffect::BeginSettle`] is over: no append is queued or in
    /// flight.
    Settled {
        /// The id of the handoff for which `BeginSettle` waited for pending appends.
        handoff_id: HandoffId,
    },
    /// `renewFreeze`: the target has made progress copying the last bytes, so the freeze's timeout
    /// restarts.
    RenewFreeze {
        /// The handoff whose freeze is extended.
        handoff_id: HandoffId,
    },
    /// `closeCopy`: the target ends its session.
    CloseSession {
        /// The id of the partition move that the request belongs to.
        move_id: MoveId,
    },
    /// A timer tick, due at
    /// [`MoveSourceMachine::next_deadline`](super::MoveSourceMachine::next_deadline).
    Tick,
}

/// An action that a move's source asks its caller to perform, in sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveSourceEffect {
    /// Publish the log's manifest to the bulk channel for this session, and answer the current call
    /// with it.
    AnswerManifest {
        /// The id of the partition move that the copy session belongs to.
        move_id: MoveId,
    },
    /// Answer the current call with success.
    AnswerDone,
    /// Answer the current call with this refusal.
    AnswerRefused(SourceRefusal),
    /// Pin the log's start, so that retention deletes nothing.
    PinFloor {
        /// The id of the partition move that the copy session belongs to.
        move_id: MoveId,
    },
    /// The session is over: close it on the bulk channel and release the pin.
    SessionClosed {
        /// The id of the partition move that the copy session belongs to.
        move_id: MoveId,
    },
    /// Appends are refused from now on; wait until none is queued or in flight, then feed
    /// [`MoveSourceInput::Settled`].
    BeginSettle {
        /// The handoff id to pass back in the `Settled` input.
        handoff_id: HandoffId,
    },
    /// Publish the log's manifest (frontier from memory) and answer every waiting Freeze call of
    /// this handoff with it.
    AnswerCapture {
        /// The handoff whose calls are answered.
        handoff_id: HandoffId,
    },
    /// Answer every waiting Freeze call of this handoff with this refusal.
    FreezeRefused {
        /// The handoff whose calls are refused.
        handoff_id: HandoffId,
        /// The refusal to send to the waiting Freeze requests.
        refusal: SourceRefusal,
    },
    /// Propose `CancelHandoff`. The outcome need not be fed back: only the applied metadata counts.
    ProposeCancel {
        /// The handoff to cancel.
        handoff_id: HandoffId,
    },
    /// The handoff's cancellation is applied, so appends are accepted again.
    Unfreeze {
        /// The handoff that was cancelled.
        handoff_id: HandoffId,
    },
    /// This node has lost the copy: refuse appends and consumers, settle appends in flight, and
    /// close the log. The copy becomes an ended copy. This is the last effect and occurs once.
    StopServing {
        /// The metadata change that ended the ownership.
        reason: OwnershipEndReason,
    },
}

/// Why a copy is no longer served here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnershipEndReason {
    /// The change of owner is applied.
    Flipped {
        /// The new owner.
        owner: NodeId,
        /// The new owner's epoch.
        epoch: Epoch,
    },
    /// This node was marked dead, and the target of its move was promoted without a handoff.
    Promoted {
        /// The new owner.
        owner: NodeId,
        /// The new owner's epoch.
        epoch: Epoch,
    },
    /// The topic was deleted.
    TopicGone,
}

/// Why a call of the target was refused. None of these is an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceRefusal {
    /// This node does not own that epoch of the partition.
    NotOwner,
    /// The move or handoff in the call is not applied here yet; ask again soon.
    NotYet {
        /// The last Raft index that the source has applied.
        applied: RaftIndex,
    },
    /// Another move runs, or none, or another node is the target.
    OtherMove {
        /// The partition's running move, according to the source's metadata.
        current: Option<MoveId>,
    },
    /// This move has no open session here, because this process restarted; open it again.
    NoSession,
    /// The handoff that the request names is over, or was replaced.
    OtherHandoff {
        /// The move's current handoff, according to the source's metadata.
        current: Option<HandoffId>,
    },
}

/// Why an append is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendRefusal {
    /// The partition is frozen for a handoff, usually for milliseconds.
    Frozen {
        /// The handoff that froze the partition.
        handoff_id: HandoffId,
    },
    /// This node is not the owner of this copy.
    NotOwner,
    /// The partition is being moved and this owner's lease has run out.
    NoLease,
}

/// Why a durable append may not be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendConfirmRefusal {
    /// The partition changed owner during the append.
    NotOwner,
    /// The owner's write lease expired during the append, so the move's target may have become the
    /// owner by force.
    NoLease,
}
