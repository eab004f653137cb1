//! Load-balances whole batches over a topic's partition owners, for callers that do their own
//! batching and retries.
//!
//! Invariants: a batch falls back to the client's preferred node only if the owner has certainly
//! not stored it. While nothing fails, batches reach a node in the order of their calls.

use super::batch_order::BatchOrder;
use super::dedup_ids::random_dedup_id;
use super::failover::{CallKind, Route};
use super::handle::Client;
use super::locator::PartitionOwnerCache;
use super::model::{Produced, Stored};
use super::owner_rotation::Stint;
use super::probes::WatchedNodes;
use super::records::{ProduceResults, has_transient_failure};
use crate::convert::Record;
use crate::error::{ErrorCode, WireFault};
use crate::limits::PRODUCER_BATCH_BYTES;
use crate::runtime::Runtime;
use futures::future::{Either, select};
use narad_core::ids::PartitionIndex;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;

const SENT_ONCE: CallKind = CallKind::Produce {
    is_repeatable: false,
};

/// Produces batches of one topic, each in one call. Not `Send`.
pub struct RoundRobinProducer<R: Runtime> {
    locator: PartitionOwnerCache<R>,
    order: Rc<BatchOrder>,
    deadline: Option<Instant>,
    /// The node to which the next call goes first. A retry leaves the choice to the client.
    owner: Cell<Option<Rc<str>>>,
}

impl<R: Runtime> Client<R> {
    /// Creates a producer that load-balances ready-made batches over a topic's owners.
    pub fn round_robin_producer(&self, topic: &str) -> RoundRobinProducer<R> {
        RoundRobinProducer {
            locator: PartitionOwnerCache::new(self.clone(), topic),
            order: Rc::default(),
            deadline: None,
            owner: Cell::default(),
        }
    }
}

impl<R: Runtime> RoundRobinProducer<R> {
    /// The same producer, whose produce calls end at `deadline` if that comes before the client's
    /// timeout. Unlike a timer around the call, this lets an overloaded node refuse in time.
    #[must_use]
    pub fn with_deadline(&self, deadline: Instant) -> Self {
        Self {
            locator: self.locator.clone(),
            order: self.order.clone(),
            deadline: Some(deadline),
            owner: Cell::new(self.owner.take()),
        }
    }

    /// Looks the owners up for [`Self::split_by_owner`]. A failure costs an extra hop at worst.
    pub async fn look_up_owners(&self) {
        let _ = self.locator.get_or_refresh().await;
    }

    /// Divides a batch by the owners of its keys, since another node would write those records to
    /// its ingress WAL first. Each part keeps its order, and has a producer that tries its owner
    /// first. Records without a key or a living owner share one part.
    pub fn split_by_owner<T>(&self, batch: Vec<(T, Record)>) -> Vec<(Self, Vec<(T, Record)>)> {
        let table = self.locator.cached_routing_table();
        let has_several_owners = table.distinct_owner_addresses().len() > 1;

        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for (label, record) in batch {
            let key = record.as_ref().routing_key().filter(|_| has_several_owners);
            let owner = key.and_then(|key| table.owner_of_key(key));
            parts.entry(owner).or_default().push((label, record));
        }

        let toward = |owner: Option<&Rc<str>>| Self {
            locator: self.locator.clone(),
            order: self.order.clone(),
            deadline: self.deadline,
            owner: Cell::new(owner.cloned()),
        };
        let parts = parts.into_iter();
        parts.map(|(owner, part)| (toward(owner), part)).collect()
    }

    /// As [`Client::produce_once`] with a partition.
    ///
    /// # Errors
    /// As [`Client::produce_once`].
    pub async fn produce_to_partition(
        &self,
        records: &[Record],
        partition: PartitionIndex,
    ) -> ProduceResults {
        let mut route = Route::new(SENT_ONCE, None);
        self.send(&mut route, records, Some(partition)).await
    }

    /// As [`Client::produce_once`]. Batches without keys and dedup ids rotate over the
    /// partitions' owners, one MiB each, from a random start. A slow or busy owner is skipped.
    ///
    /// # Errors
    /// As [`Client::produce_once`].
    pub async fn produce_once(&self, records: &[Record]) -> ProduceResults {
        let stint = self.order.in_turn(self.stint_for(records)).await;
        let mut route = Route::new(SENT_ONCE, stint.as_ref().map(|stint| stint.owner.clone()));
        let began = self.locator.now();
        let response = self.send(&mut route, records, None).await;

        // The owner has also failed if another node had to take the batch.
        if let Some(stint) = stint {
            let has_failed = has_transient_failure(&response) || route.tried.contains(&stint.owner);
            self.locator.note_wait(&stint, began, has_failed);
        }
        response
    }

    /// Gives a random dedup id to each record that has none, and makes the batch's first attempt.
    /// The id of a keyless record is chosen to lead to a healthy owner.
    ///
    /// # Errors
    /// As [`Client::produce_once`], but if the node falls sick, the timeout can come after about a
    /// second. Send the same records again with [`Self::produce_once`].
    pub async fn produce_with_dedup_ids(&self, records: &mut [Record]) -> ProduceResults {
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
        let lookup = self.order.in_turn(self.locator.get_or_refresh());
        let table = lookup.await.unwrap_or_default();
        table.redraw_ids(client.nodes(), &mut keyless.into_iter());

        let is_repeatable = table.allows_early_repeat(client.options().deadline);
        let mut route = Route::new(CallKind::Produce { is_repeatable }, None);
        self.send(&mut route, records, None).await
    }

