//! The parameters and answers of a shard's requests.

use narad_core::consumers::LeaseHolderHash;
use narad_core::dedup::AssignedOffset;
use narad_core::defaults::{NACK_DETAIL_MAX_BYTES, NACK_REASON_MAX_BYTES};
use narad_core::fanout::Lag;
use narad_core::ids::{
    CopyId, NodeId, Nonce, Offset, PartitionIndex, PartitionKey, RaftIndex, TopicId, WalSeq, WallMs,
};
pub use narad_core::leases::Settle;
use narad_core::leases::{Backlog, OffsetRange};
use narad_core::manifest::{Manifest, SegmentId};
use narad_core::plural::count_with_noun;
use narad_core::retention::Expiring;
use narad_storage::{Batch, Record, RecordRef, StoredRecord};
use narad_wire::error::WireFault;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The parameters of a consume request, as passed to a partition's lease table or forwarded to
/// another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRequest {
    /// The topic to consume from.
    pub topic: TopicId,
    /// Most records to lease.
    pub max_records: usize,
    /// Most first deliveries to add once there are `max_records`, for a worker that fetches ahead.
    pub ahead: usize,
    /// Most bytes to deliver. The first record is delivered even if it is larger.
    pub max_bytes: usize,
    /// Restricts the request to one partition.
    pub partition: Option<PartitionIndex>,
    /// The consumer that gets the leases.
    pub holder: LeaseHolderHash,
    /// Whether a FIFO queue may deliver several records of one key at once, for the consumer to run
    /// in order.
    pub runs: bool,
    /// Whether the caller only moves records to another topic, which exempts it from a low
    /// `max_leases`.
    pub redrive: bool,
    /// Records at or above this offset are leased only if they have been delivered before.
    pub below: Option<Offset>,
    /// The visibility timeout of the leases; 0 uses the topic's setting.
    pub visibility_ms: u32,
    /// Whether the consumer polls each partition owner itself. When a record arrives, such a
    /// request yields to long polls waiting at this node, which can take the record without another
    /// network hop.
    pub local_only: bool,
    /// The caller has already collected some records for its response.
    pub has_records: bool,
    /// In a fair topic, only keys with at most so many leases are served: see
    /// [`narad_core::turns`].
    pub turn_ceiling: Option<u32>,
}

impl LeaseRequest {
    /// The same request, for the worker's free slots only.
    #[must_use]
    pub const fn without_ahead(self) -> Self {
        Self { ahead: 0, ..self }
    }

    /// Subtracts delivered records from the request's count and byte limits. Returns whether more
    /// are wanted.
    pub fn subtract_delivered_from_limits(&mut self, delivered: &[DeliveredRecord]) -> bool {
        let bytes = delivered
            .iter()
            .map(|delivery| delivery.record.bytes())
            .sum();
        self.max_records = self.max_records.saturating_sub(delivered.len());
        self.max_bytes = self.max_bytes.saturating_sub(bytes);
        self.has_records |= !delivered.is_empty();
        self.max_records > 0
            && self.max_bytes > 0
            && !delivered.first().is_some_and(|delivery| delivery.alone)
    }
}

/// Identifies the lease that a consumer acks, nacks or extends.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRef {
    /// The partition of the leased record.
    pub partition: PartitionIndex,
    /// The offset of the leased record.
    pub offset: Offset,
    /// Distinguishes this lease from other leases of the record.
    pub nonce: Nonce,
}

/// A consumer's ack, nack or other operation on leases, with an optional reason.
#[derive(Clone, Debug)]
pub struct SettleAction {
    /// The operation to apply to the leases.
    pub how: Settle,
    /// Why the records are nacked or rejected.
    pub reason: Option<Arc<str>>,
    /// The stack trace of that failure, or the like.
    pub detail: Option<Arc<str>>,
    /// The acks came with a consume, which waits for no sick owner. The client repeats those apart.
    pub is_carried: bool,
}

