//! Runs the cluster's schedules, on the leader's first shard.
//!
//! Each pass asks [`Schedule::decide`] about every schedule, starts the appends of open claims, and
//! proposes the new claims and the ends of old ones. All that matters is in the metadata, so the
//! next leader goes on from any point, and two leaders at once do no harm.

use super::failed_partitions::find_failed_partitions;
use super::run::Run;
use futures::future::{join_all, select};
use narad_base::clock::mono_ms;
use narad_core::ids::{MonoMs, PartitionIndex, PartitionKey, ScheduleId, WallMs};
use narad_core::leases::ClockSnapshot;
use narad_core::meta::{
    ClaimAction, ClaimStep, Command, MetaState, RunOutcome, RunReport, Schedule, Timing,
};
use narad_core::scheduler::Decision;
use narad_shard::{Shard, sleep_ms};
use narad_text::cron::Timetable;
use narad_wire::runtime::slices::give_way;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::Notify;

/// The longest sleep while a schedule is active, so that the runner follows the clock's steps and
/// keeps its metric current.
const PASS_INTERVAL_MS: u64 = 1_000;
/// The pause after a failed proposal.
const RETRY_MS: u64 = 200;
/// The steps or reports in one Raft entry. With their longest texts they fit its limit.
const ITEMS_PER_ENTRY: usize = 128;
/// How long the next claim waits for the answer to an append. Without that answer, a job that is
/// stored would count as skipped.
const ANSWER_WAIT_MS: u64 = 500;
/// The least time between two reports of one schedule's problem, whose text may change each time.
const PROBLEM_INTERVAL_MS: u64 = 10_000;
/// How long a probe of the members is good for. An idle leader would not notice a dead owner, and a
/// claim is never rerouted.
const PROBE_MAX_AGE_MS: u64 = 500;

/// Runs the schedules whenever this node leads, until the future is dropped.
pub(crate) async fn run_schedules(shard: Rc<Shard>) {
    let mut is_leading = shard.ctx.is_leading.subscribe();

    while is_leading.wait_for(|leads| *leads).await.is_ok() {
        let running = Box::pin(Runner::new(shard.clone()).run());
        select(running, pin!(is_leading.wait_for(|leads| !*leads))).await;
        shard.ctx.metrics.schedule_overdue_seconds.set(0);
    }
}

/// What the runner keeps about one schedule.
struct Tracked {
    timing: Timing,
    /// `None` if this release does not know the zone.
    timetable: Option<Timetable>,
    /// The first time after `after`, so that a pass evaluates no expression that is not due.
    after: Option<WallMs>,
    next: Option<WallMs>,
    run: Option<Run>,
    problem_reported: Option<MonoMs>,
    /// The schedule's skipped runs, as far as the metric has them or an earlier leader's had.
    skipped: u64,
}

impl Tracked {
    fn new(schedule: &Schedule) -> Self {
        let timing = schedule.definition.timing.clone();
        let timetable = Timetable::new(&timing).inspect_err(|why| {
            tracing::error!(
                schedule = schedule.name,
                why,
                "failed to read a schedule's timing; it does not run while this node leads. \
                 Upgrade this node to the release of the others"
            );
        });

        Self {
            timing,
            timetable: timetable.ok(),
            after: None,
            next: None,
            run: None,
            problem_reported: None,
            skipped: schedule.skipped,
        }
    }

    /// Returns how many runs were skipped since the last call.
    fn follow(&mut self, schedule: &Schedule) -> u64 {
        let skip_count = schedule.skipped.saturating_sub(self.skipped);
        self.skipped = schedule.skipped;

        if self.timing != schedule.definition.timing {
            *self = Self::new(schedule);
        }
        if self.after != Some(schedule.after) {
            self.next = self.next_time(schedule.after);
            self.after = Some(schedule.after);
        }
        self.run.take_if(|run| Some(run.claim) != schedule.claim);
        skip_count
    }

    fn next_time(&self, time: WallMs) -> Option<WallMs> {
        match self.after == Some(time) {
            true => self.next,
            false => self.timetable.as_ref()?.next_after(time),
        }
    }

    /// What the metadata must learn of the run that is being sent.
    fn outcome_to_report(&mut self, schedule: &Schedule) -> Option<RunOutcome> {
        let progress = &self.run.as_ref()?.progress;
        if progress.is_stored.get() {
            return Some(RunOutcome::Stored);
        }

        let now = mono_ms();
        let problem = progress.problem.borrow().clone()?;
        let is_recent = self
            .problem_reported
            .is_some_and(|at| now.since(at) < PROBLEM_INTERVAL_MS);
        if is_recent || schedule.problem.as_ref() == Some(&problem) {
            return None;
        }
        self.problem_reported = Some(now);
        Some(RunOutcome::Failing(problem))
    }

