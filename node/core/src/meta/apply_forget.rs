//! Applies the command that forgets a dead node permanently: its partitions restart empty on other
//! nodes.
//!
//! Invariants: only a dead node is forgotten, and only if it has not come back since the operator
//! checked; every partition gets a living owner; the new epoch starts empty, and records in other
//! nodes' old copies are dispatched into it; the forgotten node's state is never mistaken for a
//! member's.

use super::apply::ApplyResult;
use crate::ids::{CopyId, DeathGeneration, NodeId, Offset, PartitionKey, RaftIndex};
use crate::meta::{Assignment, EpochEndCause, MemberStatus, MetaState, Refusal, SalvagePoint};
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The most salvage points in the metadata. A node has old copies only of its latest moves, so this
/// lasts for many forgotten nodes. The oldest go first, which costs duplicates.
const SALVAGE_POINTS_MAX: usize = 4_096;

impl MetaState {
    /// The partitions that `node` owns, which forgetting it would lose, in key order.
    pub fn partitions_owned_by<'a>(
        &'a self,
        node: &'a NodeId,
    ) -> impl Iterator<Item = (PartitionKey, &'a Assignment)> {
        self.assignments().filter(move |(_, a)| a.owner == *node)
    }

    /// The partitions of `node` that have no possible next owner, because every eligible member
    /// keeps an old copy (R1), in key order. Old copies are reclaimed only while an owner serves,
    /// so waiting does not help; adding a node does.
    pub fn partitions_without_next_owner(&self, node: &NodeId) -> Vec<PartitionKey> {
        let receivers: Vec<&NodeId> = self
            .members
            .keys()
            .filter(|id| *id != node && self.can_receive_partitions(id))
            .collect();
        let keeps = |a: &Assignment, id: &NodeId| a.ended.iter().any(|ended| ended.owner == *id);
        self.partitions_owned_by(node)
            .filter(|(_, a)| !receivers.is_empty() && receivers.iter().all(|id| keeps(a, id)))
            .map(|(key, _)| key)
            .collect()
    }

    /// Whether the command that forgets `node` should keep salvage points.
    pub fn should_keep_salvage_points(&self, node: &NodeId) -> bool {
        self.partition_counts(node).ended > 0
    }

    fn keep_salvage_points(&mut self, node: &NodeId) {
        let mut points = Vec::clone(&self.salvage_points);
        for (key, assignment) in self.assignments() {
            let own_epochs = assignment.ended.iter().filter(|ended| ended.owner == *node);
            points.extend(own_epochs.map(|ended| SalvagePoint {
                node: node.clone(),
                copy: CopyId {
                    key,
                    epoch: ended.epoch,
                },
                end: ended.end,
            }));
        }

        points.drain(..points.len().saturating_sub(SALVAGE_POINTS_MAX));
        self.salvage_points = Arc::new(points);
    }

    pub(super) fn drop_salvage_points(&mut self, is_void: impl Fn(PartitionKey) -> bool) {
        Arc::make_mut(&mut self.salvage_points).retain(|point| !is_void(point.copy.key));
    }

    /// Removes a dead member for good. Its partitions begin anew on other nodes, and its old copies
    /// and inbound moves are dropped.
    pub(super) fn forget_member(
        &mut self,
        index: RaftIndex,
        id: &NodeId,
        deaths: DeathGeneration,
        full: &[NodeId],
        keeps_points: bool,
    ) -> ApplyResult {
        let status = self.member_status(id)?;
        if self.members[id].deaths != deaths {
            return Err(Refusal::OtherDeath);
        }
        if status != MemberStatus::Dead {
            return Err(Refusal::WrongStatus);
        }
        let heirs = self.heirs(id, full)?;

        if keeps_points {
            self.keep_salvage_points(id);
        }
        // What earlier owners had passed on to this one is lost with it.
        self.drop_salvage_points(|key| heirs.contains_key(&key));

        let keys: Vec<PartitionKey> = self.assignments().map(|(key, _)| key).collect();
        for key in keys {
            let current = self.assignment(key).expect("listed just now");
            let involves_member = current.owner == *id
                || current
                    .target
                    .as_ref()
                    .is_some_and(|target| target.node == *id)
                || current.ended.iter().any(|ended| ended.owner == *id);
            if !involves_member {
                continue;
            }

            self.change_assignment(key, |assignment| {
                assignment.ended.retain(|ended| ended.owner != *id);
                if assignment
                    .target
                    .as_ref()
                    .is_some_and(|target| target.node == *id)
                {
                    assignment.target = None;
                    assignment.changed = index;
                }
                if let Some(heir) = heirs.get(&key) {
                    assignment.owner = heir.clone();
                    assignment.epoch = assignment.epoch.next();
                    assignment.born = assignment.epoch;
                    assignment.target = None;
                    assignment.opened = false;
                    assignment.changed = index;
                    for ended in &mut assignment.ended {
                        ended.end = EpochEndCause::Forgotten;
                    }
                }
            });
        }

        for key in heirs.keys() {
            self.clamp_child_start_offsets(*key, Offset(0));
        }

        self.members.remove(id);
        self.removed.insert(id.clone(), index);
        self.forgotten.insert(id.clone());
        Ok(index)
    }

    /// Who owns each of the node's partitions next: the receiver with the fewest partitions, then
    /// with the fewest of the topic, that keeps no old copy of it (R1). Those in `full` come last.
    fn heirs(
        &self,
        forgotten: &NodeId,
        full: &[NodeId],
    ) -> Result<BTreeMap<PartitionKey, NodeId>, Refusal> {
        let mut load: BTreeMap<&NodeId, usize> = self
            .members
            .keys()
            .filter(|id| self.can_receive_partitions(id))
            .map(|id| (id, 0))
            .collect();
        let mut load_by_topic = BTreeMap::new();
        for (key, assignment) in self.assignments() {
            let future_owner = assignment
                .target
                .as_ref()
                .map_or(&assignment.owner, |running| &running.node);
            if let Some(count) = load.get_mut(future_owner) {
                *count += 1;
                *load_by_topic
                    .entry((key.topic, future_owner))
                    .or_insert(0_usize) += 1;
            }
        }

        let mut heirs = BTreeMap::new();
        for (key, assignment) in self.partitions_owned_by(forgotten) {
            // A running move is abandoned when its source is forgotten.
            if let Some(target) = &assignment.target
                && let Some(count) = load.get_mut(&target.node)
            {
                *count -= 1;
            }

            let has_old_copy =
                |id: &NodeId| assignment.ended.iter().any(|ended| ended.owner == *id);
            let heir = load
                .keys()
                .copied()
                .filter(|id| !has_old_copy(id))
                .min_by_key(|&id| {
                    let topic_load = load_by_topic.get(&(key.topic, id)).copied().unwrap_or(0);
                    (full.contains(id), load[id], topic_load, id)
                });
            let Some(heir) = heir else {
                return Err(if load.is_empty() {
                    Refusal::NoReceiver
                } else {
                    Refusal::TargetHoldsOldCopy
                });
            };

            *load.get_mut(heir).expect("it was found there") += 1;
            *load_by_topic.entry((key.topic, heir)).or_insert(0) += 1;
            heirs.insert(key, heir.clone());
        }
        Ok(heirs)
    }
}
