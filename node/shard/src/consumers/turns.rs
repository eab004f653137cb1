//! Schedules periodic polls of remote partition owners, so that a local backlog does not starve
//! records on other nodes.

use narad_core::ids::{MonoMs, TopicId};
use std::collections::BTreeMap;

/// One in this many consume requests tries other owners first, and as many try another shard first.
/// That costs an extra hop, for the request and for the acks of its records.
pub(super) const CONSUMES_PER_REMOTE_POLL: u32 = 8;
/// The pause in trying other owners first after they had no records. Bounds the cost of an empty or
/// hanging owner.
const REST_MS: u64 = 1_000;
/// That pause for a topic with a `max_rate`. Its owners are empty between any two tokens, and lose
/// the tokens that exceed their burst.
const REST_WITH_RATE_MS: u64 = narad_core::defaults::RATE_BURST_MS / 5;
/// Most topics whose consume requests a shard counts. Beyond that, all counts are cleared, which
/// drops deleted topics.
const TOPICS_MAX: usize = 4_096;

/// Per topic: the consume requests since other owners were last polled, and the earliest time of
/// their next turn.
#[derive(Default)]
pub(super) struct RemotePollSchedule(BTreeMap<TopicId, (u32, MonoMs)>);

impl RemotePollSchedule {
    /// Counts a consume request, and returns whether it should try the other owners first.
    pub(super) fn count_and_check_due(
        &mut self,
        topic: TopicId,
        now: impl FnOnce() -> MonoMs,
    ) -> bool {
        if self.0.len() > TOPICS_MAX {
            self.0.clear();
        }
        let (calls, rest_until) = self.0.entry(topic).or_default();
        *calls = (*calls + 1) % CONSUMES_PER_REMOTE_POLL;
        *calls == 0 && now() >= *rest_until
    }

    /// Suspends polling remote owners first, because the last such poll returned no records.
    pub(super) fn pause_remote_first_polls(&mut self, topic: TopicId, has_rate: bool, now: MonoMs) {
        let rest_ms = if has_rate { REST_WITH_RATE_MS } else { REST_MS };
        self.0.insert(topic, (0, now.plus_ms(rest_ms)));
    }

    /// Resets the topic's count, because the other owners are being polled now.
    pub(super) fn reset(&mut self, topic: TopicId) {
        self.0.remove(&topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_topic_has_its_own_turns_and_rests() {
        let mut turns = RemotePollSchedule::default();
        let count = |turns: &mut RemotePollSchedule, now| {
            let mut due = [0; 2];
            for call in 0..6 * CONSUMES_PER_REMOTE_POLL as usize {
                due[call % 2] +=
                    u32::from(turns.count_and_check_due(TopicId(call as u64 % 2), || MonoMs(now)));
            }
            due
        };
        assert_eq!(count(&mut turns, 0), [3, 3]);
        turns.pause_remote_first_polls(TopicId(0), false, MonoMs(0));
        turns.pause_remote_first_polls(TopicId(1), true, MonoMs(0));
        assert_eq!(count(&mut turns, REST_MS - 1), [0, 3]);
        assert_eq!(count(&mut turns, REST_MS), [3, 3]);
    }
}
