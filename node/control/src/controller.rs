//! The controller: the leader's reconcile loop, which starts partition moves and updates Raft's
//! membership.
//!
//! Invariants: a pass begins with a barrier, so a new leader never plans on an old state; each
//! proposal names the state it was planned on, and is refused if that has changed; passes never
//! overlap; a pass follows every change of the metadata that the last plan did not expect, and a
//! tick catches what was missed.

use crate::ControlCore;
use futures::future::{Either, select};
use narad_base::clock::mono_ms;
use narad_base::failpoint::should_hold_rebalancing;
use narad_base::limits;
use narad_base::messages::ProposeError;
use narad_core::ids::ClusterId;
use narad_core::meta::{Command, MetaState, Refusal, Reply, TopicKind};
use narad_core::planner::{
    self, ConcurrentMoveLimits, DrainState, MoveReason, PendingMoveQueue, PlannedMove,
    RebalancePlan, StuckDrains,
};
use narad_core::reclaim::partition_log_was_created;
use narad_wire::runtime::cold;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Runs the controller's reconcile loop for as long as this node is the Raft leader. The first pass
/// starts at once.
pub(super) async fn run_reconcile_loop(core: &Rc<ControlCore>, term: u64) {
    let _quota_watcher = cold::spawn(watch_quotas(core.clone()));
    let tick = Duration::from_millis(core.ctx.config.timings.planner_tick_ms);
    let mut meta = core.ctx.meta.clone();
    let is_leader = || core.leads() && core.raft.term() == term;
    let mut stuck_drains = StuckDrains::default();

    while is_leader() {
        let mut seen = meta.borrow_and_update().clone();
        // Retry without waiting for a metadata change: none signals that a failed barrier would now
        // succeed.
        let Some((plan, mut pending_moves)) = pass(core).await else {
            continue;
        };
        if is_leader() {
            show_stuck_drains(core, &mut stuck_drains, &plan);
        }

        // Until the next pass is due, start the plan's queued moves as others finish.
        let wait = match plan.held.is_empty() {
            true => tick,
            false => tick.min(core.time_until_held_moves_start()),
        };
        let mut tick_timer = pin!(glommio::timer::sleep(wait));
        loop {
            let metadata_changed = pin!(async {
                if meta.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            });
            match select(
                select(pin!(core.replan.notified()), &mut tick_timer),
                metadata_changed,
            )
            .await
            {
                // A change of the metadata may have freed a slot for a queued move.
                Either::Right(_) if is_leader() => {}
                // Count the passes that only the timer has triggered.
                Either::Left((Either::Right(_), _)) => {
                    core.ctx.metrics.controller_ticks.inc();
                    break;
                }
                _ => break,
            }

            let state = core.state();
            let before = std::mem::replace(&mut seen, state.clone());
            // A schedule may write two entries a second, and none of them concerns the plan.
            if state.applied == before.applied || state.differs_only_in_schedules(&before) {
                let mut reports = core.heartbeat_reports.borrow_mut();
                reports.cache_rebalance_plan(state.applied, &plan);
                continue;
            }

            let Some(steps) = pending_moves
                .as_mut()
                .and_then(|queue| queue.take_startable_moves(state.clone()))
            else {
                break;
            };

            core.heartbeat_reports
                .borrow_mut()
                .cache_rebalance_plan(state.applied, &plan);
            if !set_targets(core, &steps).await {
                break;
            }
        }
    }
}

fn show_stuck_drains(core: &ControlCore, timers: &mut StuckDrains, plan: &RebalancePlan) {
    let state = core.state();
    let draining = state.members.values().filter(|member| member.draining);
    let drains = draining.map(|member| DrainState {
        node: member.id.clone(),
        obstacles: core.node_removal_blockers(&state, &member.id, Some(plan)),
    });

    let stuck_after_ms = core.ctx.config.timings.dead_after_ms;
    let stuck = timers.observe(drains.collect(), stuck_after_ms, mono_ms());
    core.ctx.metrics.show_stuck_drains(&stuck);
}