impl SettleAction {
    /// Ignores an empty reason or detail and truncates a long one: refusing the nack would only
    /// delay the retry.
    ///
    /// # Errors
    /// `invalid` for a reason or a detail without a nack or a reject.
    pub fn new(how: Settle, reason: &str, detail: &str) -> Result<Self, WireFault> {
        let cut = |text: &str, max_bytes| {
            let text = &text[..text.floor_char_boundary(max_bytes)];
            (!text.is_empty()).then(|| Arc::from(text))
        };
        let reason = cut(reason, NACK_REASON_MAX_BYTES);
        let detail = cut(detail, NACK_DETAIL_MAX_BYTES);

        let has_failed = matches!(how, Settle::Nack { .. } | Settle::Reject);
        if !has_failed && (reason.is_some() || detail.is_some()) {
            let given = if reason.is_some() { "reason" } else { "detail" };
            let message = format!("a {given} goes only with a nack that counts, or with a reject");
            return Err(crate::faults::invalid(
                message,
                "leave it out, or nack the record",
            ));
        }

        Ok(Self {
            how,
            reason,
            detail,
            is_carried: false,
        })
    }
}

impl From<Settle> for SettleAction {
    fn from(how: Settle) -> Self {
        Self {
            how,
            reason: None,
            detail: None,
            is_carried: false,
        }
    }
}

/// The records that a replay reads.
#[derive(Clone, Copy, Debug)]
pub struct ReplayRange {
    /// The partition to replay.
    pub partition: PartitionIndex,
    /// The first offset to replay.
    pub from: Offset,
    /// Start at the first record of this time or later, if that lies after `from`. 0 means any
    /// time.
    pub from_time: WallMs,
    /// The offset before which the replay ends.
    pub to: Offset,
    /// Most records to read in one replay batch.
    pub max_records: usize,
    /// Most bytes to read in one replay batch.
    pub max_bytes: usize,
    /// Leaves out records that are acked or leased.
    pub waiting_only: bool,
}

impl ReplayRange {
    /// A replay range that covers exactly one record.
    pub const fn single_record((partition, offset): (PartitionIndex, Offset)) -> Self {
        Self {
            partition,
            from: offset,
            from_time: WallMs(0),
            to: offset.plus(1),
            max_records: 1,
            max_bytes: 1,
            waiting_only: false,
        }
    }
}

/// One record on its way to a consumer.
#[derive(Clone, Debug)]
pub struct DeliveredRecord {
    /// The record's lease.
    pub lease: LeaseRef,
    /// The stored record that is delivered.
    pub record: StoredRecord,
    /// Deliveries of the record, this one included.
    pub deliveries: u32,
    /// The record may be a poison message that crashes consumers, so it is the only one in its
    /// response.
    pub alone: bool,
    /// When a queue's record was first delivered, if its owner knows that.
    pub first: Option<WallMs>,
}

/// The records that one replay call has read, and where to continue.
#[derive(Clone, Debug, Default)]
pub struct ReplayBatch {
    /// Records with their offsets.
    pub records: Vec<(Offset, StoredRecord)>,
    /// The offset at which the next call continues.
    pub next: Offset,
    /// First offset that can be read.
    pub start: Offset,
    /// The partition's high-watermark: the offset after its last readable record.
    pub hwm: Offset,
    /// The number of unreadable records that were skipped.
    pub skipped: u64,
    /// The id of the topic that the owner has read; 0 if an owner of 0.21.0 has.
    pub topic_id: u64,
}

impl ReplayBatch {
    /// The total size of the keys and values in this batch.
    pub fn bytes(&self) -> usize {
        self.records.iter().map(|(_, record)| record.bytes()).sum()
    }
}

/// The statistics of one partition, as its owner node reports them.
#[derive(Clone, Debug)]
pub struct PartitionStat {
    /// The partition and epoch.
    pub copy: CopyId,
    /// The partition's counters; `None` while it cannot be opened.
    pub figures: Option<PartitionCounters>,
    /// Why the partition cannot be opened, written or read; empty when it can.
    pub failure: String,
    /// How far each child topic is behind in copying this partition.
    pub lags: Vec<Lag>,
}

