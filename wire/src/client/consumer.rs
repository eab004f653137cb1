//! The consumer, which long-polls every partition owner, and retries acks and nacks through moves
//! and restarts.
//!
//! Invariants: the application gets only records whose leases have time left. The prefetch is
//! limited to what it processes in a fraction of the visibility timeout; a batch that waited longer
//! has its leases renewed, and loses those that expired. A move, a lost connection or a stale lease
//! is no error, since the records are redelivered. While a record that must run alone is prefetched
//! or processed, no other lease is held.

mod poll;
mod prefetch;
pub(super) mod worker;

use super::calls::Settle;
use super::failover::CallKind;
use super::handle::Client;
use super::locator::PartitionOwnerCache;
use super::model::{Delivery, Lease};
use super::settling::{SettleAction, is_retryable};
use crate::error::{ErrorCode, WireError};
use crate::limits;
use crate::runtime::Runtime;
use futures::FutureExt;
use futures::future::join_all;
use prefetch::{PollSize, PrefetchEstimator};
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore};

/// The batch size and timeouts of a [`Consumer`].
#[derive(Clone, Copy, Debug)]
pub struct ConsumerOptions {
    /// Maximum records per batch. The consumer requests fewer while the application is slow, so
    /// that prefetched leases do not expire.
    pub max_records: u32,
    /// Most bytes of a batch.
    pub max_bytes: u32,
    /// The long-poll timeout, in ms.
    pub wait_ms: u32,
    /// How long records stay invisible to others, in ms; 0: the topic's setting.
    pub visibility_ms: u32,
}

impl Default for ConsumerOptions {
    fn default() -> Self {
        Self {
            max_records: limits::CONSUMER_BATCH_RECORDS,
            max_bytes: limits::CONSUMER_BATCH_BYTES,
            wait_ms: limits::CONSUMER_WAIT_MS,
            visibility_ms: 0,
        }
    }
}

/// The result of acking, nacking or extending a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Settled {
    /// The ack, nack or extension was applied.
    Done,
    /// The lease had been settled, or its record given to another consumer.
    Stale,
    /// The partition's owner is unavailable. An ack or a nack is retried in the background; at
    /// worst the record is redelivered.
    Unknown,
}

/// A prefetched batch that the application has not taken yet.
struct Waiting {
    records: Vec<Delivery>,
    /// The address of the node that was polled for this batch.
    from: Rc<str>,
    /// When the batch arrived. Its leases began slightly earlier.
    at: Instant,
    alone: bool,
}

struct Shared<R: Runtime> {
    locator: PartitionOwnerCache<R>,
    options: ConsumerOptions,
    /// The prefetched batches, at most one per poller.
    waiting: RefCell<VecDeque<Waiting>>,
    /// A permanent error, kept until it is returned to the application.
    error: RefCell<Option<WireError>>,
    pace: Cell<PrefetchEstimator>,
    /// The application is processing a suspected poison record, so the consumer may hold no other
    /// lease.
    runs_alone: Cell<bool>,
    /// A suspected poison record, which must run alone, has arrived, and the other prefetched
    /// records are being returned.
    clearing: Cell<bool>,
    /// Whether the application is waiting in [`Consumer::next`].
    wanted: Cell<bool>,
    /// Wakes [`Consumer::next`] when a batch or an error arrives.
    came: Notify,
    /// Wakes the pollers to recheck whether they may poll.
    changed: Notify,
    /// A fair lock that lets sequential polls ask one node at a time.
    sequential_lock: Semaphore,
    /// The number of consecutive sequential polls that returned no records.
    empty_sequential_polls: Cell<usize>,
    /// The stop flag of each node's poller.
    pollers: RefCell<HashMap<Rc<str>, Rc<Cell<bool>>>>,
    /// Owners that were recently unreachable; their records are polled through another node.
    unreachable: RefCell<HashSet<Rc<str>>>,
    closing: Cell<bool>,
    /// Wakes the task that starts and stops pollers.
    look: Notify,
}

impl<R: Runtime> Shared<R> {
    fn now(&self) -> Instant {
        self.locator.client().runtime().now()
    }

    /// How long a lease lasts.
    fn visibility_ms(&self) -> u32 {
        let ms = match (
            self.options.visibility_ms,
            self.locator.cached_routing_table().visibility_timeout_ms(),
        ) {
            (0, 0) => narad_core::defaults::VISIBILITY_MS,
            (0, topic) => topic,
            (own, _) => own.into(),
        };
        u32::try_from(ms).unwrap_or(u32::MAX)
    }

    fn visibility(&self) -> Duration {
        Duration::from_millis(self.visibility_ms().into())
    }

