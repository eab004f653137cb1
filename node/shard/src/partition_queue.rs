//! The partitions that wait for one of a shard's loops.

use narad_core::ids::PartitionKey;
use std::cell::RefCell;
use std::collections::BTreeSet;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The partitions that have asked for a loop's next round, so that it need not visit the others.
#[derive(Default)]
pub(crate) struct PartitionQueue {
    keys: RefCell<BTreeSet<PartitionKey>>,
    woken: Notify,
}

impl PartitionQueue {
    /// Queues a partition and wakes the loop.
    pub(crate) fn add(&self, key: PartitionKey) {
        self.keys.borrow_mut().insert(key);
        self.woken.notify_one();
    }

    /// Waits for a request. It may be one that the last round has taken already.
    pub(crate) fn wait(&self) -> Notified<'_> {
        self.woken.notified()
    }

    pub(crate) fn take(&self) -> BTreeSet<PartitionKey> {
        self.keys.take()
    }
}
