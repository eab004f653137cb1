//! The planner's view of the metadata: receivers, loads and movable partitions.
//!
//! Invariants: a moving partition counts at its target; if that target can no longer receive, the
//! partition counts at its owner and may move again, unless its copy may be the best one left; a
//! dead owner's partitions stay and count nowhere; a node's room is its reported free space, less
//! the staging reserve and all inbound partitions; a partition of unreported size fits nowhere;
//! nothing fits on a disk that is not in good condition.

mod detours;
mod fitting;
mod running;
mod weighing;

use super::loads::NodeLoads;
use super::slots::MoveInSlot;
use super::{
    CancelReason, DiskCondition, MoveCancelScope, MoveReason, PlanNote, PlannedMoveCancellation,
    ReportedDiskUsage,
};
use crate::defaults::MOVE_MIN_FREE_DISK_BYTES;
use crate::ids::{Epoch, MoveId, NodeId, PartitionIndex, PartitionKey, RaftIndex, TopicId};
use crate::load::Load;
use crate::meta::{Assignment, MetaState, MoveTarget};
use crate::reclaim::partition_log_was_created;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use detours::StuckPartition;
use weighing::Scales;

/// A partition that may move.
#[derive(Clone, Debug)]
pub(super) struct MovablePartition {
    pub(super) key: PartitionKey,
    pub(super) owner: usize,
    pub(super) epoch: Epoch,
    /// The partition's running move, which a new one would replace.
    pub(super) replaces: Option<MoveId>,
    /// The running move's handoff must be cancelled first, so a new move waits for the next
    /// planning pass.
    pub(super) withheld: bool,
    /// The partition's size; 0 until its owner has reported it.
    pub(super) bytes: u64,
    pub(super) size_known: bool,
    pub(super) load: Load,
    /// The partition is the last that has moved to its owner. An operator may have put it there, so
    /// the owner gives another one away.
    pub(super) is_latest_arrival: bool,
    /// The partition may go to any receiver with room and has no parent or child, so it differs
    /// from others of its topic only in load.
    pub(super) interchangeable: bool,
    /// Nodes that still keep an old copy (rule R1), or whose route a drain avoids.
    pub(super) barred: Vec<usize>,
    /// Nodes that ran out of space for the partition despite their reports.
    pub(super) full: Vec<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct ChosenPartitionMove {
    pub(super) item: MovablePartition,
    pub(super) target: usize,
    pub(super) reason: MoveReason,
}

/// Why a partition cannot be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlacementObstacle {
    /// No node can receive the partition, or each one that could still keeps an old copy of it.
    NoPlace,
    /// The partition's size, or an eligible node's room, has not been reported.
    Unreported,
    /// The disk of this eligible node hangs, and no other has room.
    Hung(usize),
    /// No eligible node has room. Holds the node with the most room, and that room in bytes.
    NoRoom(usize, u64),
}

/// The cluster as a plan changes it. Nodes are indexes into `nodes`, which is sorted by id.
pub(super) struct PlacementModel<'a> {
    pub(super) applied: RaftIndex,
    pub(super) nodes: Vec<&'a NodeId>,
    pub(super) receives: Vec<bool>,
    condition: Vec<DiskCondition>,
    /// The number of partitions of each receiver.
    pub(super) counts: Vec<usize>,
    pub(super) loads: NodeLoads,
    pub(super) movable: Vec<VecDeque<MovablePartition>>,
    pub(super) holders: Vec<(PartitionKey, MoveInSlot)>,
    /// Each node's disk space for inbound partitions; `None` until the node has reported.
    room: Vec<Option<u64>>,
    disks: Option<ReportedDiskUsage<'a>>,
    scales: Scales<'a>,
    home: BTreeMap<PartitionKey, usize>,
    of_topic: BTreeMap<(TopicId, usize), i64>,
    parent: BTreeMap<PartitionKey, PartitionKey>,
    children: BTreeMap<PartitionKey, Vec<PartitionKey>>,
    stale: Vec<(PartitionKey, MoveTarget, CancelReason)>,
    /// Sorted by route.
    stuck: Vec<StuckPartition<'a>>,
    /// For each source, the targets that it avoids.
    avoided: Vec<Vec<usize>>,
    dead_handoffs: Vec<PlannedMoveCancellation>,
    notes: Vec<PlanNote>,
}

