//! The leader's side of heartbeats: failure detection (decided in the core crate) and each node's
//! latest report.
//!
//! Invariants: a heartbeat counts only when a quorum round that began after its arrival has
//! confirmed this leader; reports from an earlier term, or from a node's earlier process, are
//! discarded.

use crate::ControlCore;
use narad_base::clock::mono_ms;
use narad_base::config::ClusterTimings;
use narad_base::limits;
use narad_base::messages::{HeartbeatResponse, NodeHeartbeat, ProposeError};
use narad_core::ids::{MonoMs, NodeId, NodeIncarnation, PartitionKey, RaftIndex};
use narad_core::liveness::{
    FailureDetectorMachine, ForcedPromotionRefusal, HeartbeatId, LeadershipCheckId, LivenessEffect,
    LivenessInput, ProposalResult,
};
use narad_core::load::{Load, ReportedRates};
use narad_core::meta::{Command, MetaState};
use narad_core::planner::{DiskCondition, RebalancePlan, RemainingDataReport, ReportedDiskUsage};
use narad_wire::runtime::cold;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The status that a node reported in its latest heartbeat.
#[derive(Clone, Debug)]
pub(super) struct NodeReport {
    incarnation: NodeIncarnation,
    /// The metadata index at which the node computed this report.
    pub(super) applied: RaftIndex,
    /// The records and old copies that would block the node's removal.
    pub(super) drain: RemainingDataReport,
    pub(super) disk_free_bytes: u64,
    pub(super) disk_used_bytes: u64,
    pub(super) disk_warning: Option<String>,
    disk_condition: DiskCondition,
    pub(super) suspects: Vec<narad_wire::view::Unreached>,
    pub(super) failed_partitions: u32,
    /// The load of all its partitions, if the heartbeat had room for them.
    load: Option<Load>,
}

/// The heartbeat reports that the leader keeps; empty on a follower.
#[derive(Default)]
pub(super) struct HeartbeatReports {
    reports: BTreeMap<NodeId, NodeReport>,
    sizes: Arc<BTreeMap<PartitionKey, u64>>,
    rates: ReportedRates,
    /// The part of each size that a quota does not count.
    spared: BTreeMap<PartitionKey, u64>,
    /// A version of the metadata that has every partition in `sizes`.
    sized_in: MetaState,
    no_room: NoRoom,
    /// For each leaving node, the metadata index at which this leader first saw it leaving.
    leaving: BTreeMap<NodeId, RaftIndex>,
    /// The controller's latest plan, and the metadata index that it was computed from.
    found: Option<(RaftIndex, Rc<RebalancePlan>)>,
}

impl HeartbeatReports {
    /// Discards all reports, because this node has gained or lost leadership.
    pub(super) fn clear(&mut self) {
        self.reports.clear();
        Arc::make_mut(&mut self.sizes).clear();
        self.rates = ReportedRates::default();
        self.spared.clear();
        self.sized_in = MetaState::default();
        self.leaving.clear();
        self.no_room = NoRoom::default();
        self.found = None;
    }

    /// The bytes of a partition that count against its topic's quota, as its owner last reported
    /// them.
    pub(super) fn bytes_for_quota(&self, key: PartitionKey) -> Option<u64> {
        let spared = self.spared.get(&key).copied().unwrap_or(0);
        Some(self.sizes.get(&key)?.saturating_sub(spared))
    }

    /// Caches the rebalance plan that was computed at the metadata index `applied`.
    pub(super) fn cache_rebalance_plan(&mut self, applied: RaftIndex, plan: &Rc<RebalancePlan>) {
        self.found = Some((applied, plan.clone()));
    }

    /// The cached plan, if it is for the same metadata and no node or partition has had its first
    /// report since. Its disk figures may be stale, but so are the controller's until the next
    /// tick.
    pub(super) fn cached_rebalance_plan(&self, applied: RaftIndex) -> Option<Rc<RebalancePlan>> {
        let (over, plan) = self.found.as_ref()?;
        (*over == applied).then(|| plan.clone())
    }

