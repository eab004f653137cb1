//! Ends a sole founder that stands in the place of another cluster's member;
//! [`narad_core::founding::SoleFounder`] decides.
//!
//! The package's settings name one founder, and a first node keeps them when others join it. On a
//! new disk it would found a second cluster, and confirm jobs that no worker ever sees. But its old
//! cluster's leader or candidates go on sending Raft messages to its id and address.
//!
//! Invariants: a node that was called before it founded never founds; one that was called later
//! ends; neither starts again until an operator acts.

use crate::FatalControlError;
use narad_base::context::NodeContext;
use narad_base::data_dir::second_cluster;
use narad_base::limits::SOLE_FOUNDER_LISTEN_MARGIN_MS;
use narad_core::founding::SoleFounder;
use narad_core::ids::NodeId;
use narad_raft::RaftNode;
use narad_wire::runtime::wakers::blocking;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// What this process has seen of its own founding.
#[derive(Default)]
pub(super) struct SoleFounding {
    has_begun: Cell<bool>,
    was_called: Cell<bool>,
}

impl SoleFounding {
    /// Begins to watch for another cluster's calls, and gives them time to arrive. Never returns if
    /// one has, since that call ends the node.
    pub(super) async fn listen_before_founding(&self, ctx: &NodeContext) {
        self.has_begun.set(true);

        // On loopback the node is most likely a trial, which should start at once.
        if !ctx.config.listen.ip().is_loopback() {
            let listen_ms = ctx.config.timings.election_max_ms + SOLE_FOUNDER_LISTEN_MARGIN_MS;
            tracing::info!(
                listen_ms,
                "listening for an existing cluster before founding one"
            );
            glommio::timer::sleep(Duration::from_millis(listen_ms)).await;
        }

        if self.was_called.get() {
            std::future::pending::<()>().await;
        }
    }

    pub(super) fn founder(&self, ctx: &NodeContext, raft: &RaftNode) -> SoleFounder {
        let membership = raft.membership();
        let mut members = membership.voters.keys().chain(membership.learners.keys());

        SoleFounder {
            began_at_this_start: self.has_begun.get(),
            is_alone: members.all(|id| *id == ctx.id.0),
            cluster: ctx.known_cluster_id(),
        }
    }

    /// Marks the data directory, and returns the error that ends the node. Only the first of
    /// several calls gets one.
    pub(super) async fn give_way_to(
        &self,
        ctx: &Arc<NodeContext>,
        caller: &NodeId,
    ) -> Option<FatalControlError> {
        if self.was_called.replace(true) {
            return None;
        }
        tracing::error!(%caller, "another cluster calls this node as its member");

        let ctx = ctx.clone();
        let refusal = blocking(move || {
            if let Err(error) = second_cluster::mark(&ctx.config) {
                tracing::error!(%error, "failed to mark the data directory; keep the node stopped");
            }
            second_cluster::refusal(&ctx.config)
        });
        Some(FatalControlError::OtherClustersMember(refusal.await))
    }
}
