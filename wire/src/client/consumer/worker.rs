//! The worker loop: leases as many records as there are free handlers, and settles each as its handler ends.
//!
//! What this file keeps true: there is one poll at a time, for no more records than can start, and none while a
//! record that has to run alone is held. A stop ends every wait within a bound.

mod acks;
mod empty;
mod failure;
mod job;
mod starts;

pub use failure::Failure;

use super::{Consumer, ConsumerOptions};
use crate::client::calls::{ConsumeRequest, Leased};
use crate::client::handle::Client;
use crate::client::model::Lease;
use crate::convert::FullRecord;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits;
use crate::runtime::Runtime;
use futures::channel::mpsc;
use futures::future::{Either, join, pending, select};
use futures::{FutureExt, StreamExt};
use job::Job;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// How a [`Worker`] works. Begin with [`WorkerOptions::new`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct WorkerOptions {
    /// Handlers that run at a time, 1 to 10,000.
    pub concurrency: u32,
    /// How long a lease lasts without an extension, in ms; 0: the topic's setting.
    pub visibility_ms: u32,
    /// How long handlers may go on after the stop. Then they are dropped, and their records are due at once.
    pub grace: Duration,
    /// Ends after so many deliveries, whether they succeed or fail.
    pub count: Option<u64>,
    /// Ends when no handler runs and no record has been due for a second. Due records that wait for other consumers'
    /// jobs are waited for. A pause is an error, and so is any other obstacle or outage that outlasts the client's deadline.
    pub until_empty: bool,
}

impl WorkerOptions {
    /// So many handlers at a time until the stop, with a grace of 20 s.
    #[must_use]
    pub fn new(concurrency: u32) -> Self {
        Self {
            concurrency,
            visibility_ms: 0,
            grace: Duration::from_millis(limits::WORKER_GRACE_MS),
            count: None,
            until_empty: false,
        }
    }
}

/// What a handler is given.
#[derive(Clone, Debug)]
pub struct Task {
    /// The record.
    pub record: FullRecord,
    /// Where the record is. The worker extends and settles it.
    pub lease: Lease,
    /// Deliveries of the record, this one included.
    pub deliveries: u32,
    lost: Arc<AtomicBool>,
}

impl Task {
    /// Whether the record has gone to another consumer, or its topic is deleted. The handler's result is then ignored.
    #[must_use]
    pub fn lease_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }
}

/// What became of the records that handlers began with. Each is counted once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Worked {
    /// Done.
    pub acknowledged: u64,
    /// Given back with a reason.
    pub failed: u64,
    /// Their lease was lost, or their ack or nack got no answer. They may come again.
    pub unsettled: u64,
    /// Cut short by the stop. They are due at once, and their delivery does not count.
    pub given_back: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Working,
    /// No handler starts any more.
    Stopping,
    /// The grace is over.
    Over,
}

/// A record that is leased and not settled yet.
struct Held {
    /// Only in an ordered topic.
    key: Option<Vec<u8>>,
    alone: bool,
    /// Its handler has ended and the rest takes long, so another record may have its place.
    is_slow: bool,
    /// Its ack goes with a poll, which asks for a record in its place.
    is_acking: bool,
    /// Its work did not begin, and other records are to show why.
    is_on_trial: bool,
}

/// Runs a handler for each record of a topic. Not `Send`.
pub struct Worker<R: Runtime> {
    consumer: Consumer<R>,
    options: WorkerOptions,
    warn: Box<dyn Fn(&str)>,
    phase: watch::Sender<Phase>,
    /// In the order in which they came.
    held: watch::Sender<BTreeMap<u64, Held>>,
    acks: acks::Acks,
    starts: starts::Starts,
    worked: RefCell<Worked>,
    is_cut_off: Cell<bool>,
}

impl<R: Runtime> Client<R> {
    /// A worker for one topic. It leases nothing before [`Worker::run`].
    #[must_use]
    pub fn worker(&self, topic: &str, options: WorkerOptions) -> Worker<R> {
        let leasing = ConsumerOptions {
            visibility_ms: options.visibility_ms,
            ..ConsumerOptions::default()
        };
        Worker {
            consumer: self.consumer_without_polls(topic, leasing),
            options,
            warn: Box::new(|text| tracing::warn!("{text}")),
            phase: watch::Sender::new(Phase::Working),
            held: watch::Sender::default(),
            acks: acks::Acks::default(),
            starts: starts::Starts::default(),
            worked: RefCell::default(),
            is_cut_off: Cell::new(false),
        }
    }
}

