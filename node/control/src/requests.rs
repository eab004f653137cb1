//! Dispatches the requests that other executors, the admin port and peers send to the control core.
//!
//! Invariants: requests never wait behind each other's network calls; Raft's own messages have a bound of their own,
//! so that a flood of proposals cannot cost an election.

use crate::{ControlCore, FatalControlError};
use narad_base::limits;
use narad_base::messages::{ControlPlaneRequest, ProposeError, ReplySender};
use narad_core::ids::{ClusterId, NodeId};
use narad_core::restore::PeerContact;
use narad_raft::{RaftHandleError, RaftMessage, RaftMessageKind, TransferError, Unfit};
use narad_wire::error::{ErrorCode, WireFault};
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};

/// Serves requests until all senders are dropped.
pub(super) fn spawn_control_request_dispatcher(
    core: Rc<ControlCore>,
    mut requests: mpsc::Receiver<ControlPlaneRequest>,
) {
    let raft_calls = Arc::new(Semaphore::new(limits::RAFT_MESSAGES_IN_FLIGHT_MAX));
    let calls = Arc::new(Semaphore::new(limits::CONCURRENT_CONTROL_REQUESTS_MAX));
    glommio::spawn_local(async move {
        while let Some(request) = requests.recv().await {
            let bound = match &request {
                ControlPlaneRequest::Raft { .. }
                | ControlPlaneRequest::Beat { .. }
                | ControlPlaneRequest::ReadIndexHere { .. }
                | ControlPlaneRequest::HandOver { .. } => &raft_calls,
                ControlPlaneRequest::Propose { .. }
                | ControlPlaneRequest::ProposeHere { .. }
                | ControlPlaneRequest::Barrier { .. }
                | ControlPlaneRequest::Join { .. }
                | ControlPlaneRequest::Restored { .. }
                | ControlPlaneRequest::Members { .. }
                | ControlPlaneRequest::Plan { .. }
                | ControlPlaneRequest::Loss { .. }
                | ControlPlaneRequest::TransferLeader { .. }
                | ControlPlaneRequest::Connection { .. } => &calls,
            };
            let Ok(permit) = bound.clone().try_acquire_owned() else {
                refuse(request, "has too much to do");
                continue;
            };
            let core = core.clone();
            glommio::spawn_local(async move {
                answer(&core, request).await;
                drop(permit);
            })
            .detach();
        }
    })
    .detach();
}

/// Refuses all requests until Raft has started, and records in `called` whether a leader or a candidate sent any.
pub(super) async fn refuse_until_raft_starts(
    requests: &mut mpsc::Receiver<ControlPlaneRequest>,
    called: &std::cell::Cell<PeerContact>,
) {
    while let Some(request) = requests.recv().await {
        if let ControlPlaneRequest::Raft { kind, .. } = &request {
            let caller = match RaftMessageKind::from_number(*kind) {
                Some(
                    RaftMessageKind::AppendEntries
                    | RaftMessageKind::SnapshotChunk
                    | RaftMessageKind::TransferLeader,
                ) => PeerContact::Leader,
                Some(RaftMessageKind::Vote | RaftMessageKind::PreVote) => PeerContact::Candidate,
                Some(RaftMessageKind::ReadIndex) | None => PeerContact::Nothing,
            };
            called.set(called.get().max(caller));
        }
        refuse(request, "of this restored node still looks for its cluster");
    }
}

