//! Watches a shard's calls to other nodes, and probes the peers whose calls are late or fail: the
//! I/O layer around [`narad_core::suspicion`].
//!
//! Invariants: a peer that answers its calls in time is probed only on request, so an idle cluster
//! sends nothing more; a shard has at most one probe open to a peer; a probe takes the same
//! connection as the calls.

use crate::limits::{LOOKS_BETWEEN_PROBES, PEER_APPEND_TIMEOUT_MS, PROBE_ALL_LOOKS_MAX};
use crate::sleep_ms;
use futures::future::{Either, select};
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::task;
use narad_core::ids::{NodeId, ShardIndex};
use narad_core::meta::Member;
use narad_core::suspicion::{PEER_LOOK_MS, PeerHealth, ProbeOutcome, Suspects};
use narad_schema::client_capnp::node;
use narad_wire::convert::trouble_of;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::pool::PeerPool;
use narad_wire::rpc::{Endpoint, call};
use narad_wire::runtime::{cold, tasks};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A shard's connections to other nodes, with what it knows of their health.
pub struct WatchedPool {
    pub(crate) connections: PeerPool,
    ctx: Arc<NodeContext>,
    shard: ShardIndex,
    probers: RefCell<BTreeMap<NodeId, Rc<Prober>>>,
    /// A copy of the node's list, so that routing takes no lock, with the partitions that this
    /// shard has seen fail.
    suspects: RefCell<Rc<Suspects>>,
    suspects_changed: Notify,
}

impl WatchedPool {
    pub(crate) fn new(ctx: &Arc<NodeContext>, shard: ShardIndex) -> Rc<Self> {
        Rc::new(Self {
            connections: ctx.new_peer_pool(Endpoint::Shard),
            ctx: ctx.clone(),
            shard,
            probers: RefCell::default(),
            suspects: RefCell::default(),
            suspects_changed: Notify::new(),
        })
    }

    /// The peers and partitions that this shard routes around.
    pub fn suspects(&self) -> Rc<Suspects> {
        self.suspects.borrow().clone()
    }

    pub(crate) fn set_suspects(&self, suspects: Suspects) {
        self.change_suspects(|known| known.adopt_peers(suspects));
    }

    pub(crate) fn change_suspects(&self, change: impl FnOnce(&mut Suspects)) {
        // A dispatcher notices a change by the pointer, so the list is never changed in place.
        let mut suspects = Suspects::clone(&self.suspects());
        change(&mut suspects);

        self.suspects.replace(Rc::new(suspects));
        self.suspects_changed.notify_waiters();
    }

    /// Waits until the list of suspects satisfies `is_so`.
    pub(crate) async fn until_suspects(&self, is_so: &dyn Fn(&Suspects) -> bool) {
        while !is_so(&self.suspects()) {
            self.suspects_changed.notified().await;
        }
    }

    /// Forgets the connections and the health of nodes that are no members any more.
    pub(crate) fn retain_members(&self, members: &BTreeMap<NodeId, Arc<Member>>) {
        self.connections
            .retain(|addr| members.values().any(|member| member.addr == addr));
        self.probers
            .borrow_mut()
            .retain(|id, _| members.contains_key(id));
    }

    /// The client interface of a member.
    ///
    /// # Errors
    /// [`WireError::Connect`] when there is no connection.
    pub async fn connect(&self, id: &NodeId, addr: &str) -> Result<node::Client, WireError> {
        self.connections.member(id, addr).await
    }

    /// Probes every living peer, and waits briefly until each has proved well or is a suspect.
    pub async fn probe_all_peers(&self) {
        let state = self.ctx.applied_metadata();
        let is_living_peer = |id: &&NodeId| **id != self.ctx.id && state.is_alive(id);
        let peers = state.members.keys().filter(is_living_peer);
        let mut undecided = Vec::from_iter(peers.map(|peer| self.prober(peer)));

        for prober in undecided.iter().filter(|prober| !prober.is_running.get()) {
            prober.start();
        }

        for _ in 0..PROBE_ALL_LOOKS_MAX {
            let suspects = self.ctx.suspects.get();
            undecided.retain(|prober| prober.is_running.get() && !suspects.contains(&prober.peer));
            if undecided.is_empty() {
                return;
            }
            sleep_ms(PEER_LOOK_MS).await;
        }
    }

    /// Watches a call that the peer may keep for `wait_ms` before it is late.
    pub(crate) fn watch_call(&self, peer: &NodeId, wait_ms: u32) -> WatchedCall {
        let prober = self.prober(peer);
        let late_ms = self.ctx.lateness().late_call_ms();

        WatchedCall {
            prober: prober.clone(),
            _alarm: cold::spawn(async move {
                sleep_ms(u64::from(wait_ms) + late_ms).await;
                loop {
                    prober.start();
                    sleep_ms(late_ms).await;
                }
            }),
        }
    }