/// The result of `work`, or `None` if `end` comes first. `work` is looked at first.
async fn until<T>(work: impl Future<Output = T>, end: impl Future) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}

impl<R: Runtime> Worker<R> {
    /// Where failures, lost leases and outages are told, instead of `tracing`.
    #[must_use]
    pub fn warnings(mut self, warn: impl Fn(&str) + 'static) -> Self {
        self.warn = Box::new(warn);
        self
    }

    /// Works until `stop` completes, the options say so, or an error comes that no waiting cures, as an unknown
    /// topic. Outages are waited out. Handlers run on this thread, so one that blocks it loses the leases.
    ///
    /// At its end it confirms its answers as [`Client::close`] does, but leaves the client open.
    pub async fn run(
        self,
        handler: impl AsyncFn(Task) -> Result<(), Failure>,
        stop: impl Future<Output = ()>,
    ) -> (Worked, Result<(), WireError>) {
        let (arrivals, jobs) = mpsc::unbounded();
        let fetching = self.fetch(arrivals).inspect(|result| {
            self.acks.close();
            if let Err(error) = result {
                self.enter(Phase::Stopping);
                if !self.held.borrow().is_empty() {
                    (self.warn)(&format!(
                        "stopping when the running jobs have ended: {error}"
                    ));
                }
            }
        });
        let working = jobs.for_each_concurrent(None, |job| self.carry(job, &handler));
        let stopping = async {
            until(stop, self.reached(Phase::Stopping)).await;
            self.enter(Phase::Stopping);
            self.client().runtime().sleep(self.options.grace).await;
            self.enter(Phase::Over);
            pending::<std::convert::Infallible>().await
        };
        // The stop is looked at first, so that no handler starts after it.
        let result = match select(pin!(stopping), pin!(join(fetching, working))).await {
            Either::Left((never, _)) => match never {},
            Either::Right(((result, ()), _)) => result,
        };
        self.client().pool().confirm().await;
        let obstacle = self.starts.obstacle.take();
        (self.worked.take(), obstacle.map_or(result, Err))
    }

    async fn fetch(&self, arrivals: mpsc::UnboundedSender<Job>) -> Result<(), WireError> {
        let most = limits::BATCH_MAX_RECORDS;
        if !(1..=most).contains(&(self.options.concurrency as usize)) {
            let message = format!("a worker's concurrency can be 1 to {most}");
            return Err(WireFault::new(ErrorCode::Invalid, message).into());
        }
        let (count, mut number) = (self.options.count.unwrap_or(u64::MAX), 0);
        let mut stall = empty::Stall::default();
        while number < count {
            until(self.when_free(), self.reached(Phase::Stopping)).await;
            if self.is_stopping() {
                break;
            }
            let room = self.room(&self.held.borrow()).min(count - number);
            let acks = self.acks.take();
            let parks = acks.is_empty();
            if parks && self.options.until_empty {
                // Jobs that have the answer to their ack are about to end, and must not count as work.
                self.when_held(|held| !held.values().any(|one| one.is_acking))
                    .await;
            }
            let may_end = self.options.until_empty && self.held.borrow().is_empty();
            let Some(polled) = until(self.poll(room, acks, may_end), self.last_call()).await else {
                break;
            };
            let Some((Leased { records, alone, .. }, visibility_ms)) = polled? else {
                self.acks.close();
                let pause = self.sleep(limits::CLIENT_PAUSE_MAX_MS);
                until(pause, self.reached(Phase::Stopping)).await;
                continue;
            };
            if records.is_empty() && parks {
                if may_end {
                    let looked = until(self.is_empty(&mut stall), self.reached(Phase::Stopping));
                    if looked.await.unwrap_or(Ok(true))? {
                        break;
                    }
                }
                // A node that answers an empty poll at once must not be asked in a tight loop.
                self.sleep(limits::CLIENT_PAUSE_MS).await;
            }
            let is_ordered = self.consumer.shared.locator.known().is_ordered;
            for delivery in records {
                let key = delivery.record.key.as_ref().filter(|_| is_ordered).cloned();
                let one = Held {
                    key,
                    alone,
                    is_slow: false,
                    is_acking: false,
                    is_on_trial: false,
                };
                stall = empty::Stall::default();
                self.held.send_modify(|held| drop(held.insert(number, one)));
                // The receiver lives as long as this loop.
                let _ = arrivals.unbounded_send(Job {
                    number,
                    delivery,
                    visibility_ms,
                });
                number += 1;
            }
        }
        Ok(())
    }