    /// How long an ack or nack waits for an unavailable partition owner. The application's other
    /// leases keep expiring meanwhile.
    fn patience(&self) -> Duration {
        self.locator
            .client()
            .options()
            .deadline
            .min(self.visibility() / 3)
    }

    /// How many records the next poll may request.
    fn ask(&self) -> PollSize {
        let pollers = self.pollers.borrow().len();
        let most = self.options.max_records;
        self.pace.get().poll_size(pollers, self.visibility(), most)
    }

    /// Whether the application is waiting and no batch is prefetched.
    fn is_short(&self) -> bool {
        self.wanted.get() && self.waiting.borrow().is_empty()
    }

    /// Whether a suspected poison record, which has to run alone, is prefetched or being processed.
    fn is_isolating(&self) -> bool {
        self.runs_alone.get()
            || self.clearing.get()
            || self.waiting.borrow().iter().any(|batch| batch.alone)
    }

    fn fail(&self, error: WireError) {
        *self.error.borrow_mut() = Some(error);
        self.came.notify_one();
    }

    fn end(&self) {
        self.closing.set(true);
        self.look.notify_one();
        self.changed.notify_waiters();
    }
}

/// Consumes one topic. Not `Send`. Dropping it stops its polls and returns the prefetched records
/// in the background; [`Consumer::close`] waits for that.
///
/// Leases keep running while the application processes a batch. The consumer measures the time per
/// record and prefetches only what fits in a fraction of the visibility timeout. If records take
/// long or vary a lot, [`Consumer::extend`] them during processing, or raise the timeout. A
/// [`Consumer::nack`] counts as a delivery, as an expired lease does.
pub struct Consumer<R: Runtime> {
    shared: Rc<Shared<R>>,
    /// When the application took its last batch, and that batch's record count.
    handed: Option<(Instant, usize)>,
}

impl<R: Runtime> Drop for Consumer<R> {
    fn drop(&mut self) {
        self.shared.end();
    }
}

impl<R: Runtime> Client<R> {
    /// A consumer of one topic; it starts to fetch at once.
    pub fn consumer(&self, topic: &str, options: ConsumerOptions) -> Consumer<R> {
        let consumer = self.consumer_without_polls(topic, options);
        let manager = poll::manage_pollers(consumer.shared.clone());
        self.runtime().spawn(manager.boxed_local());
        consumer
    }

    /// Creates a consumer that does not prefetch.
    fn consumer_without_polls(&self, topic: &str, options: ConsumerOptions) -> Consumer<R> {
        let options = ConsumerOptions {
            wait_ms: options.wait_ms.min(limits::WAIT_MAX_MS),
            ..options
        };
        let shared = Rc::new(Shared {
            locator: PartitionOwnerCache::new(self.clone(), topic),
            options,
            waiting: RefCell::default(),
            error: RefCell::default(),
            pace: Cell::new(PrefetchEstimator::new()),
            runs_alone: Cell::new(false),
            clearing: Cell::new(false),
            wanted: Cell::new(false),
            came: Notify::new(),
            changed: Notify::new(),
            sequential_lock: Semaphore::new(1),
            empty_sequential_polls: Cell::new(0),
            pollers: RefCell::default(),
            unreachable: RefCell::default(),
            closing: Cell::new(false),
            look: Notify::new(),
        });
        Consumer {
            shared,
            handed: None,
        }
    }
}

/// A guard that marks the application as waiting for records until it is dropped.
struct Wanted<'a>(&'a Cell<bool>);

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

impl<R: Runtime> Consumer<R> {
    /// The next batch, never empty. Cancel-safe: a batch is handed out or kept.
    ///
    /// # Errors
    /// A permanent [`WireError`], such as an unknown topic. Outages are retried.
    pub async fn next(&mut self) -> Result<Vec<Delivery>, WireError> {
        self.shared.runs_alone.set(false);
        if let Some((handed_at, record_count)) = self.handed.take() {
            let mut pace = self.shared.pace.get();
            pace.record_processing_time(
                self.shared.now().saturating_duration_since(handed_at),
                record_count,
            );
            self.shared.pace.set(pace);
        }

        loop {
            if let Some(error) = self.shared.error.take() {
                return Err(error);
            }

            self.renew().await;
            let next_batch = self.shared.waiting.borrow_mut().pop_front();
            self.shared.changed.notify_waiters();
            if let Some(batch) = next_batch {
                self.shared.runs_alone.set(batch.alone);
                self.handed = Some((self.shared.now(), batch.records.len()));
                return Ok(batch.records);
            }

            self.shared.wanted.set(true);
            let _wanted = Wanted(&self.shared.wanted);
            self.shared.came.notified().await;
        }
    }