/// Counters of one open partition.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartitionCounters {
    /// The partition's unfinished records, counted by what keeps them from being delivered now.
    pub backlog: Backlog,
    /// Nacks, rejects and expired leases since the owner opened the partition.
    pub failures: u64,
    /// The data that the retention in the request would delete.
    pub expiring: Option<Expiring>,
    /// The partition's oldest retained offset.
    pub start: Offset,
    /// The partition's high-watermark: the offset after its last readable record.
    pub hwm: Offset,
    /// All records below this offset are acked or skipped.
    pub frontier: Offset,
    /// The number of the partition's segment files.
    pub segments: u64,
    /// The partition's size on disk.
    pub bytes: u64,
}

/// The source's response when a move's target opens or refreshes its copy session.
#[derive(Clone, Debug)]
pub struct CopySessionInfo {
    /// The current list of the partition's segments, for the move's target to copy.
    pub manifest: Manifest,
    /// The rate at which producers write to the partition.
    pub write_bytes_per_s: u64,
    /// The token with which the move's target may read segments over the bulk connection.
    pub bulk_token: u64,
}

/// The result of rereading a segment from the owner's disk.
#[derive(Clone, Debug, Default)]
pub struct SegmentDamageReport {
    /// Offsets that cannot be read, in order.
    pub damaged: Vec<OffsetRange>,
    /// How many of those offsets had no record, because a compaction had removed it.
    pub removed: u64,
    /// The segment's bytes differ from those that earlier manifests described.
    pub changed: bool,
}

/// The final state of a partition's log, taken while it is frozen for a move.
#[derive(Clone, Debug)]
pub struct FrozenLogSnapshot {
    /// The partition's final segment manifest, taken after appends have stopped.
    pub manifest: Manifest,
    /// Time from the freeze until appends in flight had settled, in µs.
    pub settle_us: u64,
    /// What the target lacks of the last segment, if the source has that in memory.
    pub tail: Option<narad_core::moves::tail::BufferedLogTail>,
}

/// The copies of a partition on this node, which the mover checks before it opens a session (rule
/// R1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalPartitionCopyState {
    /// This node has no installed copy of the partition and no open log of it.
    Clear,
    /// An old copy of the partition is in the way. Its records must be salvaged and its files
    /// deleted first.
    Occupied {
        /// The partition and epoch of the old copy left on this node.
        copy: CopyId,
    },
    /// A move has installed a copy here, and whether Raft made this node its owner is not known yet
    /// (rule R3).
    Unknown {
        /// The partition and epoch of the copy that a move has installed.
        copy: CopyId,
    },
}

/// An append that was not acknowledged.
#[derive(Debug)]
pub struct AppendFailure {
    /// The error that the append failed with.
    pub fault: Box<WireFault>,
    /// The failed append's records, if they may be sent elsewhere: nothing was written, or this
    /// node may have lost the partition. `None` if the outcome is unknown or no other place would
    /// take them.
    pub records: Option<Vec<Record>>,
}

impl AppendFailure {
    /// A failure before any write, so the records may be rerouted.
    pub fn reroutable(fault: WireFault, records: Vec<Record>) -> Self {
        Self {
            fault: Box::new(fault),
            records: Some(records),
        }
    }

    /// A failure that allows no rerouting: the outcome is unknown, or the refusal is final.
    pub fn not_reroutable(fault: WireFault) -> Self {
        Self {
            fault: Box::new(fault),
            records: None,
        }
    }
}

/// The offsets that an append gave its records.
#[derive(Clone, Debug)]
pub enum AppendedOffsets {
    /// The records have consecutive offsets, starting at this one.
    From(Offset),
    /// One offset per record, since some may be duplicates of earlier records.
    Each(Vec<AssignedOffset>),
}

impl AppendedOffsets {
    /// The offset and duplicate flag of the record at this index in the batch.
    pub fn offset_of_record(&self, index: usize) -> AssignedOffset {
        match self {
            Self::From(base) => AssignedOffset {
                offset: base.plus(index as u64),
                is_duplicate: false,
            },
            Self::Each(slots) => slots[index],
        }
    }
}

/// Records forwarded from an ingress WAL, with their sequence numbers, ready to be appended to
/// their partition.
pub struct WalSequencedBatch {
    /// Each record's sequence number in the ingress WAL, ascending.
    pub seqs: Vec<WalSeq>,
    /// The forwarded records to append.
    pub batch: Batch,
}

