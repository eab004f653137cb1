//! The producer, which batches records and pipelines the batches directly to the partition owners.
//!
//! Invariants: every queued record gets exactly one result; a record whose call has an unknown
//! outcome is sent again, so it may be stored twice but is not lost; the buffer is bounded in
//! bytes. Batches of one partition may be reordered, except in an ordered topic, where each
//! partition has one batch in flight.

mod deadline;
mod deliver;
mod pump;
mod ticket;

use super::dedup_ids::random_dedup_id;
use super::failover::CallKind;
use super::handle::Client;
use super::locator::PartitionOwnerCache;
use super::model::Stored;
use crate::convert::Record;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits;
use crate::runtime::Runtime;
use deliver::PendingRecord;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::select;
use narad_core::ids::PartitionIndex;
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use ticket::Ticket;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};

/// The batching, buffering and timeout options of a [`Producer`].
#[derive(Clone, Copy, Debug)]
pub struct ProducerOptions {
    /// Most records of a batch; at most [`BATCH_MAX_RECORDS`](limits::BATCH_MAX_RECORDS).
    pub batch_records: usize,
    /// Bytes after which a batch is sent; at most [`BATCH_MAX_BYTES`](limits::BATCH_MAX_BYTES). A
    /// larger record goes alone.
    pub batch_bytes: usize,
    /// How long a partial batch waits for more records. With zero, the default, the producer only
    /// yields to ready tasks, whose records then share the batch.
    pub linger: Duration,
    /// Maximum batches in flight for each owner, so that a sick one holds up no other.
    pub in_flight: usize,
    /// Maximum bytes queued or in flight; beyond that, [`Producer::send`] waits.
    pub pending_bytes: usize,
    /// The timeout of one attempt to send a batch to a node.
    pub attempt: Duration,
    /// A record is not tried again once this long has passed since it was queued. If it is still
    /// unsent then, and `attempt` has passed too, it fails with `busy`.
    pub give_up: Duration,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            batch_records: limits::PRODUCER_BATCH_RECORDS,
            batch_bytes: limits::PRODUCER_BATCH_BYTES,
            linger: Duration::from_millis(limits::PRODUCER_LINGER_MS),
            in_flight: limits::PRODUCER_IN_FLIGHT,
            pending_bytes: limits::PRODUCER_PENDING_BYTES,
            attempt: Duration::from_millis(limits::PRODUCER_ATTEMPT_MS),
            give_up: Duration::from_millis(limits::PRODUCER_GIVE_UP_MS),
        }
    }
}

impl ProducerOptions {
    /// What so many keyless records count in an owner's stint, which lasts for one full batch.
    fn stint_share_bytes(&self, count: usize, bytes: usize) -> usize {
        bytes
            .max(count.saturating_mul(self.batch_bytes / self.batch_records))
            .max(1)
    }
}

/// A future for the result of producing one record. Dropping it does not cancel the send.
#[derive(Debug)]
pub struct Receipt(oneshot::Receiver<Result<Stored, WireError>>);

impl Future for Receipt {
    type Output = Result<Stored, WireError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(cx).map(|answer| {
            answer.unwrap_or_else(|oneshot::Canceled| {
                Err(WireError::Disconnected {
                    message: "the producer's executor has stopped".into(),
                })
            })
        })
    }
}

/// The destination of a batch's first attempt: a node, and a partition if the records specify one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Route {
    /// The destination node's address; `None` for any node.
    owner: Option<Rc<str>>,
    partition: Option<PartitionIndex>,
    /// Whether each batch waits until the previous one is stored or has failed, which keeps records
    /// in order.
    is_serial: bool,
    /// Whether each batch goes to the owner of the current stint.
    rotates_owners: bool,
}

/// The destination under which keyed records are queued until the producer knows whether the topic
/// is ordered.
const BLIND: Route = Route {
    owner: None,
    partition: None,
    is_serial: true,
    rotates_owners: false,
};

/// Keyless records get their owner only when they are sent, so no backlog is bound to a slow one.
const UNKEYED: Route = Route {
    owner: None,
    partition: None,
    is_serial: false,
    rotates_owners: true,
};

#[derive(Default)]
struct Queue {
    waiting: VecDeque<PendingRecord>,
    bytes: usize,
    full: Rc<Notify>,
}