    /// For how much longer the answer to an append is worth waiting for.
    fn answer_wait_ms(&self) -> u64 {
        let began = self
            .run
            .as_ref()
            .and_then(|run| run.progress.attempt_began.get());
        began.map_or(0, |began| {
            ANSWER_WAIT_MS.saturating_sub(mono_ms().since(began))
        })
    }
}

/// What one pass has found.
#[derive(Default)]
struct Pass {
    steps: Vec<ClaimStep>,
    reports: Vec<RunReport>,
    /// Whether a step has chosen between owners.
    has_chosen_owner: bool,
    /// When the next pass is due; `None` if only a change can bring work.
    sleep_ms: Option<u64>,
    overdue_ms: u64,
}

impl Pass {
    fn wake_within(&mut self, ms: u64) {
        self.sleep_ms = Some(self.sleep_ms.unwrap_or(PASS_INTERVAL_MS).min(ms.max(1)));
    }
}

struct Runner {
    shard: Rc<Shard>,
    tracked: BTreeMap<ScheduleId, Tracked>,
    run_changed: Rc<Notify>,
    probed: Option<MonoMs>,
    /// The partitions that had failed at the last probe.
    failed: BTreeSet<PartitionKey>,
}

impl Runner {
    fn new(shard: Rc<Shard>) -> Self {
        Self {
            shard,
            tracked: BTreeMap::new(),
            run_changed: Rc::default(),
            probed: None,
            failed: BTreeSet::new(),
        }
    }

    async fn run(mut self) {
        let ctx = self.shard.ctx.clone();
        let mut meta = ctx.meta.clone();
        // A new leader may not have applied all that its predecessor has committed.
        while ctx.raft_read_barrier().await.is_err() {
            sleep_ms(RETRY_MS).await;
        }

        loop {
            let state = ctx.applied_metadata();
            let pass = self.look_at_all(&state).await;
            let overdue_s = i64::try_from(pass.overdue_ms / 1_000).unwrap_or(i64::MAX);
            ctx.metrics.schedule_overdue_seconds.set(overdue_s);

            let is_probed = self
                .probed
                .is_some_and(|at| mono_ms().since(at) < PROBE_MAX_AGE_MS);
            if pass.has_chosen_owner && !is_probed {
                self.probe_and_claim().await;
            } else if !pass.steps.is_empty() || !pass.reports.is_empty() {
                self.propose(&state, pass).await;
            } else {
                let timer = async {
                    match pass.sleep_ms {
                        Some(ms) => sleep_ms(ms).await,
                        None => std::future::pending().await,
                    }
                };
                let changed = pin!(meta.wait_for(|new| new.schedules_differ_from(&state)));
                select(
                    changed,
                    select(pin!(timer), pin!(self.run_changed.notified())),
                )
                .await;
            }
        }
    }

    /// Decides again after a probe. That pass counts however long it takes.
    async fn probe_and_claim(&mut self) {
        self.shard.pool.probe_all_peers().await;
        self.failed = find_failed_partitions(&self.shard).await;
        self.probed = Some(mono_ms());

        let state = self.shard.ctx.applied_metadata();
        let pass = self.look_at_all(&state).await;
        self.propose(&state, pass).await;
    }

    async fn look_at_all(&mut self, state: &MetaState) -> Pass {
        self.tracked
            .retain(|id, _| state.schedules.contains_key(id));
        let clock = self.shard.ctx.clock.time_for_lease_table();
        let mut pass = Pass::default();

        for (id, schedule) in state.schedules.iter() {
            self.look_at(state, *id, schedule, clock, &mut pass);
            give_way().await;
        }
        pass
    }

