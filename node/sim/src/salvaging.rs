//! A partition is promoted from node to node, nodes are forgotten, and its topic is deleted or lost
//! in a recovery. In every state, each forgotten disk returns. It checks K3, K4 and P1.
//!
//! Invariants: the metadata and what a salvage makes of it are the code that a node runs; the
//! checker knows only which disk has which records.

use crate::hash::Hash128;
use crate::placing::{create, register};
use crate::search::explore_by;
use narad_core::ids::{
    CopyId, DeathGeneration, MoveId, NodeId, NodeIncarnation, Offset, PartitionIndex, PartitionKey,
    RaftIndex, RecoveryId,
};
use narad_core::meta::{Command, MetaState, QuorumRecovery, RaftLogPosition, Reply};
use narad_core::reclaim::first_offset_to_salvage;
use narad_core::salvage::SalvageFacts;
use std::collections::BTreeMap;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// `forget` drops the salvage points of the node's old copies.
    ForgetDropsPoint,
    /// A salvage point stays when a later owner is forgotten.
    PointOutlivesSuccessor,
    /// A salvage takes every topic that the cluster lacks for deleted.
    LostTopicCountsAsDeleted,
}

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const FIRST_DEATH: DeathGeneration = DeathGeneration(1);

#[derive(Clone, Debug, Hash)]
struct State {
    meta: MetaState,
    key: PartitionKey,
    /// Each node's copy and its records. A node owns the partition at most once.
    disks: BTreeMap<NodeId, (CopyId, Vec<u64>)>,
    is_deleted: bool,
}

/// `None` if the command is refused.
fn apply(meta: &mut MetaState, command: &Command) -> Option<()> {
    let reply = meta.apply(RaftIndex(meta.applied.0 + 1), command);
    matches!(reply, Reply::Done { .. }).then_some(())
}

impl State {
    fn next(&self, backup: &MetaState, off: Option<Mutation>) -> Vec<Self> {
        let mut all = vec![
            self.clone().delete_topic(),
            self.clone().recover_from(backup),
        ];
        for node in self.meta.members.keys() {
            all.push(self.clone().promote(node));
            all.push(self.clone().forget(node, off));
        }
        all.into_iter().flatten().collect()
    }

    /// A new owner begins with these records, and appends two.
    fn open_log(&mut self, mut records: Vec<u64>) {
        let Some(assignment) = self.meta.assignment(self.key) else {
            return;
        };

        let copy = CopyId {
            key: self.key,
            epoch: assignment.epoch,
        };
        records.extend([2 * copy.epoch.0, 2 * copy.epoch.0 + 1]);
        self.disks
            .entry(assignment.owner.clone())
            .or_insert((copy, records));
    }

    fn kill(&mut self, node: &NodeId) {
        let death = Command::MarkDead {
            id: node.clone(),
            incarnation: NodeIncarnation(1),
            deaths: DeathGeneration(0),
        };
        apply(&mut self.meta, &death);
    }

    /// The owner dies when `target` has all its records but the last.
    fn promote(mut self, target: &NodeId) -> Option<Self> {
        let before = self.meta.assignment(self.key)?.clone();
        let order = Command::SetTarget {
            key: self.key,
            owner: before.owner.clone(),
            epoch: before.epoch,
            replaces: None,
            seen: self.meta.applied,
            target: target.clone(),
            manual: true,
        };
        apply(&mut self.meta, &order)?;
        let move_id = MoveId(self.meta.applied.0);

        let mut copied = self.disks[&before.owner].1.clone();
        copied.pop();
        self.kill(&before.owner);

        let promotion = Command::ForcePromote {
            key: self.key,
            owner: before.owner,
            epoch: before.epoch,
            target: target.clone(),
            move_id,
            deaths: FIRST_DEATH,
            told_hwm: Offset(copied.len() as u64),
            staged_hwm: Offset(copied.len() as u64),
        };
        apply(&mut self.meta, &promotion)?;
        self.open_log(copied);
        Some(self)
    }

    fn forget(mut self, node: &NodeId, off: Option<Mutation>) -> Option<Self> {
        self.kill(node);

        let points_before = self.meta.salvage_points.clone();
        let command = Command::ForgetMember {
            id: node.clone(),
            deaths: FIRST_DEATH,
            full: Vec::new(),
            keeps_points: off != Some(Mutation::ForgetDropsPoint)
                && self.meta.should_keep_salvage_points(node),
        };
        apply(&mut self.meta, &command)?;
        if off == Some(Mutation::PointOutlivesSuccessor) && self.meta.salvage_points.is_empty() {
            self.meta.salvage_points = points_before;
        }

        self.open_log(Vec::new());
        Some(self)
    }

    fn delete_topic(mut self) -> Option<Self> {
        apply(
            &mut self.meta,
            &Command::DeleteTopic {
                topic: self.key.topic,
            },
        )?;
        self.is_deleted = true;
        Some(self)
    }

    /// The metadata goes back to before the topic, and a new topic gets its name.
    fn recover_from(mut self, backup: &MetaState) -> Option<Self> {
        let kept = RaftLogPosition {
            index: backup.applied,
            ..RaftLogPosition::default()
        };
        let recovery = QuorumRecovery {
            id: RecoveryId(1),
            kept,
        };

        self.meta = backup.clone();
        self.is_deleted = false;
        apply(&mut self.meta, &Command::Recovered { recovery })?;
        apply(&mut self.meta, &create("jobs", 1))?;
        Some(self)
    }

    fn check_salvage(&self, node: &NodeId, off: Option<Mutation>) -> Option<&'static str> {
        let (copy, records) = self.disks.get(node)?;
        let facts = SalvageFacts::for_node(&self.meta, node);

        let Some(assignment) = self.meta.assignment(self.key) else {
            if !self.meta.salvage_points.is_empty() {
                return Some("a salvage point outlives its topic");
            }
            let succeeds = facts.has_known_topic(self.key.topic)
                || off == Some(Mutation::LostTopicCountsAsDeleted);
            return (succeeds != self.is_deleted)
                .then_some("K4: a lost topic and a deleted one are confused");
        };

        let from = first_offset_to_salvage(facts.end_of(*copy), Offset(0));
        let (skipped, handed_over) = records.split_at(from.0 as usize);
        let is_served = |record| self.disks[&assignment.owner].1.contains(record);

        if !skipped.iter().all(is_served) {
            return Some("P1: a salvage skips a record that the cluster lacks");
        }
        handed_over
            .iter()
            .any(is_served)
            .then_some("K3: a salvage repeats a record that a promotion has carried")
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let mut backup = MetaState::default();
    for (disk, id) in (1..).zip(NODES) {
        apply(&mut backup, &register(id, disk));
    }

    let mut meta = backup.clone();
    apply(&mut meta, &create("jobs", 1));
    let key = PartitionKey {
        topic: meta.topic_id_for_raft_index(meta.applied),
        partition: PartitionIndex(0),
    };
    let mut first = State {
        meta,
        key,
        disks: BTreeMap::new(),
        is_deleted: false,
    };
    first.open_log(Vec::new());

    let broken = |state: &State| {
        state
            .meta
            .forgotten
            .iter()
            .find_map(|node| state.check_salvage(node, off))
    };
    explore_by(Hash128::of, first, |state| state.next(&backup, off), broken)
}
