//! Changes of Raft's membership: promoting learners, replacing dead voters, and removing drained
//! nodes.
//!
//! Invariants: one change of Raft's membership at a time, each decided anew; a learner is promoted
//! before a voter leaves; a drained node is removed only when the core crate finds no blocker, and
//! never while it leads.

use crate::ControlCore;
use futures::FutureExt;
use narad_base::clock::mono_ms;
use narad_base::failpoint::{self, NodeRemovalStep};
use narad_base::limits;
use narad_core::ids::NodeId;
use narad_core::meta::{Command, MetaState, Reply};
use narad_core::planner::{
    NodeRemovalObstacle, RaftMembershipView, RebalancePlan, list_node_removal_obstacles,
};
use narad_core::voters::VoterChange;
use narad_raft::{MembershipError, MembershipView, RaftPeer};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// The Raft group's leader, voters and learners, as node ids.
pub(super) struct RaftGroupMembers {
    pub(super) leader: NodeId,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) learners: BTreeSet<NodeId>,
    pub(super) min_voters: usize,
}

impl RaftGroupMembers {
    pub(super) fn as_borrowed_view(&self) -> RaftMembershipView<'_> {
        RaftMembershipView {
            leader: &self.leader,
            voters: &self.voters,
            learners: &self.learners,
            min_voters: self.min_voters,
        }
    }
}

/// One change that should be made to Raft's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    Admit {
        id: NodeId,
        addr: String,
    },
    Readdress {
        id: NodeId,
        addr: String,
    },
    Voters(VoterChange),
    Expel(NodeId),
    /// Completes a joint-consensus change that another leader, or an earlier pass, left unfinished.
    Finish,
}

impl ControlCore {
    /// Raft's group as this node knows it.
    pub(super) fn raft_group_members(&self) -> RaftGroupMembers {
        let membership = self.raft.membership();
        let ids = |side: &std::collections::BTreeMap<String, RaftPeer>| {
            side.keys().map(|id| NodeId(id.clone())).collect()
        };
        RaftGroupMembers {
            leader: self
                .raft
                .leader()
                .map_or_else(|| NodeId(String::new()), |(id, _)| NodeId(id)),
            voters: ids(&membership.voters),
            learners: ids(&membership.learners),
            min_voters: self.ctx.config.min_voters,
        }
    }

    /// Makes at most one change to Raft's membership, or removes a drained node. `state` must
    /// follow a read barrier.
    pub(super) async fn reconcile_raft_membership(self: &Rc<Self>, state: &MetaState) {
        if let Some(change) = self.wanted_change(state) {
            let takes_own_vote = match &change {
                Change::Finish => self.raft.membership().leaving.contains(self.id().as_str()),
                Change::Voters(VoterChange::Return { holder, .. }) => holder == self.id(),
                _ => false,
            };
            if takes_own_vote {
                self.give_leadership_away(self.id()).await;
                return;
            }
            if let Err(error) = self.change_membership(&change).await {
                tracing::info!(?change, %error, "the change of Raft's membership is not made yet");
            }
            return;
        }
        for member in state.members.values().filter(|member| member.draining) {
            if self.leave(state, &member.id).await {
                return;
            }
        }
    }

    /// The next change that Raft's membership needs to match the metadata, if any.
    fn wanted_change(&self, state: &MetaState) -> Option<Change> {
        let membership = self.raft.membership();
        if membership.joint {
            // This is harmless if another task is finishing the change too: the resulting
            // membership is the same.
            return Some(Change::Finish);
        }

        for member in state.members.values().filter(|member| member.has_address()) {
            // A node with a new disk leaves Raft before it registers. If it were admitted in
            // between, its old process could confirm entries that the new disk lacks.
            if self.registering.borrow().contains(&member.id) {
                continue;
            }

            let id = member.id.clone();
            let addr = member.addr.clone();
            match membership.peer(member.id.as_str()) {
                // A drained node that has left the Raft group must not be added again.
                None if !state.is_leaving(&id) => return Some(Change::Admit { id, addr }),
                Some(peer) if peer.addr != addr => return Some(Change::Readdress { id, addr }),
                None | Some(_) => {}
            }
        }

        let raft_ids = membership.learners.keys().chain(membership.voters.keys());
        if let Some(removed_id) = raft_ids
            .map(|id| NodeId(id.clone()))
            .find(|id| state.removed.contains_key(id) && id != self.id())
        {
            return Some(Change::Expel(removed_id));
        }

        // A loan may have been recorded since the barrier.
        self.wanted_voter_change(&self.state(), &membership)
            .map(Change::Voters)
    }

