//! Sends this node's heartbeats to the leader, and renews the write lease from the responses.
//!
//! A heartbeat tells the leader that this node is alive. It also carries the figures that the
//! leader needs to plan moves and to remove a drained node.
//!
//! A node may append to a moving partition only while it holds a write lease. Otherwise a source
//! that is cut off could confirm records after the target has been promoted. The lease is timed
//! from when the heartbeat was sent, so a delayed response cannot extend it. It takes effect only
//! after this node has applied the response's commit index, because those entries may have given
//! the partition away. [`MoveWriteLease`] holds a renewal back until then.
//!
//! A node whose heartbeats are late loses its lease, and is eventually marked dead. The sender
//! therefore never waits for a shard, for the disk or for an earlier response. It reads cached
//! figures, and each heartbeat runs in a task of its own:
//!
//! ```text
//!  one poller per shard --> summaries --> one task per heartbeat <--> leader
//!                                                  | renewal
//!                                                  v
//!  Raft --> watcher of the applied index --> MoveWriteLease --> expiry that the shards read
//! ```

use crate::ControlCore;
use futures::future::{Either, select};
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::limits;
use narad_base::messages::{
    HeartbeatResponse, NodeHeartbeat, PartitionSize, ProposeError, ShardAdminRequest,
    ShardHeartbeatSummary,
};
use narad_core::defaults::MEMBERS_MAX;
use narad_core::ids::{MonoMs, NodeId, RaftIndex};
use narad_core::load::records_per_second;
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
/// The write lease, shared by the heartbeat tasks and the watcher of the applied index.
type Lease = Rc<RefCell<MoveWriteLease>>;

