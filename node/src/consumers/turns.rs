//! Gives other owners their turns, so that a backlog at the consumers' own node does not starve records elsewhere.

use narad_core::ids::{MonoMs, TopicId};
use std::collections::BTreeMap;

/// One in so many consumes begins at the other owners, and as many at another shard. It costs a hop, and so do the acks of its records.
pub(super) const TURN_CALLS: u32 = 8;
/// The rest after a turn that has found nothing, which bounds what an empty or hanging owner costs.
const REST_MS: u64 = 1_000;
/// Topics that a shard keeps count of. Beyond them it starts anew, which forgets deleted ones.
const TOPICS_MAX: usize = 4_096;

/// For each topic: its consumes since the other owners were asked, and the end of their rest.
#[derive(Default)]
pub(super) struct Turns(BTreeMap<TopicId, (u32, MonoMs)>);

impl Turns {
    /// Counts a consume, and returns whether it begins at the other owners.
    pub(super) fn is_due(&mut self, topic: TopicId, now: impl FnOnce() -> MonoMs) -> bool {
        if self.0.len() > TOPICS_MAX {
            self.0.clear();
        }
        let (calls, rest_until) = self.0.entry(topic).or_default();
        *calls = (*calls + 1) % TURN_CALLS;
        *calls == 0 && now() >= *rest_until
    }

    /// Notes a turn that has found nothing.
    pub(super) fn rest(&mut self, topic: TopicId, now: MonoMs) {
        self.0.insert(topic, (0, now.plus_ms(REST_MS)));
    }

    /// Notes that the other owners are being asked.
    pub(super) fn forget(&mut self, topic: TopicId) {
        self.0.remove(&topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_topic_has_its_own_turns_and_rests() {
        let mut turns = Turns::default();
        let count = |turns: &mut Turns, now| {
            let mut due = [0; 2];
            for call in 0..6 * TURN_CALLS as usize {
                due[call % 2] += u32::from(turns.is_due(TopicId(call as u64 % 2), || MonoMs(now)));
            }
            due
        };
        assert_eq!(count(&mut turns, 0), [3, 3]);
        turns.rest(TopicId(0), MonoMs(0));
        assert_eq!(count(&mut turns, REST_MS - 1), [0, 3]);
        assert_eq!(count(&mut turns, REST_MS), [3, 3]);
    }
}
