//! The client's cache of which node owns each partition of a topic.
//!
//! Invariants: at most one lookup is in flight, and lookups keep a minimum interval however many
//! callers find the cache stale. A stale cache costs an extra hop, never a record.

use super::handle::Client;
use super::owner_rotation::{OwnerRotation, Stint};
use crate::duration::parse_backoff;
use crate::error::WireError;
use crate::limits;
use crate::runtime::Runtime;
use narad_core::ids::PartitionIndex;
use narad_core::routing::partition_for_key;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Owners of a topic's partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TopicRoutingTable {
    /// The topic's id, which changes when the topic is deleted and created again.
    pub(super) topic: u64,
    /// Owner's address by partition; `None` where the owner is dead or has no address.
    owners: Vec<Option<Rc<str>>>,
    /// The owners' addresses without duplicates, ordered by each owner's lowest partition.
    distinct: Vec<Rc<str>>,
    /// The owners' ids by partition, also of the dead.
    pub(super) owner_ids: Vec<String>,
    /// The ids of the nodes that the asked node routes around.
    pub(super) avoided: Vec<String>,
    /// For how long a dedup id is sure to count; zero if it ends with its job.
    pub(super) dedup_window: Duration,
    visibility_ms: u64,
    pub(super) is_ordered: bool,
    pub(super) is_paused: bool,
    pub(super) has_backoff: bool,
    /// The topic's maximum number of deliveries per record; 0: no limit.
    pub(super) max_deliveries: u32,
}

impl TopicRoutingTable {
    pub(super) fn owner_of_partition(&self, partition: PartitionIndex) -> Option<&Rc<str>> {
        self.owners.get(partition.0 as usize)?.as_ref()
    }

    /// The partition that a key hashes to; `None` before the first successful lookup.
    pub(super) fn partition_of_key(&self, key: &[u8]) -> Option<PartitionIndex> {
        let count = u32::try_from(self.owners.len()).ok()?;
        (count > 0).then(|| partition_for_key(key, count))
    }

    pub(super) fn owner_of_key(&self, key: &[u8]) -> Option<&Rc<str>> {
        self.owner_of_partition(self.partition_of_key(key)?)
    }

    /// The topic's visibility timeout; 0 if it is unknown or the default.
    pub(super) fn visibility_timeout_ms(&self) -> u64 {
        self.visibility_ms
    }

    /// The addresses of the partition owners, without duplicates.
    pub(super) fn distinct_owner_addresses(&self) -> &[Rc<str>] {
        &self.distinct
    }
}

struct State {
    placement: Rc<TopicRoutingTable>,
    /// When the partition owners were last looked up.
    asked: Option<Instant>,
    stale: bool,
    rotation: OwnerRotation,
}

/// Caches the partition owners of one topic. Clones share the cache.
pub(super) struct PartitionOwnerCache<R: Runtime> {
    client: Client<R>,
    topic: Rc<str>,
    state: Rc<RefCell<State>>,
    asking: Rc<tokio::sync::Mutex<()>>,
}

impl<R: Runtime> Clone for PartitionOwnerCache<R> {
    fn clone(&self) -> Self {
        Self {
            client: self.client.clone(),
            topic: self.topic.clone(),
            state: self.state.clone(),
            asking: self.asking.clone(),
        }
    }
}

impl<R: Runtime> PartitionOwnerCache<R> {
    pub(super) fn new(client: Client<R>, topic: &str) -> Self {
        Self {
            client,
            topic: Rc::from(topic),
            state: Rc::new(RefCell::new(State {
                placement: Rc::default(),
                asked: None,
                stale: true,
                // Start at a random partition, so that low-volume producers do not all use the same
                // owner.
                rotation: OwnerRotation::starting_at(rand::random::<u16>().into()),
            })),
            asking: Rc::default(),
        }
    }

    pub(super) fn client(&self) -> &Client<R> {
        &self.client
    }

    pub(super) fn topic(&self) -> &Rc<str> {
        &self.topic
    }

    /// The cached partition owners, however old.
    pub(super) fn cached_routing_table(&self) -> Rc<TopicRoutingTable> {
        self.state.borrow().placement.clone()
    }

    /// Marks the cached owners as stale, so that the next [`PartitionOwnerCache::get_or_refresh`]
    /// looks them up again.
    pub(super) fn mark_stale(&self) {
        self.state.borrow_mut().stale = true;
    }

