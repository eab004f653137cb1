//! Records on their way to and from a client.

use crate::convert::{FullRecord, Record};
use crate::error::WireFault;
use narad_core::ids::{Nonce, Offset, PartitionIndex, TopicId};
use std::rc::Rc;

/// What became of a record that was produced. Either way it is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Produced {
    /// It is in its partition.
    Committed {
        /// Which one.
        partition: PartitionIndex,
        /// Where.
        offset: Offset,
    },
    /// It is in the answering node's ingress WAL and will be delivered to its partition's owner.
    Accepted,
}

/// As [`Produced`], for a record that may have a dedup id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    /// Where it is, or its first copy.
    pub place: Produced,
    /// It is a repeat, and was not stored again. A record that is only [`Produced::Accepted`] is judged later.
    pub is_duplicate: bool,
}

impl From<Stored> for Produced {
    fn from(stored: Stored) -> Self {
        stored.place
    }
}

/// The results of a produce call without their marks of duplicates.
pub(super) fn places(results: Vec<Result<Stored, WireFault>>) -> Vec<Result<Produced, WireFault>> {
    results
        .into_iter()
        .map(|one| one.map(Produced::from))
        .collect()
}

/// One delivered, unacked record, as its consumer names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The partition.
    pub partition: PartitionIndex,
    /// The record.
    pub offset: Offset,
    /// Proof.
    pub nonce: Nonce,
}

/// One record with its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery<T = Record> {
    /// What to ack.
    pub lease: Lease,
    /// The record.
    pub record: T,
    /// How many times it has been delivered, this one included.
    pub deliveries: u32,
    /// The topic's incarnation.
    pub topic: TopicId,
    /// Who leased it: that node is asked first to settle it.
    pub node: Rc<str>,
}

/// One record of a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replayed<T = Record> {
    /// Where it is.
    pub offset: Offset,
    /// The record.
    pub record: T,
}

/// A batch of a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayBatch<T = Record> {
    /// Records in offset order.
    pub records: Vec<Replayed<T>>,
    /// Where the next call goes on.
    pub next: Offset,
    /// First offset that is kept.
    pub start: Offset,
    /// High-watermark.
    pub hwm: Offset,
    /// Records that could not be read and were passed over.
    pub skipped: u64,
}

// Only for the plain form, so that `ReplayBatch::default()` needs no type.
impl Default for ReplayBatch {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            next: Offset(0),
            start: Offset(0),
            hwm: Offset(0),
            skipped: 0,
        }
    }
}

impl<T> ReplayBatch<T> {
    /// Whether nothing is left below `to` now.
    #[must_use]
    pub fn is_done(&self, to: Offset) -> bool {
        self.next >= to.min(self.hwm)
    }
}

impl ReplayBatch<FullRecord> {
    /// The same without the records' extras.
    pub(super) fn plain(self) -> ReplayBatch {
        let plain = |one: Replayed<FullRecord>| Replayed {
            offset: one.offset,
            record: one.record.into(),
        };
        ReplayBatch {
            records: self.records.into_iter().map(plain).collect(),
            next: self.next,
            start: self.start,
            hwm: self.hwm,
            skipped: self.skipped,
        }
    }
}

/// The same deliveries without their records' extras.
pub(super) fn plain(deliveries: Vec<Delivery<FullRecord>>) -> Vec<Delivery> {
    let plain = |one: Delivery<FullRecord>| Delivery {
        lease: one.lease,
        record: one.record.into(),
        deliveries: one.deliveries,
        topic: one.topic,
        node: one.node,
    };
    deliveries.into_iter().map(plain).collect()
}
