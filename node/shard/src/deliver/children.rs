//! Manages the feeders, the tasks that copy an open partition's records to child topics: starts and
//! stops them, protects their records from retention, and reports their lag.
//!
//! Invariants: feeders follow the applied metadata and end with their partition.

use crate::Shard;
use crate::deliver::feeder;
use crate::limits::{FANOUT_BATCHES_PER_CHILD, FANOUT_BATCHES_PER_SHARD};
use crate::partition::Partition;
use crate::partition::feeders::{ChildFeederHandle, ChildFeederProgress};
use futures::FutureExt;
use futures::future::abortable;
use narad_base::clock::wall_ms;
use narad_base::task;
use narad_core::fanout::{self, Lag};
use narad_core::ids::{AttachEpoch, TopicId};
use narad_core::meta::{MetaState, Topic};
use narad_storage::{Log, Pin, StorageError};
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use tokio::sync::Semaphore;

/// Bounds the batches that a shard has in flight to child topics.
pub(crate) struct ChildBatchPermits {
    pub(crate) all: Semaphore,
    by_child: RefCell<HashMap<TopicId, Weak<Semaphore>>>,
}

impl Default for ChildBatchPermits {
    fn default() -> Self {
        Self {
            all: Semaphore::new(FANOUT_BATCHES_PER_SHARD),
            by_child: RefCell::default(),
        }
    }
}

impl ChildBatchPermits {
    /// The semaphore that limits the batches in flight to one child topic.
    pub(crate) fn for_child(&self, child: TopicId) -> Rc<Semaphore> {
        let mut by_child = self.by_child.borrow_mut();
        by_child
            .get(&child)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let permits = Rc::new(Semaphore::new(FANOUT_BATCHES_PER_CHILD));
                by_child.retain(|_, permits| permits.strong_count() > 0);
                by_child.insert(child, Rc::downgrade(&permits));
                permits
            })
    }
}

/// Updates a log's fan-out cursors to match its topic's child topics. Returns whether the log ends
/// below a child's start offset, as a restored log may. In that case the cursors must be durable
/// before the next append.
pub(crate) fn reconcile_child_cursors(state: &MetaState, log: &Log) -> bool {
    let key = log.copy().key;
    let children = state.child_topics(key.topic);
    log.set_cursors(fanout::reconcile_cursors(
        &log.cursors(),
        children,
        key.partition,
        log.hwm(),
    ));
    children
        .iter()
        .any(|child| child.start_offset(key.partition) > Some(log.hwm()))
}

impl Shard {
    /// Keeps one task running per child topic, which copies this partition's records to that child.
    pub(crate) fn reconcile_child_feeders(self: &Rc<Self>, partition: &Rc<Partition>) {
        let state = self.ctx.applied_metadata();
        let children = state.child_topics(partition.key().topic);
        let child_epochs = children.iter().map(|child| &child.epoch);
        let is_up_to_date = partition.feeders.running().keys().eq(child_epochs);
        if is_up_to_date {
            return;
        }

        reconcile_child_cursors(&state, &partition.log);
        partition.request_meta_save();

        let mut previous_feeders = partition.feeders.take();
        for child in children {
            let handle = previous_feeders.remove(&child.epoch).unwrap_or_else(|| {
                let progress = Rc::<ChildFeederProgress>::default();
                let (work, stop) = abortable(feeder::copy_to_child_topic(
                    self.clone(),
                    partition.clone(),
                    child.clone(),
                    progress.clone(),
                ));
                task::spawn("feeding a child", work.map(drop));
                ChildFeederHandle { progress, stop }
            });
            partition.feeders.add(child.epoch, handle);
        }
    }
}

impl Partition {
    /// How far each child topic with a cursor lags behind this partition.
    pub(crate) fn child_lags(&self) -> Vec<Lag> {
        let lag = |(epoch, handle): (&AttachEpoch, &ChildFeederHandle)| {
            let next = self.log.cursor(*epoch)?.next;
            Some(Lag {
                epoch: *epoch,
                records: self.log.records_from(next),
                bytes: self.log.bytes_from(next),
                overdue_ms: handle
                    .progress
                    .due
                    .get()
                    .map_or(0, |due| wall_ms().0.saturating_sub(due.0)),
                dropped: handle.progress.dropped.get(),
                not_due: handle
                    .progress
                    .due_below
                    .get()
                    .map_or(0, |end| self.log.records_from(end.max(next))),
            })
        };
        self.feeders.running().iter().filter_map(lag).collect()
    }

    /// Keeps retention from deleting records not yet copied to child topics, unless the disk is
    /// nearly full.
    pub(crate) async fn pin_log_for_children(
        &self,
        topic: &Topic,
    ) -> Result<Option<Pin>, StorageError> {
        Ok(
            match fanout::first_offset_needed_by_children(&self.log.cursors(), &topic.children) {
                Some(from) if from == self.log.hwm() || !self.log.is_near_reserve().await? => {
                    Some(self.log.pin(from))
                }
                _ => None,
            },
        )
    }

    /// Wakes the tasks that wait to copy records to delayed child topics, because retention may
    /// have deleted their next record.
    pub(crate) fn wake_child_feeders(&self) {
        self.feeders
            .running()
            .values()
            .for_each(|handle| handle.progress.retained.notify_one());
    }
}
