//! Labels of the metrics.
//!
//! Invariants: every label value is from a fixed set, so the number of series is fixed. A new last
//! value of a call or an outcome needs room in `Resolved`.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};

/// What became of a produced record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum ProduceOutcome {
    /// The produced record was appended to its partition, or repeats one that is there.
    Committed,
    /// The produced record is in this node's ingress WAL, to be forwarded to the partition's owner.
    Accepted,
    /// The produced record got an error: it was not stored, or is not known to be.
    Refused,
}

/// The metric label for a produced record's [`ProduceOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ProduceLabel {
    /// Whether the produced record was committed, accepted or refused.
    pub outcome: ProduceOutcome,
}

/// What a consume call was answered with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum ConsumeOutcome {
    /// Records were delivered.
    Delivered,
    /// No record arrived before the poll timed out.
    Empty,
    /// The consume call failed with an error.
    Refused,
}

/// The metric label for a consume call's [`ConsumeOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ConsumeLabel {
    /// The consume call's outcome.
    pub outcome: ConsumeOutcome,
}

/// How a move ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum MoveOutcome {
    /// The partition move succeeded: the source handed ownership to the target.
    Flipped,
    /// The target took over from a dead source (forced promotion).
    Promoted,
    /// The move was cancelled, and the source remains the owner.
    Cancelled,
    /// The move was replaced by another move of the partition.
    Superseded,
    /// The target's disk had no room.
    NoRoom,
}

/// The metric label for a partition move's [`MoveOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct MoveLabel {
    /// How the move ended.
    pub outcome: MoveOutcome,
}

/// A phase of a move's freeze, during which the partition accepts no appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum MoveFreezePhase {
    /// Waiting for appends in flight at the source.
    Settle,
    /// The phase of a move that copies the last records after appends have stopped.
    Drain,
    /// Writing and syncing the copy's metadata.
    Persist,
    /// The phase of a move that renames the staged copy to the partition's directory.
    Install,
    /// The compare-and-swap of the owner in Raft.
    Flip,
    /// The phase of a move from the ownership change until the new owner serves.
    Takeover,
    /// The whole time for which a moving partition accepts no appends.
    Whole,
}

/// The metric label for a phase of a move's write freeze, a [`MoveFreezePhase`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct FreezeLabel {
    /// The timed phase of a move's write freeze.
    pub part: MoveFreezePhase,
}

/// Whether a partition is copied to this node or from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum MoveDirection {
    /// Partition data received by this node.
    In,
    /// Partition data sent by this node.
    Out,
}

/// The metric label for the [`MoveDirection`] of a partition move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DirectionLabel {
    /// Whether the partition move is inbound or outbound.
    pub direction: MoveDirection,
}

/// The metric label for the system calls with which segments are sent to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PathLabel {
    /// How segments are sent: zero-copy `splice`, or `read-send`.
    pub path: &'static str,
}

/// The kind of a data-plane request, as a metric label value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum Call {
    /// A `produce` call, which stores records.
    Produce,
    /// A `consume` call, which leases records.
    Consume,
    /// An `ack` call, which finishes leased records.
    Ack,
    /// A `nack` call, which returns leased records for a retry.
    Nack,
    /// An `extend` call, which prolongs leases.
    Extend,
    /// A `postpone` call, which returns leased records without counting the delivery.
    Postpone,
    /// A `reject` call, which makes dead letters of leased records.
    Reject,
    /// A `cancel` call, which ends a job by its dedup id.
    Cancel,
    /// A `relay` call, in which another node passes records with dedup ids to their partition's
    /// owner.
    Relay,
    /// A `replay` call, which reads records without consuming them.
    Replay,
    /// An `append` call, in which another node forwards records from its ingress WAL.
    Append,
}

/// The metric labels of a completed request: its kind and its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CallLabel {
    /// The kind of request, such as produce or ack.
    pub call: Call,
    /// `ok`, or the name of the code of the error for the whole call.
    pub outcome: &'static str,
}

/// The metric label for one of the node's shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ShardLabel {
    /// The shard's index.
    pub shard: u32,
}