impl<'a> PlacementModel<'a> {
    pub(super) fn new(state: &'a MetaState, disks: Option<ReportedDiskUsage<'a>>) -> Self {
        let nodes: Vec<&NodeId> = state.members.keys().collect();
        let node_count = nodes.len();
        let room_of = |id: &&NodeId| match disks {
            None => Some(u64::MAX),
            Some(disks) => {
                let free = disks.free.get(*id)?;
                Some(free.saturating_sub(MOVE_MIN_FREE_DISK_BYTES))
            }
        };
        let condition_of =
            |id: &&NodeId| disks.map_or(DiskCondition::Good, |disks| disks.condition(id));

        let mut view = Self {
            condition: nodes.iter().map(condition_of).collect(),
            applied: state.applied,
            receives: nodes
                .iter()
                .map(|id| state.can_receive_partitions(id))
                .collect(),
            room: nodes.iter().map(room_of).collect(),
            disks,
            scales: Scales::new(state, disks),
            nodes,
            counts: vec![0; node_count],
            loads: NodeLoads::default(),
            movable: vec![VecDeque::new(); node_count],
            holders: Vec::new(),
            home: BTreeMap::new(),
            of_topic: BTreeMap::new(),
            parent: BTreeMap::new(),
            children: BTreeMap::new(),
            stale: Vec::new(),
            stuck: Vec::new(),
            avoided: vec![Vec::new(); node_count],
            dead_handoffs: Vec::new(),
            notes: Vec::new(),
        };

        if !view.receives.contains(&true) {
            view.add_plan_note(PlanNote::NoReceiver);
        }
        view.families(state);
        view.count_partitions(state);

        view.weigh_nodes(state);
        view.mark_latest_arrivals(state);
        view.avoid_routes();
        view.note_stuck_routes(state.rebalance_paused);
        view
    }

    fn count_partitions(&mut self, state: &MetaState) {
        let node_count = self.nodes.len();
        let mut dead_owned = vec![0; node_count];
        let mut dead_moving = vec![0; node_count];
        for (key, assignment) in state.assignments() {
            let is_owner_alive = state.is_alive(&assignment.owner);
            if is_owner_alive && assignment.target.is_none() {
                self.may_move(key, assignment, None);
                continue;
            }

            let size = self.partition_size_bytes(key, assignment);
            let bytes = size.unwrap_or(0);
            let owner = self.index(&assignment.owner);
            match &assignment.target {
                None => {
                    dead_owned[owner] += 1;
                    self.count_at(key, owner, bytes, false);
                }
                Some(target) if is_owner_alive => {
                    self.running(state, key, assignment, target, bytes);
                    if size.is_none() && !self.has_reported(&assignment.owner) {
                        // Without the size, the target's remaining room is unknown too. But if the
                        // owner has reported other sizes, this log does not open: the move is
                        // stalled and should not block other moves to its target.
                        let target_node = self.index(&target.node);
                        self.room[target_node] = None;
                    }
                }
                Some(target) => {
                    dead_moving[owner] += 1;
                    // The move waits for its source (R14 leaves it alone). It uses no bandwidth, so
                    // it holds no slot.
                    let target_node = self.index(&target.node);
                    self.count_at(key, target_node, bytes, true);
                    self.dead_handoff(key, target, CancelReason::OwnerDead);
                }
            }
        }

        for node in 0..node_count {
            self.note_node(node, dead_owned[node], dead_moving[node]);
        }
    }

