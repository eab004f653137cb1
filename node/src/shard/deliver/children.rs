//! An open partition's children: which feeders run, what they hold back, how far they are behind.
//!
//! What this file keeps true: feeders follow the applied metadata and end with their partition.

use crate::clock::wall_ms;
use crate::shard::Shard;
use crate::shard::deliver::feeder::{self, Progress};
use crate::shard::limits::{FEEDS_MAX, FEEDS_PER_CHILD};
use crate::shard::partition::Partition;
use crate::task;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable};
use narad_core::fanout::{self, Lag};
use narad_core::ids::{AttachEpoch, TopicId};
use narad_core::meta::{MetaState, Topic};
use narad_storage::{Log, Pin, StorageError};
use narad_wire::error::{ErrorCode, WireFault};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::rc::{Rc, Weak};
use tokio::sync::Semaphore;

/// The feeders of one partition.
pub(in crate::shard) type Feeders = RefCell<BTreeMap<AttachEpoch, Running>>;

/// A feeder, which ends when this is dropped.
pub(in crate::shard) struct Running {
    progress: Rc<Progress>,
    stop: AbortHandle,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop.abort();
    }
}

/// Bounds the batches that a shard has on their way to children.
pub(in crate::shard) struct FeedRoom {
    pub(in crate::shard) all: Semaphore,
    by_child: RefCell<HashMap<TopicId, Weak<Semaphore>>>,
}

impl FeedRoom {
    pub(in crate::shard) fn new() -> Self {
        Self {
            all: Semaphore::new(FEEDS_MAX),
            by_child: RefCell::default(),
        }
    }

    /// One child's share.
    pub(in crate::shard) fn of(&self, child: TopicId) -> Rc<Semaphore> {
        let mut rooms = self.by_child.borrow_mut();
        rooms
            .get(&child)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let room = Rc::new(Semaphore::new(FEEDS_PER_CHILD));
                rooms.retain(|_, room| room.strong_count() > 0);
                rooms.insert(child, Rc::downgrade(&room));
                room
            })
    }
}

/// Refuses clients' records for a delay child.
pub(in crate::shard) fn check_produce(state: &MetaState, topic: &Topic) -> Result<(), WireFault> {
    match state.feeding(topic) {
        Some((parent, child)) if child.delay_ms > 0 => {
            let message = format!(
                "{} is a delay child: a record produced to it would not be delayed",
                topic.name
            );
            Err(WireFault::new(ErrorCode::Refused, message)
                .hint(format!("produce to its parent {}", parent.name)))
        }
        _ => Ok(()),
    }
}

/// Gives a log the cursors that it should have. Says whether it ends below a child's beginning, as a restored one may:
/// then they must be durable before anything is appended.
pub(in crate::shard) fn converge_cursors(state: &MetaState, log: &Log) -> bool {
    let key = log.copy().key;
    let children = state.children(key.topic);
    log.set_cursors(fanout::converge(
        &log.cursors(),
        children,
        key.partition,
        log.hwm(),
    ));
    children
        .iter()
        .any(|child| child.begin(key.partition) > Some(log.hwm()))
}

impl Shard {
    /// Runs one feeder for each child of an open partition.
    pub(in crate::shard) fn feed_children(self: &Rc<Self>, partition: &Rc<Partition>) {
        let state = self.ctx.state();
        let children = state.children(partition.key().topic);
        if partition
            .feeders
            .borrow()
            .keys()
            .eq(children.iter().map(|child| &child.epoch))
        {
            return;
        }
        converge_cursors(&state, &partition.log);
        let mut before = partition.feeders.take();
        for child in children {
            let running = before.remove(&child.epoch).unwrap_or_else(|| {
                let progress = Rc::<Progress>::default();
                let (work, stop) = abortable(feeder::run(
                    self.clone(),
                    partition.clone(),
                    child.clone(),
                    progress.clone(),
                ));
                task::spawn("feeding a child", work.map(drop));
                Running { progress, stop }
            });
            partition.feeders.borrow_mut().insert(child.epoch, running);
        }
    }
}

impl Partition {
    /// How far each child is behind, where its beginning is known.
    pub(in crate::shard) fn lags(&self) -> Vec<Lag> {
        let lag = |(epoch, running): (&AttachEpoch, &Running)| {
            let next = self.log.cursor(*epoch)?.next;
            Some(Lag {
                epoch: *epoch,
                records: self.log.hwm().0.saturating_sub(next.0),
                bytes: self.log.bytes_from(next),
                overdue_ms: running
                    .progress
                    .due
                    .get()
                    .map_or(0, |due| wall_ms().0.saturating_sub(due.0)),
                dropped: running.progress.dropped.get(),
            })
        };
        self.feeders.borrow().iter().filter_map(lag).collect()
    }

    /// Keeps retention away from what children lack, while the disk has room.
    pub(in crate::shard) async fn hold_for_children(
        &self,
        topic: &Topic,
    ) -> Result<Option<Pin>, StorageError> {
        Ok(
            match fanout::held_from(&self.log.cursors(), &topic.children) {
                Some(from) if from == self.log.hwm() || !self.log.is_near_reserve().await? => {
                    Some(self.log.pin(from))
                }
                _ => None,
            },
        )
    }

    /// Has feeders that wait for a delay look at what retention has taken.
    pub(in crate::shard) fn wake_feeders(&self) {
        self.feeders
            .borrow()
            .values()
            .for_each(|running| running.progress.retained.notify_one());
    }
}
