//! Acks that go out with a worker's next poll, so that a job takes one call and not two. Those that
//! no poll carries in time go out together.
//!
//! Invariants: an ack is queued only while no poll waits for records, and for a few ms at most. If
//! it gets no final result, its job sends it again.

use super::{JobId, Source, Worker};
use crate::client::calls::Settle;
use crate::client::model::Lease;
use crate::client::settling::SettleAction;
use crate::error::{ErrorCode, WireFault};
use crate::limits::{WORKER_ACK_WAIT_MS, WORKER_ACKS_WITHOUT_PIGGYBACK};
use crate::runtime::Runtime;
use futures::channel::{mpsc, oneshot};
use futures::{StreamExt, future};
use narad_core::ids::PartitionIndex;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

type Acked = Result<(), WireFault>;

pub(super) struct QueuedAck {
    id: JobId,
    since: Instant,
    /// Polls are not to carry it.
    is_detoured: bool,
    answer: oneshot::Sender<Acked>,
}

pub(super) fn leases_of(acks: &[QueuedAck]) -> Vec<Lease> {
    acks.iter().map(|ack| ack.id.lease).collect()
}

/// The partition whose owner a call with these acks goes to.
pub(super) fn last_partition(acks: &[QueuedAck]) -> Option<PartitionIndex> {
    acks.last().map(|ack| ack.id.lease.partition)
}

/// Gives each ack its result, and returns those without a final one.
fn answer(acks: Vec<QueuedAck>, results: Vec<Acked>) -> Vec<QueuedAck> {
    let is_final = |acked: &Acked| {
        let fault = acked.as_ref().err();
        fault.is_none_or(|fault| fault.code == ErrorCode::StaleLease)
    };

    let mut results = results.into_iter();
    let mut open = Vec::new();
    for ack in acks {
        match results.next().filter(is_final) {
            Some(acked) => {
                let _ = ack.answer.send(acked);
            }
            None => open.push(ack),
        }
    }
    open
}

pub(super) struct PiggybackAcks {
    /// Acks that wait for the next poll; `None` while piggybacking is off. The worker's leased
    /// records bound the queue.
    queue: RefCell<Option<Vec<QueuedAck>>>,
    was_queued: Notify,
    /// For each topic's partition whose piggybacked ack failed: how many of its next acks are sent
    /// separately.
    detours: RefCell<BTreeMap<(usize, PartitionIndex), u32>>,
    /// Acks of one partition that are to be sent in one call.
    batches: mpsc::UnboundedSender<Vec<QueuedAck>>,
    unsent: RefCell<Option<mpsc::UnboundedReceiver<Vec<QueuedAck>>>>,
}

impl PiggybackAcks {
    pub(super) fn new() -> Self {
        let (batches, unsent) = mpsc::unbounded();
        Self {
            queue: RefCell::default(),
            was_queued: Notify::new(),
            detours: RefCell::default(),
            batches,
            unsent: RefCell::new(Some(unsent)),
        }
    }

    pub(super) fn enable(&self) {
        self.queue.borrow_mut().get_or_insert_default();
    }

    /// Sends the queued acks, and leaves later ones to their jobs.
    pub(super) fn disable(&self) {
        self.send_apart(self.queue.take().unwrap_or_default());
    }

    pub(super) fn has_queued_acks(&self) -> bool {
        self.oldest().is_some()
    }

    fn oldest(&self) -> Option<Instant> {
        Some(self.queue.borrow().as_ref()?.first()?.since)
    }

    fn take(&self, is_wanted: impl Fn(&QueuedAck) -> bool) -> Vec<QueuedAck> {
        match &mut *self.queue.borrow_mut() {
            Some(queued) => queued.extract_if(.., |ack| is_wanted(ack)).collect(),
            None => Vec::new(),
        }
    }

    /// The acks for a poll of the topic with this index.
    pub(super) fn take_for_poll(&self, source: usize) -> Vec<QueuedAck> {
        self.take(|ack| ack.id.source == source)
    }

