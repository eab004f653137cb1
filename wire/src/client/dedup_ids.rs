//! Random dedup ids that lead to a healthy owner.
//!
//! The id of a keyless record chooses its partition, and no node may move the record from there,
//! because only that partition recognises a repeat. So the client draws until the id suits. It does
//! that just before the first send. A later change would store the record twice.

use super::locator::TopicRoutingTable;
use super::probes::WatchedNodes;
use crate::convert::Record;
use crate::limits::ID_DRAWS_MAX;
use narad_core::ids::PartitionIndex;
use std::time::Duration;

/// A dedup id that no other record has.
pub fn random_dedup_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl TopicRoutingTable {
    /// Whether records with ids may be sent again while a call with this timeout is open. In an
    /// ordered topic that gains nothing, since only the owner can confirm them.
    pub(super) fn allows_early_repeat(&self, timeout: Duration) -> bool {
        !self.is_ordered && self.dedup_window > timeout
    }

    /// Draws again the random ids of unsent, keyless records that would wait for a sick owner.
    pub(super) fn redraw_ids(
        &self,
        nodes: &WatchedNodes,
        records: &mut dyn Iterator<Item = &mut Record>,
    ) {
        let mut records = records.peekable();
        if records.peek().is_none() {
            return;
        }

        // If the client reaches no owner itself, only the node's opinion counts.
        let owners = self.distinct_owner_addresses();
        let mut sick = Vec::from_iter(owners.iter().filter(|addr| nodes.seems_sick(addr)));
        if sick.len() == owners.len() {
            sick.clear();
        }

        let is_healthy = |partition: PartitionIndex| {
            let owner = self.owner_of_partition(partition);
            owner.is_some_and(|addr| !sick.contains(&addr))
                && !self.avoided.contains(&self.owner_ids[partition.0 as usize])
        };
        if !(0..self.owner_ids.len() as u32)
            .map(PartitionIndex)
            .any(is_healthy)
        {
            return;
        }

        let suits = |id: &[u8]| self.partition_of_key(id).is_some_and(is_healthy);
        for record in records {
            let mut draws = std::iter::repeat_with(random_dedup_id).take(ID_DRAWS_MAX);
            if !record.extras.dedup_id().is_some_and(suits)
                && let Some(id) = draws.find(|id| suits(id.as_bytes()))
            {
                *record = std::mem::take(record).dedup_id(id);
            }
        }
    }
}
