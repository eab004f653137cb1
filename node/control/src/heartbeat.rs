//! Sends heartbeats with this node's status to the leader. Each response renews the lease that lets
//! this node append to its moving partitions.
//!
//! Invariants: a lease counts from the sending of the heartbeat that earned it, and only once the
//! commit index that came with it is applied here (R10; the core's lease machine decides); neither
//! a slow answer, nor a slow shard, nor the disk delays the next heartbeat.

use crate::ControlCore;
use futures::future::{Either, select};
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::limits;
use narad_base::messages::{
    HeartbeatResponse, NodeHeartbeat, ShardAdminRequest, ShardHeartbeatSummary,
};
use narad_core::defaults::MEMBERS_MAX;
use narad_core::ids::{MonoMs, NodeId, RaftIndex};
use narad_core::moves::MoveWriteLease;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::runtime::cold;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// The latest status summary from each shard, from which heartbeats are built.
type Summaries = Rc<RefCell<Vec<ShardHeartbeatSummary>>>;
type Lease = Rc<RefCell<MoveWriteLease>>;

/// Sends heartbeats for as long as the process runs.
pub(super) fn spawn_heartbeat_sender(core: Rc<ControlCore>) {
    let lease: Lease = Rc::default();
    follow_applied(core.clone(), lease.clone());

    let summaries: Summaries = Rc::new(RefCell::new(vec![
        ShardHeartbeatSummary::default();
        core.ctx.shards.len()
    ]));
    let urgent = Rc::new(Notify::new());
    for shard in 0..core.ctx.shards.len() {
        follow_shard(core.clone(), shard, summaries.clone(), urgent.clone());
    }

    cold::spawn(async move {
        let interval = Duration::from_millis(core.ctx.config.timings.heartbeat_ms);
        let in_flight = Arc::new(Semaphore::new(limits::HEARTBEATS_IN_FLIGHT_MAX));
        // Heartbeats are useless until this process has registered.
        let mut registered = core.registered.subscribe();
        let mut is_due = true;

        loop {
            if registered
                .wait_for(|is_registered| *is_registered)
                .await
                .is_err()
            {
                return;
            }

            if let Ok(permit) = in_flight.clone().try_acquire_owned() {
                let core = core.clone();
                let lease = lease.clone();
                let summaries = summaries.clone();
                cold::spawn(async move {
                    beat_once(&core, &lease, &summaries).await;
                    drop(permit);
                })
                .detach();
            } else if is_due {
                // Only a regular heartbeat that is skipped counts as failed, not an urgent extra
                // one.
                core.ctx.metrics.heartbeats_failed.inc();
            }

            let timer = pin!(glommio::timer::sleep(interval));
            let urgent_request = pin!(urgent.notified());
            is_due = matches!(select(timer, urgent_request).await, Either::Left(_));
        }
    })
    .detach();
}

/// Feeds the applied index to the move lease, after the metadata was published to the shards.
fn follow_applied(core: Rc<ControlCore>, lease: Lease) {
    cold::spawn(async move {
        let mut watch = core.raft.watch();
        loop {
            apply_to(&core, &lease);
            if !watch.changed().await {
                return;
            }
        }
    })
    .detach();
}

fn apply_to(core: &ControlCore, lease: &Lease) {
    if let Some(applied) = core.raft.last_applied() {
        let mut lease = lease.borrow_mut();
        lease.record_applied_index(RaftIndex(applied));
        core.ctx.lease.extend(lease.valid_until());
    }
}

/// Keeps the latest summary of one shard; a shard that does not answer keeps its last one.
fn follow_shard(core: Rc<ControlCore>, shard: usize, summaries: Summaries, urgent: Rc<Notify>) {
    cold::spawn(async move {
        let interval = Duration::from_millis(core.ctx.config.timings.heartbeat_ms);
        let mut is_urgent = false;
        loop {
            let applied = core.state().applied;
            let leader = core.leader();
            let request = core.ctx.shards[shard]
                .send_and_await_reply(|answer| ShardAdminRequest::Summary { answer });
            let Ok(summary) = request.await else { return };

            // Summing up blocks a shard's clients, so one with many partitions is asked less often.
            let heartbeats_per_summary = summary
                .partition_bytes
                .len()
                .div_ceil(limits::PARTITIONS_SUMMED_PER_HEARTBEAT)
                .max(1);
            summaries.borrow_mut()[shard] = summary;
            publish(&core, &summaries.borrow());

            // A heartbeat is only as fresh as the oldest shard summary in it.
            if is_urgent
                && summaries
                    .borrow()
                    .iter()
                    .all(|summary| summary.applied >= applied)
            {
                urgent.notify_one();
            }

            let wait = interval * heartbeats_per_summary as u32;
            is_urgent = pause(&core, wait, (applied, leader)).await;
        }
    })
    .detach();
}

