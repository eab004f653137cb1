//! Checks the invariants of the metadata after a command, for tests, the simulator and model
//! checks.
//!
//! The checks change nothing. A violation is a bug in a command's preconditions; no command may
//! cause one.

use crate::ids::{DeathGeneration, Epoch, PartitionKey};
use crate::meta::{Assignment, MetaState};
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;

impl MetaState {
    /// Checks everything that must hold of one state.
    ///
    /// # Errors
    /// A sentence about the first thing that does not hold.
    pub fn check_invariants(&self) -> Result<(), String> {
        let mut moves = BTreeSet::new();
        for (key, assignment) in self.assignments() {
            self.check_assignment(key, assignment)?;
            if let Some(target) = &assignment.target
                && !moves.insert(target.move_id)
            {
                return Err(format!("{key}: move {} runs twice", target.move_id));
            }
        }

        if self.names.len() != self.topics.len() {
            return Err(format!(
                "{} names for {} topics",
                self.names.len(),
                self.topics.len()
            ));
        }
        for (id, topic) in self.topics.iter() {
            if topic.id != *id || self.names.get(&topic.name) != Some(id) {
                return Err(format!("topic {} is not under its name", topic.name));
            }
            if topic.partitions.is_empty() || !self.has_applied_topic_creation(*id) {
                return Err(format!("topic {} is empty or of the future", topic.name));
            }
        }

        for schedule in self.schedules.values() {
            let name = &schedule.name;
            let Some(topic) = self.topics.get(&schedule.topic) else {
                return Err(format!("schedule {name} has no topic"));
            };
            if let Some(claim) = schedule.claim
                && (schedule.is_paused
                    || topic.partitions.get(claim.partition.0 as usize).is_none())
            {
                return Err(format!("schedule {name} has a claim that cannot be sent"));
            }
        }

        if let Some(id) = self
            .forgotten
            .iter()
            .find(|id| !self.removed.contains_key(*id))
        {
            return Err(format!("{id} was given up and is not removed"));
        }
        for (id, member) in &self.members {
            if member.id != *id || self.removed.contains_key(id) {
                return Err(format!("member {id} is under another id, or removed"));
            }
            if member.past.contains(&member.incarnation) {
                return Err(format!("member {id} has an incarnation of the past"));
            }
        }

        Ok(())
    }

    fn check_assignment(&self, key: PartitionKey, assignment: &Assignment) -> Result<(), String> {
        if assignment.epoch < Epoch(1) {
            return Err(format!("{key}: epoch {}", assignment.epoch));
        }
        if !self.members.contains_key(&assignment.owner) {
            return Err(format!("{key}: owner {} is no member", assignment.owner));
        }
        if assignment.born < Epoch(1) || assignment.born > assignment.epoch {
            return Err(format!(
                "{key}: born in epoch {} of {}",
                assignment.born, assignment.epoch
            ));
        }
        if assignment.changed > self.applied {
            return Err(format!("{key}: changed in the future"));
        }

        if let Some(target) = &assignment.target {
            if target.node == assignment.owner {
                return Err(format!("{key}: moves to its owner"));
            }
            if !self.members.contains_key(&target.node) {
                return Err(format!("{key}: target {} is no member", target.node));
            }
            if assignment
                .ended
                .iter()
                .any(|entry| entry.owner == target.node)
            {
                return Err(format!("{key}: target {} has an old copy", target.node));
            }
            let handoff = target.handoff.map_or(u64::MAX, |id| id.0);
            if target.move_id.0 >= handoff {
                return Err(format!("{key}: handoff {handoff} before its move"));
            }
        }

        let mut previous_epoch = Epoch(0);
        for ended in &assignment.ended {
            if ended.epoch <= previous_epoch || ended.epoch >= assignment.epoch {
                return Err(format!("{key}: ended epoch {} out of order", ended.epoch));
            }
            previous_epoch = ended.epoch;
            if ended.owner == assignment.owner {
                return Err(format!("{key}: the owner keeps an old copy too"));
            }
            if !self.members.contains_key(&ended.owner) {
                return Err(format!("{key}: old owner {} is no member", ended.owner));
            }
        }

        Ok(())
    }

    /// Checks what must hold between the states before and after one command.
    ///
    /// # Errors
    /// A sentence about the first thing that does not hold.
    pub fn check_transition_invariants(&self, next: &Self) -> Result<(), String> {
        if next.applied <= self.applied {
            return Err(format!("applied {} after {}", next.applied, self.applied));
        }
        if next.oldest_release < self.oldest_release {
            return Err("a finalisation is undone".into());
        }

        for (key, old) in self.assignments() {
            let Some(new) = next.assignment(key) else {
                continue;
            };
            if new.epoch < old.epoch {
                return Err(format!("{key}: epoch fell to {}", new.epoch));
            }
            if new.epoch == old.epoch && new.owner != old.owner {
                return Err(format!("{key}: two owners in epoch {}", new.epoch));
            }
            if new.born != old.born
                && (new.born != new.epoch || !next.forgotten.contains(&old.owner))
            {
                return Err(format!(
                    "{key}: begins anew though its owner was not given up"
                ));
            }
            if new.epoch == old.epoch && old.opened && !new.opened {
                return Err(format!("{key}: no longer opened"));
            }
            let has_ended = |epoch: Epoch| new.ended.iter().any(|entry| entry.epoch == epoch);
            let begins_anew = new.born == new.epoch;
            if new.epoch == old.epoch.next() && !has_ended(old.epoch) && !begins_anew {
                return Err(format!("{key}: epoch {} left no entry", old.epoch));
            }
        }

        for id in self.topics.keys().chain(next.topics.keys()) {
            if !self.topics.contains_key(id) && id.0 <= self.applied.0 {
                return Err(format!("topic t{id} came back"));
            }
        }

        for (id, old) in &self.members {
            let deaths = next
                .members
                .get(id)
                .map_or(old.deaths, |member| member.deaths);
            if deaths < old.deaths || deaths > DeathGeneration(old.deaths.0 + 1) {
                return Err(format!("member {id}: deaths {} to {deaths}", old.deaths));
            }
        }

        Ok(())
    }
}
