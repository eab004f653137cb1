//! The periodic jobs of a typed queue.

use super::queue::encode;
use super::{Encode, Queue};
use crate::{Schedule, ScheduleView, WireError};

impl<T> Queue<T> {
    /// Creates or replaces a schedule, which adds a job with this data at each of its times. A
    /// program can call this at every start: a pause stays, and so does the next run.
    ///
    /// ```no_run
    /// # use narad_client::Schedule;
    /// # async fn example(reports: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// let nightly = Schedule::cron("30 2 * * *").zone("Europe/Berlin");
    /// reports.set_schedule("nightly", nightly, &"sales".into()).await?;
    ///
    /// let often = Schedule::every(std::time::Duration::from_secs(900))
    ///     .max_late(std::time::Duration::from_secs(60))
    ///     .key("ann")
    ///     .header("team", "billing")
    ///     .dedup_id("sync");
    /// reports.set_schedule("often", often, &"sync".into()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn set_schedule(
        &self,
        name: &str,
        mut schedule: Schedule,
        data: &T,
    ) -> Result<ScheduleView, WireError>
    where
        T: Encode,
    {
        let encoded = encode(data)?;
        for (header, value) in encoded.extras.headers() {
            schedule = schedule.header(header, value);
        }
        let schedule = schedule.value(encoded.value);

        let topic = self.name.clone();
        let name = name.to_owned();
        self.client
            .with(async move |client| client.set_schedule(&topic, &name, &schedule).await)
            .await
    }

    /// Deletes a schedule, and returns it; `None` if there was none. Its jobs stay.
    ///
    /// ```no_run
    /// # async fn example(reports: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// reports.delete_schedule("nightly").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn delete_schedule(&self, name: &str) -> Result<Option<ScheduleView>, WireError> {
        let topic = self.name.clone();
        let name = name.to_owned();
        self.client
            .with(async move |client| client.delete_schedule(&topic, &name).await)
            .await
    }

    /// Pauses or resumes a schedule. Resuming catches nothing up.
    ///
    /// ```no_run
    /// # async fn example(reports: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// reports.pause_schedule("nightly", true).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn pause_schedule(
        &self,
        name: &str,
        paused: bool,
    ) -> Result<ScheduleView, WireError> {
        let topic = self.name.clone();
        let name = name.to_owned();
        self.client
            .with(async move |client| client.pause_schedule(&topic, &name, paused).await)
            .await
    }

    /// The queue's schedules with their next and last runs, by name.
    ///
    /// ```no_run
    /// # async fn example(reports: narad_client::Queue<String>) -> anyhow::Result<()> {
    /// for schedule in reports.list_schedules().await? {
    ///     println!("{}: {} skipped", schedule.name, schedule.skipped);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn list_schedules(&self) -> Result<Vec<ScheduleView>, WireError> {
        let topic = self.name.clone();
        self.client
            .with(async move |client| client.list_schedules(&topic).await)
            .await
    }
}
