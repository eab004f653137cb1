//! Finding members by id when their registered addresses fail; [`narad_core::peer_addresses`]
//! decides.
//!
//! Invariants: no address is probed while all members respond; only responses from nodes of this
//! cluster are trusted.

use crate::ControlCore;
use narad_base::limits;
use narad_base::messages::{JoinRequest, PeerIdentity};
use narad_core::ids::NodeId;
use narad_core::meta::MetaState;
use narad_core::peer_addresses::{FallbackAddresses, accepts_raft_sender};
use narad_wire::runtime::cold;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The addresses and connections by which other members are reached. Each map has at most one entry
/// per member.
#[derive(Default)]
pub(super) struct PeerAddresses {
    detours: RefCell<FallbackAddresses>,
    /// Members that did not answer since the last search, with their registered addresses.
    missed: RefCell<BTreeMap<NodeId, String>>,
    wanted: Notify,
    /// Addresses with which members have tried to register: `--peers` does not list members that
    /// joined later.
    offered: RefCell<BTreeMap<NodeId, String>>,
    /// For each member, the connection on which its latest message arrived, and the arrival time.
    speakers: RefCell<BTreeMap<NodeId, (Weak<PeerIdentity>, Instant)>>,
}

/// The address that a member registered, else the one that Raft knows, whose membership follows
/// later.
fn registered<'a>(state: &'a MetaState, id: &NodeId, known: &'a str) -> &'a str {
    state.members.get(id).map_or(known, |member| &member.addr)
}

impl PeerAddresses {
    /// The address at which a cluster member is currently reachable.
    pub(super) fn current_address(&self, state: &MetaState, id: &str, known: &str) -> String {
        let id = NodeId(id.to_owned());
        self.detours
            .borrow()
            .fallback_or_registered(&id, registered(state, &id, known))
            .to_owned()
    }

    /// Records that a message to a member has failed, which triggers a search for its address.
    pub(super) fn mark_unreachable(&self, state: &MetaState, id: &str, known: &str) {
        let id = NodeId(id.to_owned());
        let addr = registered(state, &id, known).to_owned();
        self.missed.borrow_mut().insert(id, addr);
        self.wanted.notify_one();
    }
}

/// Searches for the addresses of unreachable members, for as long as the process runs.
pub(super) fn spawn_peer_address_search(core: Rc<ControlCore>) {
    cold::spawn(async move {
        loop {
            core.peer_addresses.wanted.notified().await;
            core.search().await;
            glommio::timer::sleep(Duration::from_millis(core.ctx.config.timings.heartbeat_ms))
                .await;
        }
    })
    .detach();
}

impl ControlCore {
    /// Asks who answers at each known address, to find the members that their registered address
    /// does not reach.
    async fn search(&self) {
        let offered = self.peer_addresses.offered.borrow().clone();
        let mut addrs: BTreeSet<&str> = offered.values().map(String::as_str).collect();
        addrs.extend(self.ctx.config.start.addresses());
        addrs.remove(self.ctx.config.addr.as_str());

        let probes = addrs.into_iter().map(async |addr| {
            let (id, _) = crate::peers::connect_and_identify(&self.control_pool, addr)
                .await
                .ok()?;
            Some((id, addr))
        });
        let answers = cold::join_all(probes).await;

        let mut detours = self.peer_addresses.detours.borrow_mut();
        for (id, registered) in self.peer_addresses.missed.take() {
            let found_addrs = answers
                .iter()
                .flatten()
                .filter(|(answering_id, _)| *answering_id == id);
            let found_addrs: Vec<&str> = found_addrs.map(|(_, addr)| *addr).collect();
            if detours.record_discovered_addresses(&id, &registered, &found_addrs) {
                tracing::info!(%id, registered, now = detours.fallback_or_registered(&id, &registered), "a member is tried at another address");
            }
        }
    }

    /// Remembers the address in a member's join request, even while there is no leader to register
    /// it.
    pub(super) fn record_advertised_address(&self, request: &JoinRequest) {
        if request.heritage.has_log
            && request.heritage.cluster == self.ctx.known_cluster_id()
            && request.addr.len() <= narad_core::defaults::MEMBER_FIELD_MAX_BYTES
            && self.raft.membership().contains(request.node.as_str())
        {
            let mut offered = self.peer_addresses.offered.borrow_mut();
            let state = self.state();
            // A member that is registered at the offered address needs no alternative one.
            offered.retain(|id, addr| {
                !state.removed.contains_key(id) && registered(&state, id, "") != addr
            });
            if offered.len() < limits::SEED_ADDRESSES_MAX {
                offered.insert(request.node.clone(), request.addr.clone());
            }
        }
    }

    /// Records a message from a peer process. Returns `false` while another process is active under
    /// the same node id.
    pub(super) fn accept_unless_duplicate_process(&self, sender: &Arc<PeerIdentity>) -> bool {
        let timings = &self.ctx.config.timings;
        // A living process sends a heartbeat or asks for votes within this time.
        let silence_limit = Duration::from_millis(timings.election_max_ms + timings.heartbeat_ms);

        let mut speakers = self.peer_addresses.speakers.borrow_mut();
        let speaker = speakers
            .get(&sender.node)
            .filter(|(_, heard_at)| heard_at.elapsed() < silence_limit);
        let speaker = speaker.and_then(|(connection, _)| Some(connection.upgrade()?.incarnation));
        let registered_incarnation = self
            .state()
            .members
            .get(&sender.node)
            .map(|member| member.incarnation);
        if !accepts_raft_sender(sender.incarnation, speaker, registered_incarnation) {
            return false;
        }

        let latest_message = (Arc::downgrade(sender), Instant::now());
        let is_new_node = speakers
            .insert(sender.node.clone(), latest_message)
            .is_none();
        // Closed connections are forgotten whenever the map grows, which keeps it bounded.
        if is_new_node {
            speakers.retain(|_, (connection, _)| connection.strong_count() > 0);
        }
        true
    }
}
