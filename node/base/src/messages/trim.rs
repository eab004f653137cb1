//! What a trim has deleted on a shard, and what has kept it from deleting more.

use narad_core::ids::{Offset, PartitionIndex, TopicId};

/// The outcome of a trim.
#[derive(Debug, Default)]
pub struct TrimOutcome {
    /// The number of deleted records.
    pub records: u64,
    /// Their bytes on disk.
    pub bytes: u64,
    /// The partitions that keep records.
    pub kept: Vec<UntrimmedPartition>,
}

/// A partition whose oldest segment stays, and with it all later ones.
#[derive(Debug)]
pub struct UntrimmedPartition {
    /// The partition.
    pub index: PartitionIndex,
    /// The number of its offsets that lie before its oldest unfinished record.
    pub acked_offsets: u64,
    /// Everything that keeps the segment.
    pub obstacles: Vec<TrimObstacle>,
}

/// One reason why a segment stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimObstacle {
    /// Some of its records are not finished.
    Unfinished {
        /// The oldest unfinished record.
        first: Offset,
        /// The time until that record is due, if it is delayed.
        due_in_ms: Option<u64>,
        /// The number of the segment's other unfinished records.
        others: u64,
    },
    /// A child has not copied all its records.
    Child {
        /// The child that lags most.
        child: TopicId,
        /// How long that child lets a record wait before it copies it.
        delay_ms: u64,
    },
    /// Its dedup ids are still in their window.
    DedupIds {
        /// The time until the last of them leaves the window.
        left_ms: u64,
    },
    /// A move is copying the partition.
    Move,
    /// A backup has not copied it yet.
    Backup,
}
