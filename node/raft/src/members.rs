//! Changing who is a member, and handing leadership over.
//!
//! Adding or removing one voter takes one log entry. Replacing a voter takes two, and between them
//! both the old and the new majority are needed. The leader may fail or stop waiting at any point.
//! So a change whose end was not seen is reported as unknown, not as failed. The same call can be
//! made again, and ends in the same membership.
//!
//! The leader refuses proposals while it hands over, and a successor that lacks entries cannot win
//! the election. So a handover begins only when the successor has the whole log.

use super::limits::{MAX_ADDR_BYTES, MAX_NODE_ID_BYTES};
use super::node::{LeaderAt, RaftNode, leader_at};
use super::runtime::GlommioRuntime;
use super::status::RaftRole;
use super::types::{RaftNodeId, RaftPeer, TypeConfig};
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{AsyncRuntime, ChangeMembers};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

/// Why the members are not (known to be) changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// Another node leads; nothing was changed.
    #[error("this node does not lead{}", match leader { Some((id, addr)) => format!("; ask {id} at {addr}"), None => String::new() })]
    NotLeader {
        /// Who leads, as far as this node knows.
        leader: Option<LeaderAt>,
    },
    /// An earlier change is not finished; nothing was changed. Try again.
    #[error("another change of members is under way: {0}")]
    InProgress(String),
    /// The change makes no sense for the members there are; nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// The change may have been made, or may yet be. Look at the members behind a barrier, or make
    /// it again.
    #[error("it is not known whether the members were changed: {0}")]
    Unknown(String),
    /// Raft has stopped on this node, which must be restarted. Whether the change was made is
    /// unknown.
    #[error("Raft has stopped on this node, restart it: {0}")]
    Fatal(String),
}

/// Why leadership was not (known to be) handed over.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This node does not lead.
    #[error("this node does not lead")]
    NotLeader,
    /// The target cannot lead.
    #[error("{0} is not a voter: leadership can only go to a voter other than the leader")]
    NotVoter(String),
    /// The target's log stayed behind; leadership was not touched.
    #[error("{id} is {lag:?} entries behind: leadership stays until it has caught up")]
    Behind {
        /// The target.
        id: String,
        /// How far it is behind, if known.
        lag: Option<u64>,
    },
    /// It was asked to take over, and somebody else (or nobody yet) leads.
    #[error("{to} was asked to take over, but the leader now is {leader:?}")]
    NotTaken {
        /// The target.
        to: String,
        /// Who leads, as far as this node knows.
        leader: Option<LeaderAt>,
    },
    /// Raft has stopped here.
    #[error("Raft has stopped on this node, restart it: {0}")]
    Fatal(String),
}

fn check_member(id: &str, peer: &RaftPeer) -> Result<(), MembershipError> {
    if id.is_empty() || id.len() > MAX_NODE_ID_BYTES {
        return Err(MembershipError::Invalid(format!(
            "a node id has 1 to {MAX_NODE_ID_BYTES} bytes: {id:?}"
        )));
    }
    if peer.addr.is_empty() || peer.addr.len() > MAX_ADDR_BYTES {
        return Err(MembershipError::Invalid(format!(
            "an address has 1 to {MAX_ADDR_BYTES} bytes: {:?}",
            peer.addr
        )));
    }
    Ok(())
}

fn explain(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> MembershipError {
    let error = match error {
        RaftError::APIError(error) => error,
        RaftError::Fatal(error) => return MembershipError::Fatal(error.to_string()),
    };
    match error {
        ClientWriteError::ForwardToLeader(forward) => MembershipError::NotLeader {
            leader: leader_at(forward),
        },
        ClientWriteError::LogEntryDiscarded(_) => MembershipError::Unknown(error.to_string()),
        // Raft refuses the second half of a change when another one came between: the first half
        // stands.
        ClientWriteError::PreconditionFailed(_) => MembershipError::Unknown(error.to_string()),
        ClientWriteError::ChangeMembershipError(error) => match error {
            ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_) => {
                MembershipError::InProgress(error.to_string())
            }
            ChangeMembershipError::EmptyMembership(_)
            | ChangeMembershipError::LearnerNotFound(_)
            | ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::UnprovenReadWriteIntersection(_)
            | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
            | ChangeMembershipError::UserDefined(_)
            | ChangeMembershipError::NodeMetadataChanged(_) => {
                MembershipError::Invalid(error.to_string())
            }
        },
    }
}

type Change = ChangeMembers<RaftNodeId, RaftPeer>;

impl RaftNode {
    fn change_limit(&self) -> Duration {
        Duration::from_millis(self.inner.options.propose_timeout_ms)
    }

    async fn finish<F>(&self, changing: F) -> Result<(), MembershipError>
    where
        F: Future<
            Output = Result<
                ClientWriteResponse<TypeConfig>,
                RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
            >,
        >,
    {
        let limit = self.change_limit();
        let change = async {
            self.wait_for_own_entry().await;
            changing.await
        };
        match GlommioRuntime::timeout(limit, change).await {
            Ok(done) => done.map(|_| ()).map_err(explain),
            Err(_) => Err(MembershipError::Unknown(format!(
                "it was not finished within {} ms",
                limit.as_millis()
            ))),
        }
    }

