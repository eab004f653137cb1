//! Times how long each learner has been fit to vote, so that a flapping node gets no vote back.
//!
//! Invariants: any lapse or restart begins the time anew, and so does a new leader.

use crate::ids::{MonoMs, NodeId, NodeIncarnation};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// A node that keeps a returned vote for a day has stopped flapping.
const RETURNS_KEPT_MS: u64 = 24 * 3_600_000;
/// With the default timings, the longest wait is about two hours.
const DOUBLINGS_MAX: usize = 6;

/// What one leader has seen of its learners.
#[derive(Clone, Debug, Default)]
pub struct LearnerSteadiness {
    ready_since: BTreeMap<(NodeId, NodeIncarnation), MonoMs>,
    /// The votes that were returned within [`RETURNS_KEPT_MS`].
    returns: Vec<(NodeId, MonoMs)>,
}

impl LearnerSteadiness {
    /// Notes which processes are ready now, and returns those that have been so for `wait_ms`. The
    /// wait doubles from a node's third return on, since a node can also flap slowly.
    pub fn observe(
        &mut self,
        ready: Vec<(NodeId, NodeIncarnation)>,
        now: MonoMs,
        wait_ms: u64,
    ) -> Vec<NodeId> {
        self.returns
            .retain(|(_, at)| now.since(*at) < RETURNS_KEPT_MS);
        let before = core::mem::take(&mut self.ready_since);

        let mut steady = Vec::new();
        for process in ready {
            let since = before.get(&process).copied().unwrap_or(now);
            let returns = self.returns.iter().filter(|(id, _)| *id == process.0);
            let doublings = returns.count().saturating_sub(1).min(DOUBLINGS_MAX);

            if now.since(since) >= wait_ms.saturating_mul(1 << doublings) {
                steady.push(process.0.clone());
            }
            self.ready_since.insert(process, since);
        }
        steady
    }

    /// Notes that a node has got its vote back.
    pub fn record_return(&mut self, node: NodeId, now: MonoMs) {
        self.returns.push((node, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_steady(seen: &mut LearnerSteadiness, process: Option<u64>, now: u64) -> bool {
        let ready = process.map(|number| (NodeId("n1".into()), NodeIncarnation(number)));
        !seen
            .observe(Vec::from_iter(ready), MonoMs(now), 100)
            .is_empty()
    }

    #[test]
    fn a_lapse_or_a_restart_begins_the_time_anew() {
        let mut seen = LearnerSteadiness::default();
        for (process, now) in [
            (Some(1), 0),
            (None, 90),
            (Some(1), 100),
            (Some(2), 200),
            (Some(2), 299),
        ] {
            assert!(!is_steady(&mut seen, process, now), "{now}");
        }
        assert!(is_steady(&mut seen, Some(2), 300));
    }

    #[test]
    fn a_node_that_keeps_losing_its_vote_waits_longer_until_a_day_has_passed() {
        let mut seen = LearnerSteadiness::default();
        let later = 2 * RETURNS_KEPT_MS;

        for (start, wait) in [
            (0, 100),
            (1_000, 100),
            (2_000, 200),
            (3_000, 400),
            (later, 100),
        ] {
            let steady_at = (start..).find(|now| is_steady(&mut seen, Some(start), *now));
            assert_eq!(steady_at, Some(start + wait));
            seen.record_return(NodeId("n1".into()), MonoMs(start + wait));
        }
    }
}
