//! Decides which shard serves a client's connection.
//!
//! A call for another shard's partition costs messages and wake-ups, and shares no write with the
//! calls there. So a connection that makes one call after another for one topic moves to a shard of
//! that topic, as its *guest*. A busy shard sends guests back to the shards that accepted them, so
//! that one owner is no ceiling.
//!
//! Connections between nodes never move. The thresholds of load are estimates, and were not
//! measured with a core for each shard.
//!
//! Invariants: a connection moves at most once in `STAY_MS` or `STAY_CALLS` calls.

use crate::ids::{MonoMs, ShardIndex, TopicId};

/// The calls in a row that show where a connection's work is. A connection's place is reviewed as
/// often.
const STREAK_CALLS: u32 = 8;
/// How long a connection stays after a move.
const STAY_MS: u64 = 1_000;
/// After this many calls a connection may move sooner, since the move then costs little beside
/// them. Records without a key change their partition more than once a second.
const STAY_CALLS: u32 = 256;
/// A shard takes guests while it uses less than this of its processor, and of each share of its
/// memory.
const TAKE_BELOW_PERCENT: u64 = 50;
/// A shard sends guests back when it uses more than this of its processor.
const BUSY_PERCENT: u64 = 85;
/// The same for a share of its memory. One user gets little more, and then waits.
const CROWDED_PERCENT: u64 = 60;
/// A shard that has few guests takes this many before its load is measured again.
const GUESTS_STEP: u32 = 16;

/// What a shard has used since it was last measured.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShardLoad {
    /// The part of the time in which its thread ran.
    pub busy_percent: u64,
    /// The use of the fullest share of its memory.
    pub memory_percent: u64,
    /// The connections that fit into its whole share for connections.
    pub connections_max: u64,
    /// The connections that have come from other shards.
    pub guests: u32,
}

/// How many connections may come and must go until a shard is measured again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GuestQuota {
    /// Connections that may come.
    pub take: u32,
    /// Guests that go back.
    pub send_back: u32,
}

impl ShardLoad {
    /// The number of guests changes in steps, so that each step's effect is measured before the
    /// next.
    pub fn guest_quota(self) -> GuestQuota {
        let mut quota = GuestQuota::default();
        if self.busy_percent > BUSY_PERCENT || self.memory_percent > CROWDED_PERCENT {
            quota.send_back = self.guests.div_ceil(8);
        } else if self.busy_percent < TAKE_BELOW_PERCENT {
            let free_percent = TAKE_BELOW_PERCENT.saturating_sub(self.memory_percent);
            let room = u32::try_from(self.connections_max * free_percent / 100);
            quota.take = (self.guests / 2)
                .max(GUESTS_STEP)
                .min(room.unwrap_or(u32::MAX));
        }
        quota
    }
}

/// A shard with an open partition of a connection's topic.
#[derive(Clone, Copy, Debug)]
pub struct Host {
    /// The shard.
    pub shard: ShardIndex,
    /// The guests that it has.
    pub guests: u32,
    /// Whether its quota allows another.
    pub has_room: bool,
}

/// Where the latest calls of one connection went.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionAffinity {
    /// The topic of the latest calls that ran alone, and their number.
    topic: Option<(TopicId, u32)>,
    /// The shard that had the records of the latest such calls, and their number.
    owner: Option<(ShardIndex, u32)>,
    calls_since_review: u32,
    /// The time of the last move, and the calls since.
    moved: Option<(MonoMs, u32)>,
}

fn extend_streak<T: PartialEq>(streak: &mut Option<(T, u32)>, next: T) {
    let same = streak.take().filter(|(known, _)| *known == next);
    *streak = Some((next, same.map_or(1, |(_, calls)| calls.saturating_add(1))));
}

fn long_streak<T>(streak: Option<(T, u32)>) -> Option<T> {
    streak.and_then(|(value, calls)| (calls >= STREAK_CALLS).then_some(value))
}

impl ConnectionAffinity {
    /// Notes a produce or a consume, and the shard that had its records. Concurrent calls cross to
    /// other shards in batches, which costs little, so they are no reason to move.
    pub fn note_call(&mut self, topic: TopicId, owner: Option<ShardIndex>, is_alone: bool) {
        self.calls_since_review = self.calls_since_review.saturating_add(1);
        if let Some((_, calls)) = &mut self.moved {
            *calls = calls.saturating_add(1);
        }
        if !is_alone || self.topic.is_some_and(|(known, _)| known != topic) {
            self.topic = None;
            self.owner = None;
        }
        if is_alone {
            extend_streak(&mut self.topic, topic);
            if let Some(owner) = owner {
                extend_streak(&mut self.owner, owner);
            }
        }
    }

