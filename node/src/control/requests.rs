//! Dispatches the requests that other executors, the admin port and peers send to the control core.
//!
//! Invariants: requests never wait behind each other's network calls; Raft's own messages have a bound of their own,
//! so that a flood of proposals cannot cost an election.

use super::{ControlCore, ControlError};
use crate::limits;
use crate::messages::{ControlRequest, ProposeError, ReplySender};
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
pub(super) fn start(core: Rc<ControlCore>, mut requests: mpsc::Receiver<ControlRequest>) {
    let raft_calls = Arc::new(Semaphore::new(limits::RAFT_IN_FLIGHT));
    let calls = Arc::new(Semaphore::new(limits::CONTROL_IN_FLIGHT));
    glommio::spawn_local(async move {
        while let Some(request) = requests.recv().await {
            let bound = match &request {
                ControlRequest::Raft { .. }
                | ControlRequest::Beat { .. }
                | ControlRequest::ReadIndexHere { .. }
                | ControlRequest::HandOver { .. } => &raft_calls,
                ControlRequest::Propose { .. }
                | ControlRequest::ProposeHere { .. }
                | ControlRequest::Barrier { .. }
                | ControlRequest::Join { .. }
                | ControlRequest::Restored { .. }
                | ControlRequest::Members { .. }
                | ControlRequest::Plan { .. }
                | ControlRequest::Loss { .. }
                | ControlRequest::TransferLeader { .. }
                | ControlRequest::Connection { .. } => &calls,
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
pub(super) async fn refuse_all(
    requests: &mut mpsc::Receiver<ControlRequest>,
    called: &std::cell::Cell<PeerContact>,
) {
    while let Some(request) = requests.recv().await {
        if let ControlRequest::Raft { kind, .. } = &request {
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
fn refuse(request: ControlRequest, why: &str) {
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
        ControlRequest::Raft { answer, .. } => send(answer, Err(busy())),
        ControlRequest::Propose { answer, .. } | ControlRequest::ProposeHere { answer, .. } => {
            send(answer, Err(overloaded()));
        }
        ControlRequest::Barrier { answer } | ControlRequest::ReadIndexHere { answer } => {
            send(answer, Err(overloaded()));
        }
        ControlRequest::Beat { answer, .. } => send(answer, Err(overloaded())),
        ControlRequest::Join { answer, .. } => send(answer, Err(busy())),
        ControlRequest::Restored { answer, .. } => send(answer, Err(busy())),
        ControlRequest::Members { answer } => send(answer, Err(busy())),
        ControlRequest::Plan { answer, .. } => send(answer, Err(busy())),
        ControlRequest::Loss { answer, .. } => send(answer, Err(busy())),
        ControlRequest::HandOver { answer } => send(answer, ()),
        ControlRequest::TransferLeader { answer, .. } => send(answer, Err(busy())),
        ControlRequest::Connection { .. } => {}
    }
}

/// Sends a response, which is dropped if the requester has gone.
fn send<T>(answer: ReplySender<T>, value: T) {
    let _ = answer.send(value);
}

async fn reply<T>(answer: ReplySender<T>, value: impl Future<Output = T>) {
    send(answer, value.await);
}

async fn answer(core: &Rc<ControlCore>, request: ControlRequest) {
    match request {
        ControlRequest::Raft { sender, answer, .. } if !core.accept_sender(&sender) => {
            let why = format!("another process speaks as node {}", sender.node);
            let fault = WireFault::new(ErrorCode::Unavailable, why).hint("stop one of the two");
            send(answer, Err(fault));
        }
        ControlRequest::Raft {
            kind,
            body,
            cluster,
            answer,
            ..
        } => reply(answer, raft_message(core, kind, body, cluster)).await,
        ControlRequest::Propose { command, answer } => reply(answer, core.propose(command)).await,
        ControlRequest::ProposeHere { command, answer } => {
            reply(answer, core.propose_as_leader(&command)).await;
        }
        ControlRequest::Barrier { answer } => reply(answer, core.barrier()).await,
        ControlRequest::ReadIndexHere { answer } => {
            reply(answer, core.read_index_as_leader()).await
        }
        ControlRequest::Beat {
            sender,
            beat,
            answer,
        } => match core.foreign(beat.cluster) {
            None => {
                // Always respond: the response tells a replaced process that it is no longer registered.
                core.accept_sender(&sender);
                reply(answer, core.handle_heartbeat(beat)).await;
            }
            Some(fault) => send(
                answer,
                Err(ProposeError::Unavailable {
                    reason: fault.message,
                }),
            ),
        },
        ControlRequest::Join { request, answer } => reply(answer, core.handle_join(request)).await,
        ControlRequest::Restored {
            sender,
            disk,
            answer,
        } => reply(answer, core.remove_restored_node_from_raft(&sender, disk)).await,
        ControlRequest::Members { answer } => reply(answer, core.members()).await,
        ControlRequest::Plan { draining, answer } => {
            reply(answer, core.plan_view(draining)).await;
        }
        ControlRequest::Loss { node, answer } => reply(answer, core.data_loss_preview(node)).await,
        ControlRequest::HandOver { answer } => reply(answer, hand_over(core)).await,
        ControlRequest::TransferLeader { to, answer } => {
            reply(answer, transfer(core, &to)).await;
        }
        ControlRequest::Connection { socket } => {
            crate::control::calls::serve(core.ctx.clone(), socket);
        }
    }
}

async fn raft_message(
    core: &Rc<ControlCore>,
    kind: u16,
    body: Vec<u8>,
    cluster: Option<ClusterId>,
) -> Result<Vec<u8>, WireFault> {
    if kind == super::peers::BOOTSTRAP_QUERY_KIND {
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
    if !core.open.get() || !allowed {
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
                Unfit::Diverged(reason) => ControlError::Diverged { id, reason },
                Unfit::Newer(reason) => ControlError::Newer(reason),
            });
        }
        WireFault::new(ErrorCode::Unavailable, text)
    })
}

/// Gives leadership to any other voter that is alive.
async fn hand_over(core: &Rc<ControlCore>) {
    if !core.leads() {
        return;
    }
    match core.next_leader(None) {
        None => tracing::info!("stopping as the leader: there is no other voter to lead"),
        Some(to) => match transfer(core, &to).await {
            Ok(()) => tracing::info!(%to, "stopping: leadership has been handed over"),
            Err(error) => tracing::warn!(%to, %error, "stopping as the leader"),
        },
    }
}

async fn transfer(core: &Rc<ControlCore>, to: &NodeId) -> Result<(), WireFault> {
    let limit = Duration::from_millis(limits::LEADERSHIP_TRANSFER_MS);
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