    fn look_at(
        &mut self,
        state: &MetaState,
        id: ScheduleId,
        schedule: &Schedule,
        clock: ClockSnapshot,
        pass: &mut Pass,
    ) {
        let shard = &self.shard;
        let tracked = self
            .tracked
            .entry(id)
            .or_insert_with(|| Tracked::new(schedule));
        let skip_count = tracked.follow(schedule);
        shard.ctx.metrics.schedule_skipped_runs.inc_by(skip_count);
        if schedule.is_paused {
            return;
        }

        // A schedule that cannot be read owes a job from its last one on.
        let owed = tracked
            .timetable
            .as_ref()
            .map_or(Some(schedule.after), |_| tracked.next);
        pass.overdue_ms = pass.overdue_ms.max(schedule.overdue_ms(owed, clock.wall));
        let wait_ms = tracked
            .next
            .and_then(|next| next.0.checked_sub(clock.wall.0 + 1));
        pass.wake_within(wait_ms.map_or(PASS_INTERVAL_MS, |ms| ms + 1));

        if let Some(claim) = schedule.claim
            && let Some(outcome) = tracked.outcome_to_report(schedule)
        {
            let seq = claim.seq;
            return pass.reports.push(RunReport { id, seq, outcome });
        }

        let topic = &state.topics[&schedule.topic];
        let is_healthy = |partition: PartitionIndex| {
            let owner = &topic.partitions[partition.0 as usize].owner;
            let key = PartitionKey {
                topic: topic.id,
                partition,
            };
            shard.owner_trouble(state, owner).is_none() && !self.failed.contains(&key)
        };
        let place = |at| schedule.partition_for_run(topic, at, is_healthy);
        match schedule.decide(clock, &|time| tracked.next_time(time), &place) {
            Decision::Wait => {}
            Decision::Send(claim) => {
                let start = || Run::start(shard, id, claim, &self.run_changed);
                tracked.run.get_or_insert_with(start);
            }
            _ if tracked.answer_wait_ms() > 0 => pass.wake_within(tracked.answer_wait_ms()),
            Decision::GiveUp(claim) => {
                tracked.run = None;
                pass.reports.push(RunReport {
                    id,
                    seq: claim.seq,
                    outcome: RunOutcome::GivenUp,
                });
            }
            Decision::Claim(action) => {
                let is_unbound = schedule.definition.job.routing_key().is_none();
                pass.has_chosen_owner |= is_unbound && matches!(action, ClaimAction::Run { .. });

                tracked.run = None;
                let revision = schedule.revision;
                pass.steps.push(ClaimStep {
                    id,
                    revision,
                    action,
                });
            }
        }
    }

    /// These are no user's commands, so they are not audited.
    async fn propose(&self, state: &MetaState, pass: Pass) {
        let claims = pass.steps.chunks(ITEMS_PER_ENTRY);
        let claims = claims.map(|steps| Command::ClaimRuns {
            steps: steps.into(),
        });
        let closes = pass.reports.chunks(ITEMS_PER_ENTRY);
        let closes = closes.map(|reports| Command::CloseRuns {
            reports: reports.into(),
        });

        let ctx = &self.shard.ctx;
        let proposals = claims
            .chain(closes)
            .map(|command| ctx.propose_metadata_command(command));
        match join_all(proposals).await.into_iter().find_map(Result::err) {
            None => log_trouble(state, &pass),
            Some(error) => {
                tracing::debug!(%error, "failed to record the runs of schedules; retrying");
                sleep_ms(RETRY_MS).await;
            }
        }
    }
}

fn log_trouble(state: &MetaState, pass: &Pass) {
    let label = |id| {
        let schedule = &state.schedules[id];
        format!("{}/{}", state.topics[&schedule.topic].name, schedule.name)
    };

    for ClaimStep { id, action, .. } in &pass.steps {
        match *action {
            ClaimAction::Run { missed: 0, .. } => {}
            ClaimAction::Run { missed, .. } => {
                tracing::warn!(
                    schedule = label(id),
                    missed,
                    "a schedule has missed runs; only the latest is stored"
                );
            }
            ClaimAction::Skip { missed, .. } => {
                tracing::warn!(
                    schedule = label(id),
                    skipped = missed + 1,
                    "a schedule is later than its max_late; its run is skipped"
                );
            }
            ClaimAction::Rewind { .. } => {
                tracing::warn!(
                    schedule = label(id),
                    "the clock was set back by over three hours; the schedule goes on from the new time, and may repeat runs"
                );
            }
        }
    }

    for RunReport { id, outcome, .. } in &pass.reports {
        match outcome {
            RunOutcome::Stored => {}
            RunOutcome::GivenUp => {
                tracing::warn!(
                    schedule = label(id),
                    "failed to store a schedule's run within its max_late; it is skipped"
                );
            }
            RunOutcome::Failing(problem) => {
                tracing::warn!(
                    schedule = label(id),
                    problem,
                    "failed to store a schedule's run; retrying until the next is due"
                );
            }
        }
    }
}
