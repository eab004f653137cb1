//! What a fair topic's partitions on this node offer to the next consume: see
//! [`narad_core::turns`].
//!
//! Invariants: only a partition's shard changes its entry; a plain topic has no entries.

use super::lock;
use narad_core::ids::PartitionIndex;
use narad_core::turns::Offer;
use narad_core::waiters::PollRight;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// A partition of a fair topic that is not empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionOffer {
    /// The partition and its shard.
    pub at: PollRight,
    /// `None` while something holds its records back.
    pub offer: Option<Offer>,
}

/// The offers of one topic.
#[derive(Default)]
pub struct Offers(Mutex<BTreeMap<PartitionIndex, PartitionOffer>>);

impl Offers {
    pub(super) fn set(&self, partition: PartitionIndex, entry: Option<PartitionOffer>) {
        let mut entries = lock(&self.0);
        match entry {
            Some(entry) => entries.insert(partition, entry),
            None => entries.remove(&partition),
        };
    }

    pub fn all(&self) -> Vec<PartitionOffer> {
        lock(&self.0).values().copied().collect()
    }

    pub fn of_partition(&self, partition: PartitionIndex) -> Option<Offer> {
        lock(&self.0).get(&partition)?.offer
    }

    /// What the node offers to other nodes.
    pub fn of_node(&self) -> Option<Offer> {
        let entries = lock(&self.0);
        let offers = entries.values().filter_map(|entry| entry.offer);
        offers.reduce(Offer::joined_with)
    }
}
