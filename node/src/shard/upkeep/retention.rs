//! Deletes records by their topic's retention.
//!
//! Invariants: what is deleted was stored before a read barrier, and the retention and the children were read after
//! it. An owner that is cut off may not know that the retention was raised.

use crate::barrier::RaftReadBarrier;
use crate::lookup::read_barrier_with_timeout;
use crate::shard::limits::RETENTION_TICK_MS;
use crate::shard::partition::Partition;
use crate::shard::{Shard, sleep_ms};
use narad_core::ids::{Offset, WallMs};
use narad_core::meta::Topic;
use narad_core::retention::expiry_cutoff_time;
use narad_storage::StorageError;
use std::rc::Rc;

/// The time before which records have expired, and the bytes that a partition may keep.
fn limits(topic: &Topic, now: Option<WallMs>) -> (Option<WallMs>, Option<u64>) {
    let settings = &topic.settings;
    let ages = now.zip(settings.retention_ms);
    let stored_before = ages.map(|(now, ms)| expiry_cutoff_time(&topic.delivery_policy(), now, ms));
    (stored_before, settings.retention_bytes)
}

impl Partition {
    /// Stamps the log with the current time, and returns whether the locally known retention would delete anything.
    async fn has_expired_records(self: &Rc<Self>) -> bool {
        let state = self.ctx.applied_metadata();
        let Some(topic) = state.topics.get(&self.key().topic) else {
            return false;
        };
        if state.allows_extras {
            self.update_delayed_backpressure();
        }
        // Record the current time in the log even if the topic has no retention, because one may be set later.
        let now = self.ctx.clock.now().inspect(|now| self.log.stamp(*now));
        self.expire_dedup_ids().await;
        let (stored_before, max_bytes) = limits(topic, now);
        self.log.expiring(stored_before, max_bytes).bytes > 0
    }

    /// Deletes the segments below `hwm` that the topic's retention allows.
    async fn retain(
        self: &Rc<Self>,
        barrier: RaftReadBarrier,
        hwm: Offset,
    ) -> Result<(), StorageError> {
        let state = self.ctx.applied_metadata();
        let Some(topic) = state.topics.get(&self.key().topic) else {
            return Ok(());
        };
        let (stored_before, max_bytes) = limits(topic, self.ctx.clock.now());
        let for_children = self.pin_log_for_children(topic).await?;
        let _pins = (for_children, self.pin_log_for_dedup(), self.log.pin(hwm));
        let deleted = barrier.apply_retention(&self.log, stored_before, max_bytes);
        // Even a failed deletion may have advanced the log's start offset.
        let deleted = deleted.await;
        self.wake_child_feeders();
        self.trim_leases_to_log_start();
        deleted.map(drop)
    }
}

/// Applies retention to every open partition.
pub(crate) async fn run_retention_loop(shard: Rc<Shard>) {
    loop {
        sleep_ms(RETENTION_TICK_MS).await;
        let mut due = Vec::new();
        for partition in shard.all_open_partitions() {
            if partition.has_expired_records().await {
                due.push((partition.log.hwm(), partition));
            }
        }
        if due.is_empty() {
            continue;
        }
        let barrier = match read_barrier_with_timeout(&shard.ctx).await {
            Ok(barrier) => barrier,
            Err(why) => {
                tracing::warn!(why, "retention deletes nothing until a leader confirms it");
                continue;
            }
        };
        for (hwm, partition) in due {
            match partition.retain(barrier, hwm).await {
                Ok(()) => {}
                // The log was closed, and perhaps reopened, while earlier partitions were processed.
                Err(StorageError::Closed { reason, .. }) => {
                    tracing::debug!(copy = %partition.copy, reason, "no retention of a closed log");
                }
                Err(error) => {
                    tracing::warn!(copy = %partition.copy, %error, "retention failed; tried again");
                }
            }
        }
    }
}
