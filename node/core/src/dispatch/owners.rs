//! Counts the waiting records by owner, and decides how much of the WAL one owner may take.

use super::{Tally, WalDispatchMachine};
use crate::ids::{NodeId, PartitionKey};
use alloc::collections::BTreeMap;

/// What an entry takes on the disk beyond its content: its route and its lengths.
const ENTRY_OVERHEAD_BYTES: u64 = 24;
/// One owner's records may take this many times the WAL's free space. So a single absent owner gets
/// three quarters of the WAL, and any number of them leave some room for the others.
const OWNER_TO_FREE_RATIO: u64 = 3;

/// A number for each partition, and its sum for each owner.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct OwnerSums {
    by_partition: BTreeMap<PartitionKey, (NodeId, u64)>,
    by_owner: BTreeMap<NodeId, u64>,
}

impl OwnerSums {
    fn add(&mut self, key: PartitionKey, owner: &NodeId, amount: u64) {
        if amount > 0 {
            *self.by_owner.entry(owner.clone()).or_default() += amount;
            self.by_partition.insert(key, (owner.clone(), amount));
        }
    }

    fn remove(&mut self, key: PartitionKey) {
        let Some((owner, amount)) = self.by_partition.remove(&key) else {
            return;
        };

        let sum = self.by_owner.get_mut(&owner).expect("it was added");
        *sum -= amount;
        if *sum == 0 {
            self.by_owner.remove(&owner);
        }
    }
}

impl WalDispatchMachine {
    /// Counts, by owner, the records that only a dead owner can take. These are pinned records, and
    /// all records of a topic whose owners are all dead or suspects.
    pub fn records_waiting_for_dead_owners(&self) -> BTreeMap<NodeId, u64> {
        self.stranded_records.by_owner.clone()
    }

    /// The owners for which a WAL with this much free space takes no further records, each with the
    /// bytes that wait for it.
    pub fn owners_without_room(&self, free_bytes: u64) -> BTreeMap<NodeId, u64> {
        let room_bytes = free_bytes.saturating_mul(OWNER_TO_FREE_RATIO);

        let owners = self.waiting_bytes.by_owner.iter();
        owners
            .filter(|(_, bytes)| **bytes > room_bytes)
            .map(|(owner, bytes)| (owner.clone(), *bytes))
            .collect()
    }

    pub(super) fn count_by_owner(&mut self, key: PartitionKey, can_reroute: bool) {
        self.waiting_bytes.remove(key);
        self.stranded_records.remove(key);

        // A finished queue may still count records that were lost to damage.
        let queue = &self.queues[&key];
        let Some(assignment) = self.state.assignment(key).filter(|_| !queue.is_finished()) else {
            return;
        };

        let owner = &assignment.owner;
        let Tally { records, bytes } = queue.waiting;
        self.waiting_bytes
            .add(key, owner, bytes + records * ENTRY_OVERHEAD_BYTES);

        if !self.state.is_alive(owner) {
            let stranded_count = if can_reroute {
                queue.waiting_pinned_count
            } else {
                records
            };
            self.stranded_records.add(key, owner, stranded_count);
        }
    }
}
