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
        let mut leading = None;
        loop {
            let status = watch.status();
            if let Some(reason) = status.fatal.clone() {
                let newer = core
                    .machine
                    .borrow()
                    .unparsable_entry_error()
                    .map(str::to_owned);
                core.fail(
                    newer.map_or(FatalControlError::Stopped(reason), FatalControlError::Newer),
                );
                return;
            }

            let leads = (status.role == RaftRole::Leader).then_some(status.term);
            if leads != leading {
                leading = leads;
                match leads {
                    Some(term) => begin(&core, term),
                    None => {
                        tracing::info!(term = status.term, "this node follows");
                        core.beats.borrow_mut().clear();
                        core.step_failure_detector(LivenessInput::Following);
                    }
                }
            }

            show(&core, &status);
            if leads.is_some() && core.is_voter_change_due() {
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
    core.beats.borrow_mut().clear();
    core.step_failure_detector(LivenessInput::Applied(&core.state()));
    core.step_failure_detector(LivenessInput::Leading {
        term: RaftTerm(term),
    });
    let core = core.clone();
    cold::spawn(async move { controller::run_reconcile_loop(&core, term).await }).detach();
}

/// Periodically ticks the liveness state machine and updates the metric of bytes sent for moves.
fn tick(core: Rc<ControlCore>, bulk: Arc<BulkServer>) {
    let every = Duration::from_millis((core.ctx.config.timings.heartbeat_ms / 2).max(10));
    cold::spawn(async move {
        let mut stop = core.ctx.stop.clone();
        let label = DirectionLabel {
            direction: MoveDirection::Out,
        };
        let copied = core.ctx.metrics.copied_bytes.get_or_create_owned(&label);
        let mut counted = 0;

        while !*stop.borrow_and_update() {
            glommio::timer::sleep(every).await;
            let sent = bulk.stats().sent_bytes;
            copied.inc_by(sent - counted);
            counted = sent;

            if core.leads() {
                core.step_failure_detector(LivenessInput::Tick);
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

fn count(core: &ControlCore, state: &MetaState) {
    let metrics = &core.ctx.metrics;
    let gauge = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    metrics
        .applied_index
        .set(i64::try_from(state.applied.0).unwrap_or(i64::MAX));
    let alive = state
        .members
        .values()
        .filter(|member| member.status == MemberStatus::Alive)
        .count();
    metrics.members_alive.set(gauge(alive));
    metrics.members_dead.set(gauge(state.members.len() - alive));

    let share = state.partition_counts(core.id());
    metrics.owned_partitions.set(gauge(share.owned));
    for (direction, moves) in [
        (MoveDirection::In, share.inbound),
        (MoveDirection::Out, share.outbound),
    ] {
        metrics
            .moves_running
            .get_or_create(&DirectionLabel { direction })
            .set(gauge(moves));
    }
    let removed = state.removed.contains_key(core.id());
    if removed && !state.members.contains_key(core.id()) {
        let id = core.id().to_string();
        core.fail(if state.forgotten.contains(core.id()) {
            FatalControlError::Forgotten(id)
        } else {
            FatalControlError::Removed(id)
        });
    }
}
