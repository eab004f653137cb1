//! Tests of the metadata machine: each guard by a case, all of them together by random commands.

mod children;
mod finalization;
mod forget;
mod heritage;
mod index;
mod lasting_access;
mod members;
mod moves;
mod old_members;
mod queues;
mod random;
mod schedules;
mod topics;

use super::*;
use crate::ids::*;
use alloc::format;

/// A state with the tests' shorthand around it; every step checks the invariants.
pub(crate) struct World {
    pub(crate) state: MetaState,
}

impl World {
    /// `nodes` members n1.., all alive.
    pub(crate) fn new(nodes: u64) -> Self {
        let mut world = Self {
            state: MetaState::default(),
        };
        for number in 1..=nodes {
            world.done(register(number, number * 100, number));
        }
        world
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Reply {
        let before = self.state.clone();
        let reply = self.state.apply(RaftIndex(before.applied.0 + 1), command);
        self.state.check_invariants().expect("invariants");
        before
            .check_transition_invariants(&self.state)
            .expect("successor");
        let differs = |(key, now): (PartitionKey, &Assignment)| {
            let same_children =
                before.child_topics(key.topic) == self.state.child_topics(key.topic);
            (before.assignment(key) != Some(now) || !same_children).then_some(key)
        };
        let keys = before.assignments().map(|(key, _)| key);
        let deleted = keys.filter(|key| self.state.assignment(*key).is_none());
        let changed = self.state.assignments().filter_map(differs);
        let mut changed: alloc::vec::Vec<_> = changed.chain(deleted).collect();
        changed.sort_unstable();
        assert_eq!(
            self.state.partitions_changed_since(&before),
            changed,
            "what changed is told, and nothing else"
        );
        let told: alloc::vec::Vec<_> = self.state.topics_with_new_policy_since(&before).collect();
        for (old, new) in before
            .topics
            .values()
            .filter_map(|old| Some((old, self.state.topics.get(&old.id)?)))
        {
            assert!(told.contains(&old.id) || old.delivery_policy() == new.delivery_policy());
        }

        // The index is sometimes current and sometimes several commands behind.
        if self.state.applied.0.is_multiple_of(3) {
            self.state.update_index();
        }
        index::assert_counts_match_a_recount(&self.state);

        if matches!(reply, Reply::Refused { .. }) {
            let mut unchanged = before;
            unchanged.applied = self.state.applied;
            assert_eq!(unchanged, self.state, "a refused command changes nothing");
        }
        reply
    }

    pub(crate) fn done(&mut self, command: Command) -> u64 {
        match self.apply(&command) {
            Reply::Done { index } => index.0,
            Reply::Refused { refusal } => panic!("{command:?}: {refusal:?}"),
        }
    }

    pub(crate) fn refused(&mut self, command: &Command) -> Refusal {
        match self.apply(command) {
            Reply::Refused { refusal } => refusal,
            Reply::Done { .. } => panic!("{command:?} was done"),
        }
    }

    pub(crate) fn topic(&mut self, name_: &str, partitions: u32, parent: Option<&str>) -> TopicId {
        let index = self.done(create(name_, partitions, parent));
        self.state.topic_id_for_raft_index(RaftIndex(index))
    }

    pub(crate) fn owners(&self, topic: TopicId) -> alloc::vec::Vec<NodeId> {
        let topic = &self.state.topics[&topic];
        topic.partitions.iter().map(|a| a.owner.clone()).collect()
    }

    pub(crate) fn at(&self, key: PartitionKey) -> &Assignment {
        self.state.assignment(key).expect("stands")
    }

    pub(crate) fn set_target(&self, key: PartitionKey, target: u64) -> Command {
        let now = self.at(key);
        Command::SetTarget {
            key,
            owner: now.owner.clone(),
            epoch: now.epoch,
            replaces: now.target.as_ref().map(|t| t.move_id),
            seen: self.state.applied,
            target: node(target),
            manual: false,
        }
    }

    pub(crate) fn begin(&self, key: PartitionKey) -> Command {
        let now = self.at(key);
        let target = now.target.as_ref().expect("moves");
        Command::BeginHandoff {
            key,
            owner: now.owner.clone(),
            target: target.node.clone(),
            move_id: target.move_id,
        }
    }

    pub(crate) fn complete(&self, key: PartitionKey, captured_end: u64) -> Command {
        let now = self.at(key);
        let target = now.target.as_ref().expect("moves");
        Command::CompleteMove {
            key,
            owner: now.owner.clone(),
            target: target.node.clone(),
            move_id: target.move_id,
            handoff_id: target.handoff.expect("handoff"),
            captured_end: Offset(captured_end),
        }
    }

    pub(crate) fn promote(&self, key: PartitionKey, staged: u64, told: u64) -> Command {
        let now = self.at(key);
        let target = now.target.as_ref().expect("moves");
        Command::ForcePromote {
            key,
            owner: now.owner.clone(),
            epoch: now.epoch,
            target: target.node.clone(),
            move_id: target.move_id,
            deaths: self.state.members[&now.owner].deaths,
            staged_hwm: Offset(staged),
            told_hwm: Offset(told),
        }
    }

    pub(crate) fn kill(&mut self, number: u64) {
        let command = mark_dead(&self.state, number);
        self.done(command);
    }

    pub(crate) fn revive(&mut self, number: u64) {
        let member = &self.state.members[&node(number)];
        let command = Command::MarkAlive {
            id: node(number),
            incarnation: member.incarnation,
            deaths: member.deaths,
        };
        self.done(command);
    }
}

pub(crate) fn node(number: u64) -> NodeId {
    NodeId(format!("n{number}"))
}

pub(crate) fn name(text: &str) -> TopicName {
    TopicName(text.into())
}

pub(crate) fn register(number: u64, incarnation: u64, disk: u64) -> Command {
    Command::Register {
        id: node(number),
        addr: format!("127.0.0.1:{}", 7000 + number),
        bulk_addr: format!("127.0.0.1:{}", 8000 + number),
        http_addr: "".into(),
        incarnation: NodeIncarnation(incarnation),
        disk,
        shards: 2,
        version: "0.1.0".into(),
    }
}

fn member(number: u64, release: &str) -> Command {
    let mut command = register(number, number * 100, number);
    if let Command::Register { version, .. } = &mut command {
        *version = release.into();
    }
    command
}

pub(crate) fn mark_dead(state: &MetaState, number: u64) -> Command {
    let member = &state.members[&node(number)];
    Command::MarkDead {
        id: node(number),
        incarnation: member.incarnation,
        deaths: member.deaths,
    }
}

/// The removal of a member, decided on the state of this moment.
pub(crate) fn remove(world: &World, number: u64) -> Command {
    let id = node(number);
    let member = world.state.members.get(&id);
    Command::RemoveMember {
        drain: member.map_or(RaftIndex(0), |member| member.draining_changed),
        id,
    }
}

pub(crate) fn drain(number: u64, draining: bool) -> Command {
    Command::SetDraining {
        id: node(number),
        draining,
    }
}

pub(crate) fn create(name_: &str, partitions: u32, parent: Option<&str>) -> Command {
    Command::CreateTopic {
        name: name(name_),
        partitions,
        parent: parent.map(name),
        settings: TopicSettings::default(),
    }
}

pub(crate) fn key(topic: TopicId, partition: u32) -> PartitionKey {
    PartitionKey {
        topic,
        partition: PartitionIndex(partition),
    }
}
