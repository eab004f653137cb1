//! Routes consumers to records: first this node's shards (`local`), then other owners (`remote`),
//! then a long poll of both. While this node has a backlog, the other owners sometimes go first.
//! A consume of a fair topic first goes where the turn is (`turns`).
//!
//! Invariants: a [`LeaseGuard`] holds every lease until its consumer has the answer, and gives it
//! back on drop.

pub mod guard;
mod hedge;
pub mod local;
pub mod owners;
mod polls;
pub mod receipts;
mod remote;
mod remote_schedule;
mod turns;
pub mod watched;
mod watcher;

pub use remote::announce_owner_changes;

use crate::Shard;
use crate::consumers::guard::LeaseGuard;
use crate::consumers::remote::RemotePolls;
use crate::consumers::remote_schedule::RemotePollSchedule;
use crate::limits::{LATE_POLLS_MAX, RENEW_PREFETCHED_LEASES_AFTER_MS};
use crate::partition::read_failures::is_unreadable_partition_error;
use futures::future::{Either, pending, select};
use narad_base::messages::{DeliveredRecord, LeaseRequest, Settle};
use narad_core::ids::TopicId;
use narad_core::suspicion::Suspects;
use narad_core::turns::Offer;
use narad_wire::error::WireFault;
use narad_wire::rpc::deliveries_message_bytes;
use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Routes one shard's consume requests. Holds the polls of other nodes, which all of the shard's
/// connections share.
#[derive(Clone)]
pub struct ConsumeRouter {
    pub shard: Rc<Shard>,
    polls: Rc<RemotePolls>,
    /// Bounds the polls that stay open after their consumers have given up.
    late_polls: Rc<Semaphore>,
    remote_schedule: Rc<RefCell<RemotePollSchedule>>,
}

impl ConsumeRouter {
    pub fn new(shard: Rc<Shard>) -> Self {
        Self {
            shard,
            polls: Rc::default(),
            late_polls: Rc::new(Semaphore::new(LATE_POLLS_MAX)),
            remote_schedule: Rc::default(),
        }
    }

    /// Waits for the first records from this node's shards and, unless `local_only`, from the other
    /// owners. With `until_unreached`, it ends empty once one of those is out of reach.
    /// `reserve_memory` is called before this node's partitions are read.
    pub async fn long_poll<Memory: 'static>(
        &self,
        request: &LeaseRequest,
        user: Option<&str>,
        until: Instant,
        until_unreached: bool,
        reserve_memory: impl AsyncFn() -> Memory,
    ) -> Result<LeasedRecords, WireFault> {
        let here = pin!(local::long_poll(
            &self.shard,
            *request,
            until,
            reserve_memory
        ));
        if request.local_only {
            return here.await;
        }

        let elsewhere = pin!(self.long_poll_others(request, user, until));
        let cut = pin!(async {
            match until_unreached {
                true => self.until_owner_is_unreached(request).await,
                false => pending().await,
            }
        });

        match select(here, select(elsewhere, cut)).await {
            Either::Left((leased, _)) => leased,
            Either::Right((Either::Left((leased, _)), _)) => Ok(leased),
            Either::Right((Either::Right(_), _)) => {
                Ok(LeasedRecords::nothing(&self.shard, request.topic))
            }
        }
    }

    async fn until_owner_is_unreached(&self, request: &LeaseRequest) {
        let signals = self.shard.topic_signals(request.topic);
        let has_unreached = |_: &Suspects| !self.unreached_owners(request).is_empty();

        // An owner can also be marked dead without having been a suspect here.
        loop {
            let unreached = pin!(self.shard.pool.until_suspects(&has_unreached));
            let owners_changed = pin!(signals.owners_changed.notified());
            if let Either::Left(_) = select(unreached, owners_changed).await {
                return;
            }
        }
    }
}

/// Whether a consume is to look further. Unreadable records cause an error only if no others can be
/// delivered.
pub fn found_nothing(leased: &Result<LeasedRecords, WireFault>) -> bool {
    leased
        .as_ref()
        .map_or_else(is_unreadable_partition_error, |got| got.records.is_empty())
}

/// Leased records, their topic's id, and the guard that releases the leases if the records are not
/// delivered.
pub struct LeasedRecords {
    pub topic: TopicId,
    pub records: Vec<DeliveredRecord>,
    pub guard: LeaseGuard,
    /// What this node tells another one that has asked with a ceiling.
    pub offer: Option<Offer>,
    /// The start time of the remote poll that returned these records.
    polled_at: Option<Instant>,
}

impl LeasedRecords {
    fn guarded(shard: &Rc<Shard>, topic: TopicId, records: Vec<DeliveredRecord>) -> Self {
        Self {
            topic,
            guard: LeaseGuard::new(shard, topic, &records, None),
            records,
            offer: None,
            polled_at: None,
        }
    }

    fn nothing(shard: &Rc<Shard>, topic: TopicId) -> Self {
        Self::guarded(shard, topic, Vec::new())
    }

    /// Makes the leases last `visibility_ms` from the call that `began`. A remote poll started by
    /// an earlier call may return leases that have nearly expired, or have gone to another
    /// consumer.
    pub async fn renew_if_stale(
        self,
        shard: &Rc<Shard>,
        began: Instant,
        visibility_ms: u32,
    ) -> Self {
        let max_poll_age = Duration::from_millis(RENEW_PREFETCHED_LEASES_AFTER_MS);
        let is_fresh = self
            .polled_at
            .is_none_or(|polled_at| polled_at + max_poll_age >= began);
        if is_fresh {
            return self;
        }

        let Some(topic) = shard
            .ctx
            .applied_metadata()
            .topics
            .get(&self.topic)
            .cloned()
        else {
            return self;
        };

        let visibility_ms = topic.effective_lease_ms(visibility_ms);
        let leases: Vec<_> = self.records.iter().map(|record| record.lease).collect();
        let verdict = Settle::Extend { visibility_ms }.into();
        let results = Box::pin(owners::settle_following_moves(
            shard, &topic, &verdict, &leases,
        ))
        .await;

        // If any lease is lost, the whole batch is dropped, and its guard gives the others back.
        match results.iter().all(Result::is_ok) {
            true => self,
            false => Self::nothing(shard, self.topic),
        }
    }

    fn join(&mut self, other: Self) {
        if self.records.is_empty() {
            return *self = other;
        }
        self.records.extend(other.records);
        self.guard.merge(other.guard);
    }

    pub(crate) fn record_bytes(&self) -> usize {
        let sizes = self.records.iter();
        sizes.map(|delivered| delivered.record.bytes()).sum()
    }

    /// The bytes that these records take in an RPC answer.
    pub fn rpc_response_bytes(&self) -> usize {
        deliveries_message_bytes(self.records.len(), self.record_bytes())
    }
}
