//! Where partitions go while disks fill up, hang and recover: a small model, explored to its end.
//!
//! Three nodes report their disks. An operator gives orders, and the planner plans. A planned move
//! may be proposed after the reports have changed.
//!
//! Invariants: the planner, the leader's verdict and the metadata are the code that a node runs; a
//! move is one step, which needs both disks to answer; partitions are empty, since those fit
//! everywhere by their size.

use crate::search::{Order, explore_in};
use narad_core::defaults::{MOVE_MIN_FREE_DISK_BYTES, PLACEMENT_MIN_FREE_DISK_BYTES};
use narad_core::ids::{
    DeathGeneration, NodeId, NodeIncarnation, Offset, PartitionKey, RaftIndex, TopicName, WallMs,
};
use narad_core::meta::{Assignment, ChildAttachmentSpec, Command, MetaState, TopicSettings};
use narad_core::planner::{
    ConcurrentMoveLimits, DiskCondition, PlacementVerdict, PlannedMove, RebalancePlan,
    ReportedDiskUsage, StuckMoves, compute_rebalance_plan, judge_placement, places_partitions,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// The planner takes every disk for a good one.
    PlannerIgnoresDisks,
    /// A planned move is proposed whatever has been reported since.
    OldPlanIsTrusted,
    /// An operator's move is proposed unseen.
    ManualMoveIsTrusted,
    /// A new topic is placed by the metadata alone.
    CreationIgnoresDisks,
    /// So are the partitions that a topic gains.
    GrowthIgnoresDisks,
    /// So is a child.
    ChildIgnoresDisks,
    /// So are the partitions of a forgotten node.
    HeirsIgnoreDisks,
    /// Heartbeats tell only the free space.
    HangIsNotReported,
}

impl Mutation {
    /// Whether the leader proposes this command without its verdict.
    fn skips_verdict(self, command: &Command) -> bool {
        matches!(
            (self, command),
            (
                Self::OldPlanIsTrusted,
                Command::SetTarget { manual: false, .. }
            ) | (
                Self::ManualMoveIsTrusted,
                Command::SetTarget { manual: true, .. }
            ) | (Self::CreationIgnoresDisks, Command::CreateTopic { .. })
                | (Self::GrowthIgnoresDisks, Command::GrowTopic { .. })
                | (Self::ChildIgnoresDisks, Command::CreateChild { .. })
                | (Self::HeirsIgnoreDisks, Command::ForgetMember { .. })
        )
    }
}

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// Changes of a disk that are explored: two nodes in trouble, or one that recovers.
const DISK_CHANGES: u8 = 2;
/// Orders of the operator that are explored: one that makes an imbalance or a drain, and one that
/// meets it.
const ORDERS: u8 = 2;
/// The planner must be at rest after so many passes. Each finishes its moves, so two or three are
/// enough.
const PASSES_MAX: usize = 8;

type Broken = &'static str;

#[derive(Clone)]
struct World {
    off: Option<Mutation>,
    state: MetaState,
    disks: BTreeMap<NodeId, DiskCondition>,
    /// A move of the latest plan that is not proposed yet.
    planned: Option<Command>,
    disk_changes_left: u8,
    orders_left: u8,
}

impl fmt::Debug for World {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.identity())
    }
}

/// Where a partition is, or is going.
fn home(assignment: &Assignment) -> &NodeId {
    let target = assignment.target.as_ref();

    target.map_or(&assignment.owner, |target| &target.node)
}

pub(crate) fn register(id: &str, disk: u64) -> Command {
    Command::Register {
        id: NodeId(id.into()),
        addr: format!("{id}:1"),
        bulk_addr: format!("{id}:2"),
        http_addr: String::new(),
        incarnation: NodeIncarnation(1),
        disk,
        shards: 1,
        version: env!("CARGO_PKG_VERSION").into(),
    }
}

pub(crate) fn create(name: &str, partitions: u32) -> Command {
    Command::CreateTopic {
        name: TopicName(name.into()),
        partitions,
        parent: None,
        settings: TopicSettings::default(),
    }
}

pub(crate) fn apply(state: &mut MetaState, command: &Command) {
    state.apply(RaftIndex(state.applied.0 + 1), command);
}

/// Takes a running move to its flip, and reclaims the old copy.
pub(crate) fn finish_move(state: &mut MetaState, key: PartitionKey) {
    let was = state.assignment(key).expect("it moves").clone();
    let target = was.target.expect("it moves");

    apply(
        state,
        &Command::BeginHandoff {
            key,
            owner: was.owner.clone(),
            target: target.node.clone(),
            move_id: target.move_id,
        },
    );
    let now = state.assignment(key).expect("it moves");
    let handoff = now.target.as_ref().and_then(|to| to.handoff);

    // A target that has begun to drain gets no handoff.
    if let Some(handoff_id) = handoff {
        apply(
            state,
            &Command::CompleteMove {
                key,
                owner: was.owner.clone(),
                target: target.node,
                move_id: target.move_id,
                handoff_id,
                captured_end: Offset(0),
            },
        );
        apply(
            state,
            &Command::MarkReclaimed {
                key,
                epoch: was.epoch,
                owner: was.owner,
            },
        );
    }
}