    /// Raft refuses a change of members until the leader has committed an entry of its own term.
    /// That takes one round trip after an election, so it is waited for here, not by each caller.
    async fn wait_for_own_entry(&self) {
        let mut watch = self.watch();
        loop {
            let status = watch.status();
            let has_own_entry = status
                .applied_at
                .is_some_and(|(term, _)| term == status.term);
            if has_own_entry || status.role != RaftRole::Leader || !watch.changed().await {
                return;
            }
        }
    }

    async fn change(&self, change: Change) -> Result<(), MembershipError> {
        self.finish(self.raft().change_membership(change, false))
            .await
    }

    async fn change_and_keep_former_voters(&self, change: Change) -> Result<(), MembershipError> {
        self.finish(self.raft().change_membership(change, true))
            .await
    }

    /// Adds a node that receives the log and does not vote. A member keeps its place and its
    /// address.
    pub async fn add_learner(&self, id: &str, peer: RaftPeer) -> Result<(), MembershipError> {
        check_member(id, &peer)?;
        if self.is_leader() && self.membership().contains(id) {
            return Ok(());
        }

        // A member that was removed may come back with an empty log.
        let id = RaftNodeId::from(id);
        self.inner.answers.forget_log(&id);
        self.finish(self.raft().add_learner(id, peer, false)).await
    }

    /// Gives the vote of `voter` to `learner` in one change. The former voter stays as a learner.
    pub async fn replace_voter(&self, voter: &str, learner: &str) -> Result<(), MembershipError> {
        let change = Change::Batch(vec![
            Change::AddVoterIds(BTreeSet::from([RaftNodeId::from(learner)])),
            Change::RemoveVoters(BTreeSet::from([RaftNodeId::from(voter)])),
        ]);
        self.change_and_keep_former_voters(change).await
    }

    /// Makes a learner a voter. A voter stays one. Returns once the new majority is in force.
    pub async fn promote(&self, id: &str) -> Result<(), MembershipError> {
        self.change(Change::AddVoterIds(BTreeSet::from([RaftNodeId::from(id)])))
            .await
    }

    /// Ends a change whose second half nobody makes any more: the leader that had begun it is gone,
    /// or stopped waiting. Until then both majorities are needed. Former voters stay as learners,
    /// because the log does not say whether they were to be removed.
    pub async fn finish_change(&self) -> Result<(), MembershipError> {
        self.change_and_keep_former_voters(Change::AddVoterIds(BTreeSet::new()))
            .await
    }

    /// Removes a voter from the cluster altogether. The last voter cannot be removed; a leader
    /// should hand over first.
    pub async fn remove_voter(&self, id: &str) -> Result<(), MembershipError> {
        self.change(Change::RemoveVoters(BTreeSet::from([RaftNodeId::from(id)])))
            .await
    }

    /// Removes a learner from the cluster.
    pub async fn remove_learner(&self, id: &str) -> Result<(), MembershipError> {
        if self.is_leader() && self.membership().voters.contains_key(id) {
            return Err(MembershipError::Invalid(format!(
                "{id} is a voter, not a learner: remove it as a voter"
            )));
        }
        self.change(Change::RemoveNodes(BTreeSet::from([RaftNodeId::from(id)])))
            .await
    }

    /// Changes the address of a member.
    pub async fn set_address(&self, id: &str, peer: RaftPeer) -> Result<(), MembershipError> {
        check_member(id, &peer)?;
        self.change(Change::SetNodes(BTreeMap::from([(
            RaftNodeId::from(id),
            peer,
        )])))
        .await
    }

    /// Hands leadership to voter `to` and waits until this node sees it lead, at most `limit`.
    ///
    /// From the moment the target is told until a new leader is elected, proposals are refused
    /// here.
    pub async fn transfer_leader(&self, to: &str, limit: Duration) -> Result<(), TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader);
        }
        if to == self.id() || !self.membership().voters.contains_key(to) {
            return Err(TransferError::NotVoter(to.to_owned()));
        }

        let deadline = std::time::Instant::now() + limit;
        let mut watch = self.watch();
        // Wait until the new leader has the whole log, which it needs to win the election.
        while self.lag(to) != Some(0) {
            let progress = GlommioRuntime::timeout_at(deadline, watch.changed()).await;
            if !self.is_leader() {
                return Err(TransferError::NotLeader);
            }
            if progress != Ok(true) {
                return Err(TransferError::Behind {
                    id: to.to_owned(),
                    lag: self.lag(to),
                });
            }
        }

        let trigger_outcome = self
            .raft()
            .trigger()
            .transfer_leader(RaftNodeId::from(to))
            .await;
        trigger_outcome.map_err(|error| TransferError::Fatal(error.to_string()))?;

        let takeover = async {
            let mut known_leader = self.id().to_owned();
            while let Some((leader, _)) = self.wait_leader_change(Some(&known_leader)).await {
                if leader == to {
                    return true;
                }
                known_leader = leader;
            }
            false
        };
        match GlommioRuntime::timeout_at(deadline, takeover).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(TransferError::Fatal(
                self.fatal()
                    .unwrap_or_else(|| "it was shut down".to_owned()),
            )),
            Err(_) => Err(TransferError::NotTaken {
                to: to.to_owned(),
                leader: self.leader(),
            }),
        }
    }
}
