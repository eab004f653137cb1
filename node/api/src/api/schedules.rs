//! Sets, pauses, deletes and lists schedules. [`narad_core::scheduler`] explains their runs.

mod failed_partitions;
mod run;
mod runner;

pub(crate) use runner::run_schedules;

use super::Api;
use crate::limits::LISTED_SCHEDULE_BYTES;
use narad_base::faults::{self, refusal::refusal_to_wire_fault};
use narad_base::lookup::resolve_topic;
use narad_core::access::Operation;
use narad_core::ids::WallMs;
use narad_core::leases::ClockSnapshot;
use narad_core::meta::{
    self, Command, RUN_AT_HEADER, Refusal, SCHEDULE_HEADER, ScheduleDefinition, ScheduledJob,
    Timing, Topic,
};
use narad_core::record::{Record, Sender};
use narad_shard::produce::scheduled::{admit_run, check_quota};
use narad_text::cron::{Timetable, cron_timing};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::slices::give_way;
use narad_wire::view::{Schedule, ScheduleView};
use std::sync::Arc;

/// Enough to see the rhythm of an expression, and so a mistake in it.
const SHOWN_RUNS: usize = 3;
/// A healthy cluster stores a run well within this time, an election included.
const UNEXPLAINED_DELAY_MS: u64 = 5_000;
const UNEXPLAINED_DELAY: &str = "no leader has stored it; narad cluster members shows whether there is one, and whether it doubts its clock";
const NOTHING_SET: &str = "correct it; nothing was changed";

fn read_timing(schedule: &Schedule) -> Result<Timing, String> {
    match (schedule.cron.is_empty(), schedule.every_ms) {
        (false, 0) => cron_timing(&schedule.cron, &schedule.zone),
        (true, 0) => Err("a schedule needs a cron expression or an interval".into()),
        (false, _) => Err("a schedule has a cron expression or an interval, not both".into()),
        (true, _) if !schedule.zone.is_empty() => {
            Err("an interval has no time zone; use a cron expression for that".into())
        }
        (true, interval_ms) => Ok(Timing::Every { interval_ms }),
    }
}

fn read_job(job: &Record) -> Result<ScheduledJob, String> {
    let extras = job.extras.as_ref();
    extras
        .check(Sender::Producer)
        .map_err(|breach| breach.to_string())?;

    if job.time != WallMs(0) || extras.at().is_some() || extras.fields().delay_ms > 0 {
        return Err("a schedule's job has no timestamp, delay or due time of its own".into());
    }
    for own in [SCHEDULE_HEADER, RUN_AT_HEADER] {
        if extras
            .headers()
            .any(|(name, _)| name.eq_ignore_ascii_case(own))
        {
            return Err(format!("the schedule sets the header {own} itself"));
        }
    }
    Ok(ScheduledJob::of(job))
}

fn unknown_schedule(topic: &Topic, name: &str) -> WireFault {
    let name = String::from_iter(name.chars().take(narad_core::ids::TopicName::MAX_LEN));
    WireFault {
        message: format!("{} has no schedule {name:?}", topic.name),
        hint: format!("see narad schedule list {}", topic.name),
        ..refusal_to_wire_fault(&Refusal::UnknownSchedule)
    }
}

impl Api {
    /// Creates a schedule, or replaces its definition.
    pub(crate) async fn set_schedule(
        &self,
        topic_name: &str,
        name: &str,
        schedule: Schedule,
    ) -> Result<ScheduleView, WireFault> {
        let _reservation = self.charge_call_memory(name.len() + schedule.job.bytes());
        let _permit = self.enter(Operation::ChangeTopic, topic_name).await?;
        self.authorize(Operation::Produce, topic_name).await?;

        let wrong = |why| faults::invalid(why, NOTHING_SET);
        let definition = ScheduleDefinition {
            timing: read_timing(&schedule).map_err(wrong)?,
            max_late_ms: Some(schedule.max_late_ms).filter(|ms| *ms > 0),
            job: read_job(&schedule.job).map_err(wrong)?,
            author: self.caller.who.user().map(Into::into),
        };
        definition
            .check(name)
            .map_err(|refusal| refusal_to_wire_fault(&refusal))?;

        let topic = self.topic_for_schedule_change(topic_name).await?;
        let clock = self.trusted_clock().await?;
        let first_job = definition.job.record_for_run(name, clock.wall);
        admit_run(&self.ctx().applied_metadata(), &topic, first_job, clock)
            .map_err(|fault| self.redact_refusal(fault))?;

        self.change(Command::SetSchedule {
            topic: topic.id,
            name: name.into(),
            definition: Arc::new(definition),
            now: clock.wall,
        })
        .await?;
        self.describe_schedule(&topic, name)
    }