    fn prober(&self, peer: &NodeId) -> Rc<Prober> {
        if let Some(prober) = self.probers.borrow().get(peer) {
            return prober.clone();
        }

        let prober = Rc::new(Prober {
            ctx: self.ctx.clone(),
            shard: self.shard,
            connections: self.connections.clone(),
            peer: peer.clone(),
            health: RefCell::new(healthy_peer(&self.ctx)),
            is_running: Cell::new(false),
            is_wanted: Cell::new(false),
        });
        self.probers
            .borrow_mut()
            .insert(peer.clone(), prober.clone());
        prober
    }
}

fn healthy_peer(ctx: &NodeContext) -> PeerHealth {
    PeerHealth::new(ctx.config.timings.suspect_after_ms, ctx.lateness())
}

/// Has a peer probed for as long as a call to it is late.
pub(crate) struct WatchedCall {
    prober: Rc<Prober>,
    /// Dropping the task cancels it.
    _alarm: tasks::Task<()>,
}

impl WatchedCall {
    /// Ends the call. An error that may concern the whole peer has it probed.
    pub(crate) fn end(self, error: Option<&WireError>) {
        let prober = &self.prober;

        match error.map_or(Some(ErrorCode::Ok), WireError::code) {
            None | Some(ErrorCode::ShuttingDown | ErrorCode::Unavailable) => prober.start(),
            Some(ErrorCode::DiskFull) => {
                prober.health.borrow_mut().note_disk_full();
                prober.start();
            }
            Some(_) => prober.health.borrow_mut().note_answer(),
        }
    }
}

/// Probes one peer for one shard.
struct Prober {
    ctx: Arc<NodeContext>,
    shard: ShardIndex,
    connections: PeerPool,
    peer: NodeId,
    health: RefCell<PeerHealth>,
    is_running: Cell<bool>,
    /// A call has been late or has failed since the last probe began.
    is_wanted: Cell<bool>,
}

impl Prober {
    fn start(self: &Rc<Self>) {
        self.is_wanted.set(true);
        if self.is_running.replace(true) {
            return;
        }

        let prober = self.clone();
        task::spawn("probing a peer", async move {
            if prober.probe_until_well().await.is_none() {
                // The metadata routes around a dead member, and says when it is back.
                prober.health.replace(healthy_peer(&prober.ctx));
                prober.publish();
            }
            prober.is_running.set(false);
        });
    }

    /// Returns `None` once the peer is dead or removed.
    async fn probe_until_well(&self) -> Option<()> {
        while self.is_wanted.replace(false) || self.health.borrow().has_trouble() {
            let member = self.living_member()?;
            let began = mono_ms();
            self.health.borrow_mut().begin_probe();

            let mut probe = pin!(self.probe(&member));
            let outcome = loop {
                match select(probe.as_mut(), pin!(self.look())).await {
                    Either::Left((outcome, _)) => break outcome.unwrap_or(ProbeOutcome::Failed),
                    // The process that the probe waits for has been replaced.
                    Either::Right(_) if self.living_member()?.addr != member.addr => {
                        break ProbeOutcome::Failed;
                    }
                    Either::Right(_) => {}
                }
            };

            let elapsed_ms = mono_ms().since(began);
            let is_own_disk_stalled = self.ctx.disk_watch.is_stalled();
            self.health
                .borrow_mut()
                .end_probe(outcome, elapsed_ms, is_own_disk_stalled);
            self.publish();

            // Failed probes must not keep real calls from finding a peer that is back.
            for _ in 0..LOOKS_BETWEEN_PROBES {
                self.connections.end_backoff(&member.addr);
                self.look().await;
            }
        }
        Some(())
    }

    async fn probe(&self, member: &Member) -> Result<ProbeOutcome, WireError> {
        let node = self.connections.member(&member.id, &member.addr).await?;
        self.health.borrow_mut().note_answer();

        let deadline = Duration::from_millis(PEER_APPEND_TIMEOUT_MS);
        let request = node.info_request().send();
        let condition = call(deadline, request, |answer| Ok(answer.get_condition())).await?;

        let trouble = condition.ok().and_then(trouble_of);
        Ok(trouble.map_or(ProbeOutcome::Ready, ProbeOutcome::Reported))
    }

    async fn look(&self) {
        sleep_ms(PEER_LOOK_MS).await;
        self.health.borrow_mut().look();
        self.publish();
    }

    fn publish(&self) {
        let suspicion = self.health.borrow().suspicion();
        self.ctx.suspects.set(self.shard, &self.peer, suspicion);
    }

    fn living_member(&self) -> Option<Arc<Member>> {
        let state = self.ctx.applied_metadata();
        state.living_member(&self.peer).cloned()
    }
}
