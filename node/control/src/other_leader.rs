//! Prevents split brain: a node that was made the sole voter checks whether its cluster already has
//! another leader.
//!
//! Invariants: the probe changes nothing on the probed nodes.

use crate::peers::connect_and_identify;
use crate::{ControlCore, FatalControlError};
use narad_base::limits;
use narad_core::ids::NodeId;
use narad_schema::peer_capnp::peer;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::pool::PeerPool;
use narad_wire::runtime::cold;
use narad_wire::{convert, rpc};
use std::rc::Rc;
use std::time::Duration;

/// Asks the nodes at `addrs` for a leader that a majority confirms. Returns a sentence for the
/// operator if there is one.
pub async fn probe_for_leader(peers: &PeerPool, addrs: &[&str]) -> Option<String> {
    let asked = addrs.iter().map(|addr| follow(peers, addr));
    let answers = cold::join_all(asked).await;
    answers.into_iter().flatten().next()
}

async fn follow(peers: &PeerPool, addr: &str) -> Option<String> {
    let mut addr = addr.to_owned();
    for _ in 0..limits::JOIN_REDIRECTS_MAX {
        if is_own_address(peers, &addr).await? {
            return None;
        }
        match confirm(peers, &addr).await.map_err(WireError::into_fault) {
            Ok(leader) => return Some(format!("{leader} leads it at {addr}")),
            Err(fault) if fault.code == ErrorCode::NotMember => {
                return Some(format!("the node at {addr} says that {}", fault.message));
            }
            Err(fault) if fault.code == ErrorCode::NotLeader => addr = fault.node,
            Err(_) => return None,
        }
    }
    None
}

/// Whether this process answers at `addr`; `None` if no node does.
pub(super) async fn is_own_address(peers: &PeerPool, addr: &str) -> Option<bool> {
    let reach = Duration::from_millis(limits::JOIN_CONNECT_TIMEOUT_MS);
    rpc::with_deadline(reach, peers.is_self(addr)).await.ok()
}

async fn confirm(peers: &PeerPool, addr: &str) -> Result<NodeId, WireError> {
    let (node, peer) = connect_and_identify(peers, addr).await?;
    confirm_leader(&peer).await.map(|()| node)
}

/// Succeeds if a majority confirms that `peer` leads.
pub(super) async fn confirm_leader(peer: &peer::Client) -> Result<(), WireError> {
    let limit = Duration::from_millis(limits::JOIN_CALL_TIMEOUT_MS);
    rpc::call(limit, peer.read_index_request().send(), |results| {
        convert::check(results.has_error(), results.get_error())
    })
    .await
}

impl ControlCore {
    /// Whether this node is the sole voter of a restored cluster that still waits for members.
    pub(super) fn is_sole_restored_voter(&self) -> bool {
        let voters = self.raft.membership().voters;
        voters.keys().eq([self.id().as_str()])
            && !self
                .state()
                .members
                .values()
                .all(|member| member.has_address())
    }
}

/// Keeps probing for another leader while this node is the sole voter of a restored cluster. The
/// original cluster may have been unreachable at the start, or two nodes were restored with
/// `--first`.
pub(super) fn spawn_split_brain_probe(core: Rc<ControlCore>) {
    cold::spawn(async move {
        if core.confirmed.subscribe().wait_for(|is| *is).await.is_err() {
            return;
        }
        let config = &core.ctx.config;
        while core.is_sole_restored_voter() {
            // A voter that was added during the probe may be the legitimate leader.
            if let Some(evidence) =
                probe_for_leader(&core.control_pool, &config.start.addresses()).await
                && core.is_sole_restored_voter()
            {
                let dir = config.data_dir.clone();
                return core.fail(FatalControlError::ClusterRuns { dir, evidence });
            }
            glommio::timer::sleep(Duration::from_millis(config.timings.heartbeat_ms)).await;
        }
    })
    .detach();
}