    /// Waits for room. Acks wait for the next poll, unless they leave no room for one.
    async fn when_free(&self) {
        self.acks.open();
        self.when_held(|held| self.room(held) > 0 || self.acks.are_waiting())
            .await;
        if self.room(&self.held.borrow()) == 0 {
            self.acks.close();
            self.when_held(|held| self.room(held) > 0).await;
        }
    }

    /// Records that could start now.
    fn room(&self, held: &BTreeMap<u64, Held>) -> u64 {
        if held.values().any(|one| one.alone && !one.is_slow) {
            return 0;
        }
        let acking = held.values().filter(|one| one.is_acking).count();
        let slow = held
            .values()
            .filter(|one| one.is_slow && !one.is_acking)
            .count();
        let busy = held.len() - acking - slow.min(limits::SETTLES_REPEATED_MAX);
        u64::from(self.options.concurrency).saturating_sub(busy as u64)
    }

    /// Records and how long their leases last, or `None` in an outage. It goes through one node, since polls at
    /// every owner would bring more than there is room for. For a worker that `may_end`, an outage is an error.
    async fn poll(
        &self,
        room: u64,
        acks: acks::Queued,
        may_end: bool,
    ) -> Result<Option<(Leased, u32)>, WireError> {
        let shared = &self.consumer.shared;
        let polled = async {
            shared.locator.fresh().await?;
            let ask = ConsumeRequest {
                max_records: u32::try_from(room).unwrap_or(u32::MAX),
                max_bytes: shared.options.max_bytes,
                // The acks' results must not wait. With no wait at all, a hanging owner would hold them up.
                wait_ms: if acks.is_empty() {
                    limits::WORKER_WAIT_MS
                } else {
                    1
                },
                // Named, so that a change of the topic's setting cannot outrun the extensions.
                visibility_ms: shared.visibility_ms(),
                local_only: false,
            };
            let leased = self.lease_and_ack(ask, acks).await?;
            Ok::<_, WireError>((leased, ask.visibility_ms))
        };
        let topic = self.topic();
        match polled.await {
            Ok(leased) => {
                if self.is_cut_off.replace(false) {
                    (self.warn)(&format!("{topic} can be consumed again"));
                }
                Ok(Some(leased))
            }
            Err(error) if may_end => Err(error),
            Err(error) if error.is_transient() || error.code() == Some(ErrorCode::Dead) => {
                if !self.is_cut_off.replace(true) {
                    (self.warn)(&format!("cannot consume {topic}, still trying: {error}"));
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn client(&self) -> &Client<R> {
        self.consumer.shared.locator.client()
    }

    fn topic(&self) -> &str {
        self.consumer.shared.locator.topic()
    }

    async fn sleep(&self, ms: u64) {
        let time = Duration::from_millis(ms);
        self.client().runtime().sleep(time).await;
    }

    fn enter(&self, next: Phase) {
        self.phase.send_modify(|phase| *phase = next.max(*phase));
    }

    fn is_stopping(&self) -> bool {
        *self.phase.borrow() >= Phase::Stopping
    }

    async fn reached(&self, phase: Phase) {
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    fn change_held(&self, number: u64, change: impl FnOnce(&mut Held)) {
        self.held.send_modify(|held| {
            held.entry(number).and_modify(change);
        });
    }

    async fn when_held(&self, is_so: impl FnMut(&BTreeMap<u64, Held>) -> bool) {
        let _ = self.held.subscribe().wait_for(is_so).await;
    }

    /// Completes when a worker that stops has waited long enough for a node.
    async fn last_call(&self) {
        self.reached(Phase::Stopping).await;
        self.sleep(limits::WORKER_LAST_CALL_MS).await;
    }
}