/// Keeps checking the partition sizes from heartbeats against the topics' quotas, until the future
/// is dropped.
async fn watch_quotas(core: Rc<ControlCore>) {
    let mut meta = core.ctx.meta.clone();
    let has_quota = |state: &MetaState| !state.topics_of_kind(TopicKind::HasQuota).is_empty();

    loop {
        glommio::timer::sleep(Duration::from_millis(core.ctx.config.timings.heartbeat_ms)).await;
        let state = meta.borrow_and_update().clone();
        // While no topic has a quota, sleep until the metadata changes.
        if !has_quota(&state) && meta.changed().await.is_err() {
            return;
        }

        let commands = state
            .byte_quota_update_commands(|key| core.heartbeat_reports.borrow().bytes_for_quota(key));
        for command in commands {
            let result = try_propose(&core, command.clone()).await;
            if let Command::SetAtQuota {
                topic,
                quota_bytes,
                full: is_full,
            } = command
            {
                let topic = state.topics.get(&topic).map(|topic| topic.name.as_str());
                let outcome = outcome(&result);
                match is_full {
                    true => tracing::warn!(
                        topic,
                        quota_bytes,
                        outcome,
                        "a topic has reached its quota; producing to it will fail until it is \
                         below the quota again"
                    ),
                    false => tracing::info!(
                        topic,
                        quota_bytes,
                        outcome,
                        "a topic is below its quota again"
                    ),
                }
            }
        }
    }
}

/// Runs one controller pass, and returns its plan and the queued moves. `None` asks for an
/// immediate retry.
async fn pass(core: &Rc<ControlCore>) -> Option<(Rc<RebalancePlan>, Option<PendingMoveQueue>)> {
    if let Err(error) = core.raft.read_barrier().await {
        tracing::debug!(%error, "no pass: the state cannot be confirmed");
        glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MAX_MS)).await;
        return None;
    }

    core.ctx.metrics.controller_passes.inc();
    let state = core.state();
    if state.cluster.is_none() {
        identify(core).await;
    }

    core.reconcile_raft_membership(&state).await;

    core.watch_stuck_moves(&state);
    core.watch_joins();
    let started_at = Instant::now();
    let plan = Rc::new(core.plan_aside(state.clone()).await);
    core.heartbeat_reports
        .borrow_mut()
        .cache_rebalance_plan(state.applied, &plan);

    if plan.is_balanced() {
        // While many topics are created and opened, back-to-back passes with empty plans would use
        // a whole CPU.
        let pause = started_at.elapsed() * limits::PLANNER_PAUSE_TO_WORK_RATIO;
        glommio::timer::sleep(pause.min(limits::PLANNER_PAUSE_MAX)).await;
    }

    let pending_moves = if carry_out(core, &plan).await {
        PendingMoveQueue::new(state, &plan)
    } else {
        None
    };
    Some((plan, pending_moves))
}

/// Assigns the cluster id: at bootstrap, or after an upgrade from a release without cluster ids.
async fn identify(core: &Rc<ControlCore>) {
    let noted = core.ctx.cluster.get();
    let cluster = noted.unwrap_or_else(|| ClusterId(rand::random::<u64>().max(1)));
    let done = try_propose(core, Command::IdentifyCluster { cluster }).await;
    tracing::info!(
        cluster = format!("{:016x}", cluster.0),
        outcome = outcome(&done),
        "the cluster gets its identity"
    );
}

/// Proposes a plan's cancellations and moves. Returns whether all its moves were started.
async fn carry_out(core: &Rc<ControlCore>, plan: &RebalancePlan) -> bool {
    for cancel in plan
        .cancels
        .iter()
        .take(limits::CONTROLLER_PROPOSALS_PER_PASS)
    {
        let done = try_propose(core, cancel.to_raft_command()).await;
        tracing::info!(partition = %cancel.key, what = ?cancel.what, reason = %cancel.reason, outcome = outcome(&done), "taken back");
    }
    set_targets(core, &plan.steps).await
}

/// Proposes planned moves together, so that they share a write of the Raft log. True when all were
/// accepted.
async fn set_targets(core: &Rc<ControlCore>, steps: &[PlannedMove]) -> bool {
    let proposals = steps
        .iter()
        .filter(|step| step.reason != MoveReason::Balance || !should_hold_rebalancing())
        .take(limits::CONTROLLER_PROPOSALS_PER_PASS)
        .map(async |step| {
            let done = try_propose(core, step.to_raft_command()).await;
            if done.is_ok() {
                core.ctx.metrics.planned_moves.inc();
            }
            tracing::info!(
                partition = %step.key,
                from = %step.owner,
                to = %step.target,
                reason = %step.reason,
                outcome = outcome(&done),
                "move planned"
            );
            usize::from(done.is_ok())
        });
    cold::join_all(proposals).await.into_iter().sum::<usize>() == steps.len()
}

/// Why a command of the controller is not known to have taken effect.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("refused: {0}")]
    Refused(Refusal),
    #[error(transparent)]
    Proposal(ProposeError),
}

