//! The requests that a shard serves: one closed type for each of its parts.
//!
//! Invariants: only its own shard touches a partition, so other executors must send these requests.

use super::ReplySender;
use super::commands::{QueueCommandOutcome, QueueCommandRequest};
use super::shard::{
    AppendFailure, AppendedOffsets, BackupHold, CopySessionInfo, DeliveredRecord, FreezeSnapshot,
    LeaseRef, LeaseRequest, LocalCopies, PartitionStat, ReplayBatch, ReplayRange,
    SegmentDamageReport, SequencedBatch, SettleAction, ShardSummary,
};
use narad_core::ids::{
    CopyId, Epoch, HandoffId, MonoMs, MoveId, NodeId, Offset, PartitionKey, TopicId, WalId,
};
use narad_core::leases::LeaseSyncRequest;
use narad_core::manifest::{SegmentId, SegmentState};
use narad_core::retention::Retention;
use narad_storage::{Batch, InstalledCopy};
use narad_wire::error::WireFault;
use std::time::Instant;

/// A request to a shard.
#[allow(missing_docs, reason = "the types say it")]
pub enum ShardRequest {
    Produce(ProduceRequest),
    Deliver(DeliverRequest),
    Upkeep(UpkeepRequest),
    Move(MoveRequest),
    /// A batch of the requests that another shard made in one turn of its event loop.
    Several(Vec<Self>, tokio::sync::OwnedSemaphorePermit),
}

/// A request to append records to a partition's log.
pub enum ProduceRequest {
    /// Append records to one partition that this node owns.
    Append {
        /// The partition.
        key: PartitionKey,
        /// The records.
        records: Batch,
        /// The offsets of the appended records.
        answer: ReplySender<Result<AppendedOffsets, AppendFailure>>,
    },
    /// Append records from an ingress WAL. Those up to the last sequence seen from that WAL are duplicates.
    Dispatched {
        /// The partition.
        key: PartitionKey,
        /// The epoch that the sender knows.
        epoch: Epoch,
        /// The WAL that the records come from.
        wal: WalId,
        /// Records by sequence, ascending.
        records: SequencedBatch,
        /// The log's end and the number of duplicates.
        answer: ReplySender<Result<(Offset, u32), WireFault>>,
    },
}

impl From<ProduceRequest> for ShardRequest {
    fn from(request: ProduceRequest) -> Self {
        Self::Produce(request)
    }
}

/// A call of a consumer.
pub enum DeliverRequest {
    /// Lease records of this shard's partitions of a topic.
    Lease {
        /// The topic and the limits of the consume request.
        request: LeaseRequest,
        /// Can be upgraded only while the consumer waits. The response channel cannot show that, as it lives longer.
        caller: std::sync::Weak<()>,
        /// The leased records.
        answer: ReplySender<Result<Vec<DeliveredRecord>, WireFault>>,
    },
    /// As `Lease`, and wait for records. A caller that stops waiting closes the receiver and gives back any records it
    /// finds there.
    Park {
        /// The topic and the limits of the consume request.
        request: LeaseRequest,
        /// When the wait ends.
        until: MonoMs,
        /// The leased records.
        answer: ReplySender<Result<Vec<DeliveredRecord>, WireFault>>,
    },
    /// Ack, nack or extend leases.
    Settle {
        /// The topic.
        topic: TopicId,
        /// The operation.
        settle: SettleAction,
        /// The leases to apply it to.
        leases: Vec<LeaseRef>,
        /// One result for each lease, in order.
        answer: ReplySender<Vec<Result<(), WireFault>>>,
    },
    /// Read without leases.
    Replay {
        /// The partition.
        key: PartitionKey,
        /// The records to read.
        range: ReplayRange,
        /// The batch.
        answer: ReplySender<Result<ReplayBatch, WireFault>>,
    },
}

impl From<DeliverRequest> for ShardRequest {
    fn from(request: DeliverRequest) -> Self {
        Self::Deliver(request)
    }
}

/// A request for a shard's statistics, or an operator's command.
pub enum UpkeepRequest {
    /// Delete a topic's acknowledged records.
    Trim {
        /// The topic.
        topic: TopicId,
        /// The number of records and of bytes deleted.
        answer: ReplySender<Result<(u64, u64), WireFault>>,
    },
    /// Carry out an operator's command.
    Command {
        /// The command.
        order: QueueCommandRequest,
        /// This shard's part of the answer.
        answer: ReplySender<Result<QueueCommandOutcome, WireFault>>,
    },
    /// Pin every log for a backup.
    PinForBackup {
        /// The guard that keeps the logs pinned.
        answer: ReplySender<Result<BackupHold, WireFault>>,
    },
    /// Update the topics' counters and report their depths.
    Depths {
        /// One for each open partition.
        answer: ReplySender<Vec<(TopicId, crate::metrics::PartitionDepth)>>,
    },
    /// Report on this shard's partitions.
    Stats {
        /// The topic, or all.
        topic: Option<TopicId>,
        /// A retention whose effect is to be previewed.
        retention: Retention,
        /// One report for each open or failed partition.
        answer: ReplySender<Vec<PartitionStat>>,
    },
    /// Report this shard's totals.
    Summary {
        /// The totals.
        answer: ReplySender<ShardSummary>,
    },
}