    /// As [`HeartbeatReports::reports`], for deciding whether a drained node may be removed. A
    /// leaving node's report counts only if the node knew that it was leaving, because until then
    /// it accepted records. A node outside the Raft group gets no new metadata; the report that got
    /// it removed stays valid unless its drain was cancelled since.
    pub(super) fn report_for_removal_check(
        &mut self,
        id: &NodeId,
        state: &MetaState,
        in_group: bool,
    ) -> Option<NodeReport> {
        let told = self.latest_report(id, state).cloned();
        if !state.is_leaving(id) {
            self.leaving.remove(id);
            return told;
        }
        let seen = *self.leaving.entry(id.clone()).or_insert(state.applied);
        let changed = state.members.get(id)?.draining_changed;
        let since = if in_group { seen.max(changed) } else { changed };
        told.filter(|told| told.applied >= since)
    }

    /// The latest heartbeat report from a node's currently registered process.
    pub(super) fn latest_report(&self, id: &NodeId, state: &MetaState) -> Option<&NodeReport> {
        let member = state.members.get(id)?;
        let told = self.reports.get(id)?;
        (told.incarnation == member.incarnation).then_some(told)
    }

    /// Whether a living member has said in its latest heartbeat that its disk hangs.
    pub(super) fn is_disk_hung(&self, id: &NodeId, state: &MetaState) -> bool {
        let told = self.latest_report(id, state);

        state.is_alive(id) && told.is_some_and(|told| told.disk_condition == DiskCondition::Hung)
    }

    /// A snapshot of partition sizes and the state of the disks, for the planner.
    fn disk_usage_snapshot(&self) -> DiskUsageSnapshot {
        let told = self.reports.iter();
        let hung = told
            .clone()
            .filter(|(_, told)| told.disk_condition == DiskCondition::Hung);
        let capacities = told.clone().filter_map(|(id, told)| {
            let bytes = told.disk_free_bytes.saturating_add(told.disk_used_bytes);
            (bytes > 0).then(|| (id.clone(), bytes))
        });

        DiskUsageSnapshot {
            rates: self.rates.by_partition().clone(),
            capacities: capacities.collect(),
            hung: hung.map(|(id, _)| id.clone()).collect(),
            sizes: self.sizes.clone(),
            free: told
                .map(|(id, told)| (id.clone(), told.disk_free_bytes))
                .collect(),
            full: self.no_room.now(mono_ms()),
        }
    }

    /// Drops the sizes of deleted partitions. Call it before a size is recorded for a partition of
    /// `state`.
    pub(super) fn forget_deleted_partitions(&mut self, state: &MetaState) {
        if state.applied == self.sized_in.applied {
            return;
        }

        for key in state.partitions_changed_since(&self.sized_in) {
            if state.assignment(key).is_none() {
                Arc::make_mut(&mut self.sizes).remove(&key);
                self.rates.forget(key);
                self.spared.remove(&key);
            }
        }

        self.sized_in = state.clone();
    }

    /// Records a newly created log as empty until its owner reports a size.
    pub(super) fn record_new_empty_partition(&mut self, key: PartitionKey) {
        Arc::make_mut(&mut self.sizes).entry(key).or_insert(0);
        self.found = None;
    }

    /// Records that a target cancelled a partition's move for lack of disk space.
    pub(super) fn record_move_target_full(&mut self, key: PartitionKey, target: NodeId) {
        self.no_room.note(mono_ms(), key, target);
        self.found = None;
    }

    /// Partition sizes in bytes, as their owners reported them.
    pub(super) fn partition_sizes(&self) -> &BTreeMap<PartitionKey, u64> {
        &self.sizes
    }

