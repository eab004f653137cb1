//! The calls about schedules.

use super::handle::{Client, answer};
use crate::convert::{read_schedule, write_record};
use crate::error::{Subcode, WireError};
use crate::runtime::Runtime;
use crate::view::{Schedule, ScheduleView};

impl<R: Runtime> Client<R> {
    /// Creates or replaces a schedule. A pause stays, and with the same timing so does the next
    /// run.
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn set_schedule(
        &self,
        topic: &str,
        name: &str,
        schedule: &Schedule,
    ) -> Result<ScheduleView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.set_schedule_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_name(name);
            params.set_cron(&schedule.cron);
            params.set_zone(&schedule.zone);
            params.set_every_ms(schedule.every_ms);
            params.set_max_late_ms(schedule.max_late_ms);
            write_record(params.init_job(), schedule.job.as_ref());
            answer!(self, time, request, |r| read_schedule(r.get_schedule()?))
        })
        .await
    }

    /// Deletes a schedule, and returns it; `None` if there was none.
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn delete_schedule(
        &self,
        topic: &str,
        name: &str,
    ) -> Result<Option<ScheduleView>, WireError> {
        let deleted = self.call_non_idempotent(async |node, _, time| {
            let mut request = node.delete_schedule_request();
            request.get().set_topic(topic);
            request.get().set_name(name);
            answer!(self, time, request, |r| read_schedule(r.get_schedule()?))
        });

        match deleted.await {
            Err(error) if error.subcode() == Some(Subcode::UnknownSchedule) => Ok(None),
            deleted => deleted.map(Some),
        }
    }

    /// Pauses or resumes a schedule. Resuming catches nothing up.
    ///
    /// # Errors
    /// [`WireError`]; calling again is harmless.
    pub async fn pause_schedule(
        &self,
        topic: &str,
        name: &str,
        paused: bool,
    ) -> Result<ScheduleView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.pause_schedule_request();
            request.get().set_topic(topic);
            request.get().set_name(name);
            request.get().set_paused(paused);
            answer!(self, time, request, |r| read_schedule(r.get_schedule()?))
        })
        .await
    }

    /// The schedules of a topic, by name.
    pub async fn list_schedules(&self, topic: &str) -> Result<Vec<ScheduleView>, WireError> {
        let listing = self.call_idempotent(async |node, _, time| {
            let mut request = node.list_schedules_request();
            request.get().set_topic(topic);
            answer!(self, time, request, |r| {
                r.get_schedules()?.iter().map(read_schedule).collect()
            })
        });

        let mut views: Vec<ScheduleView> = listing.await?;
        for view in views.iter_mut().filter(|view| view.topic.is_empty()) {
            view.topic = topic.into();
        }
        Ok(views)
    }
}
