//! The Narad client for tokio programs.
//!
#![doc = include_str!("../README.md")]

mod consume;
mod work;

use narad_wire::client::calls::Settle;
use narad_wire::client::{ClientOptions, Producer, ProducerOptions};
use narad_wire::runtime::Tokio;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};

pub use narad_wire::client::WallMs;
pub use narad_wire::client::{CancelOutcome, Failure, SlotGuard, Task, WorkerOptions, WorkerStats};
pub use narad_wire::client::{
    Credentials, FullRecord, Lease, Produced, Record, Stored, random_dedup_id, set_consumer_name,
};
pub use narad_wire::error::{ErrorCode, WireError, WireFault};
pub use narad_wire::{credentials, view};

/// The single-threaded client with the full API, which runs on the background thread; see
/// [`Client::with`].
pub type Local = narad_wire::client::Client<Tokio>;
/// One result per lease, in order. An ended lease gives [`ErrorCode::StaleLease`]; its record may
/// be redelivered.
pub type Settled = Result<Vec<Result<(), WireFault>>, WireError>;

/// Maximum calls in flight. Further calls wait.
const CALLS_MAX: usize = 16_384;
/// The number of cached per-topic producers at which idle ones are evicted.
const IDLE_PRODUCERS_MAX: usize = 256;

struct State {
    client: Local,
    producers: RefCell<HashMap<String, Producer<Tokio>>>,
}

impl State {
    fn producer(&self, topic: String) -> Producer<Tokio> {
        let mut producers = self.producers.borrow_mut();
        if producers.len() >= IDLE_PRODUCERS_MAX && !producers.contains_key(&topic) {
            producers.retain(|_, producer| producer.pending() > 0);
        }
        let options = ProducerOptions::default();
        producers
            .entry(topic)
            .or_insert_with_key(|topic| self.client.producer(topic, options))
            .clone()
    }
}

type Call = Box<dyn FnOnce(Rc<State>) + Send>;

/// A leased record.
#[derive(Clone, Debug)]
pub struct Job<T = Record> {
    /// The record.
    pub record: T,
    /// The handle with which to ack, nack or extend the record.
    pub lease: Lease,
    /// Deliveries of the record, this one included.
    pub deliveries: u32,
}

/// A handle on a cluster. Clones share the connections; the thread ends with the last one.
#[derive(Clone)]
pub struct Client {
    calls: mpsc::UnboundedSender<Call>,
    room: Arc<Semaphore>,
}

/// Converts to ms, rounding up, because 0 would select the topic's default.
fn millis(time: Duration) -> u32 {
    time.as_nanos()
        .div_ceil(1_000_000)
        .try_into()
        .unwrap_or(u32::MAX)
}

impl Client {
    /// A client of the cluster that any of these `host:port` belongs to. It connects at the first
    /// call.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn new(servers: Vec<String>, credentials: Credentials) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (calls, mut queue) = mpsc::unbounded_channel::<Call>();

        std::thread::Builder::new()
            .name("narad-client".into())
            .spawn(move || {
                tokio::task::LocalSet::new().block_on(&runtime, async {
                    let state = Rc::new(State {
                        client: Local::secure(Tokio, ClientOptions::new(servers), credentials),
                        producers: RefCell::default(),
                    });
                    while let Some(call) = queue.recv().await {
                        call(state.clone());
                    }
                    state.client.close().await;
                })
            })?;

