//! The job that a typed handler gets.

use crate::{Record, Task};

/// One delivery of a job to a handler.
#[derive(Clone, Debug)]
pub struct Delivery<T> {
    pub(super) data: T,
    pub(super) task: Task,
}

impl<T> Delivery<T> {
    /// A job's first delivery, with which a unit test can call a handler without a node.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// async fn send(mail: Delivery<String>) -> anyhow::Result<()> {
    ///     anyhow::ensure!(mail.data().contains('@'), "no address");
    ///     Ok(())
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() {
    /// assert!(send(Delivery::new("ann".into())).await.is_err());
    /// # }
    /// ```
    pub fn new(data: T) -> Self {
        Self {
            data,
            task: Task::new("test", Record::default()),
        }
    }

    /// Sets the key, for a test.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// let job = Delivery::new(2).with_key("ann");
    /// ```
    #[must_use]
    pub fn with_key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.task.record = self.task.record.key(key.as_ref());
        self
    }

    /// Sets a header, for a test.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// let job = Delivery::new(2).with_header("trace", "7");
    /// ```
    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.task.record = self.task.record.header(name, value);
        self
    }

    /// Sets the number of deliveries, for a test.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// let job = Delivery::new(2).with_deliveries(3);
    /// ```
    #[must_use]
    pub fn with_deliveries(mut self, deliveries: u32) -> Self {
        self.task.deliveries = deliveries;
        self
    }

    /// Makes it a job whose worker is shutting down, for a test.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// let job = Delivery::new(2).during_shutdown();
    /// ```
    #[must_use]
    pub fn during_shutdown(mut self) -> Self {
        self.task = self.task.during_shutdown();
        self
    }

    /// The job's data.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// assert_eq!(*Delivery::new(2).data(), 2);
    /// ```
    pub fn data(&self) -> &T {
        &self.data
    }

    /// Takes the job's data.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// assert_eq!(Delivery::new(2).into_data(), 2);
    /// ```
    pub fn into_data(self) -> T {
        self.data
    }

    /// The job's key.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// assert_eq!(Delivery::new(2).with_key("ann").key(), Some(&b"ann"[..]));
    /// ```
    pub fn key(&self) -> Option<&[u8]> {
        self.task.record.key.as_deref()
    }

    /// The value of a header.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// let job = Delivery::new(2).with_header("trace", "7");
    /// assert_eq!(job.header("trace"), Some(&b"7"[..]));
    /// ```
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.task.record.extras.header(name)
    }

    /// How often the job has been delivered, this time included.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// assert_eq!(Delivery::new(2).deliveries(), 1);
    /// ```
    pub fn deliveries(&self) -> u32 {
        self.task.deliveries
    }

    /// Whether the worker is shutting down, so that the handler has only the grace period left.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// assert!(Delivery::new(2).during_shutdown().is_shutting_down());
    /// ```
    pub fn is_shutting_down(&self) -> bool {
        self.task.is_shutting_down()
    }

    /// Completes when the worker begins to shut down. A job that fails from then on goes back
    /// without counting the delivery.
    ///
    /// ```no_run
    /// # async fn export(_: &str) {}
    /// # async fn example(job: narad_client::Delivery<String>) -> anyhow::Result<()> {
    /// tokio::select! {
    ///     () = export(job.data()) => {}
    ///     () = job.shutting_down() => anyhow::bail!("interrupted"),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn shutting_down(&self) -> impl Future<Output = ()> + Send {
        self.task.shutting_down()
    }

    /// The job's topic, its lease and its raw record.
    ///
    /// ```
    /// # use narad_client::Delivery;
    /// let job = Delivery::new(2);
    /// println!("{} at {}", job.task().topic(), job.task().lease.offset);
    /// assert!(!job.task().lease_lost());
    /// ```
    pub fn task(&self) -> &Task {
        &self.task
    }
}
