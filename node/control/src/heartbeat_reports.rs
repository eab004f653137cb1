//! What the leader keeps of each node's latest heartbeat.
//!
//! Invariants: reports from an earlier term, or from a node's earlier process, are discarded.

use crate::ControlCore;
use narad_base::clock::mono_ms;
use narad_base::limits;
use narad_base::messages::{NodeHeartbeat, UpgradeReport};
use narad_core::ids::{MonoMs, MoveId, NodeId, NodeIncarnation, PartitionKey, RaftIndex};
use narad_core::load::{Load, ReportedRates};
use narad_core::meta::MetaState;
use narad_core::moves::target::{StuckMoveReport, StuckReason};
use narad_core::planner::{
    DiskCondition, HeardFromNode, JoinWatch, RebalancePlan, RemainingDataReport, ReportedDiskUsage,
    StuckMoveWatch, StuckMoves,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

/// A heartbeat is fresh for this many intervals, which allows for a lost and a late one.
const FRESH_HEARTBEATS: u64 = 3;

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
    pub(super) upgrade: Option<UpgradeReport>,
    disk_condition: DiskCondition,
    is_disk_overloaded: bool,
    pub(super) suspects: Vec<narad_wire::view::Unreached>,
    pub(super) failed_partitions: u32,
    stuck_moves: Vec<StuckMoveReport>,
    damaged_moves: Vec<MoveId>,
    /// The load of all its partitions, if the heartbeat had room for them.
    load: Option<Load>,
}

/// The heartbeat reports that the leader keeps; empty on a follower.
#[derive(Default)]
pub(super) struct HeartbeatReports {
    reports: BTreeMap<NodeId, NodeReport>,
    sizes: Arc<BTreeMap<PartitionKey, u64>>,
    rates: ReportedRates,
    writes: ReportedRates,
    ends: Arc<BTreeMap<PartitionKey, u64>>,
    /// The part of each size that a quota does not count.
    spared: BTreeMap<PartitionKey, u64>,
    /// A version of the metadata that has every partition in `sizes`.
    sized_in: MetaState,
    no_room: NoRoom,
    pub(super) joins: JoinWatch,
    stuck_watch: StuckMoveWatch,
    stuck: Arc<StuckMoves>,
    /// For each leaving node, the metadata index at which this leader first saw it leaving.
    leaving: BTreeMap<NodeId, RaftIndex>,
    /// The controller's latest plan, and the metadata index that it was computed from.
    found: Option<(RaftIndex, Rc<RebalancePlan>)>,
}

impl HeartbeatReports {
    /// Discards all reports, because this node has gained or lost leadership.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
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
        let overloaded = told.clone().filter(|(_, told)| told.is_disk_overloaded);
        let capacities = told.clone().filter_map(|(id, told)| {
            let bytes = told.disk_free_bytes.saturating_add(told.disk_used_bytes);
            (bytes > 0).then(|| (id.clone(), bytes))
        });

