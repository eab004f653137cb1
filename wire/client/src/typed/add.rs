//! The call that adds one job, and the error of a call that adds many.

use crate::{Client, Record, Stored, WallMs, WireError};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

/// The future of [`Queue::add`](crate::Queue::add). Set the job's options before awaiting it.
#[must_use = "no job is added unless this is awaited"]
pub struct Add {
    unsent: Option<Unsent>,
    call: Option<BoxFuture<'static, Result<Stored, WireError>>>,
}

struct Unsent {
    client: Client,
    topic: Arc<str>,
    record: Result<Record, WireError>,
}

impl Add {
    pub(super) fn new(client: Client, topic: Arc<str>, record: Result<Record, WireError>) -> Self {
        Self {
            unsent: Some(Unsent {
                client,
                topic,
                record,
            }),
            call: None,
        }
    }

    fn change(mut self, change: impl FnOnce(Record) -> Record) -> Self {
        let mut unsent = self.unsent.expect("options are set before the first poll");
        unsent.record = unsent.record.map(change);
        self.unsent = Some(unsent);
        self
    }

    /// Sets the key, which chooses the partition. An ordered topic runs each key's jobs in order.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// mails.add(&"hello".into()).key("ann").await?;
    /// # Ok(()) }
    /// ```
    pub fn key(self, key: impl AsRef<[u8]>) -> Self {
        self.change(|record| record.key(key.as_ref()))
    }

    /// Sets a header.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// mails.add(&"hello".into()).header("trace", "4bf92f").await?;
    /// # Ok(()) }
    /// ```
    pub fn header(self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.change(|record| record.header(name, value))
    }

    /// Makes the job due this long after a node has accepted it.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// mails.add(&"hello".into()).delay(Duration::from_secs(600)).await?;
    /// # Ok(()) }
    /// ```
    pub fn delay(self, delay: Duration) -> Self {
        self.change(|record| record.delay(delay))
    }

    /// Makes the job due at this time. It replaces a delay.
    ///
    /// ```no_run
    /// # use std::time::{Duration, SystemTime};
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
    /// mails.add(&"hello".into()).at(tomorrow).await?;
    /// # Ok(()) }
    /// ```
    pub fn at(self, time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
        let ms = since_epoch
            .unwrap_or_default()
            .as_nanos()
            .div_ceil(1_000_000);
        self.change(|record| record.at(WallMs(ms.try_into().unwrap_or(u64::MAX))))
    }

    /// Sets the dedup id. Within the topic's window, a second job with this id and key is dropped.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let stored = mails.add(&"hello".into()).dedup_id("welcome-ann").await?;
    /// println!("seen before: {}", stored.is_duplicate);
    /// # Ok(()) }
    /// ```
    pub fn dedup_id(self, id: impl AsRef<[u8]>) -> Self {
        self.change(|record| record.dedup_id(id))
    }
}

impl Future for Add {
    type Output = Result<Stored, WireError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(Unsent {
            client,
            topic,
            record,
        }) = self.unsent.take()
        {
            self.call = Some(async move { client.produce(&topic, record?).await }.boxed());
        }

        self.call.as_mut().expect("it has begun").poll_unpin(cx)
    }
}

impl fmt::Debug for Add {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Add").finish_non_exhaustive()
    }
}

/// At least one job of [`Queue::add_all`](crate::Queue::add_all) has failed.
#[non_exhaustive]
pub struct BatchError {
    /// The result of each job, in order. Add again only those that have failed.
    pub results: Vec<Result<Stored, WireError>>,
}

impl BatchError {
    fn errors(&self) -> impl Iterator<Item = &WireError> {
        self.results
            .iter()
            .filter_map(|result| result.as_ref().err())
    }
}

impl fmt::Display for BatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = self.errors().count();
        write!(f, "failed to add {failed} of {} jobs", self.results.len())?;

        match self.errors().next() {
            Some(first) => write!(f, ", the first because: {first}"),
            None => Ok(()),
        }
    }
}

// An `unwrap` must not print a line for each of a million jobs.
impl fmt::Debug for BatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BatchError({self})")
    }
}

impl std::error::Error for BatchError {}