    /// Stores a heartbeat's report, and returns which of the controller's decisions it may affect.
    fn note(&mut self, beat: &NodeHeartbeat, state: &MetaState) -> News {
        self.reports.retain(|id, _| state.members.contains_key(id));
        self.leaving.retain(|id, _| state.members.contains_key(id));
        self.forget_deleted_partitions(state);

        let known_sizes = self.sizes.len();
        let load = self.note_partitions(beat, state);
        let has_first_size = self.sizes.len() > known_sizes;

        let drain = RemainingDataReport {
            undispatched: beat.undispatched,
            waiting_for: beat.waiting_for.iter().cloned().collect(),
            held_copies: u64::from(beat.held_copies),
        };
        let disk_condition = DiskCondition::from_report(beat.disk_free_bytes, beat.is_disk_hung);
        let previous = self.reports.insert(
            beat.node.clone(),
            NodeReport {
                incarnation: beat.incarnation,
                applied: beat.applied,
                drain: drain.clone(),
                disk_free_bytes: beat.disk_free_bytes,
                disk_used_bytes: beat.disk_used_bytes,
                disk_warning: beat.disk_warning.clone(),
                disk_condition,
                suspects: beat.suspects.clone(),
                failed_partitions: beat.failed_partitions,
                load: (beat.partition_bytes.len() < limits::HEARTBEAT_PARTITIONS_MAX)
                    .then_some(load),
            },
        );

        let news = News {
            for_planner: has_first_size
                || previous
                    .as_ref()
                    .is_none_or(|previous| previous.disk_condition != disk_condition),
            for_removal: previous.is_none_or(|previous| {
                previous.incarnation != beat.incarnation
                    || previous.drain != drain
                    || previous.applied != beat.applied
            }),
        };

        if news.for_planner {
            // The cached plan was made without this news.
            self.found = None;
        }
        news
    }

    /// Stores the sizes and rates in a heartbeat, and returns their sum.
    fn note_partitions(&mut self, beat: &NodeHeartbeat, state: &MetaState) -> Load {
        let now = mono_ms();
        let mut sum = Load::default();

        for size in beat
            .partition_bytes
            .iter()
            .take(limits::HEARTBEAT_PARTITIONS_MAX)
        {
            // Only its owner knows how large a partition is.
            let key = size.key;
            let Some(assignment) = state.assignment(key).filter(|now| now.owner == beat.node)
            else {
                continue;
            };

            Arc::make_mut(&mut self.sizes).insert(key, size.bytes);
            match size.spared_bytes {
                0 => self.spared.remove(&key),
                spared_bytes => self.spared.insert(key, spared_bytes),
            };

            let meter = (assignment.epoch, beat.incarnation);
            self.rates.note(now, key, meter, size.records_per_hour);
            sum = sum.plus(self.partition_load(key));
        }
        sum
    }

    fn partition_load(&self, key: PartitionKey) -> Load {
        Load {
            bytes: self.sizes.get(&key).copied().unwrap_or(0),
            records_per_hour: self.rates.by_partition().get(&key).copied().unwrap_or(0),
        }
    }

    /// The load of a living member that has reported.
    pub(super) fn node_load(&self, id: &NodeId, state: &MetaState) -> Option<Load> {
        let report = self
            .latest_report(id, state)
            .filter(|_| state.is_alive(id))?;
        let add_up = || {
            let owned = state.partitions_owned_by(id);
            owned.map(|(key, _)| self.partition_load(key)).sum()
        };

        Some(report.load.unwrap_or_else(add_up))
    }
}

/// Which of the controller's decisions a heartbeat may affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct News {
    /// The report has changed in a way that may allow its sender's removal.
    for_removal: bool,
    /// The planner has learnt a partition's size for the first time, or a new condition of this
    /// node's disk.
    for_planner: bool,
}

/// Partition sizes and free disk space, as reported to the leader.
pub(super) struct DiskUsageSnapshot {
    sizes: Arc<BTreeMap<PartitionKey, u64>>,
    rates: Arc<BTreeMap<PartitionKey, u64>>,
    capacities: BTreeMap<NodeId, u64>,
    free: BTreeMap<NodeId, u64>,
    full: BTreeSet<(PartitionKey, NodeId)>,
    hung: BTreeSet<NodeId>,
}

impl DiskUsageSnapshot {
    pub(super) fn as_reported_usage(&self) -> ReportedDiskUsage<'_> {
        ReportedDiskUsage {
            sizes: &self.sizes,
            rates: &self.rates,
            capacities: &self.capacities,
            free: &self.free,
            full: &self.full,
            hung: &self.hung,
        }
    }
}

/// The nodes that cancelled an inbound partition move for lack of disk space, and when; bounded in
/// age and number.
#[derive(Default)]
struct NoRoom(VecDeque<(MonoMs, PartitionKey, NodeId)>);

