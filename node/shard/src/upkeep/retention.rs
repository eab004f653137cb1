//! Deletes records by their topic's retention.
//!
//! Invariants: what is deleted was stored before a read barrier, and the retention and the children
//! were read after it. An owner that is cut off may not know that the retention was raised.
//! Retention deletes whole segments, unless the disk is too full for the appends that would let the
//! first one go.

use crate::limits::RETENTION_TICK_MS;
use crate::partition::Partition;
use crate::{Shard, sleep_ms};
use narad_base::barrier::RaftReadBarrier;
use narad_base::clock::mono_ms;
use narad_base::failpoint::sweep_speedup;
use narad_base::lookup::read_barrier_with_timeout;
use narad_base::messages::PartitionSize;
use narad_core::ids::{CopyId, Offset, WallMs};
use narad_core::meta::Topic;
use narad_core::retention::{SizeLimit, expiry_cutoff_time};
use narad_storage::StorageError;
use narad_wire::runtime::slices::give_way;
use std::collections::HashMap;
use std::rc::Rc;

/// What retention deletes.
#[derive(Clone, Copy)]
enum Unit {
    Segments,
    /// The oldest records of the first segment, which is rewritten for that.
    Records,
}

/// The time before which records have expired, and the bytes that a partition may keep.
fn limits(topic: &Topic, now: Option<WallMs>) -> (Option<WallMs>, Option<u64>) {
    let settings = &topic.settings;
    let ages = now.zip(settings.retention_ms);
    let stored_before = ages.map(|(now, ms)| expiry_cutoff_time(&topic.delivery_policy(), now, ms));
    (stored_before, settings.retention_bytes)
}

impl Partition {
    /// Stamps the log with the current time, and returns whether the locally known retention would
    /// delete anything.
    async fn has_expired_records(self: &Rc<Self>) -> bool {
        let state = self.ctx.applied_metadata();
        let Some(topic) = state.topics.get(&self.key().topic) else {
            return false;
        };
        // An idle partition's overdraft ends only if it is charged again.
        self.charge_memory(&self.leases.borrow());
        if state.allows_extras {
            self.update_delayed_backpressure();
        }
        // Record the current time in the log even if the topic has no retention, because one may be
        // set later.
        let now = self.ctx.clock.now().inspect(|now| self.log.stamp(*now));
        self.expire_dedup_ids().await;
        let (stored_before, max_bytes) = limits(topic, now);
        self.log.expiring(stored_before, max_bytes).bytes > 0
    }

    /// The topic's retention by size.
    fn size_limit(&self) -> Option<SizeLimit> {
        let state = self.ctx.applied_metadata();
        let topic = state.topics.get(&self.key().topic)?;
        topic.settings.retention_bytes.map(SizeLimit)
    }

    /// The partition's size and rate, as the leader needs them for plans and quotas.
    pub(crate) fn size(&self) -> PartitionSize {
        let bytes = self.log.stats().bytes;
        let spared = |limit: SizeLimit| limit.spared_bytes(bytes, self.log.first_segment_bytes());
        let end = self.log.end();

        PartitionSize {
            key: self.key(),
            bytes,
            spared_bytes: self.size_limit().map_or(0, spared),
            rates: self.load_meter.borrow_mut().sample(mono_ms(), end),
            end: Some(end),
        }
    }

    /// Deletes what the topic's retention allows below `hwm`. Returns whether the log has changed.
    async fn try_retain(
        self: &Rc<Self>,
        barrier: RaftReadBarrier,
        hwm: Offset,
        unit: Unit,
    ) -> Result<bool, StorageError> {
        let state = self.ctx.applied_metadata();
        let Some(topic) = state.topics.get(&self.key().topic) else {
            return Ok(false);
        };
        let (stored_before, max_bytes) = limits(topic, self.ctx.clock.now());
        let for_children = self.pin_log_for_children(topic).await?;
        let _pins = (for_children, self.pin_log_for_dedup(), self.log.pin(hwm));
        if let (Unit::Records, Some(max)) = (unit, max_bytes) {
            let cut = barrier.cut_log_to_limit(&self.log, SizeLimit(max)).await?;
            return Ok(cut.inspect(|cut| self.count_compaction(cut)).is_some());
        }
        let deleted = barrier.apply_retention(&self.log, stored_before, max_bytes);
        Ok(deleted.await? > 0)
    }

    /// As [`Self::try_retain`]; also ends the jobs of the deleted records, and logs an error.
    async fn retain(self: &Rc<Self>, barrier: RaftReadBarrier, hwm: Offset, unit: Unit) -> bool {
        let retained = self.try_retain(barrier, hwm, unit).await;
        // Even a failed deletion may have advanced the log's start offset.
        self.wake_child_feeders();
        self.trim_leases_to_log_start();
        match &retained {
            Ok(_) => {}
            // The log was closed, and perhaps reopened, while earlier partitions were processed.
            Err(StorageError::Closed { reason, .. }) => {
                tracing::debug!(copy = %self.copy, reason, "no retention of a closed log");
            }
            Err(error) => {
                tracing::warn!(copy = %self.copy, %error, "failed to apply retention; retrying")
            }
        }
        retained.unwrap_or(false)
    }
}

impl Shard {
    async fn delete_expired_segments(&self) {
        let mut due = Vec::new();
        for partition in self.all_open_partitions() {
            if partition.has_expired_records().await {
                due.push((partition.log.hwm(), partition));
            }
            give_way().await;
        }
        if due.is_empty() {
            return;
        }
        let barrier = match read_barrier_with_timeout(&self.ctx).await {
            Ok(barrier) => barrier,
            Err(why) => {
                return tracing::warn!(
                    why,
                    "failed to confirm the metadata with a leader; retention deletes nothing until \
                     that succeeds"
                );
            }
        };
        for (hwm, partition) in due {
            partition.retain(barrier, hwm, Unit::Segments).await;
        }
    }

    /// Frees a full disk of what logs hold beyond their limits. Without it, produce would wait for
    /// retention, and retention for produce. `cuts` has the logs that cannot shrink before their
    /// next append.
    async fn cut_logs_on_full_disk(&self, cuts: &mut HashMap<CopyId, (Offset, SizeLimit)>) {
        let previous_cuts = std::mem::take(cuts);

        for partition in self.all_open_partitions() {
            let log = &partition.log;
            let is_worth_cutting = |limit: &SizeLimit| {
                limit.is_worth_cutting(log.stats().bytes, log.first_segment_bytes())
            };
            let Some(limit) = partition.size_limit().filter(is_worth_cutting) else {
                continue;
            };

            let hwm = log.hwm();
            if previous_cuts.get(&partition.copy) == Some(&(hwm, limit)) {
                // The log was cut already, and neither its end nor its limit has changed since.
                cuts.insert(partition.copy, (hwm, limit));
            } else if log.is_disk_full().await.unwrap_or(false) {
                let Some(barrier) = self.barrier_to_compact().await else {
                    return;
                };
                if partition.retain(barrier, hwm, Unit::Records).await {
                    cuts.insert(partition.copy, (hwm, limit));
                }
            }
        }
    }
}

/// Applies retention to every open partition.
pub(crate) async fn run_retention_loop(shard: Rc<Shard>) {
    let mut cuts = HashMap::new();
    loop {
        sleep_ms(RETENTION_TICK_MS / sweep_speedup()).await;
        shard.delete_expired_segments().await;
        shard.cut_logs_on_full_disk(&mut cuts).await;
    }
}
