//! The client's own thread, and how calls get there.
//!
//! The connections are not `Send`, and a lease must be extended even while the program's runtime
//! is blocked. So every call runs as a task on one thread, and its result comes back by a channel.

use crate::{Client, Credentials, Local, ProducerOptions, WireError};
use narad_wire::client::{ClientOptions, Producer};
use narad_wire::runtime::Tokio;
use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// The number of cached per-topic producers at which idle ones are evicted.
const IDLE_PRODUCERS_MAX: usize = 256;

pub(crate) type Call = Box<dyn FnOnce(Rc<State>) + Send>;
pub(crate) type Answer<T> = oneshot::Sender<Result<T, WireError>>;

pub(crate) struct State {
    pub(crate) client: Local,
    /// Each call in progress holds a reference to its topic's producer.
    producers: RefCell<HashMap<String, Rc<Producer<Tokio>>>>,
    /// Whether the client is being closed. Each running worker holds a receiver.
    pub(crate) closing: watch::Sender<bool>,
}

impl State {
    pub(crate) fn producer(&self, topic: &str) -> Rc<Producer<Tokio>> {
        let mut producers = self.producers.borrow_mut();
        if let Some(producer) = producers.get(topic) {
            return producer.clone();
        }

        if producers.len() >= IDLE_PRODUCERS_MAX {
            producers
                .retain(|_, producer| Rc::strong_count(producer) > 1 || producer.pending() > 0);
        }
        let producer = Rc::new(self.client.producer(topic, ProducerOptions::default()));
        producers.insert(topic.into(), producer.clone());
        producer
    }

    /// The client for a call with this time to give up.
    pub(crate) fn local(&self, give_up: Option<Duration>) -> Local {
        match give_up {
            Some(give_up) => self.client.with_deadline(give_up),
            None => self.client.clone(),
        }
    }

    /// Stops the workers before the connections end, since they need those to settle their jobs.
    pub(crate) async fn close(&self) {
        self.closing.send_replace(true);
        self.closing.closed().await;
        self.client.close().await;
    }
}

/// Starts the thread, which ends when the last sender of calls is dropped.
pub(crate) fn start(
    servers: Vec<String>,
    credentials: Credentials,
) -> std::io::Result<mpsc::UnboundedSender<Call>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (calls, mut queue) = mpsc::unbounded_channel::<Call>();

    let serve = async move || {
        let state = Rc::new(State {
            client: Local::secure(Tokio, ClientOptions::new(servers), credentials),
            producers: RefCell::default(),
            closing: watch::Sender::new(false),
        });
        while let Some(call) = queue.recv().await {
            call(state.clone());
        }
        state.close().await;
    };

    std::thread::Builder::new()
        .name("narad-client".into())
        .spawn(move || tokio::task::LocalSet::new().block_on(&runtime, serve()))?;
    Ok(calls)
}

/// The result of `work`, or `None` as soon as its caller has gone. Work that nobody waits for is
/// not even begun.
pub(crate) async fn unless_dropped<T, F: Future>(
    answer: &mut Answer<T>,
    work: F,
) -> Option<F::Output> {
    let mut work = pin!(work);
    poll_fn(|cx| match answer.poll_closed(cx) {
        Poll::Ready(()) => Poll::Ready(None),
        Poll::Pending => work.as_mut().poll(cx).map(Some),
    })
    .await
}

impl Client {
    /// Runs `work` on the client's thread, in the order of the calls. It gets the reply channel, so
    /// it can detect that its caller was cancelled.
    pub(crate) async fn run_at_once<T: Send + 'static, F: Future<Output = ()> + 'static>(
        &self,
        work: impl FnOnce(Rc<State>, Answer<T>) -> F + Send + 'static,
    ) -> Result<T, WireError> {
        let (answer, answered) = oneshot::channel();
        let _ = self.calls.send(Box::new(move |state| {
            tokio::task::spawn_local(work(state, answer));
        }));

        answered.await.unwrap_or_else(|_| {
            Err(WireError::Disconnected {
                message: "the call has panicked".into(),
            })
        })
    }

    /// As [`Self::run_at_once`], for work that may outlive its caller, and so needs a bound.
    pub(crate) async fn run<T: Send + 'static, F: Future<Output = ()> + 'static>(
        &self,
        work: impl FnOnce(Rc<State>, Answer<T>) -> F + Send + 'static,
    ) -> Result<T, WireError> {
        let permit = self.room.clone().acquire_owned().await;
        self.run_at_once(async move |state, answer| {
            work(state, answer).await;
            drop(permit);
        })
        .await
    }

    /// Runs any call of the full client API.
    ///
    /// ```no_run
    /// # async fn example(client: narad_client::Client) -> anyhow::Result<()> {
    /// let topics = client.with(async |c| c.list_topics().await).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The call's own error.
    pub async fn with<T: Send + 'static, F: Future<Output = Result<T, WireError>> + 'static>(
        &self,
        call: impl FnOnce(Local) -> F + Send + 'static,
    ) -> Result<T, WireError> {
        let give_up = self.give_up;
        self.run(async move |state, answer| drop(answer.send(call(state.local(give_up)).await)))
            .await
    }
}