impl NoRoom {
    fn note(&mut self, now: MonoMs, key: PartitionKey, target: NodeId) {
        self.0
            .retain(|(_, other, at)| (other, at) != (&key, &target));
        if self.0.len() >= limits::DISK_FULL_TARGETS_REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back((now, key, target));
    }

    fn now(&self, now: MonoMs) -> BTreeSet<(PartitionKey, NodeId)> {
        let since = now.0.saturating_sub(limits::DISK_FULL_TARGET_BACKOFF_MS);
        let recent = self.0.iter().filter(|(at, ..)| at.0 >= since);
        recent
            .map(|(_, key, target)| (*key, target.clone()))
            .collect()
    }
}

/// The leader's liveness state machine, and the heartbeats that await its response.
pub(super) struct FailureDetector {
    machine: FailureDetectorMachine,
    waiting: BTreeMap<HeartbeatId, oneshot::Sender<Result<HeartbeatResponse, ProposeError>>>,
    next_beat: u64,
}

impl FailureDetector {
    pub(super) fn new(timings: &ClusterTimings) -> Self {
        Self {
            machine: FailureDetectorMachine::new(narad_core::liveness::LivenessTimeouts {
                heartbeat_ms: timings.heartbeat_ms,
                lease_ms: timings.move_lease_ms,
                drift_ms: timings.clock_drift_ms,
                dead_after_ms: timings.dead_after_ms,
                force_promote_after_ms: timings.force_promote_after_ms,
                round_spacing_ms: narad_core::liveness::round_spacing_ms(
                    timings.heartbeat_ms,
                    timings.move_lease_ms,
                ),
            }),
            waiting: BTreeMap::new(),
            next_beat: 1,
        }
    }

    /// For how long this leader has not heard a member, in ms.
    pub(super) fn silent_ms(&self, now: MonoMs, node: &NodeId) -> Option<u64> {
        self.machine.since_last_heartbeat_ms(now, node)
    }
}

impl ControlCore {
    /// What this leader knows of the disks. Its own hang counts at once, as its views show it.
    pub(super) fn disk_usage(&self) -> DiskUsageSnapshot {
        let mut disks = self.beats.borrow().disk_usage_snapshot();
        if self.ctx.disk_watch.is_hung() {
            disks.hung.insert(self.id().clone());
        }

        // A node that gets no Raft entries cannot open a partition either.
        let state = self.state();
        let has_lost_log = |id: &&NodeId| self.raft.lost_log_at(id.as_str()).is_some();
        disks
            .hung
            .extend(state.members.keys().filter(has_lost_log).cloned());
        disks
    }

    /// Handles a heartbeat from any node, this one included.
    pub(super) async fn handle_heartbeat(
        self: &Rc<Self>,
        beat: NodeHeartbeat,
    ) -> Result<HeartbeatResponse, ProposeError> {
        let (answer, receiver) = oneshot::channel();
        let id = {
            let mut clock = self.clock.borrow_mut();
            let id = HeartbeatId(clock.next_beat);
            clock.next_beat += 1;
            clock.waiting.insert(id, answer);
            id
        };

        self.step_failure_detector(LivenessInput::Beat {
            beat: id,
            node: &beat.node,
            incarnation: beat.incarnation,
        });
        let answer = receiver.await.unwrap_or_else(|_| {
            Err(ProposeError::Unavailable {
                reason: "the node is shutting down".into(),
            })
        })?;

        if answer.registered {
            let state = self.state();
            let news = self.beats.borrow_mut().note(&beat, &state);
            // This report may unblock the sender's removal, or a move.
            if news.for_planner || (news.for_removal && state.is_leaving(&beat.node)) {
                self.replan.notify_one();
            }
        }
        Ok(answer)
    }

