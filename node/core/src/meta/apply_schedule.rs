//! Applies the commands about schedules.
//!
//! Invariants: every claim ends as a run or as a skip. Only a rewind moves a schedule's time back,
//! so no time is claimed twice. Setting a schedule again keeps its pause, and with the same timing
//! also its next run.

use super::apply::{ApplyResult, bad_settings_refusal};
use super::schedules::{
    ClaimAction, ClaimStep, RunClaim, RunOutcome, RunReport, Schedule, ScheduleDefinition, Timing,
};
use super::{Command, MetaState, Refusal};
use crate::defaults::{
    SCHEDULE_INTERVAL_MAX_MS, SCHEDULE_INTERVAL_MIN_MS, SCHEDULED_JOB_MAX_BYTES, SCHEDULES_MAX,
};
use crate::features::Feature;
use crate::ids::{RaftIndex, ScheduleId, TopicId, TopicName, WalSeq, WallMs};
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;

impl ScheduleDefinition {
    /// Checks the bounds that need no time zone.
    ///
    /// # Errors
    /// A refusal that names the bound.
    pub fn check(&self, name: &str) -> Result<(), Refusal> {
        TopicName::parse(name).map_err(|error| Refusal::BadName {
            detail: format!("a schedule's name {error}"),
        })?;

        if let Timing::Every { interval_ms } = self.timing
            && !(SCHEDULE_INTERVAL_MIN_MS..=SCHEDULE_INTERVAL_MAX_MS).contains(&interval_ms)
        {
            return Err(bad_settings_refusal("a schedule's interval is 1s to 366d"));
        }
        if self
            .max_late_ms
            .is_some_and(|ms| ms < SCHEDULE_INTERVAL_MIN_MS)
        {
            return Err(bad_settings_refusal("a schedule's max_late is at least 1s"));
        }

        let size_bytes = self.job.size_bytes();
        if size_bytes > SCHEDULED_JOB_MAX_BYTES {
            return Err(bad_settings_refusal(format!(
                "a schedule's job has {size_bytes} bytes with its key and headers; the limit is {SCHEDULED_JOB_MAX_BYTES}"
            )));
        }
        Ok(())
    }
}

impl Schedule {
    /// Counts the open claim, if there is one, as skipped. Its job may still arrive.
    fn give_up_claim(&mut self) {
        if let Some(claim) = self.claim.take() {
            self.skipped = self.skipped.saturating_add(1);
            self.failing_since.get_or_insert(claim.at);
        }
    }

    fn redefine(&mut self, definition: &Arc<ScheduleDefinition>, now: WallMs) {
        // The claim's partition would be the wrong one for another key.
        if definition.job.routing_key() != self.definition.job.routing_key() {
            self.give_up_claim();
        }
        if definition.timing != self.definition.timing {
            self.after = self.after.max(now);
        }

        self.definition = definition.clone();
        self.failing_since = None;
    }

    fn take_step(&mut self, action: ClaimAction, seq: WalSeq) {
        self.give_up_claim();

        match action {
            ClaimAction::Run {
                at,
                missed,
                partition,
            } => {
                self.after = at;
                self.skipped = self.skipped.saturating_add(missed);
                self.claim = Some(RunClaim { at, partition, seq });
            }
            ClaimAction::Skip { at, missed } => {
                self.after = at;
                self.skipped = self.skipped.saturating_add(missed).saturating_add(1);
            }
            ClaimAction::Rewind { to } => {
                self.after = to;
                self.failing_since = None;
            }
        }
    }
}

impl MetaState {
    /// The schedules of a topic.
    pub fn schedules_of(&self, topic: TopicId) -> impl Iterator<Item = (ScheduleId, &Schedule)> {
        let all = self
            .schedules
            .iter()
            .map(|(id, schedule)| (*id, &**schedule));
        all.filter(move |(_, schedule)| schedule.topic == topic)
    }

    /// The schedule of this name.
    pub fn schedule(&self, topic: TopicId, name: &str) -> Option<(ScheduleId, &Schedule)> {
        self.schedules_of(topic)
            .find(|(_, schedule)| schedule.name == name)
    }