    /// Completes while the client sends records around a sick node. Calls that were sent there stay
    /// open, so a caller that limits its open calls should then allow some more.
    pub async fn until_detour(&self) {
        let nodes = self.locator.client().nodes();
        let has_detour = || {
            nodes
                .suspects()
                .iter()
                .any(|(addr, _)| nodes.avoids(addr, SENT_ONCE))
        };
        nodes.until(&has_detour).await;
    }

    async fn send(
        &self,
        route: &mut Route,
        records: &[Record],
        partition: Option<PartitionIndex>,
    ) -> ProduceResults {
        if route.first.is_none() {
            let owner = self.owner.take();
            route.first = owner.or_else(|| self.avoided_owner_of(records, partition));
        }

        // A first batch that is stuck at a sick node must not hold up those that can go around it.
        let turn = pin!(self.order.after_first_call(route.first.clone()));
        let _first_call = match select(turn, pin!(self.until_detour())).await {
            Either::Left((guard, _)) => guard,
            Either::Right(_) => None,
        };

        let client = self.locator.client();
        let mut timeout = client.options().deadline;
        if let Some(deadline) = self.deadline {
            timeout = timeout.min(deadline.saturating_duration_since(Instant::now()));
        }

        let asked = client.nodes().preferred().filter(|_| route.first.is_none());
        let records = records.iter().map(Record::as_ref);
        let results = client
            .produce_by(route, timeout, self.locator.topic(), records, partition, 0)
            .await?;

        // Records that need their owner or the leader would fail at a cut-off node in every retry.
        let is_unreached = |result: &Result<Stored, WireFault>| {
            result.as_ref().is_err_and(|fault| {
                matches!(
                    fault.code,
                    ErrorCode::Unavailable | ErrorCode::NotLeader | ErrorCode::UnknownOutcome
                )
            })
        };
        if results.iter().any(is_unreached) && asked == client.nodes().preferred() {
            let mut others = client.nodes().candidates(&Route::new(SENT_ONCE, None));
            others.retain(|addr| Some(addr) != asked.as_ref());

            // The results must not wait for a probe, since the caller's time may be nearly up.
            let nodes = client.nodes().clone();
            let leave = async move { prefer_one_that_answers(&nodes, &others).await };
            client.runtime().spawn(Box::pin(leave));
        }

        // A record in an ingress WAL shows that the node may know of a sick owner by now.
        if results
            .iter()
            .flatten()
            .any(|stored| stored.place == Produced::Accepted)
        {
            self.locator.mark_stale();
            client
                .runtime()
                .spawn(Box::pin(leave_if_cut_off(self.locator.clone())));
        }
        Ok(results)
    }

    /// The owner of a whole batch, if this client reaches it and the preferred node does not.
    fn avoided_owner_of(
        &self,
        records: &[Record],
        named: Option<PartitionIndex>,
    ) -> Option<Rc<str>> {
        let table = self.locator.cached_routing_table();
        if table.avoided.is_empty() {
            return None;
        }

        let owner_of = |record: &Record| {
            let partition =
                named.or_else(|| table.partition_of_key(record.as_ref().routing_key()?))?;
            let is_avoided = table
                .avoided
                .contains(table.owner_ids.get(partition.0 as usize)?);
            table.owner_of_partition(partition).filter(|_| is_avoided)
        };
        let owner = owner_of(records.first()?)?;

        let is_sole = records.iter().all(|record| owner_of(record) == Some(owner));
        let nodes = self.locator.client().nodes();
        (is_sole && nodes.is_ready(owner, SENT_ONCE)).then(|| owner.clone())
    }

    async fn stint_for(&self, records: &[Record]) -> Option<Rc<Stint>> {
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
        let bytes = records.iter().map(Record::bytes).sum();
        let stint = self
            .locator
            .stint_for_unkeyed(bytes, PRODUCER_BATCH_BYTES)?;
        stint.charge(bytes);

        // With one owner there is nothing to spread, and a change of route would let records
        // overtake others.
        (placement.distinct_owner_addresses().len() > 1).then_some(stint)
    }
}

/// A node that is cut off from its peers confirms their records, but keeps them in its ingress WAL.
/// So if it avoids most owners, and one of those answers this client, later calls go there.
async fn leave_if_cut_off<R: Runtime>(locator: PartitionOwnerCache<R>) {
    let Ok(table) = locator.get_or_refresh().await else {
        return;
    };

    let mut avoided = BTreeSet::new();
    for (index, id) in (0..).zip(&table.owner_ids) {
        if table.avoided.contains(id) {
            avoided.extend(table.owner_of_partition(PartitionIndex(index)));
        }
    }
    if 2 * avoided.len() > table.distinct_owner_addresses().len() {
        prefer_one_that_answers(locator.client().nodes(), avoided).await;
    }
}

async fn prefer_one_that_answers(
    nodes: &Rc<WatchedNodes>,
    addresses: impl IntoIterator<Item = &Rc<str>>,
) {
    for addr in addresses {
        if nodes.answers_now(addr).await {
            nodes.roster.borrow_mut().set_preferred_address(addr);
            return;
        }
    }
}
