//! Schedules periodic polls of remote partition owners, so that a local backlog does not starve
//! records on other nodes.

use narad_core::ids::{MonoMs, NodeId, TopicId};
use narad_core::lateness::Lateness;
use narad_core::suspicion::{ROUND_TRIP_MAX_MS, RoundTrip};
use narad_core::turns::OwnerLevel;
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
/// Most topics and owners that a shard keeps track of. Beyond that, all are cleared, which drops
/// those that are gone.
const ENTRIES_MAX: usize = 4_096;
/// A consume that comes this long after the last one is from a distant or slow consumer. Eight of
/// those would take seconds, and an extra hop hardly counts, so each owner gets an equal share.
const SPARSE_GAP_MS: u64 = 100;
/// After a slow remote poll, quick consumers have this many times as long for the local records.
const LOCAL_TIME_PER_REMOTE_TIME: u64 = 7;

#[derive(Default)]
struct TopicSchedule {
    /// The consumes since the other owners were last polled.
    count: u32,
    /// When the latest consume began, or its remote-first poll ended.
    latest: Option<MonoMs>,
    /// The remote-first polls since a consume last began with the local records.
    in_a_row: usize,
    rest_until: MonoMs,
    /// Until then, only sparse consumes try the other owners first.
    sparse_only_until: MonoMs,
    /// In a fair topic, what each other owner has last told.
    levels: BTreeMap<NodeId, OwnerLevel>,
}

/// When each topic's other owners go first, and how long they take to answer.
#[derive(Default)]
pub(super) struct RemotePollSchedule {
    topics: BTreeMap<TopicId, TopicSchedule>,
    /// Measured by polls that did not wait for records, since a healthy owner is never probed.
    round_trips: BTreeMap<NodeId, RoundTrip>,
}

impl RemotePollSchedule {
    /// Notes that a consume begins or ends now, and returns whether it is sparse.
    pub(super) fn note_consume(&mut self, topic: TopicId, now: MonoMs) -> bool {
        if self.topics.len() + self.round_trips.len() > ENTRIES_MAX {
            *self = Self::default();
        }

        let previous = self.topics.entry(topic).or_default().latest.replace(now);
        previous.is_some_and(|previous| now.since(previous) >= SPARSE_GAP_MS)
    }

    pub(super) fn level(&mut self, topic: TopicId, owner: &NodeId) -> &mut OwnerLevel {
        let levels = &mut self.topics.entry(topic).or_default().levels;
        levels.entry(owner.clone()).or_default()
    }

    /// Counts a consume request, and returns whether it should try the other owners first.
    pub(super) fn count_and_check_due(
        &mut self,
        topic: TopicId,
        now: MonoMs,
        other_owner_count: impl FnOnce() -> usize,
    ) -> bool {
        let is_sparse = self.note_consume(topic, now);
        let schedule = self.topics.entry(topic).or_default();
        schedule.count = (schedule.count + 1) % CONSUMES_PER_REMOTE_POLL;

        let is_due = now >= schedule.rest_until
            && match is_sparse {
                true => schedule.in_a_row < other_owner_count(),
                false => schedule.count == 0 && now >= schedule.sparse_only_until,
            };
        schedule.in_a_row = if is_due { schedule.in_a_row + 1 } else { 0 };
        is_due
    }

    /// Ends a remote-first poll. A slow one must not set the pace of a local backlog.
    pub(super) fn end_remote_first_poll(
        &mut self,
        topic: TopicId,
        began: MonoMs,
        now: MonoMs,
        lateness: Lateness,
    ) {
        let schedule = self.topics.entry(topic).or_default();
        schedule.latest = Some(now);

        let poll_ms = now.since(began).min(ROUND_TRIP_MAX_MS);
        if poll_ms >= lateness.slow_answer_ms() {
            schedule.sparse_only_until = now.plus_ms(LOCAL_TIME_PER_REMOTE_TIME * poll_ms);
        }
    }

    /// Suspends polling remote owners first, because the last such poll returned no records.
    pub(super) fn pause_remote_first_polls(&mut self, topic: TopicId, has_rate: bool, now: MonoMs) {
        let rest_ms = if has_rate { REST_WITH_RATE_MS } else { REST_MS };
        self.topics.entry(topic).or_default().rest_until = now.plus_ms(rest_ms);
    }

    /// Resets the topic's count, because the other owners are being polled now. So the polls of an
    /// idle worker, which all get this far, never begin a remote-first poll.
    pub(super) fn reset(&mut self, topic: TopicId) {
        if let Some(schedule) = self.topics.get_mut(&topic) {
            schedule.count = 0;
            schedule.latest = None;
            schedule.rest_until = MonoMs::default();
        }
    }

    pub(super) fn note_round_trip(&mut self, owner: &NodeId, elapsed_ms: u64) {
        let round_trip = self.round_trips.entry(owner.clone()).or_default();
        round_trip.note(elapsed_ms);
    }

    pub(super) fn round_trip_ms(&self, owner: &NodeId) -> u64 {
        self.round_trips
            .get(owner)
            .map_or(0, RoundTrip::estimate_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_topic_has_its_own_schedule_and_rests() {
        let mut schedule = RemotePollSchedule::default();
        let count = |schedule: &mut RemotePollSchedule, now| {
            let mut due = [0; 2];
            for call in 0..6 * CONSUMES_PER_REMOTE_POLL as usize {
                due[call % 2] += u32::from(schedule.count_and_check_due(
                    TopicId(call as u64 % 2),
                    MonoMs(now),
                    || 2,
                ));
            }
            due
        };
        assert_eq!(count(&mut schedule, 0), [3, 3]);
        schedule.pause_remote_first_polls(TopicId(0), false, MonoMs(0));
        schedule.pause_remote_first_polls(TopicId(1), true, MonoMs(0));
        // The first consume after the gap is sparse, and so polls the others first too.
        assert_eq!(count(&mut schedule, REST_MS - 1), [0, 4]);
        assert_eq!(count(&mut schedule, REST_MS), [3, 3]);
    }

    #[test]
    fn an_idle_worker_begins_no_remote_first_poll() {
        let mut schedule = RemotePollSchedule::default();
        for second in 0..20 {
            assert!(!schedule.count_and_check_due(TopicId(0), MonoMs(1_000 * second), || 2));
            schedule.reset(TopicId(0));
        }
    }

    #[test]
    fn slow_owners_get_their_share_of_sparse_consumes_but_few_of_the_quick_ones() {
        let polls_among_800 = |gap_ms| {
            let mut schedule = RemotePollSchedule::default();
            let mut now = MonoMs(0);
            let mut polls = 0;

            for _ in 0..=800 {
                now = now.plus_ms(gap_ms);
                if schedule.count_and_check_due(TopicId(0), now, || 3) {
                    schedule.end_remote_first_poll(
                        TopicId(0),
                        now,
                        now.plus_ms(150),
                        Lateness::REAL,
                    );
                    now = now.plus_ms(150);
                    polls += 1;
                }
            }
            polls
        };

        assert_eq!(polls_among_800(150), 600);
        assert_eq!(polls_among_800(2), 2);
    }
}
