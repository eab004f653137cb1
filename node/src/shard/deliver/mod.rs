//! Hands stored records out: to consumers, to the dead-letter topic and to child topics.
//!
//! `leasing` reads records and leases them, `parking` waits for them, and `settling` applies acks. `dead_letter` takes records that have used up
//! their deliveries, `reading_ahead` learns keys and due times from the log, and `saving` writes lease tables.
//!
//! `children` runs one `feeder` for each child of an open partition's topic. A feeder reads through
//! the same path as a consumer, but follows a cursor and takes no leases.

pub(super) mod children;
mod dead_letter;
mod feeder;
pub(super) mod leasing;
mod parking;
mod reading_ahead;
mod requests;
pub(super) mod saving;
mod settling;

pub(crate) use requests::handle_delivery_request;

use crate::shard::partition::deadlines::LeaseExpiryTimers;
use children::ChildBatchPermits;
use narad_core::consumers::ConsumerActivityTable;
use narad_core::ids::TopicId;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

/// A shard's state for consumers and child topics.
#[derive(Default)]
pub(crate) struct ShardDeliveryState {
    pub(crate) deadlines: Rc<LeaseExpiryTimers>,
    /// Wakes the task that saves the partitions' ack positions to disk.
    pub(super) flush: Rc<Notify>,
    feed_permits: ChildBatchPermits,
    pub(crate) consumers: RefCell<ConsumerActivityTable>,
    arrivals: RefCell<BTreeMap<TopicId, Rc<Notify>>>,
    parked: parking::LongPollQueues,
}

impl ShardDeliveryState {
    /// The signal that wakes the topic's long-polling consumers.
    pub(super) fn new_records_signal(&self, topic: TopicId) -> Rc<Notify> {
        self.arrivals.borrow_mut().entry(topic).or_default().clone()
    }

    pub(super) fn drop_deleted_topics(&self, keep: impl Fn(TopicId) -> bool) {
        let mut arrivals = self.arrivals.borrow_mut();
        arrivals.retain(|topic, notify| keep(*topic) || Rc::strong_count(notify) > 1);
    }
}