    /// Feeds an input to the liveness state machine and performs its effects.
    pub(super) fn step_failure_detector(self: &Rc<Self>, input: LivenessInput<'_>) {
        let effects = self.clock.borrow_mut().machine.step(mono_ms(), input);
        for effect in effects {
            match effect {
                LivenessEffect::Answer {
                    beat,
                    commit,
                    lease_ms,
                    term,
                    registered,
                } => self.answer(
                    beat,
                    Ok(HeartbeatResponse {
                        time: narad_base::clock::wall_ms(),
                        commit,
                        lease_ms: u32::try_from(lease_ms).unwrap_or(u32::MAX),
                        term,
                        registered,
                    }),
                ),
                LivenessEffect::Refuse { beat, busy: true } => self.answer(
                    beat,
                    Err(ProposeError::Unavailable {
                        reason: "too many heartbeats wait for a quorum".into(),
                    }),
                ),
                LivenessEffect::Refuse { beat, busy: false } => self.answer(
                    beat,
                    Err(ProposeError::NotLeader {
                        leader: self.leader(),
                    }),
                ),
                LivenessEffect::StartRound { round } => {
                    let core = self.clone();
                    cold::spawn(async move { core.run_round(round).await }).detach();
                }
                LivenessEffect::HoldRound { until } => {
                    let core = self.clone();
                    cold::spawn(async move { core.hold_round(until).await }).detach();
                }
                LivenessEffect::Propose { node, command } => {
                    let core = self.clone();
                    cold::spawn(async move { core.propose_life(node, command).await }).detach();
                }
            }
        }
    }

    fn answer(&self, beat: HeartbeatId, answer: Result<HeartbeatResponse, ProposeError>) {
        if let Some(waiting) = self.clock.borrow_mut().waiting.remove(&beat) {
            // The heartbeat's sender may have timed out.
            let _ = waiting.send(answer);
        }
    }

    async fn hold_round(self: &Rc<Self>, until: MonoMs) {
        glommio::timer::sleep(std::time::Duration::from_millis(until.since(mono_ms()))).await;
        self.step_failure_detector(LivenessInput::RoundDue);
    }

