//! The partitions that wait for the reconcile loop.

use narad_core::ids::PartitionKey;
use std::cell::RefCell;
use std::collections::BTreeSet;
use tokio::sync::Notify;

/// Partitions to reconcile because of a local event rather than a metadata change.
#[derive(Default)]
pub(crate) struct ReconcileQueue {
    pub(super) keys: RefCell<BTreeSet<PartitionKey>>,
    pub(super) woken: Notify,
}

impl ReconcileQueue {
    /// Queues a partition and wakes the loop.
    pub(crate) fn add(&self, key: PartitionKey) {
        self.keys.borrow_mut().insert(key);
        self.woken.notify_one();
    }
}