impl World {
    fn new(off: Option<Mutation>) -> Self {
        let good = NODES.map(|id| (NodeId(id.into()), DiskCondition::Good));
        let mut world = Self {
            off,
            state: MetaState::default(),
            disks: good.into(),
            planned: None,
            disk_changes_left: DISK_CHANGES,
            orders_left: ORDERS,
        };

        for (disk, id) in (1..).zip(NODES) {
            apply(&mut world.state, &register(id, disk));
        }
        apply(&mut world.state, &create("first", 3));

        world
    }

    /// The world without its log indexes, which only grow.
    fn identity(&self) -> String {
        let members = self.state.members.values();
        let members: Vec<_> = members
            .map(|member| (&member.id, member.draining))
            .collect();

        let places = self.state.assignments().map(|(key, assignment)| {
            let has_parent = self.state.topics[&key.topic].parent.is_some();
            let target = assignment.target.as_ref().map(|to| (&to.node, to.manual));
            (key.partition, has_parent, &assignment.owner, target)
        });
        let places: Vec<_> = places.collect();

        let planned = match &self.planned {
            Some(Command::SetTarget { key, target, .. }) => {
                let mut keys = self.state.assignments().map(|(key, _)| key);
                Some((keys.position(|other| other == *key), target))
            }
            _ => None,
        };
        let left = [self.disk_changes_left, self.orders_left];

        format!(
            "{members:?} {places:?} {:?} {planned:?} {left:?}",
            self.disks
        )
    }