    /// Asks a quorum to confirm this node's leadership, and feeds the result to the liveness state
    /// machine.
    async fn run_round(self: &Rc<Self>, round: LeadershipCheckId) {
        let term = self.raft.term();
        let confirmed = self.raft.read_barrier().await;
        // If this node led in the same term before and after the round, the round belongs to that
        // term.
        let commit = match confirmed {
            Ok(_) if self.leads() && self.raft.term() == term => {
                // Raft's internal entries change no metadata, so the last applied command's index
                // covers everything that the quorum has confirmed.
                let state = self.state();
                self.step_failure_detector(LivenessInput::Applied(&state));
                Some(state.applied)
            }
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(%error, "a quorum round failed");
                None
            }
        };
        self.step_failure_detector(LivenessInput::Round { round, commit });
    }

    /// Proposes a command that marks a member dead, or alive again.
    async fn propose_life(self: &Rc<Self>, node: NodeId, command: Command) {
        let end = match self.propose_as_leader(&command).await {
            Ok((index, reply)) => {
                tracing::info!(?command, %index, ?reply, "a member's life");
                let state = self.state();
                self.step_failure_detector(LivenessInput::Applied(&state));
                ProposalResult::Logged(index)
            }
            Err(error) => {
                tracing::info!(?command, %error, "a member's life");
                match error {
                    ProposeError::Unknown { .. } => {
                        // Voters whose disks hang still confirm the leader, so this warning is the
                        // only sign that nothing can be committed.
                        tracing::warn!(
                            %node,
                            "this member's status is not committed; a majority of the voters must run on working disks"
                        );
                        ProposalResult::Unknown
                    }
                    ProposeError::Unavailable { .. } | ProposeError::NotLeader { .. } => {
                        ProposalResult::NotProposed
                    }
                }
            }
        };
        self.step_failure_detector(LivenessInput::Proposed { node, end });
    }

    /// Whether this leader may propose a command. For a forced promotion, it must itself have seen
    /// the owner silent for the full timeout.
    pub(super) fn may_propose(self: &Rc<Self>, command: &Command) -> Result<(), ProposeError> {
        let Command::ForcePromote { owner, deaths, .. } = command else {
            return Ok(());
        };
        self.step_failure_detector(LivenessInput::Applied(&self.state()));
        let held = self
            .clock
            .borrow()
            .machine
            .check_forced_promotion(mono_ms(), owner, *deaths);
        match held {
            Ok(()) => Ok(()),
            // The metadata state machine refuses this forced ownership change itself, with a reason
            // that the move's target acts on.
            Err(ForcedPromotionRefusal::NotDead) => Ok(()),
            Err(ForcedPromotionRefusal::NotLeading) => Err(ProposeError::NotLeader {
                leader: self.leader(),
            }),
            Err(hold @ ForcedPromotionRefusal::Wait { .. }) => Err(ProposeError::Unavailable {
                reason: hold.to_string(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{PartitionIndex, TopicId};

    fn key(partition: u32) -> PartitionKey {
        PartitionKey {
            topic: TopicId(1),
            partition: PartitionIndex(partition),
        }
    }

    #[test]
    fn what_a_pass_found_is_shown_until_something_new_is_known() {
        let mut state = MetaState::default();
        let n1 = NodeId("n1".into());
        let register = Command::Register {
            id: n1.clone(),
            addr: "n1:1".into(),
            bulk_addr: "n1:2".into(),
            http_addr: String::new(),
            incarnation: NodeIncarnation(1),
            disk: 1,
            shards: 1,
            version: "1".into(),
        };
        state.apply(RaftIndex(1), &register);

        let beat = |disk_free_bytes| NodeHeartbeat {
            node: n1.clone(),
            incarnation: NodeIncarnation(1),
            applied: RaftIndex(7),
            undispatched: 0,
            held_copies: 0,
            disk_free_bytes,
            disk_used_bytes: 0,
            disk_warning: None,
            is_disk_hung: false,
            suspects: Vec::new(),
            failed_partitions: 0,
            partition_bytes: Vec::new(),
            cluster: None,
            waiting_for: Vec::new(),
        };
        let plan = Rc::new(RebalancePlan::default());
        let mut beats = HeartbeatReports::default();

        let news: [fn(&mut HeartbeatReports); 3] = [
            HeartbeatReports::clear,
            |beats| beats.record_new_empty_partition(key(1)),
            |beats| beats.record_move_target_full(key(1), NodeId("n1".into())),
        ];
        for news in news {
            beats.cache_rebalance_plan(RaftIndex(7), &plan);
            assert!(beats.cached_rebalance_plan(RaftIndex(7)).is_some());
            assert!(
                beats.cached_rebalance_plan(RaftIndex(8)).is_none(),
                "of newer metadata"
            );
            news(&mut beats);
            assert!(beats.cached_rebalance_plan(RaftIndex(7)).is_none());
        }

        beats.cache_rebalance_plan(RaftIndex(7), &plan);
        beats.note(&beat(1 << 30), &state);
        let heard = "its room was not known";
        assert!(
            beats.cached_rebalance_plan(RaftIndex(7)).is_none(),
            "{heard}"
        );

        beats.cache_rebalance_plan(RaftIndex(7), &plan);
        beats.note(&beat(3 << 28), &state);
        assert!(
            beats.cached_rebalance_plan(RaftIndex(7)).is_some(),
            "a pass at the latest"
        );
        assert!(beats.note(&beat(1 << 20), &state).for_planner, "it is full");
    }

    #[test]
    fn a_target_without_room_is_remembered_for_a_while_and_not_without_a_bound() {
        let n1 = NodeId("n1".into());
        let mut full = NoRoom::default();
        full.note(MonoMs(1_000), key(1), n1.clone());
        full.note(MonoMs(1_000), key(2), n1.clone());
        let end = MonoMs(1_000 + limits::DISK_FULL_TARGET_BACKOFF_MS);
        assert_eq!(full.now(end).len(), 2);
        // Again: from then on.
        full.note(MonoMs(1_001), key(2), n1.clone());
        let later = MonoMs(end.0 + 1);
        assert_eq!(full.now(later), [(key(2), n1.clone())].into());
        for partition in 0..3_000 {
            full.note(later, key(partition), n1.clone());
        }
        let now = full.now(later);
        assert_eq!(now.len(), limits::DISK_FULL_TARGETS_REMEMBERED);
        assert!(now.contains(&(key(2_999), n1)), "the newest stay");
    }
}
