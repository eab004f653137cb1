//! Load-balances whole batches over a topic's partition owners, for callers that do their own
//! batching and retries.
//!
//! Invariants: a batch falls back to the client's preferred node only if the owner has certainly
//! not stored it.

use super::calls;
use super::handle::Client;
use super::locator::PartitionOwnerCache;
use super::model::Stored;
use super::records::ProduceResults;
use crate::convert::FullRecord;
use crate::error::{WireError, code_is_transient};
use crate::limits::{FAILED_OWNER_COOLDOWN_MS, OWNER_CONNECT_TIMEOUT_MS, PRODUCER_BATCH_BYTES};
use crate::runtime::Runtime;
use narad_schema::client_capnp::node;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Produces batches of one topic, each in one call. Not `Send`.
pub struct RoundRobinProducer<R: Runtime> {
    locator: PartitionOwnerCache<R>,
    /// Owners that are skipped after a failure, each with the end of its cooldown.
    resting: RefCell<HashMap<Rc<str>, Instant>>,
}

impl<R: Runtime> Client<R> {
    /// Creates a producer that load-balances ready-made batches over a topic's owners.
    pub fn round_robin_producer(&self, topic: &str) -> RoundRobinProducer<R> {
        RoundRobinProducer {
            locator: PartitionOwnerCache::new(self.clone(), topic),
            resting: RefCell::default(),
        }
    }
}

impl<R: Runtime> RoundRobinProducer<R> {
    /// As [`Client::produce_once_full`]. Batches without keys and dedup ids rotate over the
    /// partitions' owners, one MiB each, from a random start.
    ///
    /// # Errors
    /// As [`Client::produce_once`].
    pub async fn produce_once(&self, records: &[FullRecord]) -> ProduceResults<Stored> {
        let client = self.locator.client();
        let topic = self.locator.topic();
        if let Some(addr) = self.owner_for(records).await
            && let Some(node) = self.reach(&addr).await
        {
            let timeout = client.options().deadline;
            let record_refs = records.iter().map(FullRecord::as_ref);
            let response = calls::produce_with_hops(
                client.runtime(),
                &node,
                timeout,
                topic,
                record_refs,
                None,
                0,
            )
            .await;

            let is_troubled = |outcomes: &Vec<_>| {
                let mut faults = outcomes
                    .iter()
                    .filter_map(|outcome| Result::as_ref(outcome).err());
                faults.any(|fault: &crate::error::WireFault| code_is_transient(fault.code))
            };
            if response.as_ref().map_or(true, is_troubled) {
                self.rest(&addr);
            }
            if response.as_ref().is_err_and(WireError::connection_lost) {
                client.pool().failed(&addr);
            }

            // The batch goes to another node only if this one certainly has not stored it.
            if response
                .as_ref()
                .err()
                .is_none_or(WireError::outcome_unknown)
            {
                return response;
            }
        }

        client.produce_once_full(topic, records, None).await
    }

    async fn owner_for(&self, records: &[FullRecord]) -> Option<Rc<str>> {
        if records
            .iter()
            .any(|record| record.as_ref().routing_key().is_some())
        {
            return None;
        }
        // If the lookup fails, use the cached owners, which at worst costs an extra hop.
        let placement = self
            .locator
            .get_or_refresh()
            .await
            .unwrap_or_else(|_| self.locator.cached_routing_table());
        let bytes = records.iter().map(FullRecord::bytes).sum();
        let owner = self.locator.owner_for_unkeyed(bytes, PRODUCER_BATCH_BYTES);
        // With one owner there is nothing to spread, and a change of route would let records
        // overtake others.
        owner.filter(|_| placement.distinct_owner_addresses().len() > 1)
    }

    async fn reach(&self, addr: &Rc<str>) -> Option<node::Client> {
        let now = Instant::now();
        self.resting.borrow_mut().retain(|_, until| now < *until);
        if self.resting.borrow().contains_key(addr) {
            return None;
        }
        let client = self.locator.client();
        let time = Duration::from_millis(OWNER_CONNECT_TIMEOUT_MS);
        let node = client.connect(addr, time).await;
        node.inspect_err(|_| self.rest(addr)).ok()
    }

    fn rest(&self, addr: &Rc<str>) {
        let until = Instant::now() + Duration::from_millis(FAILED_OWNER_COOLDOWN_MS);
        self.resting.borrow_mut().insert(addr.clone(), until);
    }
}