    /// Notes what keeps a node from taking part: its disk, or its death with so many partitions and
    /// moves.
    fn note_node(&mut self, node: usize, dead_owned: usize, dead_moving: usize) {
        let id = self.nodes[node];

        if self.receives[node] && !self.has_good_disk(node) {
            self.add_plan_note(PlanNote::CannotStore {
                node: id.clone(),
                is_hung: self.is_hung(node),
            });
        }
        if dead_owned > 0 {
            self.add_plan_note(PlanNote::OwnerDead {
                node: id.clone(),
                partitions: dead_owned,
            });
        }
        if dead_moving > 0 {
            self.add_plan_note(PlanNote::SourceDead {
                node: id.clone(),
                moves: dead_moving,
            });
        }
    }

    pub(super) fn has_good_disk(&self, node: usize) -> bool {
        self.condition[node] == DiskCondition::Good
    }

    pub(super) fn is_hung(&self, node: usize) -> bool {
        self.condition[node] == DiskCondition::Hung
    }

    /// A partition's size; `None` until its owner has reported.
    pub(super) fn partition_size_bytes(
        &self,
        key: PartitionKey,
        assignment: &Assignment,
    ) -> Option<u64> {
        match self.disks {
            Some(disks) if partition_log_was_created(assignment) => disks.sizes.get(&key).copied(),
            Some(_) | None => Some(0),
        }
    }

    /// Whether a member has reported its disk to this leader.
    fn has_reported(&self, id: &NodeId) -> bool {
        self.disks.is_none_or(|disks| disks.free.contains_key(id))
    }

    pub(super) fn free_space_is_known(&self, node: usize) -> bool {
        self.room[node].is_some()
    }

    /// A member's remaining disk space for inbound partitions; `None` while unknown.
    pub(super) fn free_bytes_by_node_id(&self, id: &NodeId) -> Option<u64> {
        self.room[self.nodes.binary_search(&id).ok()?]
    }

    /// Records parent and child partitions, so that the plan can keep them apart.
    fn families(&mut self, state: &MetaState) {
        for topic in state.topics.values() {
            let Some(parent) = topic.parent.as_ref().and_then(|p| state.topic_by_name(p)) else {
                continue;
            };
            for (index, _) in topic.partitions.iter().enumerate() {
                let at = |topic, index: usize| PartitionKey {
                    topic,
                    partition: PartitionIndex(u32::try_from(index).unwrap_or(u32::MAX)),
                };
                let child = at(topic.id, index);
                let feeding = at(parent.id, index % parent.partitions.len());
                self.parent.insert(child, feeding);
                self.children.entry(feeding).or_default().push(child);
            }
        }
    }

    /// Counts a partition at its owner, and lists it as movable. `stale` is its running move, which
    /// a new one would replace.
    fn may_move(&mut self, key: PartitionKey, assignment: &Assignment, stale: Option<&MoveTarget>) {
        let item = self.movable_partition(key, assignment, stale);

        self.count_at(key, item.owner, item.bytes, false);
        self.movable[item.owner].push_back(item);
    }

    fn movable_partition(
        &self,
        key: PartitionKey,
        assignment: &Assignment,
        stale: Option<&MoveTarget>,
    ) -> MovablePartition {
        let barred = assignment
            .ended
            .iter()
            .map(|ended| self.index(&ended.owner))
            .collect::<Vec<usize>>();
        let full = self.disks.into_iter().flat_map(|disks| {
            // The set is sorted by partition, then node, so a partition's pairs are adjacent.
            let from_key = (key, NodeId(String::new()))..;
            disks
                .full
                .range(from_key)
                .take_while(move |(other_key, _)| *other_key == key)
        });
        let full = full.filter_map(|(_, id)| self.nodes.binary_search(&id).ok());
        let full: Vec<usize> = full.collect();

        let has_relatives = self.parent.contains_key(&key) || self.children.contains_key(&key);
        let size = self.partition_size_bytes(key, assignment);
        let size_known = size.is_some();

        MovablePartition {
            key,
            owner: self.index(&assignment.owner),
            epoch: assignment.epoch,
            replaces: stale.map(|target| target.move_id),
            withheld: stale.is_some_and(|target| target.handoff.is_some()),
            bytes: size.unwrap_or(0),
            size_known,
            load: self.reported_load(key),
            is_latest_arrival: false,
            interchangeable: size_known
                && stale.is_none()
                && !has_relatives
                && barred.is_empty()
                && full.is_empty(),
            barred,
            full,
        }
    }

