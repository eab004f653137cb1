//! Warns of peers whose answers take longer than the interval between two heartbeats.
//!
//! On a link that is too slow for the settings, a cluster loses its leader again and again, and
//! nothing else would name the cause. A stall or a new connection also makes a few calls late. So a
//! warning needs a run of late calls that lasts for a while, and comes at most once a minute.

use crate::limits::{HEARTBEAT_WAIT_INTERVALS, SLOW_LINK_CALLS, SLOW_LINK_WARNING_PAUSE};
use crate::types::RaftNodeId;
use openraft::Config;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Calls to one peer that were all late.
struct LateCalls {
    since: Instant,
    count: u32,
    /// `None` if all timed out.
    fastest: Option<Duration>,
}

pub(super) struct SlowLinks {
    heartbeat: Duration,
    election_min: Duration,
    late: BTreeMap<RaftNodeId, LateCalls>,
    warned: BTreeMap<RaftNodeId, Instant>,
}

impl SlowLinks {
    pub(super) fn new(config: &Config) -> SlowLinks {
        SlowLinks {
            heartbeat: Duration::from_millis(config.heartbeat_interval),
            election_min: Duration::from_millis(config.election_timeout_min),
            late: BTreeMap::new(),
            warned: BTreeMap::new(),
        }
    }

    /// Records how long `peer` took to answer, or `None` for a timeout. Returns a warning if one is
    /// due.
    pub(super) fn record(
        &mut self,
        peer: &RaftNodeId,
        round_trip: Option<Duration>,
        now: Instant,
    ) -> Option<String> {
        if round_trip.is_some_and(|round_trip| round_trip < self.heartbeat) {
            self.late.remove(peer);
            return None;
        }

        let late_calls = self.late.entry(peer.clone()).or_insert(LateCalls {
            since: now,
            count: 0,
            fastest: None,
        });
        late_calls.count += 1;
        late_calls.fastest = late_calls.fastest.into_iter().chain(round_trip).min();
        // A few late calls, or a short spell of them, do not show a slow link.
        if late_calls.count < SLOW_LINK_CALLS || now - late_calls.since < 2 * self.election_min {
            return None;
        }

        let fastest = self.late.remove(peer)?.fastest;
        self.warned
            .retain(|_, warned_at| now - *warned_at < SLOW_LINK_WARNING_PAUSE);
        if self.warned.contains_key(peer) {
            return None;
        }

        self.warned.insert(peer.clone(), now);
        Some(self.warning(peer, fastest))
    }

    fn warning(&self, peer: &RaftNodeId, fastest: Option<Duration>) -> String {
        let Some(fastest) = fastest else {
            return format!(
                "{peer} does not answer Raft in time. If it runs and can be reached, its link or disk is too slow for \
                 the settings: try election_min_ms = {} on all nodes",
                2 * self.election_min.as_millis()
            );
        };
        // Heartbeats are a quarter of the setting apart, so with six round trips an answer comes
        // half a trip before the next heartbeat is due.
        let enough_ms = (6 * fastest.as_millis()).next_multiple_of(500);
        format!(
            "{peer} takes {} ms or more to answer Raft. Metadata cannot change while a majority takes over {} ms: \
             set election_min_ms = {enough_ms} on all nodes",
            fastest.as_millis(),
            (self.heartbeat * HEARTBEAT_WAIT_INTERVALS).as_millis()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warnings for calls that end at the first time of each pair and took the second, in ms.
    fn warnings(calls: impl Iterator<Item = (u64, Option<u64>)>) -> Vec<String> {
        let mut links = SlowLinks::new(&Config {
            heartbeat_interval: 250,
            election_timeout_min: 1_000,
            ..Config::default()
        });
        let start = Instant::now();
        let ms = Duration::from_millis;
        calls
            .filter_map(|(at, took)| links.record(&"b".into(), took.map(ms), start + ms(at)))
            .collect()
    }

    #[test]
    fn a_slow_link_is_named_once_a_minute_with_a_setting_that_fits() {
        let slow = warnings((0..400).map(|beat| (250 * beat, Some(300 + beat % 3 * 200))));
        assert_eq!(slow.len(), 2, "{slow:?}");
        assert!(slow[0].contains("election_min_ms = 2000 "), "{slow:?}");
        let silent = warnings((0..20).map(|beat| (250 * beat, None)));
        assert!(silent[0].contains("b does not answer"), "{silent:?}");
    }

    #[test]
    fn a_stall_and_jitter_are_no_slow_link() {
        let stall = (0..7).map(|beat| (2_000, Some(2_000 - 250 * beat)));
        assert_eq!(warnings(stall), [""; 0]);
        let jitter = (0..400).map(|beat| (250 * beat, Some(200 + beat % 3 * 100)));
        assert_eq!(warnings(jitter), [""; 0]);
    }
}
