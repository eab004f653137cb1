//! The leader's handling of requests from nodes that join, or register after a restart.
//!
//! Invariants: a node that is too old, was removed, has a different disk or was replaced by a newer
//! process is refused before it is added to Raft; a registered node is in Raft's membership, as a
//! learner at least, at its current address; a killed process does not replace its successor
//! ([`narad_core::registration`]).

use crate::ControlCore;
use narad_base::limits;
use narad_base::messages::{JoinRequest, ProposeError};
use narad_core::ids::{NodeId, RaftIndex};
use narad_core::meta::{Command, MetaState, ProvenanceMismatch, Refusal, Reply};
use narad_core::plural::count_with_noun;
use narad_core::registration::Succession;
use narad_core::release::Release;
use narad_raft::{MembershipError, RaftPeer};
use narad_wire::error::Subcode;
use narad_wire::error::{ErrorCode, WireFault};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The error hint for a node whose committed metadata was discarded by a quorum recovery.
const DIVERGED_HINT: &str = "give it up with narad cluster forget if it is listed as a member, hand over what its disk holds with narad \
    salvage, and only then empty the disk and join under a new id";

/// Converts a failed proposal into the error response for a peer.
pub(super) fn proposal_error_to_fault(error: ProposeError) -> WireFault {
    match error {
        ProposeError::NotLeader { leader } => {
            WireFault::new(ErrorCode::NotLeader, "this node does not lead")
                .node(leader.map(|(_, addr)| addr).unwrap_or_default())
        }
        ProposeError::Unavailable { reason } => {
            WireFault::new(ErrorCode::Unavailable, reason).retry_after_ms(100)
        }
        ProposeError::Unknown { reason } => WireFault::new(ErrorCode::UnknownOutcome, reason),
    }
}

/// The error for a refused registration, with a machine-readable reason for the joining node.
fn refusal(state: &MetaState, request: &JoinRequest, refusal: &Refusal) -> WireFault {
    let message = format!("{} cannot register: {refusal}", request.node);
    let fault = |code| WireFault::new(code, message);

    match refusal {
        Refusal::MemberRemoved if state.forgotten.contains(&request.node) => {
            fault(ErrorCode::NotMember).detail(Subcode::MemberForgotten)
        }
        Refusal::MemberRemoved => fault(ErrorCode::NotMember).detail(Subcode::MemberRemoved),
        Refusal::OtherDisk => fault(ErrorCode::Refused).detail(Subcode::OtherDisk),
        Refusal::OldIncarnation => fault(ErrorCode::Refused).detail(Subcode::OldIncarnation),
        Refusal::BadName { .. } | Refusal::BadSettings { .. } => fault(ErrorCode::Invalid),
        _ => fault(ErrorCode::Refused),
    }
}

/// Refuses a node that is too old, before anything about it enters the log.
fn refuse_old_release(request: &JoinRequest) -> Result<(), WireFault> {
    if !Release::of_version(&request.version).is_too_old() {
        return Ok(());
    }

    let refusal = WireFault::too_old(request.node.as_str(), &request.version, "cluster");
    tracing::warn!(addr = request.addr, "a node is refused: {refusal}");
    // This code ends a node of any release. With `notMember`, it would take itself for removed.
    Err(WireFault {
        code: ErrorCode::Invalid,
        ..refusal
    })
}

fn register(request: &JoinRequest) -> Command {
    Command::Register {
        id: request.node.clone(),
        addr: request.addr.clone(),
        bulk_addr: request.bulk_addr.clone(),
        http_addr: request.http_addr.clone(),
        incarnation: request.incarnation,
        disk: request.disk,
        shards: request.shards,
        version: request.version.clone(),
    }
}

/// Keeps other requests of a node out while one is checked and proposed. Otherwise two could pass
/// the checks together, and be proposed in either order.
struct RegistrationTurn<'a> {
    core: &'a ControlCore,
    node: &'a NodeId,
}

impl<'a> RegistrationTurn<'a> {
    /// Refuses instead of waiting, because only a process that still runs asks again.
    fn take(core: &'a ControlCore, node: &'a NodeId) -> Result<Self, WireFault> {
        if !core.registering.borrow_mut().insert(node.clone()) {
            let why = format!("an earlier request of {node} to register is still being handled");
            return Err(WireFault::new(ErrorCode::Busy, why));
        }
        Ok(Self { core, node })
    }
}

impl Drop for RegistrationTurn<'_> {
    fn drop(&mut self) {
        self.core.registering.borrow_mut().remove(self.node);
    }
}