        DiskUsageSnapshot {
            rates: self.rates.by_partition().clone(),
            writes: self.writes.by_partition().clone(),
            ends: self.ends.clone(),
            overloaded: overloaded.map(|(id, _)| id.clone()).collect(),
            newcomers: self.joins.newcomers(mono_ms()),
            capacities: capacities.collect(),
            hung: hung.map(|(id, _)| id.clone()).collect(),
            sizes: self.sizes.clone(),
            stuck: self.stuck.clone(),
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
                Arc::make_mut(&mut self.ends).remove(&key);
                self.rates.forget(key);
                self.writes.forget(key);
                self.spared.remove(&key);
            }
        }

        self.sized_in = state.clone();
    }

    /// Records a newly created log as empty until its owner reports a size.
    pub(super) fn record_new_empty_partition(&mut self, key: PartitionKey) {
        Arc::make_mut(&mut self.sizes).entry(key).or_insert(0);
        Arc::make_mut(&mut self.ends).entry(key).or_insert(0);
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
    pub(super) fn note(&mut self, beat: &NodeHeartbeat, state: &MetaState) -> News {
        self.reports.retain(|id, _| state.members.contains_key(id));
        self.leaving.retain(|id, _| state.members.contains_key(id));
        self.forget_deleted_partitions(state);

        let known_sizes = self.sizes.len();
        let (load, lacks_ends) = self.note_partitions(beat, state);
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
                upgrade: beat.upgrade,
                disk_condition,
                is_disk_overloaded: beat.is_disk_overloaded,
                suspects: beat.suspects.clone(),
                stuck_moves: beat.stuck_moves.clone(),
                damaged_moves: beat.damaged_moves.clone(),
                failed_partitions: beat.failed_partitions,
                load: (beat.partition_bytes.len() < limits::HEARTBEAT_PARTITIONS_MAX)
                    .then_some(load),
            },
        );

        let news = News {
            lacks_ends,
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

    /// Stores the sizes and rates in a heartbeat, and returns their sum. Also returns whether the
    /// end of one of its logs is still unknown.
    fn note_partitions(&mut self, beat: &NodeHeartbeat, state: &MetaState) -> (Load, bool) {
        let now = mono_ms();
        let mut sum = Load::default();
        let mut lacks_ends = false;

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

            match size.end {
                Some(end) => _ = Arc::make_mut(&mut self.ends).insert(key, end.0),
                None => lacks_ends |= !self.ends.contains_key(&key),
            }

            let meter = (assignment.epoch, beat.incarnation);
            let rates = size.rates;
            self.rates.note(now, key, meter, rates.records_per_hour);
            self.writes.note(now, key, meter, rates.written_bytes_per_s);
            sum = sum.plus(self.partition_load(key, state));
        }
        (sum, lacks_ends)
    }

    fn partition_load(&self, key: PartitionKey, state: &MetaState) -> Load {
        let Some(topic) = state.topics.get(&key.topic) else {
            return Load::default();
        };
        let bytes = self.sizes.get(&key).copied().unwrap_or(0);

        Load {
            records_per_hour: self.rates.get(key),
            written_bytes_per_s: self.writes.get(key),
            ..Load::of_stored(bytes, &topic.settings)
        }
    }

    /// The load of a living member that has reported.
    pub(super) fn node_load(&self, id: &NodeId, state: &MetaState) -> Option<Load> {
        let report = self
            .latest_report(id, state)
            .filter(|_| state.is_alive(id))?;
        let add_up = || {
            let owned = state.partitions_owned_by(id);
            owned.map(|(key, _)| self.partition_load(key, state)).sum()
        };

        Some(report.load.unwrap_or_else(add_up))
    }
}

/// Which of the controller's decisions a heartbeat may affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct News {
    /// The report has changed in a way that may allow its sender's removal.
    pub(super) for_removal: bool,
    /// The planner has learnt a partition's size for the first time, or a new condition of this
    /// node's disk.
    pub(super) for_planner: bool,
    /// The sender has not told this leader where all of its logs end.
    pub(super) lacks_ends: bool,
}

/// Partition sizes and free disk space, as reported to the leader.
pub(super) struct DiskUsageSnapshot {
    sizes: Arc<BTreeMap<PartitionKey, u64>>,
    rates: Arc<BTreeMap<PartitionKey, u64>>,
    writes: Arc<BTreeMap<PartitionKey, u64>>,
    ends: Arc<BTreeMap<PartitionKey, u64>>,
    capacities: BTreeMap<NodeId, u64>,
    free: BTreeMap<NodeId, u64>,
    full: BTreeSet<(PartitionKey, NodeId)>,
    hung: BTreeSet<NodeId>,
    overloaded: BTreeSet<NodeId>,
    newcomers: BTreeSet<NodeId>,
    stuck: Arc<StuckMoves>,
}

