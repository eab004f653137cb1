//! Load-balances whole batches over a topic's partition owners, for callers that do their own
//! batching and retries.
//!
//! Invariants: a batch falls back to the client's preferred node only if the owner has certainly
//! not stored it.

use super::dedup_ids::random_dedup_id;
use super::failover::{CallKind, Route};
use super::handle::Client;
use super::locator::PartitionOwnerCache;
use super::model::{Produced, Stored};
use super::records::ProduceResults;
use crate::convert::FullRecord;
use crate::limits::PRODUCER_BATCH_BYTES;
use crate::runtime::Runtime;
use std::rc::Rc;

/// Produces batches of one topic, each in one call. Not `Send`.
pub struct RoundRobinProducer<R: Runtime> {
    locator: PartitionOwnerCache<R>,
}

impl<R: Runtime> Client<R> {
    /// Creates a producer that load-balances ready-made batches over a topic's owners.
    pub fn round_robin_producer(&self, topic: &str) -> RoundRobinProducer<R> {
        RoundRobinProducer {
            locator: PartitionOwnerCache::new(self.clone(), topic),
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
        let owner = self.owner_for(records).await;
        let kind = CallKind::Produce {
            is_repeatable: false,
        };
        let response = self.send(Route::new(kind, owner.clone()), records).await;

        // The caller's retry should meet another owner.
        let is_stored = response
            .as_ref()
            .is_ok_and(|results| results.iter().all(Result::is_ok));
        if let Some(owner) = owner
            && !is_stored
        {
            self.locator.end_turn_of(&owner);
        }
        response
    }

    /// Gives a random dedup id to each record that has none, and makes the batch's first attempt.
    /// The id of a keyless record is chosen to lead to a healthy owner.
    ///
    /// # Errors
    /// As [`Client::produce_once`], but if the node falls sick, the timeout can come after about a
    /// second. Send the same records again with [`Self::produce_once`].
    pub async fn produce_with_dedup_ids(
        &self,
        records: &mut [FullRecord],
    ) -> ProduceResults<Stored> {
        let mut keyless = Vec::new();
        for record in records.iter_mut() {
            let is_keyless = record.as_ref().routing_key().is_none();
            if record.extras.dedup_id().is_none() {
                *record = std::mem::take(record).dedup_id(random_dedup_id());
            }
            if is_keyless {
                keyless.push(record);
            }
        }

        let client = self.locator.client();
        let table = self.locator.get_or_refresh().await.unwrap_or_default();
        table.redraw_ids(client.nodes(), &mut keyless.into_iter());

        let is_repeatable = table.allows_early_repeat(client.options().deadline);
        let route = Route::new(CallKind::Produce { is_repeatable }, None);
        let results = self.send(route, records).await?;

        // A record in an ingress WAL shows that the node may know of a sick owner by now.
        if results
            .iter()
            .flatten()
            .any(|stored| stored.place == Produced::Accepted)
        {
            self.locator.mark_stale();
        }
        Ok(results)
    }

    /// Completes while the client sends records around a sick node. Calls that were sent there stay
    /// open, so a caller that limits its open calls should then allow some more.
    pub async fn until_detour(&self) {
        let nodes = self.locator.client().nodes();
        let kind = CallKind::Produce {
            is_repeatable: false,
        };
        let has_detour = || {
            nodes
                .suspects()
                .iter()
                .any(|(addr, _)| nodes.avoids(addr, kind))
        };
        nodes.until(&has_detour).await;
    }

    async fn send(&self, route: Route, records: &[FullRecord]) -> ProduceResults<Stored> {
        let client = self.locator.client();
        let records = records.iter().map(FullRecord::as_ref);
        client
            .produce_by(route, self.locator.topic(), records, None, 0)
            .await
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
}