    /// Whether the last batch is a single suspected poison record, which may be crashing its
    /// workers. An application that processes batches concurrently should finish the others first,
    /// and this one before it calls [`Self::next`] again. Then only that record becomes a dead
    /// letter.
    pub fn runs_alone(&self) -> bool {
        self.shared.runs_alone.get()
    }

    /// Extends the leases of prefetched batches that might expire during processing, and drops
    /// records whose extension fails; those are redelivered. This runs only when the application
    /// asks for a batch, so a stalled application keeps no leases.
    async fn renew(&self) {
        let now = self.shared.now();
        let pace = self.shared.pace.get();
        let visibility = self.shared.visibility();
        let is_old = |batch: &Waiting| {
            let age = now.saturating_duration_since(batch.at);
            age + pace.estimated_processing_time(batch.records.len())
                >= visibility / limits::CONSUMER_RENEW_PART
        };

        let leases: Vec<NodeLease> = {
            let waiting = self.shared.waiting.borrow();
            let old_batches = waiting.iter().filter(|batch| is_old(batch));
            old_batches.flat_map(|batch| held(&batch.records)).collect()
        };
        if leases.is_empty() {
            return;
        }

        let visibility_ms = self.shared.visibility_ms();
        let extend = SettleAction::Settle(Settle::Extend { visibility_ms });
        let outcomes = settle_all(&self.shared, &leases, extend).await;
        let lost_leases: HashSet<Lease> = leases
            .iter()
            .zip(outcomes)
            .filter_map(|((_, lease), outcome)| (outcome != Settled::Done).then_some(*lease))
            .collect();
        let sent_leases: HashSet<Lease> = leases.iter().map(|(_, lease)| *lease).collect();

        let mut waiting = self.shared.waiting.borrow_mut();
        // Skip batches that arrived during the call that extended the prefetched leases.
        let was_sent = |batch: &Waiting| {
            batch
                .records
                .iter()
                .any(|delivery| sent_leases.contains(&delivery.lease))
        };
        for batch in waiting.iter_mut().filter(|batch| was_sent(batch)) {
            batch
                .records
                .retain(|delivery| !lost_leases.contains(&delivery.lease));
            batch.at = now;
        }
        waiting.retain(|batch| !batch.records.is_empty());
    }

    /// Marks these records as processed.
    pub async fn ack(&self, deliveries: &[Delivery]) -> Vec<Settled> {
        self.settle(deliveries, Settle::Ack).await
    }

    /// Gives records back for delivery after `delay_ms`; 0 leaves that to the topic's retry
    /// backoff.
    pub async fn nack(&self, deliveries: &[Delivery], delay_ms: u32) -> Vec<Settled> {
        self.settle(deliveries, Settle::Nack { delay_ms }).await
    }

    /// As [`Self::nack`], and says why. A record's dead letter has the reason of its last delivery.
    pub async fn nack_with_reason(
        &self,
        deliveries: &[Delivery],
        delay_ms: u32,
        reason: &str,
    ) -> Vec<Settled> {
        let verdict = SettleAction::Failed(delay_ms, reason.into());
        settle_all(&self.shared, &held(deliveries), verdict).await
    }

    /// Gives records back for delivery after `delay_ms`. Their delivery does not count.
    ///
    /// # Errors
    /// [`WireError`] if it is refused. The leases then go on.
    pub async fn postpone(
        &self,
        deliveries: &[Delivery],
        delay_ms: u32,
    ) -> Result<Vec<Settled>, WireError> {
        self.try_settle(deliveries, SettleAction::Postponed(delay_ms))
            .await
    }

    /// Makes dead letters of the records at once, with this reason.
    ///
    /// # Errors
    /// As [`Self::postpone`]; also if the topic has no dead-letter topic.
    pub async fn reject(
        &self,
        deliveries: &[Delivery],
        reason: &str,
    ) -> Result<Vec<Settled>, WireError> {
        self.try_settle(deliveries, SettleAction::Rejected(reason.into()))
            .await
    }

    /// Settles leases through any node. A refusal is returned as an error, because [`Settled`] has
    /// no variant for it.
    async fn try_settle(
        &self,
        deliveries: &[Delivery],
        action: SettleAction,
    ) -> Result<Vec<Settled>, WireError> {
        let locator = &self.shared.locator;
        let mut outcomes = Vec::new();

        for chunk in deliveries.chunks(limits::BATCH_MAX_RECORDS) {
            let leases = Vec::from_iter(chunk.iter().map(|delivery| delivery.lease));
            let call = locator.client().settle_with_background_retry(
                locator.topic(),
                &leases,
                action.clone(),
                self.shared.patience(),
            );

            match call.await {
                Err(error) if error.is_transient() => {
                    outcomes.extend(chunk.iter().map(|_| Settled::Unknown))
                }
                results => {
                    for result in results? {
                        let outcome = settled(result.clone());
                        if outcome == Settled::Unknown && !is_retryable(&result) {
                            result?;
                        }
                        outcomes.push(outcome);
                    }
                }
            }
        }
        Ok(outcomes)
    }

