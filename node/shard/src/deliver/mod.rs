//! Hands stored records out: to consumers, to the dead-letter topic and to child topics.
//!
//! `leasing` reads records and leases them, and `settling` applies acks. `dead_letter` takes
//! records that have used up their deliveries, `reading_ahead` learns keys and due times from the
//! log, and `saving` writes lease tables.
//!
//! `children` runs one `feeder` for each child of an open partition's topic. A feeder reads through
//! the same path as a consumer, but follows a cursor and takes no leases.

pub(super) mod children;
mod dead_letter;
mod feeder;
pub(super) mod leasing;
mod reading_ahead;
mod requests;
pub(super) mod saving;
mod settling;

pub(crate) use requests::handle_delivery_request;

use crate::Shard;
use crate::partition::deadlines::LeaseExpiryTimers;
use crate::partition::readiness::TopicSignals;
use crate::partition_queue::PartitionQueue;
use children::ChildBatchPermits;
use narad_base::clock::mono_ms;
use narad_core::consumers::{ConsumerActivityTable, Identity, LeaseHolderHash};
use narad_core::ids::{MonoMs, ShardIndex, TopicId};
use narad_core::leases::ClockSnapshot;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

/// A shard's state for consumers and child topics.
#[derive(Default)]
pub(crate) struct ShardDeliveryState {
    pub(super) deadlines: Rc<LeaseExpiryTimers>,
    /// The partitions whose lease tables wait for the next round of saves.
    pub(super) saves: Rc<PartitionQueue>,
    feed_permits: ChildBatchPermits,
    pub(super) consumers: RefCell<ConsumerActivityTable>,
    topics: RefCell<BTreeMap<TopicId, Rc<TopicSignals>>>,
    /// The clocks as all lease tables last got them.
    pub(super) clock: Cell<Option<ClockSnapshot>>,
}

impl ShardDeliveryState {
    /// Has the waiting consumers of a topic, or of all, look up its owners again.
    pub(crate) fn notify_owners_changed(&self, topic: Option<TopicId>) {
        let first = topic.unwrap_or(TopicId(0));
        let last = topic.unwrap_or(TopicId(u64::MAX));
        for (_, signals) in self.topics.borrow().range(first..=last) {
            signals.owners_changed.notify_waiters();
        }
    }

    /// The topics for which consumers wait, on any shard.
    pub(super) fn topics_with_waiters(&self) -> Vec<(TopicId, Rc<TopicSignals>)> {
        let topics = self.topics.borrow();
        let waited_for = topics
            .iter()
            .filter(|(_, signals)| signals.board.has_waiters());
        waited_for
            .map(|(id, signals)| (*id, signals.clone()))
            .collect()
    }

    pub(super) fn drop_deleted_topics(&self, keep: impl Fn(TopicId) -> bool) {
        let mut topics = self.topics.borrow_mut();
        topics.retain(|topic, signals| keep(*topic) || Rc::strong_count(signals) > 1);
        self.consumers.borrow_mut().retain_topics(&keep);
    }
}

impl Shard {
    /// What this shard's partitions and consumers of a topic share.
    pub(crate) fn topic_signals(&self, topic: TopicId) -> Rc<TopicSignals> {
        let ctx = &self.ctx;
        let mut topics = self.deliver.topics.borrow_mut();
        let create = || TopicSignals {
            board: ctx
                .boards
                .get_or_create(topic, ctx.config.shards, &ctx.metrics.work.messages),
            changes: Notify::new(),
            owners_changed: Notify::new(),
        };
        topics
            .entry(topic)
            .or_insert_with(|| create().into())
            .clone()
    }

    /// The shards of this node that have partitions of the topic.
    pub fn shards_with_partitions(&self, topic: TopicId) -> Vec<ShardIndex> {
        let signals = self.topic_signals(topic);
        signals.board.shards_with_partitions().collect()
    }

    /// Notes a consumer's call. `identity` is asked only for a consumer that has none yet.
    pub fn record_consumer_request(
        &self,
        topic: TopicId,
        holder: LeaseHolderHash,
        identity: impl FnOnce() -> Identity,
    ) {
        let mut consumers = self.deliver.consumers.borrow_mut();
        consumers.record_request(topic, holder, mono_ms(), identity);
    }

    /// Whether a call that arrived then may have waited through a stall of this shard, and so may
    /// have lost its caller.
    pub fn may_have_lost_caller(&self, arrived_at: MonoMs) -> bool {
        arrived_at < self.deliver.deadlines.stalls.observe(mono_ms())
    }
}
