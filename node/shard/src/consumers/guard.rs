//! Guards leases until their consumer has received the records.
//!
//! Invariants: records that did not reach their consumer are due again at once, not only when their
//! leases expire. They are given back when the call is dropped, when the answer cannot be sent, and
//! when the connection ends before the caller has released the answer's receipt. A node that relays
//! records holds their owner's receipt until its own caller has the answer, so the records also
//! come back if the relaying node dies.
//!
//! One case is the caller's. If it cancels while the answer is in flight, and releases the receipt
//! with that, it looks like a caller that has read it. Narad's clients give such records back.

use crate::Shard;
use crate::consumers::owners;
use narad_base::limits::SHUTDOWN_CALL_WAIT_MS;
use narad_base::messages::{DeliveredRecord, LeaseRef, Settle};
use narad_base::task;
use narad_core::ids::TopicId;
use narad_schema::client_capnp::receipt;
use narad_wire::error::ErrorCode;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Releases its leases for redelivery when dropped, unless it was [disarmed](LeaseGuard::disarm).
pub struct LeaseGuard {
    shard: Rc<Shard>,
    topic: TopicId,
    leases: Vec<LeaseRef>,
    /// Delivery receipts from the remote nodes that granted the leases, held until our consumer has
    /// the records.
    receipts: Vec<receipt::Client>,
}

impl LeaseGuard {
    /// Guards records that a shard of this node or, with its `receipt`, another node has leased.
    pub fn new(
        shard: &Rc<Shard>,
        topic: TopicId,
        records: &[DeliveredRecord],
        receipt: Option<receipt::Client>,
    ) -> Self {
        Self {
            shard: shard.clone(),
            topic,
            leases: records.iter().map(|record| record.lease).collect(),
            receipts: Vec::from_iter(receipt),
        }
    }

    /// Takes over the leases of another guard.
    pub fn merge(&mut self, mut other: Self) {
        self.leases.append(&mut other.leases);
        self.receipts.append(&mut other.receipts);
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        size_of_val(self.leases.as_slice()) as u64
    }

    /// How long the leases of a consume with this `visibility_ms` last; 0 if the topic is gone.
    pub(super) fn lease_ms(&self, visibility_ms: u32) -> u64 {
        let state = self.shard.applied_metadata();
        let topic = state.topics.get(&self.topic);
        topic.map_or(0, |topic| topic.effective_lease_ms(visibility_ms))
    }

    /// Goes on guarding only the leases for which `runs` is true.
    pub(super) fn retain(&mut self, runs: impl FnMut(&LeaseRef) -> bool) {
        self.leases.retain(runs);
        self.leases.shrink_to_fit();
    }

    /// Gives back leases whose answer was sent over a connection that has ended.
    pub(super) fn abandon(&mut self) {
        // Keep the leases during shutdown: the node closes the connections itself, and the
        // consumers are still processing.
        if !self.shard.ctx.closing.load(Ordering::Relaxed) {
            self.give_back(Settle::Abandon);
        }
    }

    /// Leaves the leases with the consumer, which has received the records.
    pub fn disarm(mut self) {
        self.leases.clear();
    }

    /// Releases the leases at their partitions' current owners, since a partition may have moved.
    pub(super) fn give_back(&mut self, how: Settle) {
        if self.leases.is_empty() {
            return;
        }

        let leases = std::mem::take(&mut self.leases);
        let receipts = std::mem::take(&mut self.receipts);
        let shard = self.shard.clone();
        let topic = self.topic;
        tracing::debug!(%topic, records = leases.len(), "records that did not reach their consumer are given back");

        task::spawn("giving leases back", async move {
            let Some(topic) = shard.ctx.applied_metadata().topics.get(&topic).cloned() else {
                return;
            };
            let results =
                owners::settle_following_moves(&shard, &topic, &how.into(), &leases).await;
            let is_shutting_down = results
                .iter()
                .filter_map(|result| result.as_ref().err())
                .any(|fault| fault.code == ErrorCode::ShuttingDown);

            // The partition's owner takes the leases back if this node's connection ends first, as
            // it does after this node's removal. Otherwise the records are redelivered when their
            // leases expire.
            if is_shutting_down {
                glommio::timer::sleep(Duration::from_millis(3 * SHUTDOWN_CALL_WAIT_MS)).await;
            }
            drop(receipts);
        });
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        self.give_back(Settle::Undeliver);
    }
}