        Ok(Self {
            calls,
            room: Arc::new(Semaphore::new(CALLS_MAX)),
        })
    }

    /// Tells the nodes that their answers have arrived, and ends the connections of all clones; see
    /// [`narad_wire::client::Client::close`]. Dropping the last clone does the same, but the
    /// process may end first.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel::<()>();
        // Closing takes no call permit, because long polls may hold them all.
        let _ = self.calls.send(Box::new(move |state| {
            tokio::task::spawn_local(async move {
                state.client.close().await;
                drop(done);
            });
        }));
        let _ = closed.await;
    }

    /// Runs `work` on the client's thread. It gets the reply channel, so it can detect that its
    /// caller was cancelled.
    async fn run<T: Send + 'static, F: Future<Output = ()> + 'static>(
        &self,
        work: impl FnOnce(Rc<State>, oneshot::Sender<Result<T, WireError>>) -> F + Send + 'static,
    ) -> Result<T, WireError> {
        let permit = self.room.clone().acquire_owned().await;
        let (answer, answered) = oneshot::channel();
        let _ = self.calls.send(Box::new(move |state| {
            tokio::task::spawn_local(async move {
                work(state, answer).await;
                drop(permit);
            });
        }));
        answered.await.unwrap_or_else(|_| {
            Err(WireError::Disconnected {
                message: "the call has panicked".into(),
            })
        })
    }

    /// Runs any call of the full client API: `client.with(|c| async move { c.list_topics().await
    /// })`.
    ///
    /// # Errors
    /// The call's own error.
    pub async fn with<T: Send + 'static, F: Future<Output = Result<T, WireError>> + 'static>(
        &self,
        call: impl FnOnce(Local) -> F + Send + 'static,
    ) -> Result<T, WireError> {
        self.run(|state, answer| async move { drop(answer.send(call(state.client.clone()).await)) })
            .await
    }

    /// Stores a record durably, retrying through partition moves and restarts. Concurrently
    /// produced records are batched.
    ///
    /// # Errors
    /// [`WireError`]; see [`WireError::outcome_unknown`].
    pub async fn produce(&self, topic: &str, record: Record) -> Result<Produced, WireError> {
        self.produce_full(topic, record.into())
            .await
            .map(Produced::from)
    }

    /// As [`Self::produce`], for a record with headers, a due time or a dedup id:
    /// `Record::new("…").header("trace", "7")`.
    ///
    /// # Errors
    /// As [`Self::produce`].
    pub async fn produce_full(&self, topic: &str, record: FullRecord) -> Result<Stored, WireError> {
        let topic = topic.to_owned();
        self.run(|state, answer| async move {
            let stored = async { state.producer(topic).send_full(record, None).await?.await };
            drop(answer.send(stored.await))
        })
        .await
    }

    /// Leases up to `max_records`, waiting up to `wait` (at most a minute) for the first. If this
    /// future is dropped, what it has leased goes back, and that delivery does not count.
    pub async fn consume(
        &self,
        topic: &str,
        max_records: u32,
        wait: Duration,
    ) -> Result<Vec<Job>, WireError> {
        self.lease(topic, max_records, wait).await
    }

    /// As [`Self::consume`], with the records' headers and due times.
    pub async fn consume_full(
        &self,
        topic: &str,
        max_records: u32,
        wait: Duration,
    ) -> Result<Vec<Job<FullRecord>>, WireError> {
        self.lease(topic, max_records, wait).await
    }

    async fn settle(&self, topic: &str, leases: &[Lease], how: Settle) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        self.with(move |client| async move { client.settle_once(&topic, &leases, how).await })
            .await
    }

    /// Marks the leased records as processed.
    pub async fn ack(&self, topic: &str, leases: &[Lease]) -> Settled {
        self.settle(topic, leases, Settle::Ack).await
    }

    /// The records are delivered again after `delay`; zero leaves that to the topic's retry
    /// backoff.
    pub async fn nack(&self, topic: &str, leases: &[Lease], delay: Duration) -> Settled {
        self.settle(
            topic,
            leases,
            Settle::Nack {
                delay_ms: millis(delay),
            },
        )
        .await
    }

    /// As [`Self::nack`], and says why. A record's dead letter has the reason of its last delivery.
    pub async fn nack_with_reason(
        &self,
        topic: &str,
        leases: &[Lease],
        delay: Duration,
        reason: &str,
    ) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        let reason = reason.to_owned();
        self.with(async move |client| {
            client
                .nack_with_reason(&topic, &leases, millis(delay), &reason)
                .await
        })
        .await
    }

    /// The records are delivered again after `delay`, and this delivery does not count.
    pub async fn postpone(&self, topic: &str, leases: &[Lease], delay: Duration) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        self.with(async move |client| client.postpone(&topic, &leases, millis(delay)).await)
            .await
    }

    /// Dead-letters the records at once. Without a dead-letter topic, each is refused and its lease
    /// stays valid.
    pub async fn reject(&self, topic: &str, leases: &[Lease], reason: &str) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        let reason = reason.to_owned();
        self.with(async move |client| client.reject(&topic, &leases, &reason).await)
            .await
    }

    /// Cancels the unfinished record with this dedup id and key, and frees the id. The topic needs
    /// `dedup_until_done`.
    ///
    /// # Errors
    /// [`WireError`]; see [`WireError::outcome_unknown`].
    pub async fn cancel(
        &self,
        topic: &str,
        dedup_id: &[u8],
        key: Option<&[u8]>,
    ) -> Result<CancelOutcome, WireError> {
        let topic = topic.to_owned();
        let id = dedup_id.to_vec();
        let key = key.map(<[u8]>::to_vec);
        self.with(async move |client| client.cancel(&topic, &id, key.as_deref()).await)
            .await
    }

    /// Creates a topic unless it exists. One that exists is returned as it is, whatever its
    /// partitions and settings.
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn ensure_topic(
        &self,
        name: &str,
        partitions: u32,
        settings: &view::Settings,
    ) -> Result<view::TopicView, WireError> {
        let name = name.to_owned();
        let settings = settings.clone();
        self.with(async move |client| client.ensure_topic(&name, partitions, &settings).await)
            .await
    }

    /// Extends the leases to `visibility` from now.
    pub async fn extend(&self, topic: &str, leases: &[Lease], visibility: Duration) -> Settled {
        self.settle(
            topic,
            leases,
            Settle::Extend {
                visibility_ms: millis(visibility),
            },
        )
        .await
    }
}

// Programs written against earlier releases use this name.
#[doc(hidden)]
pub use narad_wire::client::Worked;
