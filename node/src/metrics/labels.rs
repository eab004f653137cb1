//! Labels of the metrics.
//!
//! Invariants: every label value is from a fixed set, so the number of series is fixed. A new last value of a call or
//! an outcome needs room in `Resolved`.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};

/// What became of a produced record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum ProduceOutcome {
    /// Appended to its partition.
    Committed,
    /// Kept in the ingress WAL, to be dispatched.
    Accepted,
    /// Refused.
    Refused,
}

/// Label of [`ProduceOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ProduceLabel {
    /// The record's outcome.
    pub outcome: ProduceOutcome,
}

/// What a consume call was answered with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum ConsumeOutcome {
    /// Records were delivered.
    Delivered,
    /// No record arrived before the poll timed out.
    Empty,
    /// An error.
    Refused,
}

/// Label of [`ConsumeOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ConsumeLabel {
    /// The consume call's outcome.
    pub outcome: ConsumeOutcome,
}

/// How a move ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum MoveOutcome {
    /// The owner changed, after a handoff.
    Flipped,
    /// The target took over from a dead source (forced promotion).
    Promoted,
    /// The move was cancelled, and the source remains the owner.
    Cancelled,
    /// Another move took its place.
    Superseded,
    /// The target's disk had no room.
    NoRoom,
}

/// Label of [`MoveOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct MoveLabel {
    /// How the move ended.
    pub outcome: MoveOutcome,
}

/// A phase of a move's freeze, during which the partition accepts no appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum FreezePart {
    /// Waiting for appends in flight at the source.
    Settle,
    /// Copying the remaining records.
    Drain,
    /// Writing and syncing the copy's metadata.
    Persist,
    /// Rename into place.
    Install,
    /// The compare-and-swap of the owner in Raft.
    Flip,
    /// Until the new owner serves.
    Takeover,
    /// The entire freeze.
    Whole,
}

/// Label of [`FreezePart`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct FreezeLabel {
    /// The phase of the freeze.
    pub part: FreezePart,
}

/// A direction of copied bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum Direction {
    /// Received by this node.
    In,
    /// Sent by this node.
    Out,
}

/// Label of [`Direction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DirectionLabel {
    /// Inbound or outbound.
    pub direction: Direction,
}

/// Label of the way in which segments are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PathLabel {
    /// `splice` or `read-send`.
    pub path: &'static str,
}

/// A call of the data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum Call {
    /// `produce`.
    Produce,
    /// `consume`.
    Consume,
    /// `ack`.
    Ack,
    /// `nack`.
    Nack,
    /// `extend`.
    Extend,
    /// `postpone`.
    Postpone,
    /// `reject`.
    Reject,
    /// `cancel`.
    Cancel,
    /// `relay`: records with dedup ids from another node.
    Relay,
    /// `replay`.
    Replay,
    /// `append`: another node's dispatch.
    Append,
}

/// Label of an answered call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CallLabel {
    /// The kind of call.
    pub call: Call,
    /// `ok`, or the name of the code of the error for the whole call.
    pub outcome: &'static str,
}
