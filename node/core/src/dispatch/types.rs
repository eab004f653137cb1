//! The dispatcher's inputs, effects and bounds.
//!
//! Invariants: every queue and every wait of the dispatcher has its bound here.

use crate::ids::{Epoch, NodeId, PartitionIndex, PartitionKey, TopicId, WalSeq};
use crate::meta::MetaState;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The maximum number of records of one batch.
pub const BATCH_RECORDS: usize = 1_000;
/// The maximum number of bytes of one batch, unless a single record is larger.
pub const BATCH_BYTES: u64 = 512 << 10;
/// The maximum number of batches in flight. With [`BATCH_BYTES`] this bounds a dispatcher's memory.
pub const SENDS_MAX: usize = 64;
/// The maximum number of batches in flight to one node.
pub const SENDS_PER_NODE_MAX: usize = 8;
/// The maximum number of queued records of one partition; the rest stay in the WAL until there is room.
pub const QUEUE_MAX: usize = 4_096;
/// Records that a partition may queue even when the window is full. An overflowed queue is refilled
/// below half of this.
pub const QUEUE_LOW: usize = 64;
/// The maximum number of queued records in all, not counting [`QUEUE_LOW`] for each partition.
pub const WINDOW_MAX: usize = 131_072;
/// Records read from the WAL at once.
pub const READ_MAX: usize = 4_096;
/// First backoff after a refusal; it doubles with each further one.
pub const RETRY_MIN_MS: u64 = 10;
/// Longest backoff after a refusal.
pub const RETRY_MAX_MS: u64 = 1_000;
/// Longest wait that an owner may ask for.
pub const RETRY_ADVICE_MAX_MS: u64 = 5_000;

const _: () = {
    assert!(QUEUE_LOW > 1 && QUEUE_LOW < QUEUE_MAX && QUEUE_MAX <= WINDOW_MAX);
    assert!(SENDS_PER_NODE_MAX * 4 <= SENDS_MAX);
    assert!(RETRY_MIN_MS > 0 && RETRY_MIN_MS < RETRY_MAX_MS);
};

/// One record of the WAL, without its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The record's sequence.
    pub seq: WalSeq,
    /// The record's partition.
    pub key: PartitionKey,
    /// The client named the partition.
    pub pinned: bool,
    /// Bytes of key and value.
    pub bytes: u64,
}

/// The outcome of sending a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendOutcome {
    /// The batch is durable at the owner, possibly from an earlier attempt.
    Appended,
    /// Refused, unreachable, or no answer: it is sent again.
    Again {
        /// The wait that the owner advised; 0 for no advice.
        retry_after_ms: u64,
    },
}

/// An event for the dispatcher.
#[derive(Debug)]
pub enum DispatchInput {
    /// This state is applied here.
    Applied(Arc<MetaState>),
    /// Records have become durable in the WAL.
    Arrived,
    /// A read has finished.
    Read {
        /// The records found, in sequence order.
        entries: Vec<Entry>,
        /// No durable record follows them.
        exhausted: bool,
    },
    /// A read has failed; it is retried after a pause.
    ReadFailed,
    /// A send has finished.
    Sent {
        /// The batch's partition.
        key: PartitionKey,
        /// The batch's outcome.
        end: SendOutcome,
    },
    /// A rerouting has ended.
    Rerouted {
        /// The partition that the records belonged to.
        key: PartitionKey,
        /// The records are durable under the other partition.
        durable: bool,
    },
    /// A barrier has ended. An earlier `Applied` carried the state that it confirmed.
    Barrier {
        /// The barrier succeeded.
        confirmed: bool,
    },
    /// The time that [`super::Dispatch::next_wake`] asked for has come.
    Tick,
}

/// I/O that the dispatcher asks its caller to perform. The effects of one step must be started in order, so that a
/// read does not find records that an earlier effect marked as done.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DispatchEffect {
    /// Read the WAL and answer with `Read`.
    Read {
        /// First sequence.
        from: WalSeq,
        /// The maximum number of records.
        max: usize,
    },
    /// Send these records to the owner (which may be this node) and answer with `Sent`.
    Send {
        /// The partition.
        key: PartitionKey,
        /// The partition's owner.
        to: NodeId,
        /// The partition's epoch.
        epoch: Epoch,
        /// The records' sequences, ascending.
        seqs: Vec<WalSeq>,
    },
    /// Make these records durable in the WAL under another partition of the topic, as new
    /// entries, and answer with `Rerouted`.
    Reroute {
        /// Their partition, whose owner is dead.
        key: PartitionKey,
        /// The partition that takes them.
        to: PartitionIndex,
        /// The records' sequences.
        seqs: Vec<WalSeq>,
    },
    /// Mark these records as done in the WAL.
    Done {
        /// The records' sequences.
        seqs: Vec<WalSeq>,
    },
    /// Mark these records as done without sending them: a barrier has confirmed that their topic is
    /// deleted.
    Discard {
        /// The topic.
        topic: TopicId,
        /// The records' sequences.
        seqs: Vec<WalSeq>,
    },
    /// Run a barrier, feed its state in with `Applied`, and answer with `Barrier`.
    Barrier,
}
