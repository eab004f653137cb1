//! What all executors of one node share: who it is, its configuration, the applied metadata, the
//! lease of moving partitions, and the handles by which they ask each other.
//!
//! What this file keeps true: everything here is `Send + Sync` and none of it decides anything.

use crate::config::Config;
use crate::messages::{
    Answer, ControlRequest, MoverRequest, ProposeError, Proposed, ShardRequest, UpkeepRequest,
};
use narad_core::ids::{
    ClusterId, MonoMs, NodeId, NodeIncarnation, PartitionKey, ShardIndex, TopicId,
};
use narad_core::meta::{Command, MetaState};
use narad_core::moves::{Steer, Steering};
use narad_core::routing::Turns;
use narad_wire::error::WireFault;
use narad_wire::pool::{PeerPool, PoolOptions};
use narad_wire::rpc::Endpoint;
use narad_wire::runtime::Glommio;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// The other side of a channel is gone: the node is stopping.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the node is shutting down")]
pub struct Stopping;

impl From<Stopping> for WireFault {
    fn from(_: Stopping) -> Self {
        crate::faults::shutting_down()
    }
}

/// A bounded way to ask one executor.
pub struct Handle<R> {
    sender: mpsc::Sender<R>,
}

impl<R> Clone for Handle<R> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
        }
    }
}

impl<R> Handle<R> {
    /// A handle and what the executor reads from; `bound` requests may wait.
    #[must_use]
    pub fn channel(bound: usize) -> (Self, mpsc::Receiver<R>) {
        let (sender, receiver) = mpsc::channel(bound);
        (Self { sender }, receiver)
    }

    /// Asks and waits. Dropping the future does not take the request back.
    ///
    /// # Errors
    /// [`Stopping`] when the executor is gone.
    pub async fn ask<T, Q: Into<R>>(
        &self,
        request: impl FnOnce(Answer<T>) -> Q,
    ) -> Result<T, Stopping> {
        let (answer, receiver) = oneshot::channel();
        self.sender
            .send(request(answer).into())
            .await
            .map_err(|_| Stopping)?;
        receiver.await.map_err(|_| Stopping)
    }

    /// Sends a request whose answer the caller waits for by itself.
    ///
    /// # Errors
    /// [`Stopping`] when the executor is gone.
    pub async fn send(&self, request: R) -> Result<(), Stopping> {
        self.sender.send(request).await.map_err(|_| Stopping)
    }

    /// Sends without waiting, from anywhere; `false` when the queue is full or the executor gone.
    #[must_use]
    pub fn try_send(&self, request: R) -> bool {
        self.sender.try_send(request).is_ok()
    }
}

/// Until when the owner of a moving partition may append (the move lease); written by
/// the control core, read by every shard before an append and again before its ack.
///
/// The control core publishes the metadata that a lease depends on (R10) before it extends the
/// lease: whoever reads the lease first and looks at [`NodeContext::meta`] after it never combines
/// a fresh lease with an older assignment.
#[derive(Debug, Default)]
pub struct LeaseCell {
    until_ms: AtomicU64,
}

impl LeaseCell {
    /// The last moment at which the lease holds.
    #[must_use]
    pub fn until(&self) -> MonoMs {
        MonoMs(self.until_ms.load(Ordering::SeqCst))
    }

    /// Moves the lease's end; never backwards.
    pub fn extend(&self, until: MonoMs) {
        self.until_ms.fetch_max(until.0, Ordering::SeqCst);
    }
}

/// The steering of this node's partitions: written by each one's shard, read by all that route records.
#[derive(Debug, Default)]
pub struct Steered(std::sync::Mutex<BTreeMap<PartitionKey, Steering>>);

impl Steered {
    pub(crate) fn table(&self) -> std::sync::MutexGuard<'_, BTreeMap<PartitionKey, Steering>> {
        self.0
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// What is steered away from a partition now.
    pub(crate) fn now(&self, key: PartitionKey) -> Option<Steer> {
        self.table().get(&key)?.at(crate::clock::mono_ms())
    }

    /// The same for a record that any steering would keep away, and notes that such come.
    pub(crate) fn for_steerable(&self, key: PartitionKey) -> Option<Steer> {
        let mut table = self.table();
        let steering = table.entry(key).or_default();
        steering.note_steerable();
        steering.at(crate::clock::mono_ms())
    }
}

/// Which cluster the data directory belongs to, as noted in it.
#[derive(Debug, Default)]
pub struct ClusterCell {
    id: AtomicU64,
}

impl ClusterCell {
    /// With what is noted already.
    #[must_use]
    pub fn new(noted: Option<ClusterId>) -> Self {
        let id = noted.map_or(0, |cluster| cluster.0);
        Self {
            id: AtomicU64::new(id),
        }
    }

    /// What is noted.
    #[must_use]
    pub fn get(&self) -> Option<ClusterId> {
        match self.id.load(Ordering::SeqCst) {
            0 => None,
            id => Some(ClusterId(id)),
        }
    }

    /// It is noted now.
    pub fn set(&self, cluster: ClusterId) {
        self.id.store(cluster.0, Ordering::SeqCst);
    }
}

