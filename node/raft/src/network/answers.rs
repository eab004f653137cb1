//! What the peers have answered to this node's appends and heartbeats.
//!
//! Keeps true: an answer counts for its own request only. openraft also credits it to later
//! requests without entries that are still in flight, so its word alone does not show that a
//! majority answered after some moment.

use crate::types::{LogId, RaftNodeId, StoredMembership, TypeConfig, Vote};
use narad_core::quorum::{LeaderConfirmations, RequestNumber};
use openraft::raft::AppendEntriesRequest;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Instant;
use tokio::sync::Notify;

/// What one peer answered to the leader with `vote`.
struct Answered {
    vote: Vote,
    /// How far it confirmed the log.
    confirmed: Option<LogId>,
    /// When its latest answer came.
    at: Instant,
    /// When it last lacked entries that it had confirmed, unless it has confirmed them again.
    lost_log_at: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct PeerAnswers {
    peers: RefCell<BTreeMap<RaftNodeId, Answered>>,
    confirmations: RefCell<LeaderConfirmations<RaftNodeId>>,
    recorded: Notify,
}

impl PeerAnswers {
    /// A number above those of all requests sent so far, and below those of all later ones.
    pub(crate) fn next_number(&self) -> RequestNumber {
        self.confirmations.borrow_mut().next_number()
    }

    /// Records that `peer` accepted the leader with `vote` in request `number`.
    pub(super) fn record(
        &self,
        peer: &RaftNodeId,
        vote: &Vote,
        number: RequestNumber,
        confirmed: Option<LogId>,
    ) {
        let at = Instant::now();
        let mut peers = self.peers.borrow_mut();
        match peers
            .get_mut(peer)
            .filter(|previous| previous.vote == *vote)
        {
            Some(previous) => {
                previous.confirmed = previous.confirmed.max(confirmed);
                previous.at = at;
                previous
                    .lost_log_at
                    .take_if(|_| confirmed == previous.confirmed);
            }
            // What the peer confirmed under another vote does not carry over.
            None => {
                let vote = vote.clone();
                peers.insert(
                    peer.clone(),
                    Answered {
                        vote,
                        confirmed,
                        at,
                        lost_log_at: None,
                    },
                );
            }
        }

        self.confirmations
            .borrow_mut()
            .record(peer, vote.leader_id.term, number);
        self.recorded.notify_waiters();
    }

    pub(super) fn forget_log(&self, peer: &RaftNodeId) {
        if let Some(known) = self.peers.borrow_mut().get_mut(peer) {
            known.confirmed = None;
        }
    }

    /// Whether a conflict with `sent` contradicts what `peer` confirmed to the same leader before.
    pub(super) fn has_lost_its_log(
        &self,
        peer: &RaftNodeId,
        sent: &AppendEntriesRequest<TypeConfig>,
    ) -> bool {
        let peers = self.peers.borrow();
        peers
            .get(peer)
            .is_some_and(|known| known.vote == sent.vote && sent.prev_log_id <= known.confirmed)
    }

    /// Returns whether that is news.
    pub(super) fn record_lost_log(&self, peer: &RaftNodeId) -> bool {
        let mut peers = self.peers.borrow_mut();
        peers
            .get_mut(peer)
            .is_some_and(|known| known.lost_log_at.replace(Instant::now()).is_none())
    }

    /// When `peer` was last found to have lost its log, unless it has confirmed it again.
    pub(crate) fn lost_log_at(&self, peer: &RaftNodeId) -> Option<Instant> {
        self.peers.borrow().get(peer)?.lost_log_at
    }

    /// When `peer` last accepted this node as its leader in `term`.
    pub(crate) fn last_answer(&self, peer: &RaftNodeId, term: u64) -> Option<Instant> {
        let peers = self.peers.borrow();
        let known = peers.get(peer)?;
        (known.vote.leader_id.term == term).then_some(known.at)
    }

    /// Whether a majority of each set of voters accepted `leader` in `term`, in requests sent after
    /// `began`.
    pub(crate) fn majority_since(
        &self,
        began: RequestNumber,
        leader: &RaftNodeId,
        term: u64,
        members: &StoredMembership,
    ) -> bool {
        let confirmations = self.confirmations.borrow();
        confirmations.is_confirmed_since(began, leader, term, members.get_joint_config())
    }

    /// Waits for the next answer.
    pub(crate) async fn changed(&self) {
        self.recorded.notified().await;
    }
}