    /// Counts the partition at `node`, its current or future owner.
    fn count_at(&mut self, key: PartitionKey, node: usize, bytes: u64, inbound: bool) {
        self.home.insert(key, node);
        *self.of_topic.entry((key.topic, node)).or_default() += 1;
        if self.receives[node] {
            self.counts[node] += 1;
        }
        if inbound {
            // Bytes already copied are counted twice, which only delays a further move.
            self.take_room(node, bytes);
        }
    }

    fn take_room(&mut self, node: usize, bytes: u64) {
        self.room[node] = self.room[node].map(|room| room.saturating_sub(bytes));
    }

    fn index(&self, id: &NodeId) -> usize {
        self.nodes
            .binary_search(&id)
            .expect("owners, targets and old owners are members")
    }

    /// A node's remaining disk space for inbound partitions; `None` while unknown.
    pub(super) fn free_bytes_by_node_index(&self, node: usize) -> Option<u64> {
        self.room[node]
    }

    /// How many more of the partition's parent and child partitions are on `node` than on its
    /// owner.
    pub(super) fn parent_child_colocation_cost(&self, item: &MovablePartition, node: usize) -> i64 {
        self.related_partitions_on(item.key, node)
            - self.related_partitions_on(item.key, item.owner)
    }

    pub(super) fn related_partitions_on(&self, key: PartitionKey, node: usize) -> i64 {
        let at = |relative: &PartitionKey| i64::from(self.home.get(relative) == Some(&node));
        let parent = self.parent.get(&key).map_or(0, at);
        let children: i64 = self.children.get(&key).into_iter().flatten().map(at).sum();
        parent + children
    }

    /// How many more partitions of the partition's topic are at `node` than at its owner.
    pub(super) fn topic_spread_cost(&self, item: &MovablePartition, node: usize) -> i64 {
        let of = |node| self.of_topic.get(&(item.key.topic, node)).copied();
        of(node).unwrap_or(0) - of(item.owner).unwrap_or(0)
    }

    /// Counts the partition at `to` instead of `from`.
    pub(super) fn simulate_move(&mut self, item: &MovablePartition, from: usize, to: usize) {
        self.home.insert(item.key, to);
        *self.of_topic.entry((item.key.topic, from)).or_default() -= 1;
        *self.of_topic.entry((item.key.topic, to)).or_default() += 1;
        if self.receives[from] {
            self.counts[from] -= 1;
        }
        self.counts[to] += 1;
        self.loads.held[from] = self.loads.held[from].minus(item.load);
        self.loads.held[to] = self.loads.held[to].plus(item.load);

        if to != item.owner {
            self.take_room(to, item.bytes);
        }
        if from != item.owner {
            self.room[from] = self.room[from].map(|room| room.saturating_add(item.bytes));
        }
    }

    /// Adds the handoffs to cancel, and the stale moves that no chosen step replaces.
    pub(super) fn collect_cancellations(
        &self,
        chosen: &[ChosenPartitionMove],
        cancels: &mut Vec<PlannedMoveCancellation>,
    ) {
        cancels.extend(&self.dead_handoffs);
        let moving: BTreeSet<PartitionKey> = chosen.iter().map(|step| step.item.key).collect();
        for (key, target, reason) in &self.stale {
            if target.handoff.is_none() && !moving.contains(key) {
                cancels.push(PlannedMoveCancellation {
                    key: *key,
                    what: MoveCancelScope::Move(target.move_id),
                    reason: *reason,
                });
            }
        }
    }

    pub(super) fn add_plan_note(&mut self, note: PlanNote) {
        self.notes.push(note);
    }

    pub(super) fn into_notes(self) -> Vec<PlanNote> {
        self.notes
    }
}
