//! What each peer has answered to this node's appends and heartbeats.
//!
//! A peer whose disk was replaced by an older copy lacks entries that it once confirmed. Raft takes
//! that for impossible, and cannot repair it. So the leader remembers how far each peer has
//! confirmed its log, and recognises such a conflict before Raft sees it. It also remembers when
//! each peer last answered, which decides who is fit to vote.

use crate::types::{LogId, RaftNodeId, TypeConfig, Vote};
use openraft::raft::AppendEntriesRequest;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Instant;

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
}

impl PeerAnswers {
    /// Records that `peer` accepted the leader with `vote`, and has its log up to `confirmed`.
    pub(super) fn record(&self, peer: &RaftNodeId, vote: &Vote, confirmed: Option<LogId>) {
        let at = Instant::now();
        let mut peers = self.peers.borrow_mut();
        match peers.get_mut(peer) {
            Some(previous) if previous.vote == *vote => {
                previous.confirmed = previous.confirmed.max(confirmed);
                previous.at = at;
                previous
                    .lost_log_at
                    .take_if(|_| confirmed == previous.confirmed);
            }
            // Calls outlast their leadership, so an answer of an earlier term can come late.
            Some(previous) if previous.vote > *vote => {}
            // What the peer confirmed under an earlier vote does not carry over.
            Some(_) | None => {
                let answered = Answered {
                    vote: vote.clone(),
                    confirmed,
                    at,
                    lost_log_at: None,
                };
                peers.insert(peer.clone(), answered);
            }
        }
    }

    /// Forgets what `peer` has confirmed.
    pub(crate) fn forget_log(&self, peer: &RaftNodeId) {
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
}
