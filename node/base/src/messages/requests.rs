//! The requests that a shard serves: one closed type for each of its parts.
//!
//! Invariants: only its own shard touches a partition, so other executors must send these requests.

use super::ReplySender;
use super::backup::PinnedShard;
use super::commands::{QueueCommandOutcome, QueueCommandRequest};
use super::shard::{
    AppendFailure, AppendedOffsets, CopySessionInfo, DeliveredRecord, FrozenLogSnapshot, LeaseRef,
    LeaseRequest, LocalPartitionCopyState, ReplayBatch, ReplayRange, SegmentDamageReport,
    SettleAction, ShardHealth, ShardHeartbeatSummary, TakeoverCost, TopicStats, WalSequencedBatch,
};
use super::trim::TrimOutcome;
use crate::summaries::RecordSummaries;
use narad_core::ids::{
    CopyId, Epoch, HandoffId, MoveId, NodeId, Offset, PartitionKey, TopicId, WalId,
};
use narad_core::leases::LeaseSyncRequest;
use narad_core::manifest::{SegmentId, SegmentState};
use narad_core::retention::Retention;
use narad_storage::{Batch, FoundStaging, InstalledCopy};
use narad_wire::error::WireFault;
use std::time::Instant;
use tokio::sync::OwnedSemaphorePermit;

/// A request to a shard.
#[allow(missing_docs, reason = "the types say it")]
pub enum ShardRequest {
    Produce(ShardAppendRequest),
    Deliver(ShardConsumerRequest),
    Upkeep(ShardAdminRequest),
    Move(MoveStepRequest),
    /// A batch of the requests that another shard made in one turn of its event loop.
    Several(Vec<Self>, tokio::sync::OwnedSemaphorePermit),
}

/// A request to append records to a partition's log.
pub enum ShardAppendRequest {
    /// Append records to one partition that this node owns.
    Append {
        /// The partition to append to.
        key: PartitionKey,
        /// The records to append.
        records: Batch,
        /// The offsets of the appended records.
        answer: ReplySender<Result<AppendedOffsets, AppendFailure>>,
    },
    /// Append records from an ingress WAL. Those up to the last sequence seen from that WAL are
    /// duplicates.
    Dispatched {
        /// The partition to append to.
        key: PartitionKey,
        /// The partition's ownership epoch, as the sending node knows it.
        epoch: Epoch,
        /// The WAL that the records come from.
        wal: WalId,
        /// The records to append, in ascending order of their ingress WAL sequence numbers.
        records: WalSequencedBatch,
        /// Receives the partition's new end offset and the number of duplicates skipped.
        answer: ReplySender<Result<(Offset, u32), WireFault>>,
    },
}

impl From<ShardAppendRequest> for ShardRequest {
    fn from(request: ShardAppendRequest) -> Self {
        Self::Produce(request)
    }
}

/// A consumer's request to a shard: lease, long-poll, settle or replay records.
pub enum ShardConsumerRequest {
    /// Lease records of this shard's partitions of a topic.
    Lease {
        /// The topic and the limits of the consume request.
        request: LeaseRequest,
        /// A weak reference that shows whether the consumer still waits. The response channel
        /// outlives that wait.
        caller: std::sync::Weak<()>,
        /// The leased records.
        answer: ReplySender<Result<Vec<DeliveredRecord>, WireFault>>,
    },
    /// Ack, nack or extend leases.
    Settle {
        /// The topic of the leased records.
        topic: TopicId,
        /// What to do with the leases, such as ack, nack or extend.
        settle: SettleAction,
        /// The leases to ack, nack or extend.
        leases: Vec<LeaseRef>,
        /// One result for each lease, in order.
        answer: ReplySender<Vec<Result<(), WireFault>>>,
    },
    /// Read stored records without leasing or consuming them.
    Replay {
        /// The partition to replay.
        key: PartitionKey,
        /// The offset range and size limits of the replay.
        range: ReplayRange,
        /// Receives the replayed records.
        answer: ReplySender<Result<ReplayBatch, WireFault>>,
    },
    /// Waits until a partition has a record at an offset, or is no longer served here.
    AwaitRecord {
        /// The partition to watch.
        key: PartitionKey,
        /// The end of its log, as the caller knows it.
        offset: narad_core::ids::Offset,
        /// Is answered then. The wait ends when its receiver is dropped.
        answer: ReplySender<()>,
    },
}