    /// Whether the connection's place is to be reviewed now. If so, the next review is some calls
    /// away.
    pub fn begin_review(&mut self, now: impl FnOnce() -> MonoMs) -> bool {
        if self.calls_since_review < STREAK_CALLS {
            return false;
        }
        self.calls_since_review = 0;
        self.moved
            .is_none_or(|(at, calls)| calls >= STAY_CALLS || now().since(at) >= STAY_MS)
    }

    /// The one topic that the connection works on, if it makes one call at a time.
    pub fn topic(&self) -> Option<TopicId> {
        long_streak(self.topic)
    }

    /// The shard to move to from `here`, among the `hosts` of [`Self::topic`].
    pub fn choose_host(
        &self,
        here: ShardIndex,
        mut hosts: impl Iterator<Item = Host> + Clone,
    ) -> Option<ShardIndex> {
        let chosen = match long_streak(self.owner) {
            Some(owner) if owner == here => return None,
            Some(owner) => hosts.find(|host| host.shard == owner && host.has_room),
            None if hosts.clone().any(|host| host.shard == here) => return None,
            None => hosts
                .filter(|host| host.has_room)
                .min_by_key(|host| host.guests),
        };
        chosen.map(|host| host.shard)
    }

    /// Notes that the connection moves.
    pub fn note_move(&mut self, now: MonoMs) {
        self.moved = Some((now, 0));
        self.owner = None;
    }

    /// Whether the connection has ever moved.
    pub const fn has_moved(&self) -> bool {
        self.moved.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: [(u32, u32, bool); 3] = [(1, 5, true), (2, 3, true), (3, 0, false)];

    /// The choice at shard `here` after calls, each with its topic, its owner and whether it ran
    /// alone.
    fn choice(here: u32, call: impl Fn(u32) -> (u64, Option<u32>, bool)) -> Option<u32> {
        let mut affinity = ConnectionAffinity::default();
        for (topic, owner, is_alone) in (0..STREAK_CALLS).map(call) {
            assert!(!affinity.begin_review(|| MonoMs(0)));
            affinity.note_call(TopicId(topic), owner.map(ShardIndex), is_alone);
        }
        assert!(affinity.begin_review(|| MonoMs(0)));
        affinity.topic()?;
        let hosts = HOSTS.into_iter().map(|(shard, guests, has_room)| Host {
            shard: ShardIndex(shard),
            guests,
            has_room,
        });
        Some(affinity.choose_host(ShardIndex(here), hosts)?.0)
    }

    #[test]
    fn a_connection_follows_its_records_or_goes_to_the_host_with_the_fewest_guests() {
        assert_eq!(choice(0, |_| (7, Some(1), true)), Some(1));
        assert_eq!(choice(2, |_| (7, Some(1), true)), Some(1));
        assert_eq!(choice(0, |_| (7, None, true)), Some(2));
        assert_eq!(choice(0, |n| (7, Some(1 + n % 2), true)), Some(2));
    }

    #[test]
    fn a_connection_stays_without_a_reason_or_without_room() {
        assert_eq!(choice(1, |_| (7, Some(1), true)), None);
        assert_eq!(choice(1, |n| (7, Some(1 + n % 2), true)), None);
        assert_eq!(choice(0, |_| (7, Some(3), true)), None);
        assert_eq!(choice(0, |n| (7, Some(1), n != 3)), None);
        assert_eq!(choice(0, |n| (u64::from(n % 2), Some(1), true)), None);
    }

    #[test]
    fn a_connection_that_has_moved_stays_for_a_time_or_for_many_calls() {
        let calls_until_review = |now| {
            let mut affinity = ConnectionAffinity::default();
            affinity.note_move(MonoMs(0));
            (1..).find(|_| {
                affinity.note_call(TopicId(7), None, true);
                affinity.begin_review(|| MonoMs(now))
            })
        };
        assert_eq!(calls_until_review(STAY_MS - 1), Some(STAY_CALLS));
        assert_eq!(calls_until_review(STAY_MS), Some(STREAK_CALLS));
    }

    #[test]
    fn a_shard_takes_guests_below_half_and_sends_them_back_when_it_is_full() {
        let quota = |busy_percent, memory_percent| {
            let load = ShardLoad {
                busy_percent,
                memory_percent,
                connections_max: 500,
                guests: 100,
            };
            (load.guest_quota().take, load.guest_quota().send_back)
        };
        assert_eq!([quota(49, 0), quota(0, 48)], [(50, 0), (10, 0)]);
        assert_eq!([quota(50, 0), quota(0, 50), quota(85, 60)], [(0, 0); 3]);
        assert_eq!([quota(86, 0), quota(0, 61)], [(0, 13); 2]);
    }
}