    fn wanted_voter_change(
        &self,
        state: &MetaState,
        membership: &MembershipView,
    ) -> Option<VoterChange> {
        let is_idle = membership.learners.is_empty() && state.lent_votes.is_empty();
        if is_idle || self.lending_vote.try_lock().is_err() {
            return None;
        }
        self.voter_group(state, membership).next_change()
    }

    /// Whether a learner should get a vote, or a membership change is unfinished. No metadata
    /// change signals either, only Raft's own progress.
    pub(super) fn is_voter_change_due(&self) -> bool {
        let membership = self.raft.membership();
        membership.joint
            || self
                .wanted_voter_change(&self.state(), &membership)
                .is_some()
    }

    async fn change_membership(self: &Rc<Self>, change: &Change) -> Result<(), MembershipError> {
        let peer = |addr: &String| RaftPeer { addr: addr.clone() };
        match change {
            Change::Admit { id, addr } => self.raft.add_learner(id.as_str(), peer(addr)).await,
            Change::Readdress { id, addr } => self.raft.set_address(id.as_str(), peer(addr)).await,
            Change::Voters(VoterChange::Replace { dead, learner }) => {
                let replacing = self.raft.replace_voter(dead.as_str(), learner.as_str());
                if failpoint::should_abandon_voter_replacement() {
                    // Polling the future once starts the replacement.
                    let _ = replacing.now_or_never();
                    return Err(MembershipError::Unknown("nobody waits for it".into()));
                }
                replacing.await?;
                tracing::warn!(
                    %dead,
                    %learner,
                    "a voter has been dead for too long; gave its vote to a learner"
                );
                Ok(())
            }
            Change::Voters(VoterChange::Return { holder, lender }) => {
                self.raft
                    .replace_voter(holder.as_str(), lender.as_str())
                    .await?;
                self.steadiness
                    .borrow_mut()
                    .record_return(lender.clone(), mono_ms());
                tracing::info!(%lender, %holder, "a voter that was away has its vote back");
                Ok(())
            }
            Change::Voters(VoterChange::Record(lent)) => self.record_lent_votes(lent.clone()).await,
            Change::Voters(VoterChange::Promote(id)) => {
                self.raft.promote(id.as_str()).await?;
                tracing::info!(%id, "the learner votes now");
                Ok(())
            }
            Change::Expel(id) => self.remove_from_raft(id).await,
            Change::Finish => self.raft.finish_change().await,
        }?;

        self.replan.notify_one();
        Ok(())
    }

    pub(super) async fn remove_from_raft(&self, id: &NodeId) -> Result<(), MembershipError> {
        if self.raft.membership().voters.contains_key(id.as_str()) {
            self.raft.remove_voter(id.as_str()).await
        } else {
            self.raft.remove_learner(id.as_str()).await
        }
    }

    /// The blockers of a node's removal, as this leader sees them. With a plan, also why its
    /// partitions cannot move.
    pub(super) fn node_removal_blockers(
        &self,
        state: &MetaState,
        id: &NodeId,
        plan: Option<&RebalancePlan>,
    ) -> Vec<NodeRemovalObstacle> {
        let in_group = self.raft.membership().contains(id.as_str());
        let told = self
            .heartbeat_reports
            .borrow_mut()
            .report_for_removal_check(id, state, in_group);
        let told = told.as_ref().map(|told| &told.drain);
        list_node_removal_obstacles(
            state,
            id,
            told,
            plan,
            self.raft_group_members().as_borrowed_view(),
        )
    }