impl From<ShardConsumerRequest> for ShardRequest {
    fn from(request: ShardConsumerRequest) -> Self {
        Self::Deliver(request)
    }
}

/// A request for a shard's statistics, or an operator's command.
pub enum ShardAdminRequest {
    /// Delete a topic's acknowledged records.
    Trim {
        /// The topic whose acked records are deleted.
        topic: TopicId,
        /// What was deleted, and why the rest stays.
        answer: ReplySender<Result<TrimOutcome, WireFault>>,
    },
    /// Carry out an operator's command.
    Command {
        /// The operator's command and its topic.
        order: QueueCommandRequest,
        /// Receives the command's outcome on this shard, to be merged with those of other shards.
        answer: ReplySender<Result<QueueCommandOutcome, WireFault>>,
    },
    /// Pin every log for a backup.
    PinForBackup {
        /// The guard that keeps the logs pinned.
        answer: ReplySender<Result<PinnedShard, WireFault>>,
    },
    /// Update the per-topic metric counters, and report each partition's backlog.
    Depths {
        /// Receives the backlog statistics of each open partition.
        answer: ReplySender<Vec<(TopicId, crate::metrics::PartitionDepth)>>,
    },
    /// Report on this shard's partitions.
    Stats {
        /// The topic to report on; `None` for all topics.
        topic: Option<TopicId>,
        /// A proposed retention setting, to preview how much it would delete.
        retention: Retention,
        answer: ReplySender<TopicStats>,
    },
    /// Report what the node's readiness depends on, without a look at every partition.
    Health {
        /// Receives the shard's health.
        answer: ReplySender<ShardHealth>,
    },
    /// Report this shard's totals for the node's heartbeat and metrics.
    Summary {
        /// Receives the shard's totals for heartbeats and metrics.
        answer: ReplySender<ShardHeartbeatSummary>,
    },
}

impl From<ShardAdminRequest> for ShardRequest {
    fn from(request: ShardAdminRequest) -> Self {
        Self::Upkeep(request)
    }
}