struct Shared<R: Runtime> {
    locator: PartitionOwnerCache<R>,
    options: ProducerOptions,
    queues: RefCell<HashMap<Route, Queue>>,
    room: Arc<Semaphore>,
    /// The line in which calls with a deadline wait to queue a record.
    entrance: Mutex<()>,
    /// The buffer that withdrawn records have held since the last sweep, at most.
    withdrawn_bytes: Cell<usize>,
    /// The permits for batches in flight, by owner.
    flights: RefCell<HashMap<Option<Rc<str>>, Arc<Semaphore>>>,
    /// The number of records that are queued or in flight.
    pending: Cell<usize>,
    settled: Notify,
    /// The number of running flushes. During a flush, batches are sent without lingering.
    flushing: Cell<usize>,
}

impl<R: Runtime> Shared<R> {
    fn report(&self, pending: PendingRecord, outcome: Result<Stored, WireError>) {
        let _ = pending.done.send(outcome);
        self.pending.update(|count| count - 1);
    }

    /// Waits until another batch for `owner` may be in flight.
    async fn permit(&self, owner: Option<Rc<str>>) -> OwnedSemaphorePermit {
        let permits = {
            let mut flights = self.flights.borrow_mut();
            if flights.len() > limits::CLIENT_MAX_SERVERS {
                flights.retain(|_, permits| Arc::strong_count(permits) > 1);
            }
            let new = || Arc::new(Semaphore::new(self.options.in_flight));
            flights.entry(owner).or_insert_with(new).clone()
        };
        permits
            .acquire_owned()
            .await
            .expect("the semaphore is never closed")
    }

    /// Batches that are stuck at a sick owner keep its permits, so later ones take those of no
    /// owner.
    async fn permit_or_detour(&self, owner: &Rc<str>) -> OwnedSemaphorePermit {
        let nodes = self.locator.client().nodes();
        let kind = CallKind::Produce {
            is_repeatable: false,
        };
        let detour = async {
            nodes
                .until(&|| nodes.avoids(owner, kind) && nodes.is_expected_to_answer(owner))
                .await;
            self.permit(None).await
        };

        // With one batch in flight, a program counts on each key's order.
        let own = pin!(self.permit(Some(owner.clone())));
        if self.options.in_flight == 1 {
            return own.await;
        }
        select(own, pin!(detour)).await.factor_first().0
    }
}

/// Produces records of one topic. Clones share batches. Not `Send`.
pub struct Producer<R: Runtime> {
    shared: Rc<Shared<R>>,
    gives_ids: bool,
}

impl<R: Runtime> Clone for Producer<R> {
    fn clone(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            gives_ids: self.gives_ids,
        }
    }
}

impl<R: Runtime> Client<R> {
    /// A producer for one topic.
    pub fn producer(&self, topic: &str, options: ProducerOptions) -> Producer<R> {
        let most = usize::try_from(u32::MAX).unwrap_or(usize::MAX) / 2;
        let options = ProducerOptions {
            batch_records: options.batch_records.clamp(1, limits::BATCH_MAX_RECORDS),
            batch_bytes: options.batch_bytes.clamp(1, limits::BATCH_MAX_BYTES),
            in_flight: options.in_flight.clamp(1, limits::PRODUCER_IN_FLIGHT_MAX),
            pending_bytes: options.pending_bytes.clamp(1, most),
            ..options
        };
        Producer {
            gives_ids: false,
            shared: Rc::new(Shared {
                locator: PartitionOwnerCache::new(self.clone(), topic),
                options,
                queues: RefCell::default(),
                room: Arc::new(Semaphore::new(options.pending_bytes)),
                entrance: Mutex::default(),
                withdrawn_bytes: Cell::new(0),
                flights: RefCell::default(),
                pending: Cell::new(0),
                settled: Notify::new(),
                flushing: Cell::new(0),
            }),
        }
    }
}

impl<R: Runtime> Producer<R> {
    /// Gives each record that has no dedup id a random one, so that this producer's own retries
    /// store nothing twice. The id of a keyless record is chosen to lead to a healthy owner.
    #[must_use]
    pub fn with_dedup_ids(self) -> Self {
        Self {
            gives_ids: true,
            ..self
        }
    }

    /// Queues a record, waiting for buffer space, and returns a future for its result. Without
    /// `partition`, the key selects the partition, and keyless records are spread.
    ///
    /// # Errors
    /// [`WireError::Fault`] with `tooLarge` for a record that no batch can carry.
    pub async fn send(
        &self,
        record: Record,
        partition: Option<PartitionIndex>,
    ) -> Result<Receipt, WireError> {
        self.admit(record, partition, None).await
    }