/// Waits for `time`, or returns `true` sooner if this node is drained and the metadata or the
/// leader is not as `seen`. Its removal then waits for a fresh heartbeat.
async fn pause(
    core: &ControlCore,
    time: Duration,
    seen: (RaftIndex, Option<(NodeId, String)>),
) -> bool {
    let is_draining = (core.state().members.get(core.id())).is_some_and(|me| me.draining);
    let looks = if is_draining {
        limits::DRAIN_CHECKS_PER_HEARTBEAT
    } else {
        1
    };
    for _ in 0..looks {
        glommio::timer::sleep(time / looks).await;
        let state = core.state();
        if is_draining && (state.applied, core.leader()) != seen && state.is_leaving(core.id()) {
            return true;
        }
    }
    false
}

fn publish(core: &ControlCore, summaries: &[ShardHeartbeatSummary]) {
    let metrics = &core.ctx.metrics;
    let gauge = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    metrics.undispatched_records.set(gauge(
        summaries.iter().map(|summary| summary.undispatched).sum(),
    ));
    metrics.failed_partitions.set(failed(summaries).into());
    metrics.children.update_lag_gauges(
        &core.state(),
        core.ctx.config.metrics_topics > 0,
        summaries.iter().flat_map(|summary| &summary.lags),
    );
    metrics
        .held_copies
        .set(summaries.iter().map(|s| i64::from(s.held_copies)).sum());
}

fn failed(summaries: &[ShardHeartbeatSummary]) -> u32 {
    let count: usize = summaries
        .iter()
        .map(|summary| summary.health.failures.len())
        .sum();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Builds this node's heartbeat from the latest summaries of its shards.
fn collect(core: &ControlCore, summaries: &[ShardHeartbeatSummary]) -> NodeHeartbeat {
    // A disk that does not tell its space is reported with no bytes at all.
    let space = core.ctx.disk_watch.space().unwrap_or_default();

    let mut partition_bytes: Vec<_> = summaries
        .iter()
        .flat_map(|summary| summary.partition_bytes.iter().copied())
        .collect();
    if partition_bytes.len() > limits::HEARTBEAT_PARTITIONS_MAX {
        // Partitions that do not fit are reported in later heartbeats.
        let first_index = core.next_reported_partition.get() % partition_bytes.len();
        core.next_reported_partition
            .set(first_index + limits::HEARTBEAT_PARTITIONS_MAX);
        partition_bytes.rotate_left(first_index);
        partition_bytes.truncate(limits::HEARTBEAT_PARTITIONS_MAX);
    }

    let mut waiting_for: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (owner, records) in summaries.iter().flat_map(|summary| &summary.waiting_for) {
        *waiting_for.entry(owner.clone()).or_default() += records;
    }

    // A summary is valid only for the metadata index at which it was computed, so report the oldest
    // index.
    let applied = summaries
        .iter()
        .map(|summary| summary.applied)
        .fold(core.state().applied, RaftIndex::min);

    NodeHeartbeat {
        node: core.id().clone(),
        incarnation: core.ctx.incarnation,
        applied,
        undispatched: summaries.iter().map(|summary| summary.undispatched).sum(),
        held_copies: summaries.iter().map(|summary| summary.held_copies).sum(),
        disk_free_bytes: space.free_bytes,
        disk_used_bytes: space.used_bytes,
        is_disk_hung: core.ctx.disk_watch.is_hung(),
        suspects: core.ctx.suspects.views(),
        partition_bytes,
        disk_warning: core.ctx.disk_warning.clone(),
        failed_partitions: failed(summaries),
        cluster: core.ctx.known_cluster_id(),
        waiting_for: waiting_for.into_iter().take(MEMBERS_MAX).collect(),
    }
}

async fn beat_once(core: &Rc<ControlCore>, lease: &Lease, summaries: &Summaries) {
    let beat = collect(core, &summaries.borrow());
    let sent = mono_ms();
    let sent_wall = wall_ms();
    match send(core, beat).await {
        Ok(answer) => {
            core.leader_contact
                .set(core.leader_contact.get().heard(sent));
            crate::clock_watch::check_skew_against_leader(core, sent_wall, answer.time);
            take_answer(core, lease, sent, answer);
        }
        Err(reason) => {
            core.leader_contact
                .set(core.leader_contact.get().missed(sent));
            core.ctx.metrics.heartbeats_failed.inc();
            tracing::debug!(reason, "no leader answered this heartbeat");
        }
    }
}

fn take_answer(core: &Rc<ControlCore>, lease: &Lease, sent: MonoMs, answer: HeartbeatResponse) {
    if !answer.registered {
        core.registered.send_replace(false);
        return;
    }
    if answer.lease_ms == 0 {
        return;
    }
    let until = sent.plus_ms(u64::from(answer.lease_ms));
    lease.borrow_mut().record_renewal(until, answer.commit);
    apply_to(core, lease);
}

/// Whether the leader that Raft names answers heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaderContact {
    /// The number of heartbeats sent.
    sent: usize,
    /// The send time of the latest heartbeat that a leader answered.
    heard: MonoMs,
    /// A heartbeat sent after `heard` got no response from a leader.
    lost: bool,
}