    pub(super) fn apply_schedule_command(
        &mut self,
        index: RaftIndex,
        command: &Command,
    ) -> ApplyResult {
        match command {
            Command::SetSchedule {
                topic,
                name,
                definition,
                now,
            } => self.set_schedule(index, *topic, name, definition, *now)?,
            Command::DeleteSchedule { topic, name } => {
                let (id, _) = self
                    .schedule(*topic, name)
                    .ok_or(Refusal::UnknownSchedule)?;
                self.schedules.remove(&id);
            }
            Command::PauseSchedule {
                topic,
                name,
                is_paused,
                now,
            } => self.pause_schedule(index, *topic, name, *is_paused, *now)?,
            Command::ClaimRuns { steps } => {
                steps.iter().for_each(|step| self.claim_run(index, step))
            }
            Command::CloseRuns { reports } => {
                reports.iter().for_each(|report| self.close_run(report))
            }
            _ => unreachable!("not a command about schedules"),
        }
        Ok(index)
    }

    pub(super) fn delete_schedules_of(&mut self, topic: TopicId) {
        for id in Vec::from_iter(self.schedules_of(topic).map(|(id, _)| id)) {
            self.schedules.remove(&id);
        }
    }

    fn schedule_mut(&mut self, id: ScheduleId) -> &mut Schedule {
        Arc::make_mut(self.schedules.get_mut(&id).expect("the guard found it"))
    }

    fn set_schedule(
        &mut self,
        index: RaftIndex,
        topic: TopicId,
        name: &str,
        definition: &Arc<ScheduleDefinition>,
        now: WallMs,
    ) -> Result<(), Refusal> {
        if !self.all_members_support(Feature::Schedules) {
            return Err(Refusal::WrongStatus);
        }
        if !self.topics.contains_key(&topic) {
            return Err(Refusal::UnknownTopic);
        }
        definition.check(name)?;

        if let Some((id, existing)) = self.schedule(topic, name) {
            if existing.definition != *definition {
                let schedule = self.schedule_mut(id);
                schedule.redefine(definition, now);
                schedule.revision = index;
            }
            return Ok(());
        }

        // The lowest free number, so that a partition never has more marks than there are numbers.
        let mut ids = (1..=SCHEDULES_MAX).map(ScheduleId);
        let id = ids
            .find(|id| !self.schedules.contains_key(id))
            .ok_or_else(|| {
                bad_settings_refusal(format!("a cluster holds at most {SCHEDULES_MAX} schedules"))
            })?;

        let schedule = Schedule {
            topic,
            name: name.into(),
            definition: definition.clone(),
            is_paused: false,
            revision: index,
            after: now,
            claim: None,
            runs: 0,
            last_run: None,
            skipped: 0,
            failing_since: None,
            problem: None,
        };
        self.schedules.insert(id, Arc::new(schedule));
        // Every run has headers.
        self.allows_extras = true;
        Ok(())
    }

    fn pause_schedule(
        &mut self,
        index: RaftIndex,
        topic: TopicId,
        name: &str,
        is_paused: bool,
        now: WallMs,
    ) -> Result<(), Refusal> {
        let (id, existing) = self.schedule(topic, name).ok_or(Refusal::UnknownSchedule)?;
        // Resuming a schedule that runs must not pass a due time.
        if existing.is_paused == is_paused {
            return Ok(());
        }

        let schedule = self.schedule_mut(id);
        schedule.give_up_claim();
        schedule.failing_since = None;
        schedule.is_paused = is_paused;
        schedule.revision = index;
        if !is_paused {
            schedule.after = schedule.after.max(now);
        }
        Ok(())
    }

    fn claim_run(&mut self, index: RaftIndex, step: &ClaimStep) {
        let existing = self.schedules.get(&step.id);
        if existing.is_none_or(|schedule| schedule.revision != step.revision) {
            return;
        }

        // A quorum recovery uses log indexes again, and partitions would drop those runs as
        // repeats.
        let seq = WalSeq(self.topic_id_for_raft_index(index).0);
        let schedule = self.schedule_mut(step.id);
        schedule.take_step(step.action, seq);
        schedule.revision = index;
    }

    fn close_run(&mut self, report: &RunReport) {
        let claim = self
            .schedules
            .get(&report.id)
            .and_then(|schedule| schedule.claim);
        let Some(claim) = claim.filter(|claim| claim.seq == report.seq) else {
            return;
        };

        let schedule = self.schedule_mut(report.id);
        match &report.outcome {
            RunOutcome::Stored => {
                schedule.claim = None;
                schedule.runs = schedule.runs.saturating_add(1);
                schedule.last_run = Some(claim.at);
                schedule.failing_since = None;
                schedule.problem = None;
            }
            RunOutcome::GivenUp => schedule.give_up_claim(),
            RunOutcome::Failing(problem) => schedule.problem = Some(problem.clone()),
        }
    }
}
