//! A topic whose jobs have one type.

use super::{Add, BatchError, Encode, TopicOptions, Worker};
use crate::{CancelOutcome, Client, ErrorCode, Record, Stored, WireError, WireFault};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

/// A topic whose jobs are values of `T`, stored as JSON. It is cheap to clone.
pub struct Queue<T> {
    pub(super) client: Client,
    pub(super) name: Arc<str>,
    data: PhantomData<fn(T) -> T>,
}

impl Client {
    /// The queue of a topic. This makes no call, so the topic need not exist yet.
    ///
    /// For a worker, `name` may be a list: `urgent,normal` in strict order, or `urgent=3,normal=1`
    /// by weight.
    ///
    /// ```
    /// let mails = narad_client::Client::from_env()?.queue::<String>("mails");
    /// # Ok::<(), narad_client::SetupError>(())
    /// ```
    pub fn queue<T>(&self, name: &str) -> Queue<T> {
        Queue {
            client: self.clone(),
            name: name.into(),
            data: PhantomData,
        }
    }
}

impl<T> Queue<T> {
    /// The topic's name.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// println!("working on {}", mails.name());
    /// # Ok(()) }
    /// ```
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates the topic unless it exists. One that exists keeps its settings, and needs no
    /// `create` grant, so a program can call this at every start. A warning is logged if the topic
    /// differs from an option.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// mails.create(narad_client::TopicOptions::new().delete_acked()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `topicExists` if the topic lacks [`ordered`](TopicOptions::ordered) or
    /// [`replace_waiting`](TopicOptions::replace_waiting), which only a creation can set. After any
    /// other [`WireError`], calling again is harmless.
    pub async fn create(&self, options: TopicOptions) -> Result<(), WireError> {
        let TopicOptions {
            partitions,
            settings,
        } = options;

        let created = self.client.ensure_topic(&self.name, partitions, &settings);
        created.await.map(drop)
    }

    /// Ends the unfinished job with this dedup id and key, in a topic with
    /// [`dedup_until_done`](TopicOptions::dedup_until_done).
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let outcome = mails.cancel("welcome-ann", None).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`WireError`]; see [`WireError::outcome_unknown`].
    pub async fn cancel(
        &self,
        dedup_id: impl AsRef<[u8]>,
        key: Option<&[u8]>,
    ) -> Result<CancelOutcome, WireError> {
        self.client.cancel(&self.name, dedup_id.as_ref(), key).await
    }

    /// A worker for this queue, which [`Worker::run`] starts.
    ///
    /// ```no_run
    /// # use narad_client::{Delivery, shutdown_signal};
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let print = async |mail: Delivery<String>| anyhow::Ok(println!("{}", mail.data()));
    /// mails.worker().run(print, shutdown_signal()?).await?;
    /// # Ok(()) }
    /// ```
    pub fn worker(&self) -> Worker<T> {
        Worker::new(self.client.clone(), self.name.clone())
    }
}

pub(super) fn encode(data: &impl Encode) -> Result<Record, WireError> {
    data.to_record().map_err(|error| {
        let message = format!("the job's data cannot be written as JSON: {error}");
        WireFault::new(ErrorCode::Invalid, message).into()
    })
}

impl<T: Encode> Queue<T> {
    /// Adds a job. The future completes when the job is on disk. If it is dropped, or its
    /// [time is over](Client::with_give_up), a job that is still unsent is never sent.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// mails.add(&"hello".into()).await?;
    /// # Ok(()) }
    /// ```
    pub fn add(&self, data: &T) -> Add {
        Add::new(self.client.clone(), self.name.clone(), encode(data))
    }

    /// Adds many jobs, in order. The batch is no transaction.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// mails.add_all(&["hello".into(), "goodbye".into()]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`BatchError`] tells which jobs are stored.
    pub fn add_all<'a, I: IntoIterator<Item = &'a T>>(
        &self,
        jobs: I,
    ) -> impl Future<Output = Result<Vec<Stored>, BatchError>> + Send + use<T, I>
    where
        T: 'a,
    {
        self.store(Vec::from_iter(jobs.into_iter().map(encode)))
    }

    /// As [`Self::add_all`], where `options` gives each job its key, headers, delay or dedup id.
    ///
    /// ```no_run
    /// # async fn example(mails: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let users = ["ann".to_owned(), "bob".to_owned()];
    /// mails.add_all_with(&users, |user, record| record.dedup_id(user)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Self::add_all`].
    pub fn add_all_with<'a, I, F>(
        &self,
        jobs: I,
        mut options: F,
    ) -> impl Future<Output = Result<Vec<Stored>, BatchError>> + Send + use<T, I, F>
    where
        T: 'a,
        I: IntoIterator<Item = &'a T>,
        F: FnMut(&T, Record) -> Record,
    {
        let records = jobs
            .into_iter()
            .map(|data| Ok(options(data, encode(data)?)));
        self.store(records.collect())
    }

    fn store(
        &self,
        encoded: Vec<Result<Record, WireError>>,
    ) -> impl Future<Output = Result<Vec<Stored>, BatchError>> + Send + use<T> {
        let client = self.client.clone();
        let topic = self.name.clone();

        let mut records = Vec::with_capacity(encoded.len());
        let mut unwritable = Vec::new();
        for (index, record) in encoded.into_iter().enumerate() {
            match record {
                Ok(record) => records.push(record),
                Err(error) => unwritable.push((index, error)),
            }
        }

        async move {
            let mut stored = client.produce_all(&topic, records).await.into_iter();
            let mut results = Vec::with_capacity(stored.len() + unwritable.len());
            for (index, error) in unwritable {
                results.extend(stored.by_ref().take(index - results.len()));
                results.push(Err(error));
            }
            results.extend(stored);

            match results.iter().all(Result::is_ok) {
                true => Ok(results.into_iter().flatten().collect()),
                false => Err(BatchError { results }),
            }
        }
    }
}

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self {
            client: self.client.clone(),
            name: self.name.clone(),
            data: PhantomData,
        }
    }
}

impl<T> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue")
            .field("name", &self.name)
            .field("client", &self.client)
            .finish()
    }
}
