//! Admits the Raft messages of peers; [`narad_core::raft_senders`] decides who a sender is.
//!
//! Invariants: a stranger's message reaches neither Raft nor the record of who speaks under an id;
//! a node with a wiped disk does not vote before its cluster has accepted that disk.

use crate::peers::BOOTSTRAP_QUERY_MESSAGE_KIND;
use crate::{ControlCore, FatalControlError, calls};
use narad_base::limits;
use narad_base::messages::PeerIdentity;
use narad_core::ids::{ClusterId, NodeId};
use narad_core::raft_senders::{CallBackAnswer, KnownDisks, SenderCluster};
use narad_raft::{RaftHandleError, RaftMessage, RaftMessageKind, Unfit};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::{convert, rpc};
use std::sync::Arc;
use std::time::Duration;

/// The message kind that asks for [`KnownDisks`]. A node answers it whatever its state.
const DISKS_QUERY_MESSAGE_KIND: u16 = BOOTSTRAP_QUERY_MESSAGE_KIND + 1;

impl ControlCore {
    /// Answers a peer's Raft message, or one of the queries that travel as such.
    pub(super) async fn handle_raft_message(
        &self,
        sender: &Arc<PeerIdentity>,
        kind: u16,
        body: Vec<u8>,
        cluster: Option<ClusterId>,
    ) -> Result<Vec<u8>, WireFault> {
        if kind == DISKS_QUERY_MESSAGE_KIND {
            let disks = self.known_disks(&sender.node);
            return Ok(serde_json::to_vec(&disks).expect("two numbers are JSON"));
        }
        if kind == BOOTSTRAP_QUERY_MESSAGE_KIND {
            self.refuse_duplicate_process(sender)?;
            return Ok(self.answer_bootstrap_query(&body));
        }
        let Some(kind) = RaftMessageKind::from_number(kind) else {
            let why = format!("Raft message kind {kind} is of a newer release");
            return Err(WireFault::new(ErrorCode::Unsupported, why).hint("upgrade this node"));
        };

        // Every other kind comes from a leader or a candidate, and goes only to its members.
        if kind != RaftMessageKind::ReadIndex {
            self.stop_if_second_cluster(sender, cluster).await;
        }
        if let Some(fault) = calls::wrong_cluster_error(&self.ctx, cluster) {
            return Err(fault);
        }
        if !self.takes_part_in(kind) {
            return Err(calls::cluster_unknown());
        }
        // A sender that is not known to be of this cluster must first prove to be a member.
        if SenderCluster::compare(self.ctx.known_cluster_id(), cluster) != SenderCluster::Same {
            self.verify_sender(sender).await?;
        }
        self.refuse_duplicate_process(sender)?;

        let response = self.raft.handle(RaftMessage { kind, body }).await;
        response.map_err(|error| self.fault_of(error))
    }

    async fn stop_if_second_cluster(&self, sender: &PeerIdentity, cluster: Option<ClusterId>) {
        // A member's own cluster sends nearly all messages, and those need no look at Raft.
        if cluster == self.ctx.known_cluster_id() {
            return;
        }

        let founding = &self.sole_founding;
        if founding
            .founder(&self.ctx, &self.raft)
            .must_stop_for(cluster)
            && let Some(error) = founding.give_way_to(&self.ctx, &sender.node).await
        {
            self.fail(error);
        }
    }

    fn takes_part_in(&self, kind: RaftMessageKind) -> bool {
        let is_allowed = match kind {
            RaftMessageKind::AppendEntries
            | RaftMessageKind::SnapshotChunk
            | RaftMessageKind::ReadIndex => self.participation.get().accepts_entries(),
            RaftMessageKind::Vote | RaftMessageKind::PreVote | RaftMessageKind::TransferLeader => {
                self.participation.get().may_vote()
            }
        };
        is_allowed && self.accepts_raft_messages.get()
    }

    fn refuse_duplicate_process(&self, sender: &Arc<PeerIdentity>) -> Result<(), WireFault> {
        if self.accept_unless_duplicate_process(sender) {
            return Ok(());
        }
        let why = format!("another process speaks as node {}", sender.node);
        Err(WireFault::new(ErrorCode::Unavailable, why).hint("stop one of the two"))
    }

    /// Ends this node if it can never follow the leader.
    fn fault_of(&self, error: RaftHandleError) -> WireFault {
        let fault = WireFault::new(ErrorCode::Unavailable, error.to_string());
        if let RaftHandleError::Unfit(unfit) = error {
            let id = self.id().to_string();
            self.fail(match unfit {
                Unfit::Diverged(reason) => FatalControlError::Diverged { id, reason },
                Unfit::Newer(reason) => FatalControlError::Newer(reason),
            });
        }
        fault
    }

    fn known_disks(&self, other: &NodeId) -> KnownDisks {
        KnownDisks {
            own: self.ctx.disk,
            other: self.state().members.get(other).map(|member| member.disk),
        }
    }

    /// Checks that a sender is the member that its id names. Each process is called back only once,
    /// since a heartbeat on a wide link has no time for a second round trip.
    async fn verify_sender(&self, sender: &PeerIdentity) -> Result<(), WireFault> {
        let id = &sender.node;
        if self.verified_senders.borrow().get(id) == Some(&sender.incarnation) {
            return Ok(());
        }

        let refusal = |why: String| {
            let message = format!("the sender is not taken for {id}: {why}");
            WireFault::new(ErrorCode::Unavailable, message)
        };
        let membership = self.raft.membership();
        let Some(member) = membership.peer(id.as_str()) else {
            return Err(refusal("no such member is known yet".into()));
        };

        let addr = self.addr_of(id.as_str(), &member.addr);
        let timeout = Duration::from_millis(limits::PEER_CONTROL_CALL_TIMEOUT_MS);
        let answer = rpc::with_deadline(timeout, self.call_back(id, &addr, timeout)).await;
        let answer = answer.map_err(|error| {
            self.peer_addresses
                .mark_unreachable(&self.state(), id.as_str(), &member.addr);
            refusal(error.to_string())
        })?;

        let verdict = answer.check_sender(sender.incarnation, self.known_disks(id));
        verdict.map_err(|mismatch| refusal(mismatch.to_string()))?;
        self.verified_senders
            .borrow_mut()
            .insert(id.clone(), sender.incarnation);
        Ok(())
    }

    async fn call_back(
        &self,
        id: &NodeId,
        addr: &str,
        limit: Duration,
    ) -> Result<CallBackAnswer, WireError> {
        let (peer, incarnation) = self.control_pool.peer_and_process(id, addr).await?;

        let mut call = peer.raft_request();
        call.get().set_kind(DISKS_QUERY_MESSAGE_KIND);
        let asked = rpc::call(limit, call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            serde_json::from_slice(results.get_body()?).map_err(|error| WireError::Protocol {
                message: error.to_string(),
            })
        });

        let disks = asked.await?;
        Ok(CallBackAnswer { incarnation, disks })
    }
}