impl From<UpkeepRequest> for ShardRequest {
    fn from(request: UpkeepRequest) -> Self {
        Self::Upkeep(request)
    }
}

/// A step of a move, from this node's mover or from another node's.
pub enum MoveRequest {
    /// Open a copy session.
    OpenCopy {
        /// The partition.
        key: PartitionKey,
        /// The epoch that the target knows.
        epoch: Epoch,
        /// The move.
        move_id: MoveId,
        /// The node that makes the copy.
        target: NodeId,
        /// The session's first manifest.
        answer: ReplySender<Result<CopySessionInfo, WireFault>>,
    },
    /// Get the current manifest, for the next pass.
    RefreshCopy {
        /// The partition.
        key: PartitionKey,
        /// The move.
        move_id: MoveId,
        /// The records that the target asks to have steered away.
        steer: Option<narad_core::moves::Steer>,
        /// The current manifest.
        answer: ReplySender<Result<CopySessionInfo, WireFault>>,
    },
    /// Compare the target's prefix of a segment with the source's.
    CheckPrefix {
        /// The partition.
        key: PartitionKey,
        /// The move.
        move_id: MoveId,
        /// Segment, length and digest at the target.
        segment: SegmentState,
        /// Whether they match.
        answer: ReplySender<Result<bool, WireFault>>,
    },
    /// Reread a segment from the disk, because the target has found it damaged.
    Recheck {
        /// The partition.
        key: PartitionKey,
        /// The move.
        move_id: MoveId,
        /// The segment to reread.
        segment: SegmentId,
        /// The damage on the source's disk.
        answer: ReplySender<Result<SegmentDamageReport, WireFault>>,
    },
    /// Stop appends, wait for those in flight, and return the log's final manifest.
    Freeze {
        /// The partition.
        key: PartitionKey,
        /// The move.
        move_id: MoveId,
        /// The handoff that permits the freeze.
        handoff_id: HandoffId,
        /// The target's last segment. An older target names none, and gets no tail.
        staged: Option<SegmentState>,
        /// The frozen log's final manifest.
        answer: ReplySender<Result<FreezeSnapshot, WireFault>>,
    },
    /// Renew a freeze, because the target is making progress on the tail.
    RenewFreeze {
        /// The partition.
        key: PartitionKey,
        /// The handoff that permitted the freeze.
        handoff_id: HandoffId,
        /// Succeeds if the freeze still holds.
        answer: ReplySender<Result<(), WireFault>>,
    },
    /// End the copy session.
    CloseCopy {
        /// The partition.
        key: PartitionKey,
        /// The move.
        move_id: MoveId,
        /// Succeeds once the session is closed.
        answer: ReplySender<Result<(), WireFault>>,
    },
    /// Bring this node's copy of a moving partition's lease table up to date.
    FollowLeases {
        /// The source's copy.
        copy: CopyId,
        /// Identifies the source's session.
        bulk_token: u64,
        /// Sent when the table has caught up, or the source has not answered.
        answer: ReplySender<()>,
    },
    /// Tell the target of a move the next changes of a lease table.
    LeaseUpdate {
        /// This node's copy.
        copy: CopyId,
        /// Identifies the session.
        bulk_token: u64,
        /// The target's position in the stream of lease table updates.
        call: LeaseSyncRequest,
        /// The encoded update.
        answer: ReplySender<Result<Vec<u8>, WireFault>>,
    },
    /// Ask whether this epoch's log is open here.
    Serves {
        /// The copy.
        copy: CopyId,
        /// True if the copy is open, serves consumers and needs nothing more of the previous owner.
        answer: ReplySender<bool>,
    },
    /// Find this node's copies of a partition. The mover asks before staging and before an install.
    CheckLocal {
        /// The partition.
        key: PartitionKey,
        /// The copies found.
        answer: ReplySender<LocalCopies>,
    },
    /// Describes a copy that the mover has installed, before it asks for the ownership change, so that opening the
    /// copy needs no scan of the disk.
    Installed {
        /// The copy.
        copy: CopyId,
        /// The state of its files.
        installed: InstalledCopy,
    },
    /// Roll an installed copy back to a staging, unless it is served.
    RollBack {
        /// The copy.
        copy: CopyId,
        /// The move that installed it.
        move_id: MoveId,
        /// Succeeds if the copy is a staging again.
        answer: ReplySender<Result<(), WireFault>>,
    },
    /// The mover has installed this copy and its ownership change is applied: open it and serve.
    Serve {
        /// The copy.
        copy: CopyId,
        /// When the copy was opened.
        answer: ReplySender<Result<Instant, WireFault>>,
    },
}

impl From<MoveRequest> for ShardRequest {
    fn from(request: MoveRequest) -> Self {
        Self::Move(request)
    }
}
