//! How long the owner of a moving partition has been dead, as its target sees it.
//!
//! Invariants: the whole wait applies to a single death, from when this node applied it; a revival
//! or another death restarts the wait; the worker is notified once when the wait is over, and again
//! when that death ends.

use super::InboundMoveInput;
use crate::ids::{DeathGeneration, MonoMs, PartitionKey};
use crate::meta::{MemberStatus, MetaState};

/// A timer on the owner's current death, which gates a forced promotion.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeadOwnerTimer {
    wait_ms: u64,
    seen: Option<(DeathGeneration, MonoMs)>,
    notified: bool,
}

impl DeadOwnerTimer {
    /// Creates a timer that fires `wait_ms` after the partition's owner is marked dead.
    pub const fn new(wait_ms: u64) -> Self {
        Self {
            wait_ms,
            seen: None,
            notified: false,
        }
    }

    /// Checks the applied `state` at `now`, and returns an input for the worker of `key` if
    /// anything changed. Call after every applied version and periodically.
    pub fn observe_metadata(
        &mut self,
        key: PartitionKey,
        state: &MetaState,
        now: MonoMs,
    ) -> Option<InboundMoveInput> {
        let current_death = state
            .assignment(key)
            .and_then(|assignment| state.members.get(&assignment.owner))
            .filter(|member| member.status == MemberStatus::Dead)
            .map(|member| member.deaths);
        let Some(deaths) = current_death else {
            let was_dead = self.seen.take().is_some();
            self.notified = false;
            return was_dead.then_some(InboundMoveInput::OwnerAlive);
        };

        match self.seen {
            Some((seen, since)) if seen == deaths => {
                if self.notified || now.since(since) < self.wait_ms {
                    return None;
                }
                self.notified = true;
                Some(InboundMoveInput::OwnerDeadLongEnough { deaths })
            }
            // A new death restarts the wait. If another came before, the owner was alive in
            // between.
            _ => {
                let is_first_death = self.seen.replace((deaths, now)).is_none();
                self.notified = false;
                (!is_first_death).then_some(InboundMoveInput::OwnerAlive)
            }
        }
    }

    /// A copy with times relative to `now`, so that model checks treat timers that behave alike as
    /// equal.
    pub fn with_normalized_times(&self, now: MonoMs) -> Self {
        Self {
            seen: self.seen.map(|(deaths, at)| (deaths, at.rebased(now))),
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{NodeId, NodeIncarnation, PartitionIndex, RaftIndex, TopicId, TopicName};
    use crate::meta::{Command, TopicSettings};

    fn applied(state: &mut MetaState, command: &Command) {
        let index = RaftIndex(state.applied.0 + 1);
        let _ = state.apply(index, command);
    }

    fn one_owner() -> (MetaState, PartitionKey, NodeId) {
        let mut state = MetaState::default();
        let id = NodeId("a".into());
        let register = Command::Register {
            id: id.clone(),
            addr: "h:1".into(),
            bulk_addr: "h:2".into(),
            http_addr: "h:3".into(),
            incarnation: NodeIncarnation(1),
            disk: 1,
            shards: 1,
            version: "1".into(),
        };
        applied(&mut state, &register);

        let create = Command::CreateTopic {
            name: TopicName("t".into()),
            partitions: 1,
            parent: None,
            settings: TopicSettings::default(),
        };
        applied(&mut state, &create);

        let key = PartitionKey {
            topic: TopicId(state.applied.0),
            partition: PartitionIndex(0),
        };
        (state, key, id)
    }

    #[test]
    fn one_death_is_waited_out_whole_and_reported_once() {
        let (mut state, key, id) = one_owner();
        let mut watch = DeadOwnerTimer::new(100);
        assert_eq!(watch.observe_metadata(key, &state, MonoMs(0)), None);
        let (dead, alive) = deaths_of(&state, &id);
        applied(&mut state, &dead);
        assert_eq!(watch.observe_metadata(key, &state, MonoMs(10)), None);
        assert_eq!(watch.observe_metadata(key, &state, MonoMs(109)), None);
        let input = watch.observe_metadata(key, &state, MonoMs(110));
        assert!(matches!(
            input,
            Some(InboundMoveInput::OwnerDeadLongEnough { .. })
        ));
        assert_eq!(watch.observe_metadata(key, &state, MonoMs(500)), None);
        applied(&mut state, &alive);
        let input = watch.observe_metadata(key, &state, MonoMs(510));
        assert_eq!(input, Some(InboundMoveInput::OwnerAlive));
    }

    #[test]
    fn another_death_is_waited_out_anew_even_when_the_life_between_was_not_seen() {
        let (mut state, key, id) = one_owner();
        let mut watch = DeadOwnerTimer::new(100);
        let (dead, alive) = deaths_of(&state, &id);
        applied(&mut state, &dead);
        assert_eq!(watch.observe_metadata(key, &state, MonoMs(0)), None);
        applied(&mut state, &alive);
        let (dead, _) = deaths_of(&state, &id);
        applied(&mut state, &dead);
        let input = watch.observe_metadata(key, &state, MonoMs(200));
        assert_eq!(input, Some(InboundMoveInput::OwnerAlive));
        assert_eq!(watch.observe_metadata(key, &state, MonoMs(299)), None);
        let input = watch.observe_metadata(key, &state, MonoMs(300));
        assert!(matches!(
            input,
            Some(InboundMoveInput::OwnerDeadLongEnough { .. })
        ));
    }

    fn deaths_of(state: &MetaState, id: &NodeId) -> (Command, Command) {
        let member = &state.members[id];
        let id = id.clone();
        let incarnation = member.incarnation;
        let dead = Command::MarkDead {
            id: id.clone(),
            incarnation,
            deaths: member.deaths,
        };
        let alive = Command::MarkAlive {
            id,
            incarnation,
            deaths: DeathGeneration(member.deaths.0 + 1),
        };
        (dead, alive)
    }
}
