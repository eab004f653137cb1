//! The dispatcher's inputs, effects and bounds.
//!
//! Invariants: every queue and every wait of the dispatcher has its bound here.

use crate::ids::{Epoch, NodeId, PartitionIndex, PartitionKey, TopicId, WalSeq};
use crate::meta::MetaState;
use crate::suspicion::Suspects;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The maximum number of records of one batch.
pub const DISPATCH_BATCH_RECORDS_MAX: usize = 1_000;
/// The maximum number of bytes of one batch, unless a single record is larger.
pub const BATCH_BYTES: u64 = 512 << 10;
/// The maximum number of batches in flight. With [`BATCH_BYTES`] this bounds a dispatcher's memory.
pub const BATCHES_IN_FLIGHT_MAX: usize = 64;
/// The maximum number of batches in flight to one node.
pub const NODE_BATCHES_IN_FLIGHT_MAX: usize = 8;
/// Records read from the WAL at once.
pub const RECORDS_PER_WAL_READ: usize = 4_096;
/// Bytes read from the WAL at once.
pub const BYTES_PER_WAL_READ: usize = 2 << 20;
/// The maximum number of queued records of one partition; the rest stay in the WAL until there is
/// room. A queue that is half empty has room for a whole read.
pub const PARTITION_QUEUED_RECORDS_MAX: usize = 2 * RECORDS_PER_WAL_READ;
/// What all queues may hold together. An owner that has nothing else to send may exceed this by one
/// read, so that no owner starves another.
pub const QUEUED_MAX: Tally = Tally {
    records: 131_072,
    bytes: 12 << 20,
};
/// Once the queues hold this much, those that cannot send give up their records.
pub(super) const CROWDED: Tally = Tally {
    records: QUEUED_MAX.records / 4,
    bytes: QUEUED_MAX.bytes / 4,
};
/// An owner's queues are refilled while they hold less than this, which fills all its open batches.
pub(super) const REFILL_WINDOW: Tally = Tally {
    records: QUEUED_MAX.records / 4,
    bytes: NODE_BATCHES_IN_FLIGHT_MAX as u64 * BATCH_BYTES,
};
/// A queue whose sends fail for this long is *stuck*, and its owner's other queues go on without
/// it. That is far longer than a move's freeze.
pub(super) const STUCK_AFTER_MS: u64 = 1_000;
/// A node that has owed an answer for this long, and has given none, gets no further batch. Its
/// disk may have stalled, which it can tell only a second later.
pub const SEND_OVERDUE_MS: u64 = 300;
/// First backoff after a refusal; it doubles with each further one.
pub const RETRY_MIN_MS: u64 = 10;
/// Longest backoff after a refusal.
pub const RETRY_MAX_MS: u64 = 1_000;
/// The longest retry delay that a partition's owner may ask the dispatcher for.
pub const OWNER_RETRY_AFTER_MAX_MS: u64 = 5_000;

const _: () = {
    assert!(PARTITION_QUEUED_RECORDS_MAX as u64 <= REFILL_WINDOW.records);
    assert!(NODE_BATCHES_IN_FLIGHT_MAX * 4 <= BATCHES_IN_FLIGHT_MAX);
    assert!(RETRY_MIN_MS > 0 && RETRY_MIN_MS < RETRY_MAX_MS);
};

/// A number of records, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tally {
    /// The number of records.
    pub records: u64,
    /// The bytes of their content.
    pub bytes: u64,
}

impl Tally {
    pub(super) const fn of_record(bytes: u64) -> Self {
        Self { records: 1, bytes }
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
    }

    /// Stops at zero.
    pub(super) const fn subtract(&mut self, other: Self) {
        self.records = self.records.saturating_sub(other.records);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }

    pub(super) const fn is_below(self, limit: Self) -> bool {
        self.records < limit.records && self.bytes < limit.bytes
    }
}

