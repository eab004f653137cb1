//! Finds the shard of a partition without a lock.
//!
//! An entry of the node's [table](narad_core::shard_table) never changes while its topic exists, so
//! each shard keeps the entries that it has looked up.

use crate::Shard;
use narad_base::context::ExecutorRequestSender;
use narad_base::messages::ShardRequest;
use narad_core::ids::{CopyId, Epoch, PartitionKey, ShardIndex};
use narad_core::meta::MetaState;

impl Shard {
    /// The shard that has the partition whenever it is on this node.
    pub fn shard_of(&self, key: PartitionKey) -> ShardIndex {
        if self.ctx.shards.len() == 1 {
            return self.index;
        }

        let mut known = self.known_shards.borrow_mut();
        *known
            .entry(key)
            .or_insert_with(|| self.ctx.shard_index_for_partition(key))
    }

    /// The request channel of [`Shard::shard_of`].
    pub fn channel_of(&self, key: PartitionKey) -> &ExecutorRequestSender<ShardRequest> {
        &self.ctx.shards[self.shard_of(key).0 as usize]
    }

    /// Whether the partition is this shard's, regardless of which node owns it.
    pub(crate) fn is_shard_of(&self, key: PartitionKey) -> bool {
        self.shard_of(key) == self.index
    }

    /// Whether this shard has files of the partition, or works on it.
    pub(crate) fn has_anything_of(&self, key: PartitionKey) -> bool {
        let copy = |epoch| CopyId {
            key,
            epoch: Epoch(epoch),
        };
        let copies = self.logs.copies.borrow();

        copies.range(copy(0)..=copy(u64::MAX)).next().is_some()
            || self.logs.slots.borrow().contains_key(&key)
    }

    /// Drops the entries of deleted topics whose last files are gone.
    pub(crate) fn forget_shards_of_deleted_topics(&self, state: &MetaState) {
        let mut known = self.known_shards.borrow_mut();
        known.retain(|key, _| state.topics.contains_key(&key.topic));

        let mut table = self.ctx.lock_shard_table();
        let deleted = table.deleted_partitions(self.index, state);
        for key in Vec::from_iter(deleted.filter(|key| !self.has_anything_of(*key))) {
            table.remove(key);
        }
    }
}
