//! Closes a partition for good: its epoch has ended, its topic is deleted, or the node stops.
//!
//! Invariant: the lease table is closed before its last save, and before it is left for a handover.

use crate::partition::Partition;
use crate::{PartitionOpenState, PartitionSlot, Shard};
use narad_core::ids::CopyId;
use narad_core::reclaim::classify_partition_copy;
use std::rc::Rc;

impl Shard {
    /// Closes a partition's log once its ownership epoch has ended. The metadata then decides what
    /// happens to its files.
    pub(crate) fn close_if_ownership_ended(self: &Rc<Self>, partition: &Rc<Partition>) {
        if !partition.source.is_stopped() {
            return;
        }
        let copy = partition.copy;
        self.spawn_exclusive_partition_task(copy, async move |shard| {
            let slot = shard.get_or_create_slot(copy.key);
            shard.close_partition(&slot, copy).await;
        });
    }

    /// Stops serving a partition and closes its log, after appends in flight have finished.
    pub(crate) async fn close_partition(self: &Rc<Self>, slot: &Rc<PartitionSlot>, copy: CopyId) {
        let _guard = slot.mutex.lock().await;
        self.close_partition_locked(slot, copy).await;
    }

    /// Closes a partition's log like [`Shard::close_partition`], for a caller that already holds
    /// the slot's mutex.
    pub(crate) async fn close_partition_locked(
        self: &Rc<Self>,
        slot: &Rc<PartitionSlot>,
        copy: CopyId,
    ) {
        let Some(partition) = slot.partition_if_open().filter(|open| open.copy == copy) else {
            return;
        };

        self.set_open_state(slot, PartitionOpenState::Idle);
        partition.abort_copy_session();
        partition.feeders.take();
        partition.change_leases().table().close();
        self.keep_leases_for_handover(&partition);

        partition.wait_for_appends().await;
        let handed_over_end =
            classify_partition_copy(&self.ctx.id, &self.ctx.applied_metadata(), copy, None)
                .epoch_end_if_fully_moved(partition.log.end());
        if let (Some(end), None) = (handed_over_end, partition.log.failed()) {
            // The new owner has every record, so this copy needs neither a salvage nor a clean
            // close.
            self.moves.handed_over.borrow_mut().insert(copy, end);
            return partition.log.clone().abandon().await;
        }
        // Wait for dead letters in flight, so that the saved lease table includes them.
        drop(partition.delivery.dead_letter_lock().lock().await);

        if partition.log.failed().is_none()
            && let Err(error) = self.save_leases(&partition, usize::MAX).await
        {
            tracing::warn!(
                %copy, %error,
                "failed to write the delivery state while closing a partition; some records may be \
                 delivered again"
            );
        }
        if let Err(error) = partition.log.clone().close().await {
            tracing::warn!(
                %copy, %error,
                "failed to close a partition's log cleanly; it is recovered when it is next opened"
            );
        }
    }
}
