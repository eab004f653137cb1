//! Starts and stops the leader's tasks as leadership changes, and keeps the Raft and cluster
//! metrics current.
//!
//! Invariants: a leader's liveness timers restart with its term; when leadership is lost, all
//! leader-only tasks stop and their state is discarded.

use crate::{ControlCore, FatalControlError, controller};
use narad_base::metrics::{DirectionLabel, MoveDirection};
use narad_core::ids::RaftTerm;
use narad_core::liveness::LivenessInput;
use narad_core::meta::{MemberStatus, MetaState};
use narad_core::moves::target::StuckReason;
use narad_raft::{RaftRole, RaftStatus};
use narad_wire::bulk::BulkServer;
use narad_wire::runtime::cold;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Spawns the tasks that react to changes of Raft's status.
pub(super) fn spawn_leadership_watchers(core: Rc<ControlCore>, bulk: Arc<BulkServer>) {
    follow_metadata(core.clone());
    tick(core.clone(), bulk);
    cold::spawn(async move {
        let mut watch = core.raft.watch();
        let mut known_leading_term = None;
        loop {
            let status = watch.status();
            if let Some(reason) = status.fatal.clone() {
                // An entry of a newer release is the more useful explanation of why Raft has
                // stopped.
                let unparsable_entry = core
                    .machine
                    .borrow()
                    .unparsable_entry_error()
                    .map(str::to_owned);
                core.fail(
                    unparsable_entry
                        .map_or(FatalControlError::Stopped(reason), FatalControlError::Newer),
                );
                return;
            }

            let leading_term = (status.role == RaftRole::Leader).then_some(status.term);
            if leading_term != known_leading_term {
                known_leading_term = leading_term;
                match leading_term {
                    Some(term) => begin(&core, term),
                    None => {
                        tracing::info!(term = status.term, "this node follows");
                        core.ctx.metrics.show_stuck_drains(&[]);
                        core.ctx
                            .metrics
                            .stuck_moves(StuckReason::TargetBehind)
                            .set(0);
                        core.heartbeat_reports.borrow_mut().clear();
                        core.step_failure_detector(LivenessInput::Following);
                    }
                }
            }

            show(&core, &status);
            if leading_term.is_some() && core.is_voter_change_due() {
                core.replan.notify_one();
            }

            if !watch.changed().await {
                return;
            }
        }
    })
    .detach();
}

fn begin(core: &Rc<ControlCore>, term: u64) {
    tracing::info!(term, "this node leads");
    core.leading_since.set(narad_base::clock::mono_ms());
    core.steadiness.take();
    core.heartbeat_reports.borrow_mut().clear();
    core.step_failure_detector(LivenessInput::Applied(&core.state()));
    core.step_failure_detector(LivenessInput::Leading {
        term: RaftTerm(term),
    });
    let core = core.clone();
    cold::spawn(async move { controller::run_reconcile_loop(&core, term).await }).detach();
}

/// Periodically ticks the liveness state machine and updates the metric of bytes sent for moves.
fn tick(core: Rc<ControlCore>, bulk: Arc<BulkServer>) {
    let interval = Duration::from_millis((core.ctx.config.timings.heartbeat_ms / 2).max(10));
    cold::spawn(async move {
        let mut stop = core.ctx.stop.clone();
        let label = DirectionLabel {
            direction: MoveDirection::Out,
        };
        let copied_counter = core.ctx.metrics.copied_bytes.get_or_create_owned(&label);
        let mut counted_bytes = 0;

        while !*stop.borrow_and_update() {
            glommio::timer::sleep(interval).await;
            let sent_bytes = bulk.stats().sent_bytes;
            copied_counter.inc_by(sent_bytes - counted_bytes);
            counted_bytes = sent_bytes;
            let lent_counter = &core.ctx.metrics.lent_bytes;
            lent_counter.inc_by(bulk.lent_bytes() - lent_counter.get());

            if core.leads() {
                core.step_failure_detector(LivenessInput::Tick);
                if core.watch_stuck_moves(&core.state()) {
                    core.replan.notify_one();
                }

                // Refresh the leader gauge here, since losing the other voters triggers no status
                // change.
                show(&core, &core.raft.status());
            }
        }
    })
    .detach();
}

/// Updates the Raft gauges. This node is shown as leader only while a majority responds: after the
/// longest election timeout, the other voters may have elected another.
fn show(core: &ControlCore, status: &RaftStatus) {
    let metrics = &core.ctx.metrics;
    metrics
        .term
        .set(i64::try_from(status.term).unwrap_or(i64::MAX));
    let heard = status.majority_answers(core.ctx.config.timings.election_max_ms);
    metrics.leader.set(i64::from(heard));
    core.ctx
        .is_leading
        .send_if_modified(|is_leading| std::mem::replace(is_leading, heard) != heard);
}

/// Keeps the metric gauges that derive from the cluster metadata up to date.
fn follow_metadata(core: Rc<ControlCore>) {
    cold::spawn(async move {
        let mut meta = core.ctx.meta.clone();
        loop {
            let state = meta.borrow_and_update().clone();
            core.step_failure_detector(LivenessInput::Applied(&state));
            count(&core, &state);
            if let Some(cluster) = state.cluster {
                core.remember(cluster).await;
            }
            if meta.changed().await.is_err() {
                return;
            }
        }
    })
    .detach();
}

/// Updates the gauges from the metadata, and stops the node if that shows it removed.
fn count(core: &ControlCore, state: &MetaState) {
    let metrics = &core.ctx.metrics;
    let gauge = |value: usize| i64::try_from(value).unwrap_or(i64::MAX);
    metrics
        .applied_index
        .set(i64::try_from(state.applied.0).unwrap_or(i64::MAX));
    let alive_count = state
        .members
        .values()
        .filter(|member| member.status == MemberStatus::Alive)
        .count();
    metrics.members_alive.set(gauge(alive_count));
    metrics
        .members_dead
        .set(gauge(state.members.len() - alive_count));

    let counts = state.partition_counts(core.id());
    metrics.owned_partitions.set(gauge(counts.owned));
    for (direction, moves) in [
        (MoveDirection::In, counts.inbound),
        (MoveDirection::Out, counts.outbound),
    ] {
        metrics
            .moves_running
            .get_or_create(&DirectionLabel { direction })
            .set(gauge(moves));
    }

    // A dead target cannot report its moves, so their source does.
    let moving = state.moving_partitions();
    let to_dead = moving.iter().filter(|(_, assignment)| {
        let target = assignment.target.as_ref();
        assignment.owner == *core.id() && target.is_some_and(|to| !state.is_alive(&to.node))
    });
    let stuck = metrics.stuck_moves(StuckReason::TargetDead);
    stuck.set(gauge(to_dead.count()));

    let is_removed = state.removed.contains_key(core.id());
    if is_removed && !state.members.contains_key(core.id()) {
        let id = core.id().to_string();
        core.fail(if state.forgotten.contains(core.id()) {
            FatalControlError::Forgotten(id)
        } else {
            FatalControlError::Removed(id)
        });
    }
}
