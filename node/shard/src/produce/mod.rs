//! The produce path: from a client's call to durable storage in a partition.
//!
//! `placement` is the one path. A `request` passes the checks of `admission` and becomes a `call`.
//! The calls of a turn meet in `steps`, are sorted into `frames`, and reach their logs through
//! `append`. Records of an `ordered` topic wait for their owner instead of being rerouted. Those
//! with dedup ids take the `relay` to an owner on another node.
//!
//! `ingress` writes to the shard's ingress WAL, or forwards to another node while this one is
//! leaving. `wals` opens and recovers the WALs and runs a `dispatcher` for each, which drains its
//! WAL to the partitions' owners. Both ways go round `failed_partitions`.

mod admission;
pub(super) mod append;
mod call;
mod dispatcher;
mod extras;
mod failed_partitions;
mod flush;
mod frames;
mod ingress;
mod ordered;
mod placement;
mod relay;
mod request;
mod routing;
pub mod scheduled;
mod steps;
mod timestamps;
pub(super) mod wals;

pub use admission::{check_named_partition, check_record_size};
pub use ordered::ordered_partition;
pub(super) use placement::store_accepted_records;
pub use placement::validate_and_store_records;
pub use request::ParsedProduceRequest;

use crate::Shard;
use narad_core::ids::{NodeId, TopicId};
use narad_core::routing::StickyPartition;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A shard's state for producers.
#[derive(Default)]
pub(crate) struct ShardProduceState {
    /// Each topic's sticky partition for records without a key.
    sticky: RefCell<BTreeMap<TopicId, StickyPartition>>,
    steps: RefCell<BTreeMap<TopicId, Rc<steps::ProduceBatcher>>>,
    /// For each topic, by partition: the latest record in this shard's WAL, and when it was
    /// accepted.
    accepted: RefCell<BTreeMap<TopicId, Vec<flush::LastWalEntry>>>,
    /// The nodes that are late in responding to records sent straight to them for deduplication.
    /// Such a node need not be a suspect, because it may answer its probes in time.
    overdue: RefCell<BTreeSet<NodeId>>,
    /// Records being appended to the WAL, which does not count them yet.
    wal_in_flight: Cell<u64>,
    /// Counts the produce calls in flight: each holds a clone until it is answered.
    producing: Rc<()>,
    /// Held while enabling headers, delays and dedup ids through Raft, so that concurrent calls
    /// propose only one entry.
    allowing_extras: tokio::sync::Mutex<()>,
}

impl ShardProduceState {
    pub(super) fn drop_deleted_topics(&self, keep: impl Fn(TopicId) -> bool) {
        self.sticky.borrow_mut().retain(|topic, _| keep(*topic));
        self.steps.borrow_mut().retain(|topic, _| keep(*topic));
        self.accepted.borrow_mut().retain(|topic, _| keep(*topic));
    }
}

impl Shard {
    /// Counts a produce call as in flight until the result is dropped.
    pub fn track_produce(&self) -> Rc<()> {
        self.produce.producing.clone()
    }
}