    async fn admit(
        &self,
        mut record: Record,
        partition: Option<PartitionIndex>,
        ticket: Option<Rc<Ticket>>,
    ) -> Result<Receipt, WireError> {
        let may_redraw_id =
            self.gives_ids && partition.is_none() && record.as_ref().routing_key().is_none();
        if self.gives_ids && record.extras.dedup_id().is_none() {
            record = record.dedup_id(random_dedup_id());
        }

        let shared = &self.shared;
        let bytes = record.bytes();
        if bytes > limits::BATCH_MAX_BYTES {
            let message = format!(
                "a record of {bytes} bytes; a batch carries at most {}",
                limits::BATCH_MAX_BYTES
            );
            let fault = WireFault::new(ErrorCode::TooLarge, message);
            return Err(fault.hint(crate::error::LARGE_PAYLOAD_HINT).into());
        }

        // An empty record costs memory too.
        let cost = (bytes + limits::RECORD_COST_BYTES).min(shared.options.pending_bytes);
        let cost = u32::try_from(cost).expect("clamped to what fits");
        let memory_permit = shared.room.clone().acquire_many_owned(cost).await;
        let memory_permit = memory_permit.expect("the semaphore is never closed");

        // Wait for a lookup while no owner is known, as for the first record, or a dead one is.
        let mut placement = shared.locator.cached_routing_table();
        if placement.distinct_owner_addresses().is_empty() {
            placement = shared.locator.get_or_refresh().await.unwrap_or_default();
        } else if shared.locator.has_dead_owner() {
            placement = shared.locator.get_or_refresh().await.unwrap_or(placement);
        }

        if may_redraw_id && !placement.avoided.is_empty() {
            let nodes = shared.locator.client().nodes();
            placement.redraw_ids(nodes, &mut std::iter::once(&mut record));
        }

        let key = record.as_ref().routing_key();
        let key_partition = key.and_then(|key| placement.partition_of_key(key));
        let route = |owner: Option<Rc<str>>| Route {
            owner,
            partition,
            is_serial: false,
            rotates_owners: false,
        };
        let route = match (partition.or(key_partition), key) {
            // The owner is looked up per batch, so that a partition's records stay in one send
            // queue when the partition moves.
            (Some(index), _) if placement.is_ordered => {
                self.until_blind_ones_are_sent().await;
                Route {
                    partition: Some(index),
                    ..BLIND
                }
            }
            (Some(index), _) => route(placement.owner_of_partition(index).cloned()),
            // Until the partitions are known, keyed records go one batch at a time, in case the
            // topic is ordered.
            (None, Some(_)) => BLIND,
            (None, None) => UNKEYED,
        };

        let (done, receipt) = oneshot::channel();
        shared.pending.set(shared.pending.get() + 1);
        let pending = PendingRecord {
            record,
            may_redraw_id,
            queued: shared.locator.now(),
            error: None,
            ticket,
            done,
            _room: memory_permit,
        };
        self.enqueue(route, pending, bytes);
        Ok(Receipt(receipt))
    }

    async fn until_blind_ones_are_sent(&self) {
        loop {
            let settled = self.shared.settled.notified();
            if !self.shared.queues.borrow().contains_key(&BLIND) {
                return;
            }
            settled.await;
        }
    }

    fn enqueue(&self, route: Route, pending: PendingRecord, bytes: usize) {
        let options = &self.shared.options;
        let mut queues = self.shared.queues.borrow_mut();
        let mut is_new = false;
        let queue = queues.entry(route.clone()).or_insert_with(|| {
            is_new = true;
            Queue::default()
        });
        queue.waiting.push_back(pending);
        queue.bytes += bytes;
        if queue.bytes >= options.batch_bytes || queue.waiting.len() >= options.batch_records {
            queue.full.notify_one();
        }
        drop(queues);
        if is_new {
            let task = pump::pump(self.shared.clone(), route);
            self.shared
                .locator
                .client()
                .runtime()
                .spawn(task.boxed_local());
        }
    }

    /// Sends all queued records and waits for their results, including those of records queued
    /// meanwhile.
    pub async fn flush(&self) {
        let shared = &self.shared;
        shared.flushing.set(shared.flushing.get() + 1);
        let _down = Countdown(&shared.flushing);
        while shared.pending.get() > 0 {
            let settled = shared.settled.notified();
            for queue in shared.queues.borrow().values() {
                queue.full.notify_one();
            }
            settled.await;
        }
    }

    /// The number of records that are queued or in flight.
    pub fn pending(&self) -> usize {
        self.shared.pending.get()
    }
}

/// Decrements a counter on drop, so also when the owning future is cancelled.
struct Countdown<'a>(&'a Cell<usize>);

impl Drop for Countdown<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
