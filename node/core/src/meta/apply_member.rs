//! Applies commands about members: registration, marking dead or alive, draining and removal.
//!
//! Invariants: a death is counted once and only for the process that was silent (R6, R11); a drain
//! flag survives everything but its own cancelling and the removal; a member is removed only when
//! it holds no needed data; a removed id or a wiped disk never rejoins unnoticed.

use super::apply::{ApplyResult, bad_settings_refusal};
use crate::defaults::{MEMBER_FIELD_MAX_BYTES, MEMBERS_MAX, PAST_NODE_INCARNATIONS_MAX};
use crate::ids::{DeathGeneration, NodeId, NodeIncarnation, RaftIndex};
use crate::meta::frozen_features::FrozenFeature;
use crate::meta::{Command, Member, MemberStatus, MetaState, Refusal, TopicSettings};
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;

impl MetaState {
    pub(super) fn apply_member_command(
        &mut self,
        index: RaftIndex,
        command: &Command,
    ) -> ApplyResult {
        match command {
            Command::Register {
                id,
                addr,
                bulk_addr,
                http_addr,
                incarnation,
                disk,
                shards,
                version,
            } => self.register(Member {
                id: id.clone(),
                addr: addr.clone(),
                bulk_addr: bulk_addr.clone(),
                http_addr: http_addr.clone(),
                incarnation: *incarnation,
                disk: *disk,
                shards: *shards,
                version: version.clone(),
                status: MemberStatus::Alive,
                deaths: DeathGeneration(0),
                draining: false,
                draining_changed: RaftIndex(0),
                registered: index,
                past: Vec::new(),
            }),
            Command::MarkDead {
                id,
                incarnation,
                deaths,
            } => {
                let member =
                    self.member_if_unchanged(id, *incarnation, *deaths, MemberStatus::Alive)?;
                member.status = MemberStatus::Dead;
                member.deaths = DeathGeneration(deaths.0 + 1);
                Ok(index)
            }
            Command::MarkAlive {
                id,
                incarnation,
                deaths,
            } => {
                let member =
                    self.member_if_unchanged(id, *incarnation, *deaths, MemberStatus::Dead)?;
                member.status = MemberStatus::Alive;
                Ok(index)
            }
            Command::SetDraining { id, draining } => {
                self.set_draining(index, core::slice::from_ref(id), *draining)
            }
            Command::SetDrainingTogether { ids, draining } => {
                self.set_draining(index, ids, *draining)
            }
            Command::RemoveMember { id, drain } => self.remove_member(index, id, *drain),
            Command::ForgetMember {
                id,
                deaths,
                full,
                keeps_points,
            } => self.forget_member(index, id, *deaths, full, *keeps_points),
            Command::SetLentVotes { lent } => {
                self.lent_votes.clone_from(lent);
                Ok(index)
            }
            _ => unreachable!("not a command about members"),
        }
    }

    fn set_draining(&mut self, index: RaftIndex, ids: &[NodeId], draining: bool) -> ApplyResult {
        for id in ids {
            self.member_status(id)?;
        }

        for id in ids {
            let member = self.member_mut(id);
            if member.draining != draining {
                member.draining = draining;
                member.draining_changed = index;
            }
        }
        Ok(index)
    }

    /// The member, if its incarnation, death count and status are still those that the command
    /// expects.
    fn member_if_unchanged(
        &mut self,
        id: &NodeId,
        incarnation: NodeIncarnation,
        deaths: DeathGeneration,
        wanted: MemberStatus,
    ) -> Result<&mut Member, Refusal> {
        self.member_status(id)?;
        let member = &self.members[id];
        if member.incarnation != incarnation {
            return Err(Refusal::OldIncarnation);
        }
        if member.deaths != deaths {
            return Err(Refusal::OtherDeath);
        }
        if member.status != wanted {
            return Err(Refusal::WrongStatus);
        }
        Ok(self.member_mut(id))
    }

    fn member_mut(&mut self, id: &NodeId) -> &mut Member {
        Arc::make_mut(
            self.members
                .get_mut(id)
                .expect("the guard found the member"),
        )
    }

    /// Refuses a node whose release lacks a feature that the cluster uses. Only a replay of an old
    /// log needs this and the next check; [`super::frozen_features`] says why.
    fn check_release(&self, member: &Member) -> Result<(), Refusal> {
        if self.allows_extras && member.lacks(FrozenFeature::Extras) {
            return Err(bad_settings_refusal(format!(
                "this cluster's records have headers or delays, which release {} would lose; upgrade the node",
                member.version
            )));
        }

        if self.allows_compaction && member.lacks(FrozenFeature::Compaction) {
            return Err(bad_settings_refusal(format!(
                "this cluster has compacted segments, which release {} cannot read; upgrade the node",
                member.version
            )));
        }

        let mut queues = self.topics.values().flat_map(|topic| &topic.queue);
        if member.lacks(FrozenFeature::Redrives)
            && queues.any(|queue| member.lacks(queue.required_cluster_feature()))
        {
            return Err(bad_settings_refusal(format!(
                "a topic has a redrive or attributes of SQS, which release {} does not know; upgrade the node",
                member.version
            )));
        }

        let uses_queue_commands = |settings: &TopicSettings| {
            settings.delete_acked || settings.feed_only || settings.paused
        };
        if member.lacks(FrozenFeature::QueueCommands)
            && self
                .topics
                .values()
                .any(|topic| uses_queue_commands(&topic.settings))
        {
            return Err(bad_settings_refusal(format!(
                "a topic is paused, deletes what is acked or only feeds, which release {} does not know; upgrade the node",
                member.version
            )));
        }

        let mut topics = self.topics.values();
        if member.lacks(FrozenFeature::JobControl)
            && topics.any(|topic| topic.settings.dedup_until_done || topic.forgotten_ids.is_some())
        {
            return Err(bad_settings_refusal(format!(
                "a topic has dedup_until_done or has forgotten its ids, which release {} does not know; upgrade the node",
                member.version
            )));
        }

        let mut topics = self.topics.values();
        if member.lacks(FrozenFeature::MaxRate)
            && topics.any(|topic| topic.settings.max_rate.is_some())
        {
            return Err(bad_settings_refusal(format!(
                "a topic has a max_rate, which release {} does not know; upgrade the node",
                member.version
            )));
        }

        Ok(())
    }

