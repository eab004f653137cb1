//! What the leader sees of Raft's voters and learners; [`narad_core::voters`] decides on it.
//!
//! Invariants: a node answers only if Raft has just heard it in this term. The metadata calls a
//! node alive long after its death, and a new leader's timers begin as if all had just been heard.

use crate::ControlCore;
use narad_base::clock::mono_ms;
use narad_base::limits;
use narad_core::ids::NodeId;
use narad_core::meta::MetaState;
use narad_core::voters::{VoterGroup, VoterHealth};
use narad_raft::MembershipView;
use std::time::Duration;

impl ControlCore {
    /// Raft's group as this leader sees it now.
    pub(super) fn voter_group(&self, state: &MetaState, membership: &MembershipView) -> VoterGroup {
        let voters = membership.voters.keys().map(|id| {
            let id = NodeId(id.clone());
            let health = self.voter_health(state, &id);
            (id, health)
        });
        let learners = membership.learners.keys().map(|id| NodeId(id.clone()));

        VoterGroup {
            voters: voters.collect(),
            ready_learners: learners
                .filter(|id| self.is_ready_to_vote(state, id))
                .collect(),
            max_voters: self.ctx.config.max_voters,
        }
    }

    /// Whether a learner answers, has caught up, and is neither draining nor hung.
    pub(super) fn is_ready_to_vote(&self, state: &MetaState, id: &NodeId) -> bool {
        let lag = self.raft.lag(id.as_str());
        state.can_receive_partitions(id)
            && self.answers(id)
            && !self.has_hung_disk(state, id)
            && lag.is_some_and(|lag| lag <= limits::LEARNER_PROMOTION_LAG_MAX)
    }

    fn voter_health(&self, state: &MetaState, id: &NodeId) -> VoterHealth {
        if self.answers(id) {
            return VoterHealth::Answering;
        }

        // A founder that died before it registered has no timer of its own.
        let now = mono_ms();
        let silent_ms = self.clock.borrow().silent_ms(now, id);
        let silent_ms = silent_ms.unwrap_or_else(|| now.since(self.leading_since.get()));

        let is_long = silent_ms >= self.ctx.config.timings.force_promote_after_ms;
        if is_long && !state.is_alive(id) {
            VoterHealth::LongDead
        } else {
            VoterHealth::Silent
        }
    }

    fn answers(&self, id: &NodeId) -> bool {
        let lately = Duration::from_millis(self.ctx.config.timings.election_min_ms);
        id == self.id() || self.raft.has_answered_within(id.as_str(), lately)
    }
}