impl WalSequencedBatch {
    /// Copies the records into one batch.
    pub fn from_wal_records(records: &[(WalSeq, RecordRef<'_>)]) -> Self {
        Self {
            seqs: records.iter().map(|(seq, _)| *seq).collect(),
            batch: records.iter().map(|(_, record)| *record).collect(),
        }
    }
}

/// What one shard contributes to the node's readiness.
#[derive(Clone, Debug, Default)]
pub struct ShardHealth {
    /// Every partition that the shard owned at the start is open or has failed to open.
    pub started: bool,
    /// Owned partitions that cannot be opened, written or read, and why.
    pub failures: Vec<(PartitionKey, String)>,
}

/// Totals of one shard, for heartbeats and metrics.
#[derive(Clone, Debug, Default)]
pub struct ShardHeartbeatSummary {
    /// The applied Raft index when this summary was taken. Later records are routed with metadata
    /// at least this new.
    pub applied: RaftIndex,
    /// Records in the shard's ingress WALs or being appended to them.
    pub undispatched: u64,
    /// For each dead node, how many records in the ingress WALs can be forwarded only to that node.
    pub waiting_for: BTreeMap<NodeId, u64>,
    /// Old copies of partitions that this shard no longer owns, still on the disk.
    pub held_copies: u32,
    /// Whether the shard has produce requests in progress.
    pub producing: bool,
    /// Whether the shard has started, and its failed partitions.
    pub health: ShardHealth,
    /// Owned partitions and their bytes.
    pub partition_bytes: Vec<PartitionSize>,
    /// How far each child topic is behind in copying each open partition of its parent.
    pub lags: Vec<Lag>,
}

/// The size of a partition's log, and how fast it grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionSize {
    /// The partition.
    pub key: PartitionKey,
    /// The bytes of all segments.
    pub bytes: u64,
    /// The part of `bytes` that a quota does not count; see
    /// [`narad_core::retention::SizeLimit::spared_bytes`].
    pub spared_bytes: u64,
    /// The average rates of appends.
    pub rates: narad_core::load::AppendRates,
    /// Where the log ends. A heartbeat leaves that out if the leader should know it already.
    pub end: Option<Offset>,
}

impl SegmentDamageReport {
    /// The number of records lost to corruption in the segment.
    pub fn lost_records(&self) -> u64 {
        let offsets = self
            .damaged
            .iter()
            .map(|run| run.to.0.saturating_sub(run.from.0));
        offsets
            .fold(0, u64::saturating_add)
            .saturating_sub(self.removed)
    }

    /// Describes the damage for a log line or a report, if there is any.
    pub fn describe_damage(&self, segment: SegmentId) -> Option<String> {
        let file = narad_storage::format::segment::file_name(segment);
        let mut lost = self.damaged.iter().filter(|run| run.from < run.to);
        let Some(first) = lost.next() else {
            return (self.changed || !self.damaged.is_empty())
                .then(|| format!("{file}: no record is lost"));
        };
        let last = lost.next_back().unwrap_or(first).to;
        Some(format!(
            "{file}: {} lost from offset {} to before {last}",
            count_with_noun(self.lost_records(), "record is", "records are"),
            first.from
        ))
    }
}

/// What shards or nodes hold of some topics.
#[derive(Debug, Default)]
pub struct TopicStats {
    /// One report for each open or failed partition.
    pub partitions: Vec<PartitionStat>,
    /// The records that wait in ingress WALs.
    pub undispatched: BTreeMap<TopicId, u64>,
}

impl std::iter::Sum for TopicStats {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let mut all = Self::default();
        for part in parts {
            all.partitions.extend(part.partitions);
            for (topic, records) in part.undispatched {
                let sum = all.undispatched.entry(topic).or_default();
                *sum = sum.saturating_add(records);
            }
        }
        all
    }
}

/// What it took until a partition's new owner was ready for every client.
#[derive(Clone, Copy, Debug)]
pub struct TakeoverCost {
    /// The time from the end of the freeze until the owner had its leases, dedup ids and keys.
    pub ready_after: std::time::Duration,
    /// The bytes of the records that it has read from its log for those.
    pub reread_bytes: u64,
}