impl DiskUsageSnapshot {
    pub(super) fn as_reported_usage(&self) -> ReportedDiskUsage<'_> {
        ReportedDiskUsage {
            sizes: &self.sizes,
            rates: &self.rates,
            writes: &self.writes,
            ends: &self.ends,
            capacities: &self.capacities,
            free: &self.free,
            full: &self.full,
            hung: &self.hung,
            overloaded: &self.overloaded,
            newcomers: &self.newcomers,
            stuck: &self.stuck,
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

impl ControlCore {
    /// What this leader knows of the disks. Its own hang counts at once, as its views show it.
    pub(super) fn disk_usage(&self) -> DiskUsageSnapshot {
        let mut disks = self.heartbeat_reports.borrow().disk_usage_snapshot();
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

    /// Times the stuck moves by the latest heartbeats. Returns whether the plan may have changed.
    pub(super) fn watch_stuck_moves(&self, state: &MetaState) -> bool {
        let timings = &self.ctx.config.timings;
        let fresh_ms = timings.heartbeat_ms * FRESH_HEARTBEATS;
        let now = mono_ms();
        let mut reports = self.heartbeat_reports.borrow_mut();
        let mut watch = std::mem::take(&mut reports.stuck_watch);

        let heard = |id: &NodeId| {
            let report = reports.latest_report(id, state)?;
            let silent_ms = self.failure_detector.borrow().silent_ms(now, id);
            Some(HeardFromNode {
                applied: report.applied,
                is_fresh: silent_ms.is_some_and(|silent_ms| silent_ms <= fresh_ms),
                is_disk_failing: report.disk_condition == DiskCondition::Hung
                    || report.failed_partitions > 0,
                stuck: &report.stuck_moves,
                damaged: &report.damaged_moves,
            })
        };
        let stuck = watch.observe(state, &heard, timings.dead_after_ms, now);
        reports.stuck_watch = watch;

        // A target that is behind does not know of its moves, so the leader counts them.
        let reasons = stuck.moves.values().map(|stuck| stuck.report.reason);
        let behind = reasons.filter(|reason| *reason == StuckReason::TargetBehind);
        let gauge = self.ctx.metrics.stuck_moves(StuckReason::TargetBehind);
        gauge.set(behind.count() as i64);

        let has_changed = *reports.stuck != stuck;
        if has_changed {
            reports.stuck = Arc::new(stuck);
            reports.found = None;
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{PartitionIndex, TopicId};
    use narad_core::meta::Command;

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
            upgrade: None,
            is_disk_hung: false,
            is_disk_overloaded: false,
            suspects: Vec::new(),
            stuck_moves: Vec::new(),
            damaged_moves: Vec::new(),
            failed_partitions: 0,
            partition_bytes: Vec::new(),
            cluster: None,
            waiting_for: Vec::new(),
        };
        let plan = Rc::new(RebalancePlan::default());
        let mut reports = HeartbeatReports::default();

        let news: [fn(&mut HeartbeatReports); 3] = [
            HeartbeatReports::clear,
            |reports| reports.record_new_empty_partition(key(1)),
            |reports| reports.record_move_target_full(key(1), NodeId("n1".into())),
        ];
        for news in news {
            reports.cache_rebalance_plan(RaftIndex(7), &plan);
            assert!(reports.cached_rebalance_plan(RaftIndex(7)).is_some());
            assert!(
                reports.cached_rebalance_plan(RaftIndex(8)).is_none(),
                "of newer metadata"
            );
            news(&mut reports);
            assert!(reports.cached_rebalance_plan(RaftIndex(7)).is_none());
        }

        reports.cache_rebalance_plan(RaftIndex(7), &plan);
        reports.note(&beat(1 << 30), &state);
        let heard = "its room was not known";
        assert!(
            reports.cached_rebalance_plan(RaftIndex(7)).is_none(),
            "{heard}"
        );

        reports.cache_rebalance_plan(RaftIndex(7), &plan);
        reports.note(&beat(3 << 28), &state);
        assert!(
            reports.cached_rebalance_plan(RaftIndex(7)).is_some(),
            "a pass at the latest"
        );
        assert!(
            reports.note(&beat(1 << 20), &state).for_planner,
            "it is full"
        );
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