impl LeaderContact {
    fn heard(self, sent: MonoMs) -> Self {
        Self {
            heard: self.heard.max(sent),
            lost: self.lost && self.heard > sent,
            ..self
        }
    }

    fn missed(self, sent: MonoMs) -> Self {
        Self {
            lost: self.lost || sent > self.heard,
            ..self
        }
    }

    /// Counts a heartbeat, and returns which other member gets it instead of the leader. A silent
    /// leader still gets every second heartbeat, so that a hanging member does not make the move
    /// lease expire.
    fn next(&mut self, leader_known: bool) -> Option<usize> {
        self.sent = self.sent.wrapping_add(1);
        let aside = !leader_known || (self.lost && self.sent.is_multiple_of(2));
        aside.then_some(self.sent / 2)
    }
}

/// The first recipient of a heartbeat: normally Raft's leader. A node removed from Raft does not
/// learn of new leaders, so while no leader responds, other members are tried in turn. They
/// redirect to the leader, which reports the removal.
fn first_asked(core: &ControlCore) -> Option<(NodeId, String)> {
    let leader = core.leader();
    let mut hearing = core.leader_contact.get();
    let aside = hearing.next(leader.is_some());
    core.leader_contact.set(hearing);
    let Some(turn) = aside else {
        return leader;
    };
    let state = core.state();
    let others = || state.members.values().filter(|m| m.id != *core.id());
    let other = others().nth(turn % others().count().max(1));
    other
        .map(|member| (member.id.clone(), member.addr.clone()))
        .or(leader)
}

/// Sends a heartbeat to the leader, following one redirect.
async fn send(core: &Rc<ControlCore>, beat: NodeHeartbeat) -> Result<HeartbeatResponse, String> {
    let (mut leader, mut addr) = first_asked(core).ok_or("no leader is known")?;
    for _ in 0..2 {
        if leader == *core.id() {
            return beat_to_self(core, beat).await;
        }
        match core.send_heartbeat_to_leader(&leader, &addr, &beat).await {
            Ok(answer) => return Ok(answer),
            // This node was probably removed; registering again will confirm that.
            Err(WireError::Fault(fault)) if fault.code == ErrorCode::NotMember => {
                core.registered.send_replace(false);
                return Err(fault.to_string());
            }
            Err(WireError::Fault(fault)) if !fault.node.is_empty() && fault.node != addr => {
                let Some(told) = core.member_at_address(&fault.node) else {
                    return Err(fault.to_string());
                };
                (leader, addr) = told;
            }
            Err(error) => return Err(error.to_string()),
        }
    }
    Err("leadership is changing".into())
}

/// A deposed leader whose disk hangs cannot save the new term, and goes on taking itself for the
/// leader. Without a deadline its heartbeats would never reach the others, and it would be called
/// dead.
async fn beat_to_self(
    core: &Rc<ControlCore>,
    beat: NodeHeartbeat,
) -> Result<HeartbeatResponse, String> {
    let limit = Duration::from_millis(limits::PEER_CONTROL_CALL_TIMEOUT_MS);
    let answered = glommio::timer::timeout(limit, async { Ok(core.handle_heartbeat(beat).await) });

    match answered.await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err("no majority confirms this leader".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_are_asked_while_the_leader_is_silent_and_it_keeps_every_second_beat() {
        let mut hearing = LeaderContact::default();
        let aside = |hearing: &mut LeaderContact, known| -> Vec<Option<usize>> {
            (0..6).map(|_| hearing.next(known)).collect()
        };
        assert_eq!(aside(&mut hearing, true), [None; 6]);
        hearing = hearing.missed(MonoMs(1));
        let sent = aside(&mut hearing, true);
        assert_eq!(sent.iter().flatten().count(), 3, "{sent:?}");
        let others: Vec<usize> = sent.into_iter().flatten().collect();
        assert!(others.windows(2).all(|two| two[1] == two[0] + 1), "in turn");
        hearing = hearing.heard(MonoMs(5));
        // One that was sent before, to somebody who hangs, says nothing about the leader.
        hearing = hearing.missed(MonoMs(4));
        assert_eq!(aside(&mut hearing, true), [None; 6]);
        let sent = aside(&mut hearing, false);
        assert!(sent.iter().all(Option::is_some), "{sent:?}");
    }
}