    /// Keeps records invisible to others for `visibility_ms` from now.
    pub async fn extend(&self, deliveries: &[Delivery], visibility_ms: u32) -> Vec<Settled> {
        self.settle(deliveries, Settle::Extend { visibility_ms })
            .await
    }

    /// Acks, nacks or extends leases at the nodes that granted them, with concurrent calls. While
    /// an owner is unavailable, it retries as [`Client::settle_once`] does. Returns one result per
    /// delivery, in order; none is fatal to the consumer.
    pub async fn settle(&self, deliveries: &[Delivery], how: Settle) -> Vec<Settled> {
        settle_all(&self.shared, &held(deliveries), SettleAction::Settle(how)).await
    }

    /// Stops fetching and returns the prefetched records, so that other consumers get them at once.
    /// Polls in flight end by themselves.
    pub async fn close(self) {
        self.shared.end();
        let waiting = self.shared.waiting.take();
        for batch in waiting {
            settle_all(&self.shared, &held(&batch.records), SettleAction::Unread).await;
        }
    }
}

/// A lease and the node that granted it.
type NodeLease = (Rc<str>, Lease);

fn held(deliveries: &[Delivery]) -> Vec<NodeLease> {
    let held = deliveries
        .iter()
        .map(|delivery| (delivery.node.clone(), delivery.lease));
    held.collect()
}

/// Settles leases at the nodes that granted them, concurrently. The outcomes are in the order of
/// the leases.
async fn settle_all<R: Runtime>(
    shared: &Shared<R>,
    node_leases: &[NodeLease],
    action: SettleAction,
) -> Vec<Settled> {
    let mut by_node: HashMap<&Rc<str>, Vec<usize>> = HashMap::new();
    for (index, (node, _)) in node_leases.iter().enumerate() {
        by_node.entry(node).or_default().push(index);
    }

    let calls = by_node.into_iter().flat_map(|(node, indexes)| {
        let parts: Vec<Vec<usize>> = indexes
            .chunks(limits::BATCH_MAX_RECORDS)
            .map(<[usize]>::to_vec)
            .collect();
        parts.into_iter().map(move |part| (node, part))
    });
    let action = &action;
    let calls = calls.map(|(node, indexes)| async move {
        let leases: Vec<Lease> = indexes.iter().map(|index| node_leases[*index].1).collect();
        (indexes, settle_at(shared, node, &leases, action).await)
    });

    let mut outcomes = vec![Settled::Unknown; node_leases.len()];
    for (indexes, settled) in join_all(calls).await {
        for (index, outcome) in indexes.into_iter().zip(settled) {
            outcomes[index] = outcome;
        }
    }
    outcomes
}

/// Settles leases at one node, and through any node those that need another try.
async fn settle_at<R: Runtime>(
    shared: &Shared<R>,
    addr: &Rc<str>,
    leases: &[Lease],
    action: &SettleAction,
) -> Vec<Settled> {
    let client = shared.locator.client();
    let topic = shared.locator.topic();
    let direct_call = client.call_at(addr, CallKind::Settle, async |node, timeout| {
        action
            .send_to_node(client.runtime(), &node, timeout, topic, leases)
            .await
    });

    let (mut outcomes, retry_indexes): (_, Vec<usize>) = match direct_call.await {
        Ok(results) => {
            let retry_indexes = (0..leases.len())
                .filter(|index| is_retryable(&results[*index]))
                .collect();
            (results.into_iter().map(settled).collect(), retry_indexes)
        }
        Err(_) => (
            vec![Settled::Unknown; leases.len()],
            (0..leases.len()).collect(),
        ),
    };

    if !retry_indexes.is_empty() {
        shared.locator.mark_stale();
        let retry_leases: Vec<Lease> = retry_indexes.iter().map(|index| leases[*index]).collect();
        let results = client
            .settle_with_background_retry(topic, &retry_leases, action.clone(), shared.patience())
            .await;
        for (index, result) in retry_indexes.into_iter().zip(results.unwrap_or_default()) {
            outcomes[index] = settled(result);
        }
    }
    outcomes
}

fn settled(result: Result<(), crate::error::WireFault>) -> Settled {
    match result {
        Ok(()) => Settled::Done,
        Err(fault) => match fault.code {
            ErrorCode::StaleLease | ErrorCode::UnknownTopic | ErrorCode::UnknownPartition => {
                Settled::Stale
            }
            _ => Settled::Unknown,
        },
    }
}