impl ControlCore {
    /// Registers a node's process with the cluster. Idempotent: a repeat from the same process
    /// changes nothing.
    pub(super) async fn handle_join(
        self: &Rc<Self>,
        request: JoinRequest,
    ) -> Result<RaftIndex, WireFault> {
        refuse_old_release(&request)?;
        self.record_advertised_address(&request);
        let turn = RegistrationTurn::take(self, &request.node)?;

        // The checks below protect Raft's safety, so they need current metadata. That includes an
        // earlier registration whose proposal has timed out.
        self.apply_whole_log()
            .await
            .map_err(proposal_error_to_fault)?;
        if self.state().cluster.is_none() {
            // Without it, a founder's namesake from another cluster would pass as that founder.
            let why = "the cluster is being founded, and has no identity yet";
            return Err(WireFault::new(ErrorCode::Unavailable, why));
        }

        self.refuse_foreign_log(&request)?;
        self.refuse_strange_founder(&request)?;
        self.refuse_replaced_original(&request).await?;
        self.refuse_ended_process(&request).await?;
        self.part_with_old_disk(&request).await?;
        self.refuse_lost_log(&request).await?;

        let (index, reply) = self
            .propose_as_leader(&register(&request))
            .await
            .map_err(proposal_error_to_fault)?;
        drop(turn);

        match reply {
            Reply::Done { .. } => {}
            Reply::Refused { refusal: why } => return Err(refusal(&self.state(), &request, &why)),
        }
        self.admit(&request.node.0, &request.addr).await?;

        tracing::info!(
            node = %request.node,
            addr = request.addr,
            incarnation = request.incarnation.0,
            %index,
            "registered"
        );
        self.replan.notify_one();
        Ok(index)
    }

    /// Refuses a node whose Raft log belongs to another cluster, or has diverged from this one's.
    /// Raft would wrongly assume that the committed entries of both logs are identical.
    fn refuse_foreign_log(&self, request: &JoinRequest) -> Result<(), WireFault> {
        let is_in_raft = self.raft.membership().contains(request.node.as_str());
        let state = self.state();
        let mismatch = match state.check_node_may_rejoin(
            &request.node,
            request.disk,
            is_in_raft,
            &request.heritage,
        ) {
            Ok(()) => return Ok(()),
            Err(mismatch) => mismatch,
        };

        let (detail, hint) = match mismatch {
            ProvenanceMismatch::OtherCluster { .. } | ProvenanceMismatch::NeverMember => (
                Subcode::OtherCluster,
                "correct the addresses that it joins by, so that it finds its own cluster; to make it a member of \
                 this one, start it under a new id with an empty data directory",
            ),
            ProvenanceMismatch::OtherDisk => {
                return Err(refusal(&state, request, &Refusal::OtherDisk));
            }
            ProvenanceMismatch::Diverged => (Subcode::Diverged, DIVERGED_HINT),
        };

        let text = format!("{} is refused: {mismatch}", request.node);
        tracing::warn!(
            addr = request.addr,
            "another node failed to join, and stays out until its settings or data are corrected: \
             {text}"
        );
        Err(WireFault::new(ErrorCode::Refused, text)
            .hint(hint)
            .detail(detail))
    }

    /// A founder of some other cluster must not slip into this one because an address of its
    /// `--peers` is wrong. A founder that comes late is in Raft's membership already.
    fn refuse_strange_founder(&self, request: &JoinRequest) -> Result<(), WireFault> {
        let state = self.state();
        let known = state.members.contains_key(&request.node)
            || state.removed.contains_key(&request.node)
            || self.raft.membership().contains(request.node.as_str());
        if !request.founder || known {
            return Ok(());
        }
        Err(WireFault::new(
            ErrorCode::Invalid,
            format!(
                "{} was started with --peers, which founds a cluster, but the nodes named there have one \
                 already and {} is not of it",
                request.node, request.node
            ),
        )
        .hint(format!(
            "start it with --join {} instead of --peers to add it to that cluster",
            self.ctx.config.addr
        )))
    }

    /// Refuses an outdated data directory whose node now runs on a restored backup. Registering it
    /// would stop the restored process, which has records of its own by now.
    async fn refuse_replaced_original(&self, request: &JoinRequest) -> Result<(), WireFault> {
        let Some(known) = self.state().members.get(&request.node).cloned() else {
            return Ok(());
        };
        let is_behind = request.heritage.has_log
            && request.incarnation != known.incarnation
            && !known.past.contains(&request.incarnation)
            && request.heritage.applied.index < known.registered;
        if !is_behind || !self.is_registered_process_reachable(&request.node).await {
            return Ok(());
        }
        let why = format!(
            "{} runs at {}, on a copy that has replaced this directory",
            request.node, known.addr
        );
        Err(WireFault::new(ErrorCode::Refused, why).detail(Subcode::OtherDisk))
    }

