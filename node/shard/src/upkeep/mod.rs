//! Background work on a shard's partitions, and reports about them.
//!
//! `lifecycle` starts the loops. `reconcile` opens and retires partitions as the metadata changes,
//! `timers` expires freezes, `retention` deletes expired records, `idle_logs` releases unused
//! resources, and `scrub` rereads sealed segments. `trim` deletes acked records. `commands`,
//! `key_purges` and `backup` run on an operator's request.
//!
//! `health` reports each partition's counters and failure, `describe` merges those reports from all
//! owners into topic views, and `depth` computes the queue depths for the metrics.

pub(super) mod backup;
pub mod commands;
pub(super) mod compaction;
pub(super) mod depth;
pub mod describe;
mod health;
pub(super) mod idle_logs;
mod key_purges;
mod listing;
pub(super) mod reconcile;
pub(super) mod retention;
pub(super) mod scrub;
pub(super) mod standby_logs;
pub(super) mod timers;
pub(super) mod trim;
mod trim_obstacles;

use crate::Shard;
use crate::partition_queue::PartitionQueue;
use narad_base::messages::ShardAdminRequest;
use narad_core::ids::{PartitionKey, TopicId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

/// A shard's state for background work and reports.
#[derive(Default)]
pub(super) struct ShardMaintenanceState {
    /// The backups that are running.
    backups: RefCell<Vec<Rc<backup::ShardBackup>>>,
    key_purges: key_purges::KeyPurges,
    /// Each topic's counts since the metrics were last read.
    pub(super) flows: RefCell<HashMap<TopicId, Rc<narad_base::metrics::TopicEventCounts>>>,
    /// The shard has tried to open every owned log since startup.
    pub(super) started: Cell<bool>,
    /// A reading of the oldest jobs' ages has outlived its request.
    is_reading_ages: Cell<bool>,
    /// Held while a job is read for its age. No call counts that read, which may bring some MiB.
    age_read: tokio::sync::Mutex<()>,
    /// The partitions that were seen to have failed. Some may have recovered since.
    suspects: RefCell<BTreeSet<PartitionKey>>,
    /// Partitions to reconcile because of a local event rather than a metadata change.
    pub(super) reconcile_queue: Rc<PartitionQueue>,
}

impl ShardMaintenanceState {
    pub(super) fn is_backing_up(&self) -> bool {
        !self.backups.borrow().is_empty()
    }
}

/// Handles a maintenance or statistics request from another of this node's threads.
pub(super) async fn handle_maintenance_request(shard: Rc<Shard>, request: ShardAdminRequest) {
    match request {
        ShardAdminRequest::Stats {
            topic,
            retention,
            answer,
        } => {
            if let Some(topic) = topic {
                shard
                    .load_oldest_record_ages(&shard.open_partitions_of_topic(topic))
                    .await;
            }
            let _ = answer.send(narad_base::messages::TopicStats {
                partitions: shard.partition_stats(topic, retention),
                undispatched: shard.dispatchers.waiting_records(topic),
            });
        }
        ShardAdminRequest::Health { answer } => {
            let _ = answer.send(shard.health());
        }
        ShardAdminRequest::Summary { answer } => {
            let _ = answer.send(shard.summary());
        }
        ShardAdminRequest::Trim { topic, answer } => {
            let _ = answer.send(shard.delete_acked_records(topic).await);
        }
        ShardAdminRequest::Command { order, answer } => {
            let _ = answer.send(shard.run_queue_command(order).await);
        }
        ShardAdminRequest::PinForBackup { answer } => shard.pin_logs_for_backup(answer).await,
        ShardAdminRequest::Depths { answer } => {
            let _ = answer.send(shard.queue_depths().await);
        }
    }
}
