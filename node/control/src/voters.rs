//! What the leader sees of Raft's voters and learners; [`narad_core::voters`] decides on it.
//!
//! Invariants: a node answers only if Raft has just heard it in this term. The metadata calls a
//! node alive long after its death, and a new leader's timers begin as if all had just been heard.

use crate::ControlCore;
use narad_base::clock::mono_ms;
use narad_base::limits;
use narad_core::ids::NodeId;
use narad_core::meta::{Command, MetaState};
use narad_core::voters::{LentVotes, VoterGroup, VoterHealth};
use narad_raft::{MembershipError, MembershipView};
use std::rc::Rc;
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
        let ready_learners = Vec::from_iter(learners.filter(|id| self.is_ready_to_vote(state, id)));

        let processes = ready_learners
            .iter()
            .map(|id| (id.clone(), state.members[id].incarnation));
        let wait_ms = self.ctx.config.timings.force_promote_after_ms;
        let steady_learners =
            self.steadiness
                .borrow_mut()
                .observe(processes.collect(), mono_ms(), wait_ms);

        let lenders = state.lent_votes.keys();
        VoterGroup {
            voters: voters.collect(),
            ready_learners,
            max_voters: self.ctx.config.max_voters,
            steady_learners,
            lent: state.lent_votes.clone(),
            departed: lenders
                .filter(|id| state.removed.contains_key(id))
                .cloned()
                .collect(),
        }
    }

    pub(super) async fn record_lent_votes(
        self: &Rc<Self>,
        lent: LentVotes,
    ) -> Result<(), MembershipError> {
        let recorded = self
            .propose_as_leader(&Command::SetLentVotes { lent })
            .await;
        recorded
            .map(drop)
            .map_err(|error| MembershipError::Unknown(error.to_string()))
    }

    /// Takes a restored node out of Raft. A learner that gets its vote meanwhile only stands in.
    pub(super) async fn remove_and_lend_vote(
        self: &Rc<Self>,
        id: &NodeId,
    ) -> Result<(), MembershipError> {
        let _lending = self.lending_vote.lock().await;

        let membership = self.raft.membership();
        let lent = self
            .voter_group(&self.state(), &membership)
            .loans_without(id);
        if let Some(lent) = lent.filter(|_| !membership.learners.is_empty()) {
            self.record_lent_votes(lent).await?;
        }

        self.remove_from_raft(id).await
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
        let silent_ms = self.failure_detector.borrow().silent_ms(now, id);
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
