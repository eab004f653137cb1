//! The worker loop. It runs on the client's thread and its handlers on the caller's runtime, so a
//! handler that blocks loses no lease.

use crate::{Client, Failure, Task, WireError, WorkerOptions, WorkerStats};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

impl Client {
    /// Runs `handler` as a task for each record, until `stop` completes. The worker extends the
    /// lease meanwhile, acks on `Ok`, and nacks after an error or a panic. Dropping this future
    /// stops the worker in the background.
    ///
    /// `topics` is one topic, or a list: `urgent,normal` in strict order, `urgent=3,normal=1` by
    /// weight.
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
        let runtime = tokio::runtime::Handle::current();

        let spawn = async move |task: Task| {
            let handler = handler.clone();
            // A `JoinSet` aborts the handler's task when dropped, as at the end of the grace
            // period.
            let mut tasks = JoinSet::new();
            // An abort cannot stop a handler that blocks its thread.
            let slot = task.hold_slot();
            let handling = async move {
                let _slot = slot;
                handler(task).await
            };

            tasks.spawn_on(handling, &runtime);
            let ended = tasks.join_next().await.expect("it has a task");
            ended.unwrap_or_else(|error| match error.try_into_panic() {
                Ok(payload) => Err(Failure::of_panic(&*payload)),
                Err(_) => Err(Failure::stopped()),
            })
        };

        let (go_on, stopped) = oneshot::channel::<()>();
        let mut working = pin!(self.with(move |client| async move {
            let stopped = async {
                let _ = stopped.await;
            };
            let (worked, result) = client.worker(&topics, options).run(spawn, stopped).await;
            result.map(|()| worked)
        }));

        let mut stop = pin!(stop);
        let mut go_on = Some(go_on);
        poll_fn(|cx| {
            go_on.take_if(|_| stop.as_mut().poll(cx).is_ready());
            working.as_mut().poll(cx)
        })
        .await
    }
}