/// One node, as its executors see it.
pub struct NodeContext {
    /// Its id.
    pub id: NodeId,
    /// This life of the process.
    pub incarnation: NodeIncarnation,
    /// Identity of its data directory.
    pub disk: u64,
    /// The data directory was a restored copy at this start.
    pub restored: bool,
    /// The cluster that the data directory belongs to.
    pub cluster: ClusterCell,
    /// Its configuration, validated.
    pub config: Config,
    /// Certificates and password hashing.
    pub security: crate::security::Security,
    /// The applied metadata; a new value a batch of applied entries.
    pub meta: watch::Receiver<Arc<MetaState>>,
    /// Set once a barrier after this start has been applied: before it, no partition is opened
    /// for appending.
    pub confirmed: watch::Receiver<bool>,
    /// Lease of moving partitions.
    pub lease: LeaseCell,
    /// Partitions that records keep away from.
    pub steered: Steered,
    /// Taken once for each MiB of records without a key.
    pub(crate) unkeyed_turns: std::sync::Mutex<BTreeMap<TopicId, Turns>>,
    /// The time, for retention.
    pub clock: crate::clock::TrustedClock,
    pub(crate) full_of_delays: crate::delays::FullOfDelays,
    /// The control core.
    pub control: Handle<ControlRequest>,
    /// The shards, by index.
    pub shards: Vec<Handle<ShardRequest>>,
    /// The mover.
    pub mover: Handle<MoverRequest>,
    /// Copy sessions that the bulk channel serves.
    pub sessions: Arc<narad_wire::bulk::SessionTable>,
    /// Counters and histograms.
    pub metrics: crate::metrics::Metrics,
    /// How long the foreground waits, and how fast copies may be.
    pub pace: Arc<crate::pace::Pace>,
    /// Set shortly before the stop. Producers are then sent elsewhere.
    pub closing: std::sync::atomic::AtomicBool,
    /// Becomes true when connections are to say goodbye. Each of them holds a receiver.
    pub goodbye: watch::Sender<bool>,
    /// Becomes true when the node is to stop.
    pub stop: watch::Receiver<bool>,
    /// Set when the node has found out that it is no member any more.
    pub farewell: std::sync::OnceLock<Farewell>,
}

/// What a node does that is no member any more, after everything has stopped.
#[derive(Clone, Debug)]
pub struct Farewell {
    /// What of its disk the cluster is to get.
    pub what: What,
    /// Whom to give it to.
    pub servers: Vec<String>,
}

impl NodeContext {
    pub(crate) fn unkeyed_turns(&self) -> std::sync::MutexGuard<'_, BTreeMap<TopicId, Turns>> {
        let locked = self.unkeyed_turns.lock();
        locked.unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// The metadata as applied now.
    #[must_use]
    pub fn state(&self) -> Arc<MetaState> {
        self.meta.borrow().clone()
    }

    /// The cluster that this node belongs to, if it has learnt it: what its directory says, and before
    /// that the metadata.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().or_else(|| self.meta.borrow().cluster)
    }

    /// Connections to one part of other nodes, for the calling executor.
    pub(crate) fn peer_pool(self: &Arc<Self>, endpoint: Endpoint) -> PeerPool {
        let ctx = self.clone();
        let options = PoolOptions {
            door: endpoint,
            ..PoolOptions::default()
        };
        PeerPool::with(Glommio, options, self.id.clone(), self.incarnation)
            .in_cluster(move || ctx.cluster())
            .with_tls(self.security.tls.clone())
    }

    /// The metrics as text. If a shard is slow to answer, the topics keep their earlier figures.
    pub(crate) async fn scrape(&self) -> String {
        self.metrics
            .topics
            .choose(&self.state(), self.config.metrics_topics);
        let asked = futures::future::try_join_all(
            self.shards
                .iter()
                .map(|shard| shard.ask(|answer| UpkeepRequest::Depths { answer })),
        );
        if let Ok(Ok(depths)) =
            glommio::timer::timeout(Duration::from_millis(crate::limits::VIEW_CALL_MS), async {
                Ok(asked.await)
            })
            .await
        {
            self.metrics.topics.publish(depths.into_iter().flatten());
        }
        self.metrics.render()
    }

    /// Which shard owns a partition on this node.
    #[must_use]
    pub fn shard_of(&self, key: PartitionKey) -> ShardIndex {
        let shards = u32::try_from(self.shards.len()).expect("shards fit u32");
        narad_core::routing::shard_of(key, shards)
    }

    /// The handle of the shard that owns a partition on this node.
    #[must_use]
    pub fn shard(&self, key: PartitionKey) -> &Handle<ShardRequest> {
        &self.shards[self.shard_of(key).0 as usize]
    }

    /// Proposes a command through the leader; applied here too when answered.
    ///
    /// # Errors
    /// [`ProposeError`]; `Unknown` means it may still be applied.
    pub async fn propose(&self, command: Command) -> Proposed {
        self.control
            .ask(|answer| ControlRequest::Propose { command, answer })
            .await
            .unwrap_or_else(|Stopping| {
                Err(ProposeError::Unknown {
                    reason: "the node is shutting down".into(),
                })
            })
    }
}

/// What to hand over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    /// Accepted records that were not delivered yet. All that a node can hold which left in order.
    Undispatched,
    /// Those, and every record of its partitions that no consumer has acknowledged: the node was given
    /// up, and nobody else has them.
    Everything,
}