    /// Removes a drained node when nothing blocks that. True when something was changed.
    async fn leave(self: &Rc<Self>, state: &MetaState, id: &NodeId) -> bool {
        let obstacles = self.node_removal_blockers(state, id, None);
        let is_solvable_here = |obstacle: &NodeRemovalObstacle| {
            matches!(
                obstacle,
                NodeRemovalObstacle::Leader | NodeRemovalObstacle::LearnerFirst(_)
            )
        };
        if !obstacles.iter().all(is_solvable_here) {
            return false;
        }

        // Promote the replacement voter first: after transferring leadership, this node could not
        // do so.
        let learner = obstacles.iter().find_map(|obstacle| match obstacle {
            NodeRemovalObstacle::LearnerFirst(learner) => Some(learner),
            _ => None,
        });
        if let Some(learner) = learner {
            return self.is_ready_to_vote(state, learner) && self.promote_for(learner, id).await;
        }
        // The only obstacle left is that the drained node leads.
        if !obstacles.is_empty() {
            return self.give_leadership_away(id).await;
        }

        // The obstacles count a silent voter as alive until it is marked dead, so the quorum needs
        // a check of its own.
        if !self
            .voter_group(state, &self.raft.membership())
            .keeps_quorum_without(id)
        {
            return false;
        }

        failpoint::crash_or_pause_before_removal(NodeRemovalStep::Expel);
        if self.raft.membership().contains(id.as_str())
            && let Err(error) = self.remove_from_raft(id).await
        {
            tracing::warn!(
                %id,
                %error,
                "removing the drained node from Raft failed or had an unknown outcome; checking \
                 again"
            );
            return false;
        }

        // The change of the membership took its time: the drain may have been cancelled meanwhile.
        let state = self.state();
        let Some(member) = state.members.get(id) else {
            return true;
        };
        if !self.node_removal_blockers(&state, id, None).is_empty() {
            return true;
        }

        let remove = Command::RemoveMember {
            id: id.clone(),
            drain: member.draining_changed,
        };
        failpoint::crash_or_pause_before_removal(NodeRemovalStep::Remove);
        match self.propose_as_leader(&remove).await {
            Ok((index, Reply::Done { .. })) => {
                tracing::info!(%id, %index, "the drained node has left the cluster");
                self.replan.notify_one();
                true
            }
            Ok((_, Reply::Refused { refusal })) => {
                tracing::info!(%id, %refusal, "the drained node stays a member");
                true
            }
            Err(error) => {
                tracing::warn!(
                    %id,
                    %error,
                    "removing the drained node failed or had an unknown outcome; checking again"
                );
                true
            }
        }
    }

    /// Promotes a learner so that a voter can leave.
    async fn promote_for(&self, learner: &NodeId, leaving: &NodeId) -> bool {
        match self.raft.promote(learner.as_str()).await {
            Ok(()) => {
                tracing::info!(%learner, %leaving, "the learner votes now, so that a voter can leave");
                self.replan.notify_one();
                true
            }
            Err(error) => {
                tracing::info!(%learner, %leaving, %error, "the learner does not vote yet");
                false
            }
        }
    }

    /// Transfers leadership to another voter, which then takes this node's vote away.
    async fn give_leadership_away(&self, leaving: &NodeId) -> bool {
        let Some(to) = self.choose_next_leader(Some(leaving)) else {
            return false;
        };
        let limit = Duration::from_millis(limits::LEADERSHIP_TRANSFER_TIMEOUT_MS);
        failpoint::crash_or_pause_before_removal(NodeRemovalStep::Transfer);
        match self.raft.transfer_leader(to.as_str(), limit).await {
            Ok(()) => {
                tracing::info!(%leaving, %to, "leadership has been moved off a node that gives up its vote");
                true
            }
            Err(error) => {
                tracing::warn!(
                    %leaving,
                    %to,
                    %error,
                    "failed to transfer leadership; retrying if this node still leads"
                );
                false
            }
        }
    }

    /// Chooses the next leader: a voter with a recent heartbeat, preferably neither hung nor
    /// draining, and with the least log lag.
    pub(super) fn choose_next_leader(&self, leaving: Option<&NodeId>) -> Option<NodeId> {
        let state = self.state();
        let now = mono_ms();
        // Members are marked dead late, so require a recent heartbeat, allowing for one lost.
        let lately_ms = self.ctx.config.timings.heartbeat_ms * 2;
        let detector = self.failure_detector.borrow();
        let voters = self.raft.membership().voters;
        voters
            .keys()
            .map(|id| NodeId(id.clone()))
            .filter(|id| id != self.id() && Some(id) != leaving && state.is_alive(id))
            .filter(|id| {
                detector
                    .silent_ms(now, id)
                    .is_some_and(|ms| ms <= lately_ms)
            })
            .min_by_key(|id| {
                let lag = self.raft.lag(id.as_str()).unwrap_or(u64::MAX);
                (
                    self.has_hung_disk(&state, id),
                    !state.can_receive_partitions(id),
                    // A stand-in would have to pass the leadership on again.
                    state
                        .lent_votes
                        .values()
                        .any(|holders| holders.contains(id)),
                    lag,
                )
            })
    }
}