    /// Refuses a request that may have outlived its process.
    async fn refuse_ended_process(&self, request: &JoinRequest) -> Result<(), WireFault> {
        let JoinRequest { node, addr, .. } = request;
        let Some(known) = self.state().members.get(node).cloned() else {
            return Ok(());
        };
        let is_this_process = request.incarnation == self.ctx.incarnation;
        if is_this_process || !known.would_be_replaced_by(request.incarnation) {
            return Ok(());
        }

        let answering = self.process_at(node, addr).await;
        match Succession::decide(request.incarnation, answering, known.status) {
            Succession::Allowed => Ok(()),
            Succession::Unproven => Err(WireFault::new(
                ErrorCode::Unavailable,
                format!(
                    "the leader does not reach this process at {addr}, and the last process of \
                     {node} is not marked dead"
                ),
            )
            .hint("check --advertise, and that no other process runs under this id")),
            // The code ends a process of any release that is still there to receive it.
            Succession::AddressTaken => Err(WireFault::new(
                ErrorCode::Invalid,
                format!("another process of {node} answers at {addr}"),
            )
            .hint("stop one of the two")),
        }
    }

    /// Refuses a node whose disk has gone back in time, so that Raft sends it no entries.
    async fn refuse_lost_log(&self, request: &JoinRequest) -> Result<(), WireFault> {
        let id = request.node.as_str();
        let found_at = self.raft.lost_log_at(id);
        if found_at.is_none() || !self.raft.membership().contains(id) {
            return Ok(());
        }

        // The finding may be about an earlier process, so Raft's next call decides.
        let deadline = Instant::now() + Duration::from_millis(limits::JOIN_CALL_TIMEOUT_MS / 2);
        while self.raft.lost_log_at(id) == found_at && Instant::now() < deadline {
            glommio::timer::sleep(Duration::from_millis(
                self.ctx.config.timings.raft_heartbeat_ms(),
            ))
            .await;
        }
        if self.raft.lost_log_at(id) <= found_at {
            return Ok(());
        }

        let why = format!(
            "the data directory of {id} lacks metadata that {id} has confirmed: it is a snapshot, or was replaced by a restore"
        );
        Err(WireFault::new(ErrorCode::Invalid, why).hint(
            "start the node on its latest disk; if that is lost, start it once with --restored (handbook: Restoring)",
        ))
    }

    /// A known node that returns with an empty disk has lost its Raft votes and log. It must be
    /// removed from Raft before it rejoins, and is refused if that is not possible.
    async fn part_with_old_disk(self: &Rc<Self>, request: &JoinRequest) -> Result<(), WireFault> {
        let state = self.state();
        let Some(member) = state.members.get(&request.node) else {
            return Ok(());
        };

        let id = request.node.as_str();
        let membership = self.raft.membership();
        if member.disk == request.disk || !membership.contains(id) {
            return Ok(());
        }
        if !state.partition_counts(&request.node).is_empty() {
            return Err(refusal(&state, request, &Refusal::OtherDisk));
        }

        let removal = if membership.voters.contains_key(id) {
            if membership.voters.len() <= self.ctx.config.min_voters {
                return Err(WireFault::new(
                    ErrorCode::Refused,
                    format!(
                        "{id} is a voter whose disk is another one now, and only {} would be left",
                        count_with_noun(membership.voters.len() - 1, "voter", "voters")
                    ),
                )
                .hint("restore its backup; or give it up with narad cluster forget, and then join under a new id")
                .detail(Subcode::OtherDisk));
            }
            self.raft.remove_voter(id).await
        } else {
            self.raft.remove_learner(id).await
        };
        removal.map_err(|error| membership_change_fault(&error))
    }

    /// Makes the node part of Raft's membership, at this address.
    async fn admit(&self, id: &str, addr: &str) -> Result<(), WireFault> {
        let peer = RaftPeer {
            addr: addr.to_owned(),
        };
        let changed = match self.raft.membership().peer(id) {
            None => self.raft.add_learner(id, peer).await,
            Some(known) if known.addr != addr => self.raft.set_address(id, peer).await,
            Some(_) => Ok(()),
        };
        match changed {
            Ok(()) => Ok(()),
            // The node stays registered, and the controller later adds every registered member to
            // Raft.
            Err(error) => {
                tracing::info!(id, addr, %error, "will be admitted to Raft by the next pass");
                self.replan.notify_one();
                Ok(())
            }
        }
    }
}

/// Converts a failed or unconfirmed change of Raft's membership into an error response.
pub(super) fn membership_change_fault(error: &MembershipError) -> WireFault {
    let code = match error {
        MembershipError::NotLeader { .. } => ErrorCode::NotLeader,
        MembershipError::InProgress(_) => ErrorCode::Busy,
        MembershipError::Invalid(_) => ErrorCode::Refused,
        MembershipError::Unknown(_) => ErrorCode::UnknownOutcome,
        MembershipError::Fatal(_) => ErrorCode::Internal,
    };
    let fault = WireFault::new(code, error.to_string());
    match error {
        MembershipError::NotLeader {
            leader: Some((_, addr)),
        } => fault.node(addr.clone()),
        _ => fault,
    }
}