    /// Refuses a node whose release could not read where partitions and votes have gone.
    fn check_release_knows_placement(&self, member: &Member) -> Result<(), Refusal> {
        let lacks_points =
            !self.salvage_points.is_empty() && member.lacks(FrozenFeature::SalvagePoints);
        let lacks_votes = !self.lent_votes.is_empty() && member.lacks(FrozenFeature::LentVotes);

        if lacks_points || lacks_votes {
            return Err(bad_settings_refusal(format!(
                "this cluster has salvage points or lent votes, which release {} does not know; upgrade the node",
                member.version
            )));
        }

        if self.spreads_partitions && member.lacks(FrozenFeature::LoadSpreading) {
            return Err(bad_settings_refusal(format!(
                "this cluster has placed partitions by a rule that release {} does not know; upgrade the node",
                member.version
            )));
        }
        Ok(())
    }

    /// Adds a member, or replaces its entry by that of a new process of the same node.
    fn register(&mut self, mut new: Member) -> ApplyResult {
        let index = new.registered;
        check_member(&new)?;
        if self.removed.contains_key(&new.id) {
            return Err(Refusal::MemberRemoved);
        }
        self.check_not_finalized_against(&new)?;
        self.check_release(&new)?;
        self.check_release_knows_placement(&new)?;

        let Some(old) = self.members.get(&new.id) else {
            if self.members.len() >= MEMBERS_MAX {
                return Err(bad_settings_refusal(format!(
                    "the cluster has {MEMBERS_MAX} members, the most allowed; decommission one first"
                )));
            }
            self.members.insert(new.id.clone(), Arc::new(new));
            return Ok(index);
        };

        if old.incarnation == new.incarnation {
            // A repeated command. It does not revive a process that was marked dead since:
            // MarkAlive does, which knows that the process answers (R11).
            return Ok(old.registered);
        }
        if old.past.contains(&new.incarnation) {
            return Err(Refusal::OldIncarnation);
        }
        // A wiped disk may take over the id only while the cluster needs nothing from the old one.
        if old.disk != new.disk && !self.partition_counts(&new.id).is_empty() {
            return Err(Refusal::OtherDisk);
        }

        // The death count and a drain outlive the process.
        new.deaths = old.deaths;
        new.draining = old.draining;
        new.draining_changed = old.draining_changed;
        new.past = old.past.clone();
        new.past.push(old.incarnation);
        if new.past.len() > PAST_NODE_INCARNATIONS_MAX {
            new.past.remove(0);
        }

        self.members.insert(new.id.clone(), Arc::new(new));
        Ok(index)
    }

    fn remove_member(&mut self, index: RaftIndex, id: &NodeId, drain: RaftIndex) -> ApplyResult {
        let status = self.member_status(id)?;
        let changed = self.members[id].draining_changed;
        if changed != drain {
            // The drain was cancelled since, and perhaps restarted, so the node may have accepted
            // records in between.
            return Err(Refusal::ChangedSince { changed });
        }
        // A dead node cannot have said that its ingress WAL is empty.
        if status == MemberStatus::Dead || !self.members[id].draining {
            return Err(Refusal::WrongStatus);
        }
        if !self.partition_counts(id).is_empty() {
            return Err(Refusal::StillHolds);
        }
        self.members.remove(id);
        self.removed.insert(id.clone(), index);
        Ok(index)
    }
}

fn check_member(member: &Member) -> Result<(), Refusal> {
    NodeId::parse(member.id.as_str()).map_err(|error| Refusal::BadName {
        detail: format!("node id {:?} {error}", member.id.as_str()),
    })?;

    for (field, text, is_required) in [
        ("address", &member.addr, true),
        ("bulk address", &member.bulk_addr, true),
        ("admin address", &member.http_addr, false),
        ("version", &member.version, false),
    ] {
        if text.len() > MEMBER_FIELD_MAX_BYTES || (is_required && text.is_empty()) {
            return Err(bad_settings_refusal(format!(
                "the {field} of node {} must have 1 to {MEMBER_FIELD_MAX_BYTES} bytes",
                member.id
            )));
        }
    }

    if member.shards == 0 {
        return Err(bad_settings_refusal(format!(
            "node {} must have at least one shard",
            member.id
        )));
    }
    Ok(())
}
