//! The worker loop, and the close that ends it. The loop runs on the client's thread and its
//! handlers on the caller's runtime, so a handler that blocks loses no lease.

use crate::thread::State;
use crate::{Client, ErrorCode, Failure, Task, WireError, WireFault, WorkerOptions, WorkerStats};
use futures::future::select;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;

tokio::task_local! {
    /// In a handler's task, the permits of its worker's client, which tell clients apart.
    static HANDLER_OF: Arc<Semaphore>;
}

/// Runs one job as a task of `runtime`.
async fn spawn_handler<F: Future<Output = Result<(), Failure>> + Send + 'static>(
    runtime: &Handle,
    client: Arc<Semaphore>,
    task: Task,
    handler: Arc<impl Fn(Task) -> F + Send + Sync + 'static>,
) -> Result<(), Failure> {
    // An abort cannot stop a handler that blocks its thread.
    let slot = task.hold_slot();
    // Such handlers also keep this one waiting, which is no fault of its job.
    task.hold_clock();
    let handling = async move {
        let _slot = slot;
        task.start_clock();
        handler(task).await
    };

    // A `JoinSet` aborts the handler's task when dropped, as at the end of the grace period.
    let mut tasks = JoinSet::new();
    tasks.spawn_on(HANDLER_OF.scope(client, handling), runtime);

    let ended = tasks.join_next().await.expect("it has a task");
    ended.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(payload) => Err(Failure::of_panic(&*payload)),
        Err(_) => Err(Failure::stopped()),
    })
}

impl State {
    /// Runs a worker until `stopped` completes or the client is closed. A close waits for its end.
    async fn work(
        &self,
        topics: &str,
        options: WorkerOptions,
        stopped: oneshot::Receiver<()>,
        handler: impl AsyncFn(Task) -> Result<(), Failure>,
    ) -> Result<WorkerStats, WireError> {
        if *self.closing.borrow() {
            return Err(WireFault::new(ErrorCode::Invalid, "the client is closed").into());
        }

        let mut closing = self.closing.subscribe();
        let stop = async {
            select(stopped, pin!(closing.changed())).await;
        };

        let worker = self.client.worker(topics, options);
        let (stats, result) = worker.run(handler, stop).await;
        result.map(|()| stats)
    }
}

impl Client {
    /// Runs `handler` as a task for each record, until `stop` completes or the client is closed.
    /// The worker extends the lease meanwhile, acks on `Ok`, and nacks after an error or a panic.
    /// Dropping this future stops the worker in the background, and [`Self::close`] waits for that.
    ///
    /// `topics` is one topic, or a list: `urgent,normal` in strict order, `urgent=3,normal=1` by
    /// weight. For a handler that captures state, [`Queue::worker`](crate::Queue::worker) is
    /// simpler.
    ///
    /// # Errors
    /// A permanent [`WireError`], such as an unknown topic. Outages are retried.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn work<F: Future<Output = Result<(), Failure>> + Send + 'static>(
        &self,
        topics: &str,
        options: WorkerOptions,
        stop: impl Future<Output = ()>,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Result<WorkerStats, WireError> {
        let topics = topics.to_owned();
        let handler = Arc::new(handler);
        let runtime = Handle::current();
        let client = self.room.clone();
        let spawn =
            async move |task| spawn_handler(&runtime, client.clone(), task, handler.clone()).await;

        let (go_on, stopped) = oneshot::channel::<()>();
        let mut working = pin!(self.run(async move |state, answer| {
            let _ = answer.send(state.work(&topics, options, stopped, spawn).await);
        }));

        let mut stop = pin!(stop);
        let mut go_on = Some(go_on);
        poll_fn(|cx| {
            go_on.take_if(|_| stop.as_mut().poll(cx).is_ready());
            working.as_mut().poll(cx)
        })
        .await
    }

    /// Closes this client and all its clones. Call it before the program ends. Dropping the last
    /// clone does the same, but the process may end first.
    ///
    /// Workers stop first: their running jobs finish within the grace period, or go back without
    /// counting the delivery. Then the nodes are told that their answers have arrived. Other calls
    /// in flight are not waited for. In a handler this returns at once, and the close follows.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel::<()>();
        // Closing takes no call permit, because long polls may hold them all.
        let _ = self.calls.send(Box::new(move |state| {
            tokio::task::spawn_local(async move {
                state.close().await;
                drop(done);
            });
        }));

        // The close waits for the handler, so the handler must not wait for the close.
        let is_own_handler = HANDLER_OF.try_with(|client| Arc::ptr_eq(client, &self.room));
        if is_own_handler != Ok(true) {
            let _ = closed.await;
        }
    }
}