    /// Runs `decide` on the heartbeats' reports.
    fn with_reports<T>(&self, decide: impl FnOnce(ReportedDiskUsage<'_>) -> T) -> T {
        let free_bytes = |condition| match condition {
            DiskCondition::Good | DiskCondition::Hung => 2 * MOVE_MIN_FREE_DISK_BYTES,
            DiskCondition::NearlyFull => PLACEMENT_MIN_FREE_DISK_BYTES,
            DiskCondition::Full => 0,
        };
        let disks = self.disks.iter();
        let free = disks.map(|(id, condition)| (id.clone(), free_bytes(*condition)));

        let tells_hangs = self.off != Some(Mutation::HangIsNotReported);
        let hung = self.disks.keys().filter(|id| tells_hangs && self.hangs(id));

        let sizes = self.state.assignments().map(|(key, _)| (key, 0)).collect();

        decide(ReportedDiskUsage {
            hung: &hung.cloned().collect(),
            ..ReportedDiskUsage::of_space(&sizes, &free.collect(), &StuckMoves::default())
        })
    }

    fn hangs(&self, node: &NodeId) -> bool {
        self.disks[node] == DiskCondition::Hung
    }

    fn receivers(&self) -> impl Iterator<Item = &NodeId> {
        let members = self.state.members.keys();

        members.filter(|id| self.state.can_receive_partitions(id))
    }

    /// Proposes a command as the leader does, and checks where it has put partitions.
    fn propose(&mut self, command: &Command) -> Result<(), Broken> {
        let is_judged =
            places_partitions(command) && !self.off.is_some_and(|off| off.skips_verdict(command));
        let verdict = match is_judged {
            true => self.with_reports(|disks| judge_placement(&self.state, disks, command)),
            false => PlacementVerdict::Propose,
        };

        let before = self.state.clone();
        match verdict {
            PlacementVerdict::Propose => apply(&mut self.state, command),
            PlacementVerdict::ProposeInstead(other) => apply(&mut self.state, &other),
            PlacementVerdict::Refuse(_) | PlacementVerdict::AllDisksHang => {}
        }

        let best = self.receivers().map(|id| self.disks[id]).min();
        for (key, now) in self.state.assignments() {
            let node = home(now);
            let had_it = |was: &Assignment| was.owner == *node || home(was) == node;
            let is_heir = before
                .assignment(key)
                .is_some_and(|was| was.owner != now.owner);
            if !is_heir && before.assignment(key).is_some_and(had_it) {
                continue;
            }

            if self.hangs(node) {
                return Err("a disk that hangs gets a partition");
            }
            if now.target.is_some() && self.disks[node] != DiskCondition::Good {
                return Err("a partition moves to a full disk");
            }
            if Some(self.disks[node]) > best {
                return Err("a partition begins on a full disk beside a better one");
            }
        }

        Ok(())
    }

    fn plan(&self) -> RebalancePlan {
        self.with_reports(|disks| {
            let disks = (self.off != Some(Mutation::PlannerIgnoresDisks)).then_some(disks);
            compute_rebalance_plan(&self.state, disks, ConcurrentMoveLimits::UNLIMITED)
        })
    }

    /// The moves that can end now.
    fn movable(&self) -> Vec<PartitionKey> {
        let can_end = |assignment: &Assignment| {
            assignment.target.is_some()
                && !self.hangs(&assignment.owner)
                && !self.hangs(home(assignment))
        };
        let moves = self
            .state
            .assignments()
            .filter(|(_, assignment)| can_end(assignment));

        moves.map(|(key, _)| key).collect()
    }

    /// What the operator can order now, each as the commands that it takes.
    fn orders(&self) -> Vec<Vec<Command>> {
        let first = self.state.topics.values().next().expect("none is deleted");
        let name = format!("t{}", self.orders_left);
        let mut orders = vec![
            vec![create(&name, 4)],
            vec![Command::GrowTopic {
                topic: first.id,
                partitions: first.partitions.len() as u32 + 2,
                full: Vec::new(),
                spreads: false,
            }],
            vec![Command::CreateChild {
                name: TopicName(name),
                partitions: 2,
                settings: TopicSettings::default(),
                full: Vec::new(),
                spreads: false,
                attachment: ChildAttachmentSpec {
                    parent: first.id,
                    delay_ms: 0,
                    at: WallMs(1),
                    tails: Vec::new(),
                },
            }],
        ];

        let (key, moved) = self.state.assignments().next().expect("none is deleted");
        for id in self.state.members.keys() {
            orders.push(vec![Command::SetDraining {
                id: id.clone(),
                draining: true,
            }]);
            orders.push(vec![Command::SetTarget {
                key,
                owner: moved.owner.clone(),
                epoch: moved.epoch,
                replaces: moved.target.as_ref().map(|to| to.move_id),
                seen: self.state.applied,
                target: id.clone(),
                manual: true,
            }]);
        }

        orders.extend(self.state.members.values().next().map(|lost| {
            let death = Command::MarkDead {
                id: lost.id.clone(),
                incarnation: lost.incarnation,
                deaths: lost.deaths,
            };
            let forget = Command::ForgetMember {
                id: lost.id.clone(),
                deaths: DeathGeneration(lost.deaths.0 + 1),
                full: Vec::new(),
                keeps_points: true,
            };
            vec![death, forget]
        }));

        orders
    }

    fn next(&self) -> Result<Vec<Self>, Broken> {
        let mut all = Vec::new();

        let conditions = [
            DiskCondition::Good,
            DiskCondition::NearlyFull,
            DiskCondition::Full,
            DiskCondition::Hung,
        ];
        for id in self
            .state
            .members
            .keys()
            .filter(|_| self.disk_changes_left > 0)
        {
            for condition in conditions.into_iter().filter(|new| *new != self.disks[id]) {
                let mut next = self.clone();
                next.disks.insert(id.clone(), condition);
                next.disk_changes_left -= 1;
                all.push(next);
            }
        }

        for order in self.orders().iter().filter(|_| self.orders_left > 0) {
            let mut next = self.clone();
            order.iter().try_for_each(|command| next.propose(command))?;
            next.orders_left -= 1;
            all.push(next);
        }

        let mut next = self.clone();
        if let Some(command) = next.planned.take() {
            next.propose(&command)?;
        } else {
            let plan = self.plan();
            for cancel in &plan.cancels {
                next.propose(&cancel.to_raft_command())?;
            }
            next.planned = plan.steps.first().map(PlannedMove::to_raft_command);
        }
        all.push(next);

        for key in self.movable() {
            let mut next = self.clone();
            finish_move(&mut next.state, key);
            all.push(next);
        }

        Ok(all)
    }

    /// Lets the planner work while the disks stay as they are, and checks where that ends.
    fn settle(mut self) -> Result<(), Broken> {
        for _ in 0..PASSES_MAX {
            let plan = self.plan();
            if plan.is_balanced() && self.movable().is_empty() {
                return self.check_at_rest();
            }

            for cancel in &plan.cancels {
                self.propose(&cancel.to_raft_command())?;
            }
            for step in &plan.steps {
                self.propose(&step.to_raft_command())?;
            }
            for key in self.movable() {
                finish_move(&mut self.state, key);
            }
        }

        Err("the planner never comes to rest")
    }

    fn check_at_rest(&self) -> Result<(), Broken> {
        let assignments = || self.state.assignments().map(|(_, assignment)| assignment);
        let good = self
            .receivers()
            .filter(|id| self.disks[*id] == DiskCondition::Good);
        let load = |id| {
            assignments()
                .filter(|assignment| home(assignment) == id)
                .count()
        };
        let loads: BTreeSet<usize> = good.map(load).collect();

        for assignment in assignments().filter(|assignment| self.state.is_alive(&assignment.owner))
        {
            let is_planned = assignment.target.as_ref().is_some_and(|to| !to.manual);
            if is_planned && self.hangs(home(assignment)) {
                return Err("a planned move waits for a disk that hangs");
            }
            if self.state.members[home(assignment)].draining && !loads.is_empty() {
                return Err("a drain waits beside a good disk");
            }
        }

        // A move that waits for a disk can be neither counted on nor undone.
        let is_any_waiting = assignments().any(|assignment| assignment.target.is_some());
        let spread = loads
            .last()
            .zip(loads.first())
            .map(|(most, least)| most - least);
        match !is_any_waiting && spread > Some(1) {
            true => Err("the good disks do not share the partitions evenly"),
            false => Ok(()),
        }
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to the state in or right after which it breaks.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let first = World::new(off);
    explore_in(Order::BreadthFirst, World::identity, first, |world| {
        world.clone().settle()?;
        world.next()
    })
}