    /// Deletes a schedule, and returns it as it was.
    pub(crate) async fn delete_schedule(
        &self,
        topic_name: &str,
        name: &str,
    ) -> Result<ScheduleView, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, topic_name).await?;
        let topic = self.topic_for_schedule_change(topic_name).await?;
        let view = self.describe_schedule(&topic, name)?;

        self.change(Command::DeleteSchedule {
            topic: topic.id,
            name: name.into(),
        })
        .await?;
        Ok(view)
    }

    /// Pauses or resumes a schedule.
    pub(crate) async fn pause_schedule(
        &self,
        topic_name: &str,
        name: &str,
        is_paused: bool,
    ) -> Result<ScheduleView, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, topic_name).await?;
        let topic = self.topic_for_schedule_change(topic_name).await?;
        self.describe_schedule(&topic, name)?;

        // A pause needs no time, and must work while clocks are wrong.
        let clock = match is_paused {
            true => self.ctx().clock.time_for_lease_table(),
            false => self.trusted_clock().await?,
        };
        self.change(Command::PauseSchedule {
            topic: topic.id,
            name: name.into(),
            is_paused,
            now: clock.wall,
        })
        .await?;
        self.describe_schedule(&topic, name)
    }

    /// The schedules of a topic, by name. An empty name stands for all that the caller may see.
    pub(crate) async fn list_schedules(
        &self,
        topic_name: &str,
    ) -> Result<Vec<ScheduleView>, WireFault> {
        let _permit = self.enter(Operation::Look, topic_name).await?;
        // The schedule may just have been set through another node. Without a leader, what this
        // node knows is still worth showing.
        self.catch_up().await?;
        let only = match topic_name {
            "" => None,
            name => Some(resolve_topic(self.ctx(), name).await?.id),
        };

        let state = self.ctx().applied_metadata();
        let mut listed = Vec::new();
        for (_, schedule) in state.schedules.iter() {
            let topic = &state.topics[&schedule.topic];
            let is_visible = || self.may_see_topic(topic.name.as_str());
            if only.map_or_else(is_visible, |only| only == topic.id) {
                listed.push((topic, schedule));
            }
        }
        self.reserve_bytes(listed.len() as u64 * LISTED_SCHEDULE_BYTES)
            .await;

        let mut views = Vec::new();
        for (topic, schedule) in listed {
            views.push(self.view_of_schedule(topic, schedule));
            give_way().await;
        }

        views.sort_by(|a, b| (&a.topic, &a.name).cmp(&(&b.topic, &b.name)));
        Ok(views)
    }

    /// The topic as the leader knows it, once the caller may change its schedules.
    async fn topic_for_schedule_change(&self, name: &str) -> Result<Arc<Topic>, WireFault> {
        self.ctx().raft_read_barrier().await?;
        self.may_still_change(name)?;
        resolve_topic(self.ctx(), name).await
    }

    /// A schedule begins at this node's time, so a clock that is ahead would hold its runs back.
    async fn trusted_clock(&self) -> Result<ClockSnapshot, WireFault> {
        let clock = self.shard().read_verified_clock().await;
        if clock.is_trusted {
            return Ok(clock);
        }

        let message = "this node doubts its clock, so it cannot tell when a schedule begins";
        Err(WireFault::new(ErrorCode::Unavailable, message)
            .hint("use another node, set the clock right, or run narad cluster confirm-clock"))
    }

    fn describe_schedule(&self, topic: &Topic, name: &str) -> Result<ScheduleView, WireFault> {
        let state = self.ctx().applied_metadata();
        match state.schedule(topic.id, name) {
            Some((_, schedule)) => Ok(self.view_of_schedule(topic, schedule)),
            None => Err(unknown_schedule(topic, name)),
        }
    }

    fn view_of_schedule(&self, topic: &Topic, schedule: &meta::Schedule) -> ScheduleView {
        let definition = &schedule.definition;
        let mut view = ScheduleView::default();
        view.topic.clone_from(&topic.name.0);
        view.name.clone_from(&schedule.name);
        view.max_late_ms = definition.max_late_ms.unwrap_or(0);
        view.paused = schedule.is_paused;
        view.user = definition.author.clone().unwrap_or_default();
        view.pending_run_ms = schedule.claim.map_or(0, |claim| claim.at.0);
        view.last_run_ms = schedule.last_run.unwrap_or_default().0;
        view.runs = schedule.runs;
        view.skipped = schedule.skipped;

        // The metadata keeps the problem of a skipped run until another is stored, which may be a
        // month after the cause is mended. If the cause lasts, the outlook finds it again.
        if let (Some(_), Some(problem)) = (schedule.claim, &schedule.problem) {
            view.problem = self.redact_text(problem);
        }

        match &definition.timing {
            Timing::Every { interval_ms } => view.every_ms = *interval_ms,
            Timing::Cron { expression, zone } => {
                view.cron.clone_from(expression);
                view.zone.clone_from(zone);
            }
        }
        if !self
            .caller
            .is_denied(self.ctx(), Operation::Read, topic.name.as_str())
        {
            view.job = Some(definition.job.to_record());
        }

        match Timetable::new(&definition.timing) {
            Err(why) => view.problem = why,
            Ok(_) if schedule.is_paused => {}
            Ok(timetable) => self.add_outlook(&mut view, topic, schedule, &timetable),
        }
        view
    }

    /// Adds the next runs of an active schedule, and the problems that no leader has recorded.
    fn add_outlook(
        &self,
        view: &mut ScheduleView,
        topic: &Topic,
        schedule: &meta::Schedule,
        timetable: &Timetable,
    ) {
        let clock = self.ctx().clock.time_for_lease_table();
        let now = clock.wall;
        let upcoming = timetable.times_after(schedule.after.max(now));
        view.next_runs_ms = upcoming.take(SHOWN_RUNS).map(|time| time.0).collect();

        // No leader has claimed this time yet.
        if let Some(due) = timetable.next_after(schedule.after)
            && due <= now
        {
            view.pending_run_ms = due.0;
        }
        if !view.problem.is_empty() {
            return;
        }

        // Only a leader can record a problem, so its absence would go unexplained. And a change
        // that breaks a nightly schedule should show before the night.
        let delay_ms = now.0.saturating_sub(view.pending_run_ms);
        if view.pending_run_ms > 0 && delay_ms > UNEXPLAINED_DELAY_MS {
            view.problem = UNEXPLAINED_DELAY.into();
        } else if view.pending_run_ms == 0
            && let Err(why) = self.check_next_run(topic, schedule, clock)
        {
            view.problem = self.redact_text(&format!("its next run will be refused: {why}"));
        }
    }

    fn check_next_run(
        &self,
        topic: &Topic,
        schedule: &meta::Schedule,
        clock: ClockSnapshot,
    ) -> Result<(), String> {
        run::check_author(self.shard(), schedule)?;

        let job = &schedule.definition.job;
        let record = job.record_for_run(&schedule.name, clock.wall);
        let state = self.ctx().applied_metadata();
        let admitted =
            check_quota(&state, topic).and_then(|()| admit_run(&state, topic, record, clock));
        admitted.map(drop).map_err(|fault| fault.message)
    }
}
