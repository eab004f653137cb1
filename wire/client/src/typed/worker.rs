//! The worker of a typed queue.

use super::{Decode, Delivery, HandlerError};
use crate::{Client, Failure, Task, WireError, WorkerOptions, WorkerStats, millis};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;
use tracing::{Instrument, Span};

/// The options of a worker, made by [`Queue::worker`](crate::Queue::worker).
#[must_use = "no job runs before `run` is awaited"]
pub struct Worker<T> {
    client: Client,
    topics: Arc<str>,
    options: WorkerOptions,
    data: PhantomData<fn() -> T>,
}

impl<T> Worker<T> {
    pub(super) fn new(client: Client, topics: Arc<str>) -> Self {
        Self {
            client,
            topics,
            options: WorkerOptions::new(1),
            data: PhantomData,
        }
    }

    /// How many handlers run at a time, 1 to 10,000. The default is 1.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let worker = mails.worker().concurrency(8);
    /// # Ok(()) }
    /// ```
    pub fn concurrency(mut self, handlers: u32) -> Self {
        self.options.concurrency = handlers;
        self
    }

    /// Drops a handler that runs longer, and retries its job. The default is no limit.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let worker = mails.worker().time_limit(Duration::from_secs(60));
    /// # Ok(()) }
    /// ```
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.options.time_limit = Some(limit);
        self
    }

    /// Drops a handler whose job was cancelled, purged or given to another worker. That takes
    /// about 2 s. By default a handler runs to its end.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let worker = mails.worker().stop_lost_jobs();
    /// # Ok(()) }
    /// ```
    pub fn stop_lost_jobs(mut self) -> Self {
        self.options.stop_lost_jobs = true;
        self
    }

    /// How long handlers may go on once a shutdown has begun. The default is 20 s.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let worker = mails.worker().grace(Duration::from_secs(5));
    /// # Ok(()) }
    /// ```
    pub fn grace(mut self, grace: Duration) -> Self {
        self.options.grace = grace;
        self
    }

    /// How long a lease lasts if this worker dies. The default is the topic's setting.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let worker = mails.worker().visibility(Duration::from_secs(10));
    /// # Ok(()) }
    /// ```
    pub fn visibility(mut self, timeout: Duration) -> Self {
        self.options.visibility_ms = millis(timeout);
        self
    }

    /// The most jobs to prefetch while jobs are short, up to the default of 256; 0 turns that off.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let worker = mails.worker().ahead(0);
    /// # Ok(()) }
    /// ```
    pub fn ahead(mut self, jobs: u32) -> Self {
        self.options.ahead = jobs;
        self
    }

    /// Ends the worker when all jobs are finished, or when no handler runs and no job has been due
    /// for a second.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let worker = mails.worker().until_empty();
    /// # Ok(()) }
    /// ```
    pub fn until_empty(mut self) -> Self {
        self.options.until_empty = true;
        self
    }
}

impl<T: Decode + Send + 'static> Worker<T> {
    /// Runs a clone of `handler` for each job, until `stop` completes or the client is closed.
    ///
    /// `Ok` acks the job. After an error or a panic it is retried, unless the error is or wraps a
    /// [`Postpone`](crate::Postpone) or a [`Reject`](crate::Reject). A job whose data is no `T` is
    /// rejected. Each job runs in a span `job`, below the span in which this future runs.
    ///
    /// ```no_run
    /// # use narad_client::{Delivery, shutdown_signal};
    /// # use std::sync::Arc;
    /// # struct Smtp;
    /// # impl Smtp { async fn send(&self, _: &str) -> std::io::Result<()> { Ok(()) } }
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let smtp = Arc::new(Smtp);
    /// let send = async move |mail: Delivery<String>| smtp.send(mail.data()).await;
    /// mails.worker().concurrency(8).run(send, shutdown_signal()?).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// A permanent [`WireError`], such as an unknown topic. Outages are retried.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn run<F, E, Kind>(
        self,
        handler: impl FnOnce(Delivery<T>) -> F + Clone + Send + Sync + 'static,
        stop: impl Future<Output = ()>,
    ) -> Result<WorkerStats, WireError>
    where
        F: Future<Output = Result<(), E>> + Send,
        E: HandlerError<Kind>,
    {
        let parent = Span::current();
        let handle = move |task: Task| {
            let span = job_span(&parent, &task);
            let handler = handler.clone();
            let handling = async move { handler(decode(task)?).await.map_err(E::into_failure) };
            handling.instrument(span)
        };

        self.client
            .work(&self.topics, self.options, stop, handle)
            .await
    }
}

fn decode<T: Decode>(task: Task) -> Result<Delivery<T>, Failure> {
    match T::from_payload(&task.record.value) {
        Ok(data) => Ok(Delivery { data, task }),
        Err(error) => Err(Failure::reject(format_args!(
            "the job's data cannot be read as {}: {error}",
            std::any::type_name::<T>()
        ))),
    }
}

fn job_span(parent: &Span, task: &Task) -> Span {
    let make = || {
        tracing::info_span!(
            parent: parent,
            "job",
            topic = task.topic(),
            partition = task.lease.partition.0,
            offset = task.lease.offset.0,
            delivery = task.deliveries,
        )
    };

    // Only the subscriber of the parent knows its id, and this thread may have another.
    parent
        .with_subscriber(|(_, subscriber)| tracing::dispatcher::with_default(subscriber, make))
        .unwrap_or_else(make)
}

impl<T> fmt::Debug for Worker<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker")
            .field("topics", &self.topics)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