    pub(super) fn send_detoured(&self) {
        self.send_apart(self.take(|ack| ack.is_detoured));
    }

    pub(super) fn send_queued(&self) {
        self.send_apart(self.take(|_| true));
    }

    /// One call for each partition, since an owner that is away must not hold up other acks.
    fn send_apart(&self, acks: Vec<QueuedAck>) {
        let mut by_partition: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for ack in acks {
            let place = (ack.id.source, ack.id.lease.partition);
            by_partition.entry(place).or_default().push(ack);
        }

        for batch in by_partition.into_values() {
            // If the worker has ended, so have the jobs that waited.
            let _ = self.batches.unbounded_send(batch);
        }
    }

    fn takes_detour(&self, id: JobId) -> bool {
        let mut detours = self.detours.borrow_mut();
        let Some(left @ 1..) = detours.get_mut(&(id.source, id.lease.partition)) else {
            return false;
        };
        *left -= 1;
        true
    }
}

impl<R: Runtime> Worker<R> {
    /// Queues a job's ack. Returns its result, or `None` if the job must send the ack itself.
    pub(super) async fn piggyback_ack_on_poll(&self, id: JobId) -> Option<Acked> {
        // A record that must run with no other job is acked before the next poll leases another.
        if self.held.borrow()[&id.number].alone {
            return None;
        }

        let (answer, answered) = oneshot::channel();
        let ack = QueuedAck {
            id,
            since: self.client.runtime().now(),
            is_detoured: self.acks.takes_detour(id),
            answer,
        };
        self.acks.queue.borrow_mut().as_mut()?.push(ack);
        self.acks.was_queued.notify_one();

        let mark = |is_acking| self.change_held(id.number, |job| job.is_acking = is_acking);
        mark(true);
        let acked = answered.await.ok();
        if acked.is_none() {
            mark(false);
        }
        acked
    }

    /// Takes a poll's results for its acks. A node refuses those of partitions that it does not
    /// own.
    pub(super) fn answer_acks(&self, source: &Source<R>, acks: Vec<QueuedAck>, got: Vec<Acked>) {
        let aimed_at = last_partition(&acks);
        let refused = answer(acks, got);
        let Some(partition) = last_partition(&refused) else {
            return;
        };

        source.is_followed.set(true);
        if aimed_at == Some(partition) {
            source.locator().mark_stale();
            let mut detours = self.acks.detours.borrow_mut();
            detours.insert((source.index, partition), WORKER_ACKS_WITHOUT_PIGGYBACK);
        }
        self.acks.send_apart(refused);
    }

    /// Sends the acks that no poll carries.
    pub(super) async fn send_acks(&self) -> Infallible {
        let unsent = self.acks.unsent.take().expect("a worker runs once");
        let sending = unsent.for_each_concurrent(None, |batch| self.send_batch(batch));
        future::join(sending, self.send_overdue_acks()).await.1
    }

    async fn send_overdue_acks(&self) -> Infallible {
        let most = Duration::from_millis(WORKER_ACK_WAIT_MS);
        loop {
            let now = self.client.runtime().now();
            match self.acks.oldest().map(|since| now - since) {
                None => self.acks.was_queued.notified().await,
                Some(age) if age >= most => self.acks.send_queued(),
                Some(age) => self.client.runtime().sleep(most - age).await,
            }
        }
    }

    /// Tries once, and leaves the retries to the jobs.
    async fn send_batch(&self, acks: Vec<QueuedAck>) {
        let JobId { source, lease, .. } = acks[0].id;
        let source = &self.sources[source];
        let leases = leases_of(&acks);
        let owner = self.owner_of(source, lease.partition);

        let verdict = SettleAction::Settle(Settle::Ack);
        let results = self
            .client
            .settle_with_timeout(&source.topic, &leases, &verdict, Duration::ZERO, owner)
            .await;
        answer(acks, results.unwrap_or_default());
    }
}