/// Sends heartbeats for as long as the process runs.
pub(super) fn spawn_heartbeat_sender(core: Rc<ControlCore>) {
    let lease: Lease = Rc::default();
    spawn_applied_index_watcher(core.clone(), lease.clone());

    // Until a shard has reported, its summary has the applied index 0. The leader therefore does
    // not take its counts of zero as proof that a drained node is empty.
    let summaries: Summaries = Rc::new(RefCell::new(vec![
        ShardHeartbeatSummary::default();
        core.ctx.shards.len()
    ]));
    let urgent = Rc::new(Notify::new());
    for shard in 0..core.ctx.shards.len() {
        spawn_shard_poller(core.clone(), shard, summaries.clone(), urgent.clone());
    }

    cold::spawn(async move {
        let interval = Duration::from_millis(core.ctx.config.timings.heartbeat_ms);
        let in_flight = Arc::new(Semaphore::new(limits::HEARTBEATS_IN_FLIGHT_MAX));
        let mut registered = core.registered.subscribe();
        let mut is_due = true;

        loop {
            // The leader grants no lease to a process that has not registered. A response can reset
            // the flag, so it is checked before every heartbeat.
            if registered
                .wait_for(|is_registered| *is_registered)
                .await
                .is_err()
            {
                return;
            }

            // Heartbeats overlap, so that one slow response does not let the lease expire. The
            // limit keeps tasks from piling up while no leader responds.
            if let Ok(permit) = in_flight.clone().try_acquire_owned() {
                let core = core.clone();
                let lease = lease.clone();
                let summaries = summaries.clone();
                cold::spawn(async move {
                    run_heartbeat(&core, &lease, &summaries).await;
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

/// Lets a pending renewal take effect as soon as its commit index is applied, instead of only with
/// the next heartbeat response.
fn spawn_applied_index_watcher(core: Rc<ControlCore>, lease: Lease) {
    cold::spawn(async move {
        let mut watch = core.raft.watch();
        loop {
            publish_lease(&core, &lease);
            if !watch.changed().await {
                return;
            }
        }
    })
    .detach();
}

/// Gives the shards the lease that the applied metadata allows.
///
/// Raft reports an index as applied only after its metadata was published to the shards. A shard
/// that sees the extended lease therefore also sees any change of owner that preceded the renewal.
fn publish_lease(core: &ControlCore, lease: &Lease) {
    if let Some(applied) = core.raft.last_applied() {
        let mut lease = lease.borrow_mut();
        lease.record_applied_index(RaftIndex(applied));
        core.ctx.lease.extend(lease.valid_until());
    }
}

/// Keeps the cached summary of one shard up to date. While the shard is slow to respond, heartbeats
/// go out with its previous summary.
fn spawn_shard_poller(
    core: Rc<ControlCore>,
    shard: usize,
    summaries: Summaries,
    urgent: Rc<Notify>,
) {
    cold::spawn(async move {
        let interval = Duration::from_millis(core.ctx.config.timings.heartbeat_ms);
        let mut is_urgent = false;
        loop {
            // This is read before the request, so that a change during the request counts as new.
            let seen = ClusterView {
                applied: core.state().applied,
                leader: core.leader(),
            };
            let request = core.ctx.shards[shard]
                .send_and_await_reply(|answer| ShardAdminRequest::Summary { answer });

            // The request has no timeout. It fails only if the shard's executor has stopped.
            let Ok(summary) = request.await else { return };

            // A shard serves no clients while it computes the summary, so a shard with many
            // partitions is asked less often.
            let heartbeats_per_summary = summary
                .partition_bytes
                .len()
                .div_ceil(limits::PARTITIONS_SUMMED_PER_HEARTBEAT)
                .max(1);
            summaries.borrow_mut()[shard] = summary;
            update_gauges(&core, &summaries.borrow());

            // A heartbeat is only as fresh as its oldest summary, so an extra heartbeat is useless
            // until the last shard has caught up.
            if is_urgent
                && summaries
                    .borrow()
                    .iter()
                    .all(|summary| summary.applied >= seen.applied)
            {
                urgent.notify_one();
            }

            let wait = interval * heartbeats_per_summary as u32;
            is_urgent = wait_for_next_poll(&core, wait, seen).await;
        }
    })
    .detach();
}

/// The state whose change can make the leader need a new heartbeat from a drained node.
struct ClusterView {
    applied: RaftIndex,
    /// The leader's id and address.
    leader: Option<(NodeId, String)>,
}

/// Sleeps for `wait` and returns `false`, or returns `true` at the first check that finds a
/// heartbeat urgent. A draining node checks `DRAIN_CHECKS_PER_HEARTBEAT` times during the wait.
///
/// The leader removes a drained node only after a recent heartbeat has shown that the node holds no
/// records. When the metadata or the leader changes, such a node reports early, so that its removal
/// does not have to wait for the next regular heartbeat.
async fn wait_for_next_poll(core: &ControlCore, wait: Duration, seen: ClusterView) -> bool {
    let is_draining = core
        .state()
        .members
        .get(core.id())
        .is_some_and(|me| me.draining);
    let checks = if is_draining {
        limits::DRAIN_CHECKS_PER_HEARTBEAT
    } else {
        1
    };

    for _ in 0..checks {
        glommio::timer::sleep(wait / checks).await;

        // A draining node is *leaving* once it neither owns nor receives a partition. It cannot be
        // removed before that, so an extra heartbeat would gain nothing.
        let state = core.state();
        if is_draining
            && (state.applied != seen.applied || core.leader() != seen.leader)
            && state.is_leaving(core.id())
        {
            return true;
        }
    }
    false
}

fn update_gauges(core: &ControlCore, summaries: &[ShardHeartbeatSummary]) {
    let metrics = &core.ctx.metrics;
    let gauge = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);

    let sizes = summaries
        .iter()
        .flat_map(|summary| &summary.partition_bytes);
    let bytes = sizes.clone().map(|size| size.bytes).sum();
    let rates = sizes.map(|size| size.rates);
    let rate = records_per_second(rates.clone().map(|rates| rates.records_per_hour).sum());
    let written_bytes_per_s = rates.map(|rates| rates.written_bytes_per_s).sum();
    metrics.load_bytes.set(gauge(bytes));
    metrics.load_records_per_second.set(rate);
    metrics
        .load_written_bytes_per_second
        .set(gauge(written_bytes_per_s));

    metrics.undispatched_records.set(gauge(
        summaries.iter().map(|summary| summary.undispatched).sum(),
    ));
    metrics
        .failed_partitions
        .set(failed_partition_count(summaries).into());
    metrics.children.update_lag_gauges(
        &core.state(),
        core.ctx.config.metrics_topics > 0,
        summaries.iter().flat_map(|summary| &summary.lags),
    );
    metrics
        .held_copies
        .set(summaries.iter().map(|s| i64::from(s.held_copies)).sum());
}

fn failed_partition_count(summaries: &[ShardHeartbeatSummary]) -> u32 {
    let count: usize = summaries
        .iter()
        .map(|summary| summary.health.failures.len())
        .sum();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The partitions that the next heartbeat lists.
fn list_partitions(core: &ControlCore, summaries: &[ShardHeartbeatSummary]) -> Vec<PartitionSize> {
    let mut partition_bytes: Vec<_> = summaries
        .iter()
        .flat_map(|summary| summary.partition_bytes.iter().copied())
        .collect();

    // A new leader, or one that hears of a log for the first time, may plan before it could ask.
    let listed = (core.raft.term(), partition_bytes.len());
    let wanted_ends = match core.last_listed.replace(listed) == listed {
        true => core.wanted_ends.get().min(partition_bytes.len()),
        false => partition_bytes.len(),
    };

    if partition_bytes.len() > limits::HEARTBEAT_PARTITIONS_MAX {
        // The size of a heartbeat is bounded. The reported range rotates, because the leader would
        // otherwise never learn the sizes of the partitions at the end of the list.
        let first_index = core.next_reported_partition.get() % partition_bytes.len();
        core.next_reported_partition
            .set(first_index + limits::HEARTBEAT_PARTITIONS_MAX);
        partition_bytes.rotate_left(first_index);
        partition_bytes.truncate(limits::HEARTBEAT_PARTITIONS_MAX);
    }

    // Rates and ends are sent up to the last busy partition, so idle ones cost no traffic. A log
    // counts as busy for minutes after an append, so the leader learns its last end.
    let is_idle = |size: &PartitionSize| size.rates.records_per_hour == 0;
    partition_bytes.sort_by_key(is_idle);
    if wanted_ends == 0 {
        let idle = partition_bytes.iter_mut().filter(|size| is_idle(size));
        idle.for_each(|size| size.end = None);
    }

    let ends_left = wanted_ends.saturating_sub(partition_bytes.len());
    core.wanted_ends.set(ends_left);
    partition_bytes
}

/// Builds this node's heartbeat from the latest summaries of its shards.
fn build_heartbeat(core: &ControlCore, summaries: &[ShardHeartbeatSummary]) -> NodeHeartbeat {
    // The space is a cached figure, because asking a hung disk would block the heartbeat. A disk
    // whose space is unknown is reported with zero bytes.
    let space = core.ctx.disk_watch.space().unwrap_or_default();

    let mut waiting_for: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (owner, records) in summaries.iter().flat_map(|summary| &summary.waiting_for) {
        *waiting_for.entry(owner.clone()).or_default() += records;
    }

    // Report the index of the oldest summary. With a newer index, the leader could trust a count of
    // zero from a time when the shard still accepted records, and remove a drained node that has
    // records left to dispatch.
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
        is_disk_overloaded: core.ctx.disk_gate.is_overloaded(),
        suspects: core.ctx.suspects.views(),
        stuck_moves: core.ctx.stuck_moves.reports(),
        damaged_moves: core.ctx.stuck_moves.damaged(),
        partition_bytes: list_partitions(core, summaries),
        disk_warning: core.ctx.disk_warning.clone(),
        upgrade: Some(core.ctx.upgrade_report()),
        failed_partitions: failed_partition_count(summaries),
        cluster: core.ctx.known_cluster_id(),
        waiting_for: waiting_for.into_iter().take(MEMBERS_MAX).collect(),
    }
}

/// Sends one heartbeat and handles its outcome.
async fn run_heartbeat(core: &Rc<ControlCore>, lease: &Lease, summaries: &Summaries) {
    let heartbeat = build_heartbeat(core, &summaries.borrow());

    let sent_wall = wall_ms();
    let (sent, outcome) = renew_lease(lease, mono_ms, send(core, heartbeat)).await;

    match outcome {
        Ok(response) => {
            core.leader_contact
                .set(core.leader_contact.get().after_response(sent));

            // Clock skew makes delayed records early or late, so it gets a metric and a warning. It
            // does not affect the lease, which uses the monotonic clock.
            crate::clock_watch::check_skew_against_leader(core, sent_wall, response.time);

            if response.wants_ends {
                core.wanted_ends.set(usize::MAX);
            }

            if response.registered {
                publish_lease(core, lease);
            } else {
                // The leader's metadata does not list this process, so it has to register again.
                core.registered.send_replace(false);
            }
        }
        Err(reason) => {
            core.leader_contact
                .set(core.leader_contact.get().after_failure(sent));
            core.ctx.metrics.heartbeats_failed.inc();
            tracing::debug!(%reason, "no leader answered this heartbeat");
        }
    }
}

/// Why no leader responded to a heartbeat.
#[derive(Debug, thiserror::Error)]
enum HeartbeatError {
    #[error("no leader is known")]
    NoLeader,
    #[error("leadership is changing")]
    RedirectedTwice,
    #[error("no majority confirms this leader")]
    Unconfirmed,
    /// The call to another node failed.
    #[error(transparent)]
    Remote(WireError),
    /// This node failed to handle its own heartbeat as the leader.
    #[error(transparent)]
    Local(ProposeError),
}

/// Runs `call`, which sends a heartbeat, and renews the write lease if the response grants one.
/// Returns the send time and the call's outcome.
async fn renew_lease(
    lease: &Lease,
    clock: impl Fn() -> MonoMs,
    call: impl Future<Output = Result<HeartbeatResponse, HeartbeatError>>,
) -> (MonoMs, Result<HeartbeatResponse, HeartbeatError>) {
    // The lease is counted from here, before the leader can have received the heartbeat. It
    // therefore expires before the leader has seen enough silence to mark this node dead.
    let sent = clock();
    let outcome = call.await;

    // Zero means that no lease was granted, so the current lease is left to run out. The leader
    // responds so while this node is marked dead or about to be, since a promotion may follow.
    if let Ok(response) = &outcome
        && response.registered
        && response.lease_ms > 0
    {
        let until = sent.plus_ms(u64::from(response.lease_ms));
        lease.borrow_mut().record_renewal(until, response.commit);
    }
    (sent, outcome)
}

/// Tracks whether the leader responds to heartbeats.
///
/// Heartbeats overlap and can end out of order, so outcomes are compared by their send times.
/// Otherwise the timeout of an old heartbeat would make a responsive leader look silent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaderContact {
    /// The number of heartbeats sent.
    sent_count: usize,
    /// The send time of the latest heartbeat that a leader responded to.
    last_success: MonoMs,
    /// Set when a heartbeat sent after `last_success` fails. A response to any heartbeat sent since
    /// `last_success` clears the flag, even if that heartbeat is older than the failed one.
    is_silent: bool,
}

impl LeaderContact {
    fn after_response(self, sent: MonoMs) -> Self {
        Self {
            last_success: self.last_success.max(sent),
            is_silent: self.is_silent && self.last_success > sent,
            ..self
        }
    }

    fn after_failure(self, sent: MonoMs) -> Self {
        Self {
            is_silent: self.is_silent || sent > self.last_success,
            ..self
        }
    }

    /// Counts a heartbeat. Returns `None` if it goes to the leader, or else a growing number that
    /// selects one of the other members.
    fn next_fallback(&mut self, leader_known: bool) -> Option<usize> {
        self.sent_count = self.sent_count.wrapping_add(1);

        // A silent leader still gets every second heartbeat. The leader may have missed only one,
        // and trying nothing but other members, which may hang, could let the write lease expire.
        if !leader_known || (self.is_silent && self.sent_count.is_multiple_of(2)) {
            Some(self.sent_count / 2)
        } else {
            None
        }
    }
}

/// The id and address of the node to which a heartbeat goes first, normally the leader.
///
/// A node that was removed from Raft does not learn of new leaders, and would call a former leader
/// for ever. While no leader responds, the other members are therefore tried one by one. They
/// redirect the heartbeat to the current leader, which reports the removal.
fn first_recipient(core: &ControlCore) -> Option<(NodeId, String)> {
    let leader = core.leader();
    let mut contact = core.leader_contact.get();
    let fallback = contact.next_fallback(leader.is_some());
    core.leader_contact.set(contact);
    let Some(position) = fallback else {
        return leader;
    };

    let state = core.state();
    let others = || state.members.values().filter(|m| m.id != *core.id());
    match others().nth(position % others().count().max(1)) {
        Some(member) => Some((member.id.clone(), member.addr.clone())),
        None => leader,
    }
}

/// Sends a heartbeat to the leader. Only one redirect is followed, because members can point at
/// each other during an election, and the next heartbeat tries again anyway.
async fn send(
    core: &Rc<ControlCore>,
    heartbeat: NodeHeartbeat,
) -> Result<HeartbeatResponse, HeartbeatError> {
    let (mut leader, mut addr) = first_recipient(core).ok_or(HeartbeatError::NoLeader)?;
    for _ in 0..2 {
        if leader == *core.id() {
            return send_to_self(core, heartbeat).await;
        }

        match core
            .send_heartbeat_to_leader(&leader, &addr, &heartbeat)
            .await
        {
            Ok(response) => return Ok(response),
            // This node was probably removed; registering again will confirm that.
            Err(WireError::Fault(fault)) if fault.code == ErrorCode::NotMember => {
                core.registered.send_replace(false);
                return Err(HeartbeatError::Remote(WireError::Fault(fault)));
            }
            // The recipient is not the leader, and has named the leader's address.
            Err(WireError::Fault(fault)) if !fault.node.is_empty() && fault.node != addr => {
                let Some(redirect) = core.member_at_address(&fault.node) else {
                    return Err(HeartbeatError::Remote(WireError::Fault(fault)));
                };
                (leader, addr) = redirect;
            }
            Err(error) => return Err(HeartbeatError::Remote(error)),
        }
    }
    Err(HeartbeatError::RedirectedTwice)
}

/// Handles this node's own heartbeat while it believes that it is the leader.
///
/// A deposed leader whose disk hangs cannot save the new term, and keeps that belief. The timeout
/// makes its heartbeats fail, so that later heartbeats go to other members. Without the timeout,
/// the new leader would never hear from this node, and would mark it dead.
async fn send_to_self(
    core: &Rc<ControlCore>,
    heartbeat: NodeHeartbeat,
) -> Result<HeartbeatResponse, HeartbeatError> {
    let limit = Duration::from_millis(limits::PEER_CONTROL_CALL_TIMEOUT_MS);
    let handling =
        glommio::timer::timeout(limit, async { Ok(core.handle_heartbeat(heartbeat).await) });

    match handling.await {
        Ok(response) => response.map_err(HeartbeatError::Local),
        // A leader responds only after a majority has confirmed its leadership. The timeout thus
        // usually means that this node is cut off or, as described above, deposed.
        Err(_) => Err(HeartbeatError::Unconfirmed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use narad_core::ids::{RaftTerm, WallMs};
    use std::cell::Cell;

    #[test]
    fn a_lease_counts_from_the_sending_of_its_heartbeat() {
        let lease = Lease::default();
        let now = Cell::new(MonoMs(1_000));
        let slow_call = async {
            now.set(MonoMs(4_000));
            Ok(HeartbeatResponse {
                commit: RaftIndex(0),
                lease_ms: 5_000,
                term: RaftTerm(1),
                registered: true,
                time: WallMs(0),
                wants_ends: false,
            })
        };

        let renewal = renew_lease(&lease, || now.get(), slow_call);
        let (sent, _) = renewal.now_or_never().expect("the call does not wait");

        assert_eq!(sent, MonoMs(1_000));
        assert_eq!(lease.borrow().valid_until(), MonoMs(6_000));
    }

    #[test]
    fn others_are_asked_while_the_leader_is_silent_and_it_keeps_every_second_beat() {
        let mut contact = LeaderContact::default();
        let fallbacks = |contact: &mut LeaderContact, known| -> Vec<Option<usize>> {
            (0..6).map(|_| contact.next_fallback(known)).collect()
        };
        assert_eq!(fallbacks(&mut contact, true), [None; 6]);
        contact = contact.after_failure(MonoMs(1));
        let sent = fallbacks(&mut contact, true);
        assert_eq!(sent.iter().flatten().count(), 3, "{sent:?}");
        let others: Vec<usize> = sent.into_iter().flatten().collect();
        assert!(
            others.windows(2).all(|two| two[1] == two[0] + 1),
            "one by one"
        );
        contact = contact.after_response(MonoMs(5));
        // The failure of an older heartbeat says nothing about a leader that has responded since.
        contact = contact.after_failure(MonoMs(4));
        assert_eq!(fallbacks(&mut contact, true), [None; 6]);
        let sent = fallbacks(&mut contact, false);
        assert!(sent.iter().all(Option::is_some), "{sent:?}");
    }
}
