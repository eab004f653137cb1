//! Dispatches the requests that other executors, the admin port and peers send to the control core.
//!
//! Invariants: requests never wait behind each other's network calls; Raft's own messages have a
//! bound of their own, so that a flood of proposals cannot cost an election.

use crate::ControlCore;
use narad_base::limits;
use narad_base::messages::{ControlPlaneRequest, ProposeError, ReplySender};
use narad_core::ids::NodeId;
use narad_core::restore::PeerContact;
use narad_raft::{RaftMessageKind, TransferError};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::cold;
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
    // Raft messages and heartbeats have a bound of their own, so that other requests cannot crowd
    // them out.
    let raft_permits = Arc::new(Semaphore::new(limits::RAFT_MESSAGES_IN_FLIGHT_MAX));
    let other_permits = Arc::new(Semaphore::new(limits::CONCURRENT_CONTROL_REQUESTS_MAX));

    cold::spawn(async move {
        while let Some(request) = requests.recv().await {
            let semaphore = match &request {
                ControlPlaneRequest::Raft { .. }
                | ControlPlaneRequest::Beat { .. }
                | ControlPlaneRequest::ReadIndexHere { .. }
                | ControlPlaneRequest::HandOver { .. } => &raft_permits,
                ControlPlaneRequest::Propose { .. }
                | ControlPlaneRequest::ProposeHere { .. }
                | ControlPlaneRequest::Barrier { .. }
                | ControlPlaneRequest::Join { .. }
                | ControlPlaneRequest::Restored { .. }
                | ControlPlaneRequest::Members { .. }
                | ControlPlaneRequest::Plan { .. }
                | ControlPlaneRequest::PlanEvenOut { .. }
                | ControlPlaneRequest::Loss { .. }
                | ControlPlaneRequest::TransferLeader { .. }
                | ControlPlaneRequest::ProbeCopyRate { .. }
                | ControlPlaneRequest::Connection { .. } => &other_permits,
            };

            let Ok(permit) = semaphore.clone().try_acquire_owned() else {
                refuse(request, "has too much to do");
                continue;
            };

            let core = core.clone();
            cold::spawn(async move {
                answer(&core, request).await;
                drop(permit);
            })
            .detach();
        }
    })
    .detach();
}

/// Refuses all requests until Raft has started, and records in `called` whether a leader or a
/// candidate sent any.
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
        ControlPlaneRequest::PlanEvenOut { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::Loss { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::HandOver { answer } => send(answer, ()),
        ControlPlaneRequest::TransferLeader { answer, .. } => send(answer, Err(busy())),
        ControlPlaneRequest::ProbeCopyRate { answer } => send(answer, false),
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
        ControlPlaneRequest::Raft {
            sender,
            kind,
            body,
            cluster,
            answer,
        } => {
            reply(
                answer,
                core.handle_raft_message(&sender, kind, body, cluster),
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
        } => match crate::calls::wrong_cluster_error(&core.ctx, beat.cluster) {
            None => {
                // Always respond: the response tells a replaced process that it is no longer
                // registered.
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
        ControlPlaneRequest::PlanEvenOut { has_begun, answer } => {
            reply(answer, core.even_out_view(has_begun)).await;
        }
        ControlPlaneRequest::Loss { node, answer } => {
            reply(answer, core.preview_forget_data_loss(node)).await
        }
        ControlPlaneRequest::HandOver { answer } => reply(answer, hand_over(core)).await,
        ControlPlaneRequest::TransferLeader { to, answer } => {
            reply(answer, transfer(core, &to)).await;
        }
        ControlPlaneRequest::ProbeCopyRate { answer } => send(answer, core.join_copy_probe()),
        ControlPlaneRequest::Connection { socket } => {
            let founder = core.sole_founding.founder(&core.ctx, &core.raft);
            crate::calls::serve_control_connection(core.ctx.clone(), socket, founder.is_in_doubt());
        }
    }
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
            Err(error) => tracing::warn!(
                %to,
                %error,
                "failed to hand over leadership; stopping anyway, and the other voters will hold \
                 an election"
            ),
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