    /// Picks the stint for `bytes` of keyless records; the caller charges what it sends. A stint
    /// has `stint_bytes` at most, so healthy nodes' shares are proportional to their partitions.
    pub(super) fn stint_for_unkeyed(&self, bytes: usize, stint_bytes: usize) -> Option<Rc<Stint>> {
        let state = &mut *self.state.borrow_mut();
        let owners = &state.placement.owners;
        let stint = state
            .rotation
            .next(owners, bytes, stint_bytes, self.now())?;

        if stint.is_unused() {
            let max_age = Duration::from_millis(limits::KEYLESS_OWNER_REFRESH_MS);
            state.stale |= state.asked.is_some_and(|asked| asked.elapsed() >= max_age);
        }
        Some(stint)
    }

    /// A wait for the owner of `stint` has just ended.
    pub(super) fn note_wait(&self, stint: &Stint, began: Instant, has_failed: bool) {
        let rotation = &mut self.state.borrow_mut().rotation;
        rotation.note(stint, began, self.now(), has_failed);
    }

    pub(super) fn now(&self) -> Instant {
        self.client.runtime().now()
    }

    /// Whether the cached owners should be refreshed now.
    fn due(&self) -> bool {
        let state = self.state.borrow();
        let age = state.asked.map(|asked| asked.elapsed());
        let pause = Duration::from_millis(limits::LOCATE_PAUSE_MS);
        let max = Duration::from_millis(match state.placement.avoided.is_empty() {
            true => limits::LOCATE_MAX_AGE_MS,
            // Nothing else tells that an owner is back.
            false => limits::PROBE_INTERVAL_MS,
        });
        age.is_none_or(|age| age >= max || (age >= pause && (state.stale || self.has_dead_owner())))
    }

    /// Whether an owner has died since the lookup, as the client's refresh of the members tells.
    pub(super) fn has_dead_owner(&self) -> bool {
        let nodes = self.client.known_nodes();
        let placement = self.cached_routing_table();
        nodes.has_dead_members() && placement.distinct.iter().any(|owner| nodes.is_dead(owner))
    }

    /// The partition owners, looked up again if the cache has expired, or is marked stale and was
    /// not just refreshed.
    pub(super) async fn get_or_refresh(&self) -> Result<Rc<TopicRoutingTable>, WireError> {
        if !self.due() {
            return Ok(self.cached_routing_table());
        }

        // Check again under the lock: another task may have looked the owners up meanwhile.
        let _lookup_guard = self.asking.lock().await;
        if !self.due() {
            return Ok(self.cached_routing_table());
        }

        let result = self.client.locate_with_avoided(&self.topic).await;
        let mut state = self.state.borrow_mut();
        state.asked = Some(Instant::now());
        let (view, avoided) = result?;

        let live_addresses: HashMap<&str, &str> = view
            .nodes
            .iter()
            .filter(|node| node.status != "dead" && !node.addr.is_empty())
            .map(|node| (node.id.as_str(), node.addr.as_str()))
            .collect();
        let mut placement = TopicRoutingTable {
            topic: view.topic.id,
            avoided,
            dedup_window: match view.topic.settings.dedup_until_done {
                true => Duration::ZERO,
                false => Duration::from_millis(view.topic.settings.dedup_window_ms),
            },
            visibility_ms: view.topic.settings.visibility_ms,
            is_ordered: view.topic.settings.ordered,
            is_paused: view.topic.settings.paused,
            max_deliveries: view.topic.settings.max_deliveries,
            has_backoff: matches!(
                parse_backoff(&view.topic.settings.retry_backoff),
                Ok(Some(_))
            ),
            ..TopicRoutingTable::default()
        };

        for partition in &view.topic.partitions {
            let owner = live_addresses.get(partition.owner.as_str()).map(|addr| {
                // Partitions of one owner share its address.
                let existing = placement
                    .distinct
                    .iter()
                    .find(|existing| ***existing == **addr);
                let owner = existing.cloned().unwrap_or_else(|| Rc::from(*addr));
                if !placement.distinct.contains(&owner) {
                    placement.distinct.push(owner.clone());
                }
                owner
            });
            placement.owners.push(owner);
            placement.owner_ids.push(partition.owner.clone());
        }

        state.placement = Rc::new(placement);
        state.stale = false;
        Ok(state.placement.clone())
    }
}