/// A request that a shard perform one step of a partition move, as the source or as the target.
pub enum MoveStepRequest {
    /// Open the session in which a move's target copies a partition from this node.
    OpenCopy {
        /// The partition that is being moved.
        key: PartitionKey,
        /// The partition's ownership epoch, as the move's target knows it.
        epoch: Epoch,
        /// The id of the partition move.
        move_id: MoveId,
        /// The node to which the partition moves.
        target: NodeId,
        /// Receives the partition's segment manifest at the start of the copy session.
        answer: ReplySender<Result<CopySessionInfo, WireFault>>,
    },
    /// Get a moving partition's current segment manifest, for the target's next copy pass.
    RefreshCopy {
        /// The partition that is being moved.
        key: PartitionKey,
        /// The id of the partition move.
        move_id: MoveId,
        /// Which new records the source should route to other partitions, so that the copy can
        /// catch up.
        steer: Option<narad_core::moves::Steer>,
        /// Receives the partition's current segment manifest.
        answer: ReplySender<Result<CopySessionInfo, WireFault>>,
    },
    /// Compare the target's prefix of a segment with the source's.
    CheckPrefix {
        /// The partition that is being moved.
        key: PartitionKey,
        /// The id of the partition move.
        move_id: MoveId,
        /// The id, length and digest of the segment as the move's target has copied it.
        segment: SegmentState,
        /// Receives whether the target's copied bytes match the source's segment.
        answer: ReplySender<Result<bool, WireFault>>,
    },
    /// Reread a segment from the disk, because the target has found it damaged.
    Recheck {
        /// The partition that is being moved.
        key: PartitionKey,
        /// The id of the partition move.
        move_id: MoveId,
        /// The segment to reread.
        segment: SegmentId,
        /// Receives the corruption that the move's source found in the segment.
        answer: ReplySender<Result<SegmentDamageReport, WireFault>>,
    },
    /// Stop appends, wait for those in flight, and return the log's final manifest.
    Freeze {
        /// The partition that is being moved.
        key: PartitionKey,
        /// The id of the partition move.
        move_id: MoveId,
        /// The id of the ownership handoff for which appends to the partition are frozen.
        handoff_id: HandoffId,
        /// The last segment that the target has copied, so that the response can carry the missing
        /// bytes.
        staged: Option<SegmentState>,
        /// The frozen log's final manifest.
        answer: ReplySender<Result<FrozenLogSnapshot, WireFault>>,
    },
    /// Extend a moving partition's write freeze, because the target is still copying the last
    /// records.
    RenewFreeze {
        /// The partition that is being moved.
        key: PartitionKey,
        /// The id of the ownership handoff for which appends to the partition are frozen.
        handoff_id: HandoffId,
        /// Succeeds if appends to the moving partition are still frozen.
        answer: ReplySender<Result<(), WireFault>>,
    },
    /// End the session in which a move's target copies the partition.
    CloseCopy {
        /// The partition that is being moved.
        key: PartitionKey,
        /// The id of the partition move.
        move_id: MoveId,
        /// Succeeds once the session is closed.
        answer: ReplySender<Result<(), WireFault>>,
    },
    /// Bring this node's copy of a moving partition's lease table up to date.
    FollowLeases {
        /// The moving partition and its epoch at the source node.
        copy: CopyId,
        /// The token that identifies the move's copy session at the source.
        bulk_token: u64,
        /// Signalled when the copied lease table has caught up, or the move's source has not
        /// answered.
        answer: ReplySender<()>,
    },
    /// Prepare the dedup ids and the keys of records that the mover has staged.
    Summaries {
        /// The moving partition and its epoch at the source node.
        copy: CopyId,
        /// The token of the copy session in which the records came.
        bulk_token: u64,
        /// The records' ids and keys.
        summaries: Box<RecordSummaries>,
        /// The summaries' place in the move's queue, which is freed when the shard has used them.
        room: OwnedSemaphorePermit,
    },
    /// Drop what was prepared from summaries, because the mover has dropped staged records.
    ForgetSummaries {
        /// The partition that is being moved.
        key: PartitionKey,
    },
    /// Tell the target of a move the next changes of a lease table.
    LeaseUpdate {
        /// The moving partition and its epoch on this node, the source.
        copy: CopyId,
        /// The token that identifies the move's copy session at the source.
        bulk_token: u64,
        /// The target's position in the stream of lease table updates.
        call: LeaseSyncRequest,
        /// Receives the encoded changes of the lease table.
        answer: ReplySender<Result<Vec<u8>, WireFault>>,
    },
    /// Ask whether this node serves a partition at a given ownership epoch.
    Serves {
        /// The partition and ownership epoch to check.
        copy: CopyId,
        /// True if the copy is open, serves consumers and needs nothing more of the previous owner.
        answer: ReplySender<bool>,
    },
    /// Find this node's copies of a partition. The mover asks before staging and before an install.
    CheckLocal {
        /// The partition that is being moved.
        key: PartitionKey,
        /// Receives whether this node already has a copy of the partition, and in what state.
        answer: ReplySender<LocalPartitionCopyState>,
    },
    /// Describes a copy that the mover has installed, before it asks for the ownership change, so
    /// that opening the copy needs no scan of the disk.
    Installed {
        /// The partition and epoch of the copy that the move has installed.
        copy: CopyId,
        /// The state of the installed partition copy's files.
        installed: InstalledCopy,
    },
    /// Move an installed partition copy back to its staging directory, unless it is already served.
    RollBack {
        /// The partition and epoch of the copy to roll back.
        copy: CopyId,
        /// The id of the move that installed the partition copy.
        move_id: MoveId,
        /// Succeeds once the partition copy is back in its staging directory.
        answer: ReplySender<Result<(), WireFault>>,
    },
    /// Put the unfinished records of a rescued copy into the ingress WAL, and delete the copy.
    SalvageRescued {
        /// The copy.
        rescued: FoundStaging,
        /// Whether the shard's standby lease table, if it has one, describes this copy.
        has_standby: bool,
        /// Fails if the request has to be repeated; what was salvaged is not sent again.
        answer: ReplySender<Result<(), WireFault>>,
    },
    /// The mover has installed this copy and its ownership change is applied: open it and serve.
    Serve {
        /// The partition and epoch of the copy that the move has installed.
        copy: CopyId,
        /// Receives the time at which the new owner opened the moved partition.
        answer: ReplySender<Result<Instant, WireFault>>,
    },
    /// Wait until a partition that has moved here has its leases, its dedup ids and its keys.
    AwaitReady {
        /// The partition and its epoch on this node.
        copy: CopyId,
        /// Receives `None` if the partition has closed, or could not read what it needs.
        answer: ReplySender<Option<TakeoverCost>>,
    },
}

impl From<MoveStepRequest> for ShardRequest {
    fn from(request: MoveStepRequest) -> Self {
        Self::Move(request)
    }
}
