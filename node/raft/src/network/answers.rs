//! What the peers have answered to this node's appends and heartbeats.
//!
//! Keeps true: an answer counts for its own request only. openraft also credits it to later requests without entries
//! that are still in flight, so its word alone does not show that a majority answered after some moment.

use crate::types::{LogId, RaftNodeId, StoredMembership, TypeConfig, Vote};
use openraft::raft::AppendEntriesRequest;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use tokio::sync::Notify;

/// What one peer answered to the leader with `vote`.
struct Answered {
    vote: Vote,
    /// How far it confirmed the log.
    confirmed: Option<LogId>,
    /// The latest request in which it accepted that leader.
    number: u64,
}

#[derive(Default)]
pub(crate) struct PeerAnswers {
    peers: RefCell<BTreeMap<RaftNodeId, Answered>>,
    numbers: Cell<u64>,
    recorded: Notify,
}

impl PeerAnswers {
    /// A number above those of all requests sent so far, and below those of all later ones.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.update(|number| number + 1);
        self.numbers.get()
    }

    /// Records that `peer` accepted the leader with `vote` in request `number`.
    pub(super) fn record(
        &self,
        peer: &RaftNodeId,
        vote: &Vote,
        number: u64,
        confirmed: Option<LogId>,
    ) {
        let mut peers = self.peers.borrow_mut();
        match peers.get_mut(peer).filter(|known| known.vote == *vote) {
            Some(known) => {
                known.confirmed = known.confirmed.max(confirmed);
                known.number = known.number.max(number);
            }
            None => {
                let answered = Answered {
                    vote: vote.clone(),
                    confirmed,
                    number,
                };
                peers.insert(peer.clone(), answered);
            }
        }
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

    /// Whether a majority of each set of voters accepted `leader` in `term`, in requests sent after `number`.
    pub(crate) fn majority_since(
        &self,
        number: u64,
        (leader, term): (&str, u64),
        members: &StoredMembership,
    ) -> bool {
        let peers = self.peers.borrow();
        let is_recent =
            |known: &Answered| known.vote.leader_id.term == term && known.number > number;
        let accepts = |id: &&RaftNodeId| id.0 == leader || peers.get(*id).is_some_and(is_recent);
        let mut sets = members.get_joint_config().iter();
        sets.all(|voters| 2 * voters.iter().filter(accepts).count() > voters.len())
    }

    /// Waits for the next answer.
    pub(crate) async fn changed(&self) {
        self.recorded.notified().await;
    }
}
