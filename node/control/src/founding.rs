//! Cluster bootstrap: the first start of a founder, one of the nodes named in `--peers`.
//!
//! Invariants: a node without a Raft log enters a cluster only if the core crate allows it, given
//! the other founders' disk states; it accepts Raft messages only after writing the bootstrap
//! entry, so it never votes without a log. Peers detect a wiped disk under a known id before its
//! node votes.

use crate::{ControlCore, FatalControlError};
use narad_base::config::BootstrapMode;
use narad_base::limits;
use narad_core::founding::{BootstrapDecision, FounderRaftState, decide_bootstrap};
use narad_core::ids::NodeId;
use narad_raft::{RaftPeer, RaftStatus};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// The outcome of a founding member's bootstrap attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BootstrapOutcome {
    /// No cluster existed, so this node has bootstrapped one with the other founding members.
    Founded,
    /// The cluster already exists, and its leader decides whether to accept this node's data
    /// directory.
    Exists,
}

/// The disk state that a founding member reports during bootstrap. Raft's status would mislead: a
/// restarted node has applied nothing and knows no leader, however much its log holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Answer {
    Runs { voters: BTreeSet<NodeId> },
    Voted,
    Founding,
    Empty,
}

/// Index of the Raft entry that bootstraps the cluster.
const FOUNDING_INDEX: u64 = 0;

/// Classifies the Raft state on this node's disk, for the bootstrap decision.
pub(super) fn local_raft_disk_state(status: &RaftStatus) -> FounderRaftState {
    if status.snapshot.is_some()
        || status.purged.is_some()
        || status.last_log.is_some_and(|last| last > FOUNDING_INDEX)
    {
        let voters = status.membership.voters.keys();
        FounderRaftState::Runs {
            voters: voters.map(|id| NodeId(id.clone())).collect(),
        }
    } else if status.last_log.is_some() {
        FounderRaftState::Founding
    } else if status.term > 0 {
        FounderRaftState::Voted
    } else {
        FounderRaftState::Empty
    }
}