/// One record of the WAL, without its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalRecordSummary {
    /// The record's sequence number in the WAL.
    pub seq: WalSeq,
    /// The record's partition.
    pub key: PartitionKey,
    /// The producer chose the partition, so the record must not be rerouted.
    pub pinned: bool,
    /// The [hash](crate::routing::stable_hash) of the record's key, if it has one.
    pub key_hash: Option<u64>,
    /// Bytes of key and value.
    pub bytes: u64,
}

/// The outcome of sending a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendOutcome {
    /// The batch is durable at the owner, possibly from an earlier attempt.
    Appended,
    /// The batch is to be sent again.
    Again {
        /// The retry delay that the partition's owner asked for; 0 if none.
        retry_after_ms: u64,
        /// False if this attempt never left the node, or was refused before any write.
        may_be_stored: bool,
    },
}

/// An event for the dispatcher.
#[derive(Debug)]
pub enum DispatchInput {
    /// This node has applied a new version of the cluster metadata.
    Applied(Arc<MetaState>),
    /// This node has changed its opinion of its peers, or of partitions that have failed.
    Suspected(Suspects),
    /// Records have become durable in the WAL.
    Arrived,
    /// A read of the ingress WAL has finished.
    Read {
        /// The records found, in sequence order.
        entries: Vec<WalRecordSummary>,
        /// Whether the read reached the last durable record of the WAL.
        exhausted: bool,
    },
    /// A read has failed; it is retried after a pause.
    ReadFailed,
    /// Sending a batch to its partition's owner has succeeded or failed.
    Sent {
        /// The batch's partition.
        key: PartitionKey,
        /// The batch's outcome.
        end: SendOutcome,
    },
    /// Rewriting WAL records under another partition has succeeded or failed.
    Rerouted {
        /// The partition that the records belonged to.
        key: PartitionKey,
        /// The records are durable under the other partition.
        durable: bool,
    },
    /// A Raft read barrier has ended. An earlier `Applied` input carried the metadata that it
    /// confirmed.
    Barrier {
        /// Whether the Raft read barrier succeeded.
        confirmed: bool,
    },
    /// The time that [`super::WalDispatchMachine::next_wake`] asked for has come.
    Tick,
    /// The node is stopping, so no further batch may begin.
    Stop,
}

/// I/O that the dispatcher asks its caller to perform. The effects of one step must be started in
/// order, so that a read does not find records that an earlier effect marked as done.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DispatchEffect {
    /// Read the WAL and answer with `Read`.
    Read {
        /// The sequence number of the first WAL record to read.
        from: WalSeq,
        /// The maximum number of WAL records to read.
        max: usize,
    },
    /// Send these records to the owner (which may be this node) and answer with `Sent`.
    Send {
        /// The partition that the batch is sent to.
        key: PartitionKey,
        /// The partition's owner.
        to: NodeId,
        /// The partition's epoch.
        epoch: Epoch,
        /// The WAL sequence numbers of the records to send, ascending.
        seqs: Vec<WalSeq>,
    },
    /// Make these records durable in the WAL under other partitions of the topic, as new entries.
    /// Then end the originals durably, and answer with `Rerouted`.
    Reroute {
        /// The records' original partition, which has failed or whose owner is away.
        key: PartitionKey,
        /// The partition that each record is rerouted to.
        to: Vec<PartitionIndex>,
        /// The WAL sequence numbers of the records to reroute.
        seqs: Vec<WalSeq>,
    },
    /// Mark these records as done in the WAL.
    Done {
        /// The WAL sequence numbers of the records that are done.
        seqs: Vec<WalSeq>,
    },
    /// Mark these records as done without sending them: a Raft read barrier has confirmed that
    /// their topic is deleted.
    Discard {
        /// The deleted topic.
        topic: TopicId,
        /// The WAL sequence numbers of the records to discard.
        seqs: Vec<WalSeq>,
    },
    /// Drop these records from memory. They stay in the WAL, and are read again later.
    Evict {
        /// The WAL sequence numbers of the records that are no longer queued.
        seqs: Vec<WalSeq>,
    },
    /// Run a Raft read barrier, pass the resulting metadata in as `Applied`, and then report
    /// `Barrier`.
    Barrier,
}
