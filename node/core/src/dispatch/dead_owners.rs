//! What the dispatcher knows about the records that wait for dead owners.

use crate::ids::{NodeId, PartitionKey, TopicId};
use crate::meta::{MetaState, Topic};
use crate::suspicion::Suspects;
use alloc::collections::BTreeMap;

/// Counts the records that only a dead owner can take.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct DeadOwners {
    by_partition: BTreeMap<PartitionKey, (NodeId, u64)>,
    pub(super) records_by_owner: BTreeMap<NodeId, u64>,
    /// Saves each queue of a topic a look at all its partitions. It holds for one version of the
    /// metadata and the suspects.
    has_usable_owner: BTreeMap<TopicId, bool>,
}

impl DeadOwners {
    /// Whether a partition of the topic could take the records of an owner that is away.
    pub(super) fn can_reroute(
        &mut self,
        state: &MetaState,
        suspects: &Suspects,
        topic: &Topic,
    ) -> bool {
        let look = || {
            topic
                .partitions
                .iter()
                .any(|assignment| suspects.can_route_to(state, &assignment.owner))
        };
        *self.has_usable_owner.entry(topic.id).or_insert_with(look)
    }

    pub(super) fn forget_usable_owners(&mut self) {
        self.has_usable_owner.clear();
    }

    /// Counts a partition's records, after it was [removed](Self::remove).
    pub(super) fn add(&mut self, key: PartitionKey, owner: &NodeId, records: u64) {
        if records > 0 {
            *self.records_by_owner.entry(owner.clone()).or_default() += records;
            self.by_partition.insert(key, (owner.clone(), records));
        }
    }

    pub(super) fn remove(&mut self, key: PartitionKey) {
        let Some((owner, records)) = self.by_partition.remove(&key) else {
            return;
        };

        let sum = self.records_by_owner.get_mut(&owner).expect("it was added");
        *sum -= records;
        if *sum == 0 {
            self.records_by_owner.remove(&owner);
        }
    }
}