impl ControlCore {
    /// Finds out whether the cluster exists; founds it when every founder says that it does not.
    pub(super) async fn bootstrap_cluster(
        self: &Rc<Self>,
        founders: &[(NodeId, String)],
    ) -> Result<BootstrapOutcome, FatalControlError> {
        let mut answers = BTreeMap::new();
        let mut round = 0_u32;
        loop {
            self.ask_founders(founders, &mut answers).await;
            match self.judge_founders(founders, &answers) {
                BootstrapDecision::Found => break,
                BootstrapDecision::Exists { at } | BootstrapDecision::Lost { at, .. } => {
                    tracing::warn!(
                        "not founding a cluster: this node's disk is empty, but {at} already has a \
                         cluster's metadata; waiting for that cluster's leader to admit or refuse \
                         this node"
                    );
                    return Ok(BootstrapOutcome::Exists);
                }
                BootstrapDecision::Voted { at } if founders.len() == 1 => {
                    return Err(FatalControlError::LogLost(at.to_string()));
                }
                BootstrapDecision::Voted { at } => {
                    if round.is_multiple_of(limits::BOOTSTRAP_LOG_EVERY_ROUNDS) {
                        tracing::warn!(
                            "failed to found the cluster: {at} has voted in some cluster, but its \
                             metadata log is missing; retrying. Put its raft directory back. If \
                             there never was a cluster, stop all founders, empty their --data-dir \
                             and start them again"
                        );
                    }
                }
                BootstrapDecision::Ask(missing_founders) => {
                    if round.is_multiple_of(limits::BOOTSTRAP_LOG_EVERY_ROUNDS) {
                        let missing_founders: Vec<&str> =
                            missing_founders.iter().map(NodeId::as_str).collect();
                        tracing::info!(
                            waiting_for = missing_founders.join(","),
                            "the founders have not all been seen yet; start them"
                        );
                    }
                }
            }

            // The counter limits the log lines above to one every few seconds.
            round += 1;
            glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MAX_MS)).await;
        }

        if founders.len() == 1 {
            self.sole_founding.listen_before_founding(&self.ctx).await;
        }

        let members: BTreeMap<String, RaftPeer> = founders
            .iter()
            .map(|(id, addr)| (id.0.clone(), RaftPeer { addr: addr.clone() }))
            .collect();
        self.raft
            .initialize(members)
            .await
            .map_err(FatalControlError::Founding)?;

        self.accepts_raft_messages.set(true);
        tracing::info!(founders = founders.len(), "founding the cluster");
        Ok(BootstrapOutcome::Founded)
    }

    fn judge_founders(
        &self,
        founders: &[(NodeId, String)],
        answers: &BTreeMap<NodeId, FounderRaftState>,
    ) -> BootstrapDecision {
        let ids: Vec<NodeId> = founders.iter().map(|(id, _)| id.clone()).collect();
        decide_bootstrap(
            self.id(),
            &local_raft_disk_state(&self.raft.status()),
            &ids,
            answers,
        )
    }

    /// Queries each founder that is not yet known to be without a cluster. One that has only voted
    /// may get its log soon.
    async fn ask_founders(
        &self,
        founders: &[(NodeId, String)],
        answers: &mut BTreeMap<NodeId, FounderRaftState>,
    ) {
        answers
            .retain(|_, disk| matches!(disk, FounderRaftState::Empty | FounderRaftState::Founding));
        for (id, addr) in founders {
            if id == self.id() || answers.contains_key(id) {
                continue;
            }
            if let Some(disk) = self.ask_founder(id, addr).await {
                answers.insert(id.clone(), disk);
            }
        }
    }

    /// Whether so many founders have empty disks that the existing cluster has lost its quorum.
    /// Answers of different moments may contradict each other, so several rounds in a row must
    /// agree.
    pub(super) async fn detect_lost_quorum(
        &self,
        founders: &[(NodeId, String)],
    ) -> Option<FatalControlError> {
        let mut error = None;
        for _ in 0..limits::BOOTSTRAP_NO_QUORUM_ROUNDS {
            let mut answers = BTreeMap::new();
            self.ask_founders(founders, &mut answers).await;
            // A founder that has announced its exit counts as empty until it answers otherwise.
            self.ended_founders.borrow_mut().retain(|id| {
                let answer = answers.entry(id.clone()).or_insert(FounderRaftState::Empty);
                *answer == FounderRaftState::Empty
            });

            let BootstrapDecision::Lost { at, empty, voters } =
                self.judge_founders(founders, &answers)
            else {
                return None;
            };

            let empty: Vec<&str> = empty.iter().map(NodeId::as_str).collect();
            error = Some(FatalControlError::QuorumLost {
                at: at.to_string(),
                empty: empty.join(", "),
                lost: empty.len(),
                voters,
            });
            glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MAX_MS)).await;
        }

        // Announce this exit, so that other founders still count this disk as empty once the node
        // is gone.
        for (id, addr) in founders.iter().filter(|(id, _)| id != self.id()) {
            let _ = self
                .send_bootstrap_query(id, addr, self.id().0.as_bytes())
                .await;
        }
        error
    }

    /// What a founder has on its disk; `None` if it does not tell, or another node answers.
    async fn ask_founder(&self, id: &NodeId, addr: &str) -> Option<FounderRaftState> {
        let answered = match crate::peers::fetch_id_and_clock(&self.control_pool, addr).await {
            Ok((answered, _)) => answered,
            Err(error) => {
                tracing::debug!(%id, addr, %error, "this founder does not answer yet");
                return None;
            }
        };
        if answered != *id {
            tracing::warn!(
                %id,
                addr,
                %answered,
                "failed to reach a founder: another node answers at its address; retrying. Check \
                 --peers"
            );
            return None;
        }

        let answer = match self.send_bootstrap_query(id, addr, &[]).await {
            Ok(answer) => answer,
            Err(error) => {
                tracing::info!(%id, addr, %error, "this founder does not report what it has on its disk");
                return None;
            }
        };

        match serde_json::from_slice(&answer) {
            Ok(Answer::Runs { voters }) => Some(FounderRaftState::Runs { voters }),
            Ok(Answer::Voted) => Some(FounderRaftState::Voted),
            Ok(Answer::Founding) => Some(FounderRaftState::Founding),
            Ok(Answer::Empty) => Some(FounderRaftState::Empty),
            Err(error) => {
                tracing::warn!(
                    %id,
                    addr,
                    %error,
                    "failed to parse a founder's answer; retrying"
                );
                None
            }
        }
    }

    /// Reports this node's disk state to another founder. One that exits with an empty disk sends
    /// its id as `body`.
    pub(super) fn answer_bootstrap_query(&self, body: &[u8]) -> Vec<u8> {
        if let BootstrapMode::Found(founders) = &self.ctx.config.start
            && let Some((id, _)) = founders.iter().find(|(id, _)| id.0.as_bytes() == body)
        {
            self.ended_founders.borrow_mut().insert(id.clone());
        }
        let answer = match local_raft_disk_state(&self.raft.status()) {
            FounderRaftState::Runs { voters } => Answer::Runs { voters },
            FounderRaftState::Voted => Answer::Voted,
            FounderRaftState::Founding => Answer::Founding,
            FounderRaftState::Empty => Answer::Empty,
        };
        serde_json::to_vec(&answer).expect("a short answer is JSON")
    }
}
