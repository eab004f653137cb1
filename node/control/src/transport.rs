//! Raft's messages over the peer interface.
//!
//! Invariants: a message reaches only its intended node (the pool checks the peer's id), each
//! within Raft's own deadline, and none is retried here.

use crate::reach::PeerAddresses;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use narad_base::context::NodeContext;
use narad_core::ids::NodeId;
use narad_raft::{RaftMessage, RaftTransport, TransportError};
use narad_wire::convert::check;
use narad_wire::error::WireError;
use narad_wire::pool::PeerPool;
use narad_wire::rpc::{self, records_message_bytes, with_message_capacity};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Sends Raft's messages.
pub(super) struct RaftPeerTransport {
    ctx: Arc<NodeContext>,
    pool: PeerPool,
    peer_addresses: Rc<PeerAddresses>,
}

impl RaftPeerTransport {
    pub(super) fn new(
        ctx: Arc<NodeContext>,
        pool: PeerPool,
        peer_addresses: Rc<PeerAddresses>,
    ) -> Self {
        Self {
            ctx,
            pool,
            peer_addresses,
        }
    }

    async fn send(
        &self,
        target: &str,
        addr: &str,
        request: RaftMessage,
        deadline: Duration,
    ) -> Result<Vec<u8>, WireError> {
        let peer = self.pool.peer(&NodeId(target.to_owned()), addr).await?;

        let message_bytes = records_message_bytes(0, request.body.len());
        let mut call = with_message_capacity(message_bytes, || peer.raft_request());
        call.get().set_kind(request.kind.number());
        call.get().set_body(&request.body);
        call.get()
            .set_cluster(self.ctx.known_cluster_id().map_or(0, |id| id.0));

        let answer = rpc::call(deadline, call.send(), |results| {
            check(results.has_error(), results.get_error())?;
            Ok(results.get_body()?.to_vec())
        })
        .await;

        if answer.as_ref().is_err_and(WireError::connection_lost) {
            self.pool.failed(addr);
        }
        answer
    }
}

/// Reports a member as unreachable on drop unless it has answered: Raft may drop a call to a silent
/// address before it fails.
struct Awaited<'a> {
    transport: &'a RaftPeerTransport,
    target: &'a str,
    known: &'a str,
    answered: bool,
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        if !self.answered {
            self.transport.peer_addresses.mark_unreachable(
                &self.transport.ctx.applied_metadata(),
                self.target,
                self.known,
            );
        }
    }
}

impl RaftTransport for RaftPeerTransport {
    fn call<'a>(
        &'a self,
        target: &'a str,
        known_addr: &'a str,
        request: RaftMessage,
        deadline: Duration,
    ) -> LocalBoxFuture<'a, Result<Vec<u8>, TransportError>> {
        let addr =
            self.peer_addresses
                .current_address(&self.ctx.applied_metadata(), target, known_addr);
        async move {
            let mut reach_guard = Awaited {
                transport: self,
                target,
                known: known_addr,
                answered: false,
            };
            // The deadline includes the time to connect to the peer.
            rpc::with_deadline(deadline, self.send(target, &addr, request, deadline))
                .await
                .inspect(|_| reach_guard.answered = true)
                .map_err(|error| match error {
                    WireError::Timeout { .. } => TransportError::Timeout,
                    WireError::Connect { .. } | WireError::Disconnected { .. } => {
                        TransportError::Unreachable(error.to_string())
                    }
                    WireError::Fault(_) | WireError::Protocol { .. } => {
                        TransportError::Remote(error.to_string())
                    }
                })
        }
        .boxed_local()
    }
}
