//! The result types of produce, consume and replay calls.

use crate::convert::Record;
use narad_core::defaults::NACK_REASON_MAX_BYTES;
use narad_core::ids::{Nonce, Offset, PartitionIndex, TopicId};
use std::rc::Rc;

/// Where a produced record was stored. The record is durable in both cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Produced {
    /// The record is appended to its partition.
    Committed {
        /// The record's partition.
        partition: PartitionIndex,
        /// The record's offset.
        offset: Offset,
    },
    /// The record is in the called node's ingress WAL, and will be forwarded to its partition's
    /// owner.
    Accepted,
}

/// The result of producing a record: its location ([`Produced`]), and whether its dedup id made it
/// a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    /// Where the record is stored; for a duplicate, where the original is.
    pub place: Produced,
    /// Whether the record was dropped as a duplicate. A record that is only [`Produced::Accepted`]
    /// is deduplicated later.
    pub is_duplicate: bool,
}

/// The handle with which a consumer acks, nacks or extends one delivered record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The leased record's partition.
    pub partition: PartitionIndex,
    /// The record's offset.
    pub offset: Offset,
    /// The token that proves that the caller holds this lease.
    pub nonce: Nonce,
}

/// One record with its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The handle with which to ack the record.
    pub lease: Lease,
    /// The delivered record.
    pub record: Record,
    /// How many times the record has been delivered, including this delivery.
    pub deliveries: u32,
    /// The topic's id, which changes when the topic is deleted and created again.
    pub topic: TopicId,
    /// The address of the node that delivered the record. Acks and nacks go there first.
    pub node: Rc<str>,
}

/// A record with its offset, as read by a replay, which leases nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replayed {
    /// The record's offset.
    pub offset: Offset,
    /// The replayed record.
    pub record: Record,
}

/// The records that one replay call read from a partition, and the offset at which to continue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayBatch {
    /// Records in offset order.
    pub records: Vec<Replayed>,
    /// The offset at which the next replay call continues.
    pub next: Offset,
    /// The partition's earliest retained offset.
    pub start: Offset,
    /// The partition's high-watermark: the offset after its last readable record.
    pub hwm: Offset,
    /// Records that could not be read and were passed over.
    pub skipped: u64,
    /// Changes when the topic is deleted and created again; 0 from a node of 0.21.0.
    pub topic_id: u64,
}

impl ReplayBatch {
    /// Whether the replay has reached `to` or the high-watermark.
    pub fn is_done(&self, to: Offset) -> bool {
        self.next >= to.min(self.hwm)
    }
}

/// Why records have failed, no longer than a node keeps it.
#[derive(Clone, Default)]
pub(super) struct Explanation {
    pub(super) reason: Rc<str>,
    pub(super) detail: Option<Rc<str>>,
}

impl From<&str> for Explanation {
    fn from(reason: &str) -> Self {
        Self {
            reason: reason[..reason.floor_char_boundary(NACK_REASON_MAX_BYTES)].into(),
            detail: None,
        }
    }
}