/// Rejects a request; `why` completes a sentence about the control core.
fn refuse(request: ControlPlaneRequest, why: &str) {
    let reason = format!("the control core {why}");
    let busy = || {
        WireFault::new(ErrorCode::Busy, &reason)
            .hint("try again in a moment")
            .retry_after_ms(100)
    };
    let overloaded = || ProposeError::Unavailable {
        reason: reason.clone(),
    };
    match request {
        ControlPlaneRequest::Raft { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::Propose { answer, .. }
        | ControlPlaneRequest::ProposeHere { answer, .. } => {
            send(answer, Err(overloaded()));
        }
        ControlPlaneRequest::Barrier { answer } | ControlPlaneRequest::ReadIndexHere { answer } => {
            send(answer, Err(overloaded()));
        }
        ControlPlaneRequest::Beat { answer, .. } => send(answer, Err(overloaded())),
        ControlPlaneRequest::Join { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::Restored { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::Members { answer } => send(answer, Err(busy())),
        ControlPlaneRequest::Plan { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::Loss { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::HandOver { answer } => send(answer, ()),
        ControlPlaneRequest::TransferLeader { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::Connection { .. } => {}
    }
}

/// Sends a response, which is dropped if the requester has gone.
fn send<T>(answer: ReplySender<T>, value: T) {
    let _ = answer.send(value);
}

async fn reply<T>(answer: ReplySender<T>, value: impl Future<Output = T>) {
    send(answer, value.await);
}

async fn answer(core: &Rc<ControlCore>, request: ControlPlaneRequest) {
    match request {
        ControlPlaneRequest::Raft { sender, answer, .. }
            if !core.accept_unless_duplicate_process(&sender) =>
        {
            let why = format!("another process speaks as node {}", sender.node);
            let fault = WireFault::new(ErrorCode::Unavailable, why).hint("stop one of the two");
            send(answer, Err(fault));
        }
        ControlPlaneRequest::Raft {
            sender,
            kind,
            body,
            cluster,
            answer,
        } => {
            reply(
                answer,
                raft_message(core, &sender.node, kind, body, cluster),
            )
            .await
        }
        ControlPlaneRequest::Propose { command, answer } => {
            reply(answer, core.propose_via_leader(command)).await
        }
        ControlPlaneRequest::ProposeHere { command, answer } => {
            reply(answer, core.propose_as_leader(&command)).await;
        }
        ControlPlaneRequest::Barrier { answer } => reply(answer, core.raft_read_barrier()).await,
        ControlPlaneRequest::ReadIndexHere { answer } => {
            reply(answer, core.read_index_as_leader()).await
        }
        ControlPlaneRequest::Beat {
            sender,
            beat,
            answer,
        } => match core.foreign(beat.cluster) {
            None => {
                // Always respond: the response tells a replaced process that it is no longer registered.
                core.accept_unless_duplicate_process(&sender);
                reply(answer, core.handle_heartbeat(beat)).await;
            }
            Some(fault) => send(
                answer,
                Err(ProposeError::Unavailable {
                    reason: fault.message,
                }),
            ),
        },
        ControlPlaneRequest::Join { request, answer } => {
            reply(answer, core.handle_join(request)).await
        }
        ControlPlaneRequest::Restored {
            sender,
            disk,
            answer,
        } => reply(answer, core.remove_restored_node_from_raft(&sender, disk)).await,
        ControlPlaneRequest::Members { answer } => reply(answer, core.list_cluster_members()).await,
        ControlPlaneRequest::Plan { draining, answer } => {
            reply(answer, core.rebalance_plan_view(draining)).await;
        }
        ControlPlaneRequest::Loss { node, answer } => {
            reply(answer, core.preview_forget_data_loss(node)).await
        }
        ControlPlaneRequest::HandOver { answer } => reply(answer, hand_over(core)).await,
        ControlPlaneRequest::TransferLeader { to, answer } => {
            reply(answer, transfer(core, &to)).await;
        }
        ControlPlaneRequest::Connection { socket } => {
            crate::calls::serve_control_connection(core.ctx.clone(), socket);
        }
    }
}

async fn raft_message(
    core: &Rc<ControlCore>,
    sender: &NodeId,
    kind: u16,
    body: Vec<u8>,
    cluster: Option<ClusterId>,
) -> Result<Vec<u8>, WireFault> {
    if kind == crate::peers::BOOTSTRAP_QUERY_MESSAGE_KIND {
        return Ok(core.answer_bootstrap_query(&body));
    }
    let Some(kind) = RaftMessageKind::from_number(kind) else {
        return Err(WireFault::new(
            ErrorCode::Unsupported,
            format!("Raft message kind {kind} is of a newer release"),
        )
        .hint("upgrade this node"));
    };
    if let Some(fault) = core.foreign(cluster) {
        return Err(fault);
    }
    let allowed = match kind {
        RaftMessageKind::AppendEntries
        | RaftMessageKind::SnapshotChunk
        | RaftMessageKind::ReadIndex => core.part.get().accepts_entries(),
        RaftMessageKind::Vote | RaftMessageKind::PreVote | RaftMessageKind::TransferLeader => {
            core.part.get().may_vote()
        }
    };
    if !core.open.get() || !allowed || may_be_foreign(core, sender, cluster) {
        // A node whose disk was wiped has forgotten its votes: it must not vote before the cluster
        // has said that it knows this directory, or that it does not know this node.
        return Err(WireFault::new(
            ErrorCode::Unavailable,
            "this node is still finding out which cluster it belongs to",
        )
        .retry_after_ms(100));
    }
    let handled = core.raft.handle(RaftMessage { kind, body }).await;
    handled.map_err(|error| {
        let text = error.to_string();
        if let RaftHandleError::Unfit(unfit) = error {
            let id = core.id().to_string();
            core.fail(match unfit {
                Unfit::Diverged(reason) => FatalControlError::Diverged { id, reason },
                Unfit::Newer(reason) => FatalControlError::Newer(reason),
            });
        }
        WireFault::new(ErrorCode::Unavailable, text)
    })
}

/// Whether a message may be of another cluster, which this node cannot tell before it knows its own. A founder may have
/// the id and address of that cluster's former member, and Raft would mix the two logs.
fn may_be_foreign(core: &ControlCore, sender: &NodeId, cluster: Option<ClusterId>) -> bool {
    if cluster.is_none() || core.ctx.known_cluster_id().is_some() {
        return false;
    }
    let members = core.raft.membership();
    !members.voters.is_empty() && !members.contains(sender.as_str())
}

/// Gives leadership to any other voter that is alive.
async fn hand_over(core: &Rc<ControlCore>) {
    if !core.leads() {
        return;
    }
    match core.choose_next_leader(None) {
        None => tracing::info!("stopping as the leader: there is no other voter to lead"),
        Some(to) => match transfer(core, &to).await {
            Ok(()) => tracing::info!(%to, "stopping: leadership has been handed over"),
            Err(error) => tracing::warn!(%to, %error, "stopping as the leader"),
        },
    }
}

async fn transfer(core: &Rc<ControlCore>, to: &NodeId) -> Result<(), WireFault> {
    let limit = Duration::from_millis(limits::LEADERSHIP_TRANSFER_TIMEOUT_MS);
    core.raft
        .transfer_leader(to.as_str(), limit)
        .await
        .map_err(|error| {
            let code = match &error {
                TransferError::NotLeader => ErrorCode::NotLeader,
                TransferError::NotVoter(_) => ErrorCode::Invalid,
                TransferError::Behind { .. } => ErrorCode::Unavailable,
                TransferError::NotTaken { .. } => ErrorCode::UnknownOutcome,
                TransferError::Fatal(_) => ErrorCode::Internal,
            };
            let leader = core.leader().map(|(_, addr)| addr).unwrap_or_default();
            WireFault::new(code, error.to_string()).node(leader)
        })
}