/// Proposes a metadata command to Raft. The returned error is only for logging.
async fn try_propose(core: &Rc<ControlCore>, command: Command) -> Result<(), CommandError> {
    match core.propose_as_leader(&command).await {
        Ok((_, Reply::Done { .. })) => Ok(()),
        Ok((_, Reply::Refused { refusal })) => Err(CommandError::Refused(refusal)),
        Err(error) => Err(CommandError::Proposal(error)),
    }
}

/// The log's field for the result of a proposal.
fn outcome(proposed: &Result<(), CommandError>) -> String {
    match proposed {
        Ok(()) => "done".to_owned(),
        Err(error) => error.to_string(),
    }
}

impl ControlCore {
    pub(super) fn plan_limits(&self) -> ConcurrentMoveLimits {
        let moves = &self.ctx.config.moves;
        ConcurrentMoveLimits {
            max_in_flight: moves.max_in_flight,
            max_in: moves.max_in,
            max_out: moves.max_out,
            small_per_slot: moves.small_per_slot,
        }
    }

    fn watch_joins(&self) {
        let heartbeat_ms = self.ctx.config.timings.heartbeat_ms;
        let joins = &mut self.heartbeat_reports.borrow_mut().joins;

        joins.observe(&self.state(), heartbeat_ms, mono_ms());
    }

    fn time_until_held_moves_start(&self) -> Duration {
        let left_ms = self.heartbeat_reports.borrow().joins.left_ms(mono_ms());

        Duration::from_millis(left_ms.unwrap_or(0))
    }

    /// Computes the rebalance plan from `state` and the nodes' disk reports.
    pub(super) fn plan_rebalance(&self, state: &MetaState) -> RebalancePlan {
        let known = self.disk_usage();
        planner::compute_rebalance_plan(state, Some(known.as_reported_usage()), self.plan_limits())
    }

    /// Computes the plan on a helper thread, so that planning thousands of partitions does not
    /// prolong a move's freeze.
    async fn plan_aside(&self, state: Arc<MetaState>) -> RebalancePlan {
        let known = self.disk_usage();
        let limits = self.plan_limits();
        narad_wire::runtime::wakers::blocking(move || {
            planner::compute_rebalance_plan(&state, Some(known.as_reported_usage()), limits)
        })
        .await
    }

    /// Computes the plan for display, including later moves up to the display limit.
    pub(super) fn rebalance_plan_for_display(&self, state: &MetaState) -> RebalancePlan {
        let known = self.disk_usage();
        let bounds = self.plan_limits();
        planner::plan_with_step_limit(
            state,
            Some(known.as_reported_usage()),
            bounds,
            limits::PLAN_LISTED_MOVES_MAX,
        )
    }

    /// [`ControlCore::plan_rebalance`] for frequent callers: returns the controller's cached plan
    /// if it was computed from `state`.
    pub(super) fn cached_or_new_plan(&self, state: &MetaState) -> Rc<RebalancePlan> {
        let found = self
            .heartbeat_reports
            .borrow()
            .cached_rebalance_plan(state.applied);
        found.unwrap_or_else(|| Rc::new(self.plan_rebalance(state)))
    }

    /// The complete plan of partition moves that the drains in `state` cause.
    pub(super) fn preview_drain(&self, state: &MetaState) -> RebalancePlan {
        let known = self.disk_usage();
        planner::preview_drain(state, Some(known.as_reported_usage()))
    }

    /// Updates the planner's figures from a command, before the controller pass that it triggers: a
    /// move cancelled for lack of space, a newly created log, or the end of a pause.
    pub(super) fn update_disk_usage(&self, command: &Command) {
        if let Command::SetRebalancePaused { paused: false } = command {
            self.watch_joins();
            self.heartbeat_reports.borrow_mut().joins.release();
            self.replan.notify_one();
        }

        let state = self.state();
        let mut reports = self.heartbeat_reports.borrow_mut();
        match command {
            Command::ClearTarget {
                key,
                move_id,
                no_room: true,
            } => {
                let assignment = state.assignment(*key);
                let target = assignment.and_then(|assignment| assignment.target.as_ref());
                if let Some(target) = target.filter(|target| target.move_id == *move_id) {
                    reports.record_move_target_full(*key, target.node.clone());
                }
            }
            Command::MarkOpened { key, .. }
                if state
                    .assignment(*key)
                    .is_some_and(|a| !partition_log_was_created(a)) =>
            {
                reports.forget_deleted_partitions(&state);
                reports.record_new_empty_partition(*key);
            }
            _ => {}
        }
    }
}
