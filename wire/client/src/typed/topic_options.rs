//! The settings with which a queue creates its topic.

use crate::view::Settings;
use std::time::Duration;

/// The partitions and settings of a new topic, for [`Queue::create`](crate::Queue::create). As on
/// the command line, a zero selects a setting's default.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct TopicOptions {
    pub(super) partitions: u32,
    pub(super) settings: Settings,
}

fn whole_ms(time: Duration) -> u64 {
    let ms = time.as_nanos().div_ceil(1_000_000);
    ms.try_into().unwrap_or(u64::MAX)
}

impl From<Settings> for TopicOptions {
    /// For the settings that have no method here.
    fn from(settings: Settings) -> Self {
        Self {
            partitions: 0,
            settings,
        }
    }
}

impl TopicOptions {
    /// The defaults, with which a topic keeps every job, and retries one without end.
    ///
    /// ```
    /// let options = narad_client::TopicOptions::new();
    /// ```
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of partitions. The default is 3, or 1 with a rate limit.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().partitions(6);
    /// ```
    pub fn partitions(mut self, count: u32) -> Self {
        self.partitions = count;
        self
    }

    /// Deletes jobs once they are done.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().delete_acked();
    /// ```
    pub fn delete_acked(mut self) -> Self {
        self.settings.delete_acked = true;
        self
    }

    /// After this many deliveries, a job goes to the [dead-letter topic](Self::dead_letter).
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().max_deliveries(5).dead_letter("failed");
    /// ```
    pub fn max_deliveries(mut self, count: u32) -> Self {
        self.settings.max_deliveries = count;
        self
    }

    /// The topic for jobs that have failed for good. It must exist, and needs
    /// [`Self::max_deliveries`] too.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().dead_letter("failed").max_deliveries(5);
    /// ```
    pub fn dead_letter(mut self, topic: &str) -> Self {
        self.settings.dead_letter = topic.into();
        self
    }

    /// The wait before a retry, which doubles with each delivery from `min` to `max`.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// # use std::time::Duration;
    /// let options = TopicOptions::new().retry_backoff(
    ///     Duration::from_secs(1),
    ///     Duration::from_secs(600),
    /// );
    /// ```
    pub fn retry_backoff(mut self, min: Duration, max: Duration) -> Self {
        self.settings.retry_backoff = format!("{}ms..{}ms", whole_ms(min), whole_ms(max));
        self
    }

    /// Limits the deliveries, as in `100/s`, `5/min` or `1/h`.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().max_rate("100/s");
    /// ```
    pub fn max_rate(mut self, rate: &str) -> Self {
        self.settings.max_rate = rate.into();
        self
    }

    /// Runs each key's jobs in order, one at a time.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().ordered();
    /// ```
    pub fn ordered(mut self) -> Self {
        self.settings.ordered = true;
        self
    }

    /// Lets a job replace the waiting job of its key. The topic is then ordered too.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().replace_waiting();
    /// ```
    pub fn replace_waiting(mut self) -> Self {
        self.settings.replace_waiting = true;
        self
    }

    /// Lets the keys take turns, so that no key's backlog holds up the others.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().fair();
    /// ```
    pub fn fair(mut self) -> Self {
        self.settings.fair = true;
        self
    }

    /// Limits the running jobs of each key, from 1 to 1,024. The keys then take turns.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().key_max_leases(2);
    /// ```
    pub fn key_max_leases(mut self, leases: u32) -> Self {
        self.settings.key_max_leases = leases;
        self
    }

    /// Remembers a dedup id until its job is done, and lets producers cancel jobs by id.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// let options = TopicOptions::new().dedup_until_done();
    /// ```
    pub fn dedup_until_done(mut self) -> Self {
        self.settings.dedup_until_done = true;
        self
    }

    /// How long a dedup id is remembered. The default is five minutes.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// # use std::time::Duration;
    /// let options = TopicOptions::new().dedup_window(Duration::from_secs(3_600));
    /// ```
    pub fn dedup_window(mut self, window: Duration) -> Self {
        self.settings.dedup_window_ms = whole_ms(window);
        self
    }

    /// How long the jobs of a dead worker stay leased. The default is 30 s.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// # use std::time::Duration;
    /// let options = TopicOptions::new().visibility(Duration::from_secs(10));
    /// ```
    pub fn visibility(mut self, timeout: Duration) -> Self {
        self.settings.visibility_ms = whole_ms(timeout);
        self
    }

    /// Deletes jobs at this age, done or not.
    ///
    /// ```
    /// # use narad_client::TopicOptions;
    /// # use std::time::Duration;
    /// let options = TopicOptions::new().retention(Duration::from_secs(7 * 86_400));
    /// ```
    pub fn retention(mut self, age: Duration) -> Self {
        self.settings.retention_ms = whole_ms(age);
        self
    }
}
