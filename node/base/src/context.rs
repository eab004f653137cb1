//! State shared by all executors of one node: its identity, configuration, applied metadata and
//! move lease, and the channels for requests between executors.
//!
//! Invariants: everything here is `Send + Sync` and none of it decides anything.

use crate::config::Config;
use crate::messages::{
    ControlPlaneRequest, MoverStatusRequest, ProposeError, ProposeResult, ReplySender,
    ShardAdminRequest, ShardRequest,
};
use narad_core::defaults::DISK_FULL_BYTES;
use narad_core::ids::{
    ClusterId, MonoMs, NodeId, NodeIncarnation, PartitionKey, ShardIndex, TopicId,
};
use narad_core::meta::{Command, MetaState};
use narad_core::moves::{Steer, WriteSteering};
use narad_core::routing::PartitionRotation;
use narad_core::shard_table::ShardTable;
use narad_schema::client_capnp::NodeCondition;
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
pub struct ExecutorStopped;

impl From<ExecutorStopped> for WireFault {
    fn from(_: ExecutorStopped) -> Self {
        crate::faults::shutting_down()
    }
}

/// The sending end of an executor's bounded request channel.
pub struct ExecutorRequestSender<R> {
    sender: mpsc::Sender<R>,
}

impl<R> Clone for ExecutorRequestSender<R> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
        }
    }
}

impl<R> ExecutorRequestSender<R> {
    /// Creates a handle and the executor's receiver, with room for `bound` queued requests.
    pub fn channel(bound: usize) -> (Self, mpsc::Receiver<R>) {
        let (sender, receiver) = mpsc::channel(bound);
        (Self { sender }, receiver)
    }

    /// Sends a request and awaits its response. Dropping the future does not cancel the request.
    ///
    /// # Errors
    /// [`ExecutorStopped`] when the executor is gone.
    pub async fn send_and_await_reply<T, Q: Into<R>>(
        &self,
        request: impl FnOnce(ReplySender<T>) -> Q,
    ) -> Result<T, ExecutorStopped> {
        let (answer, receiver) = oneshot::channel();
        self.sender
            .send(request(answer).into())
            .await
            .map_err(|_| ExecutorStopped)?;
        receiver.await.map_err(|_| ExecutorStopped)
    }

    /// Sends a request whose answer the caller waits for by itself.
    ///
    /// # Errors
    /// [`ExecutorStopped`] when the executor is gone.
    pub async fn send(&self, request: R) -> Result<(), ExecutorStopped> {
        self.sender.send(request).await.map_err(|_| ExecutorStopped)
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
/// lease: a shard that reads the lease first and looks at [`NodeContext::meta`] after it never
/// combines a fresh lease with an older assignment.
#[derive(Debug, Default)]
pub struct MoveLeaseExpiry {
    until_ms: AtomicU64,
}

impl MoveLeaseExpiry {
    /// The last moment at which the lease holds.
    pub fn valid_until(&self) -> MonoMs {
        MonoMs(self.until_ms.load(Ordering::SeqCst))
    }

    /// Moves the lease's end; never backwards.
    pub fn extend(&self, until: MonoMs) {
        self.until_ms.fetch_max(until.0, Ordering::SeqCst);
    }
}

/// The moving partitions from which new records are diverted, so that the move can catch up.
/// Written by each partition's shard, and read by all shards when they route records.
#[derive(Debug, Default)]
pub struct WriteSteeringTable(std::sync::Mutex<BTreeMap<PartitionKey, WriteSteering>>);

impl WriteSteeringTable {
    pub fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<PartitionKey, WriteSteering>> {
        self.0
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Which kinds of new record are currently diverted from a partition.
    pub fn steering_for_partition(&self, key: PartitionKey) -> Option<Steer> {
        self.lock().get(&key)?.active_at(crate::clock::mono_ms())
    }

    /// Whether new records are diverted from any partition.
    pub fn is_any_active(&self) -> bool {
        let now = crate::clock::mono_ms();
        let table = self.lock();
        table.values().any(|one| one.active_at(now).is_some())
    }

    /// Looks up a partition's diversion for a record that may always be diverted, and notes that
    /// such records arrive there.
    pub fn steering_for_new_record(&self, key: PartitionKey) -> Option<Steer> {
        let mut table = self.lock();
        let steering = table.entry(key).or_default();
        steering.note_steerable_record();
        steering.active_at(crate::clock::mono_ms())
    }
}

/// The cluster id that is stored in the data directory.
#[derive(Debug, Default)]
pub struct StoredClusterId {
    id: AtomicU64,
}

impl StoredClusterId {
    /// Starts with the cluster id found in the data directory, if any.
    pub fn new(noted: Option<ClusterId>) -> Self {
        let id = noted.map_or(0, |cluster| cluster.0);
        Self {
            id: AtomicU64::new(id),
        }
    }

    /// The stored cluster id, if any.
    pub fn get(&self) -> Option<ClusterId> {
        match self.id.load(Ordering::SeqCst) {
            0 => None,
            id => Some(ClusterId(id)),
        }
    }

    /// Sets the cluster id, after it was written to the data directory.
    pub fn set(&self, cluster: ClusterId) {
        self.id.store(cluster.0, Ordering::SeqCst);
    }
}

/// The state that all executor threads of one node share.
pub struct NodeContext {
    /// The node's id.
    pub id: NodeId,
    /// Identifies this run of the process; it changes at every restart.
    pub incarnation: NodeIncarnation,
    /// The random id of the node's data directory.
    pub disk: u64,
    /// The data directory was a restored copy at this start.
    pub restored: bool,
    /// The release that has made the data directory.
    pub first_release: narad_core::release::Release,
    /// Why the data directory can lose records.
    pub disk_warning: Option<String>,
    /// The disk's free space, and whether it hangs.
    pub disk_watch: Arc<crate::disk_watch::DiskWatch>,
    /// Holds back the produces that the disk cannot write in time.
    pub disk_gate: Arc<crate::disk_gate::DiskGate>,
    /// Each running backup holds a clone, so none is counted after its caller has gone.
    pub running_backups: Arc<()>,
    /// The cluster that the data directory belongs to.
    pub cluster: StoredClusterId,
    /// The node's validated configuration.
    pub config: Config,
    /// Certificates and password hashing.
    pub security: crate::security::TlsAndLoginState,
    /// Keeps other accounts out, unless the node has logins or is `insecure`.
    pub accounts: Option<Arc<crate::security::accounts::AccountGuard>>,
    /// The applied metadata, updated once per batch of applied Raft entries.
    pub meta: watch::Receiver<Arc<MetaState>>,
    /// Set after the first Raft read barrier since startup. Until then, no partition is opened for
    /// appending.
    pub confirmed: watch::Receiver<bool>,
    /// Whether this node leads, and hears from a majority of the voters.
    pub is_leading: watch::Sender<bool>,
    /// The lease from the leader that lets this node append to partitions while they move.
    pub lease: MoveLeaseExpiry,
    /// The moving partitions from which new records are diverted.
    pub steered: WriteSteeringTable,
    /// Each topic's rotation over its partitions for records without a key. Locked once per MiB of
    /// such records.
    pub unkeyed_rotations: std::sync::Mutex<BTreeMap<TopicId, PartitionRotation>>,
    /// For each topic, the shards that may have records and the consumers that wait.
    pub boards: crate::boards::TopicBoards,
    /// For each other owner, the topics of which it has no records.
    pub watches: crate::watches::OwnerWatches,
    /// The partitions whose staged records wait to be salvaged.
    pub rescues: crate::rescues::PendingRescues,
    /// The moves into this node that get no further.
    pub stuck_moves: crate::stuck_moves::StuckInboundMoves,
    /// The peers that this node routes around.
    pub suspects: crate::suspects::SuspectList,
    /// The wall clock for retention, checked for jumps.
    pub clock: crate::clock::JumpGuardedClock,
    pub full_of_delays: crate::delays::PartitionsAtDelayLimit,
    /// The request channel to the control core, the thread that runs Raft.
    pub control: ExecutorRequestSender<ControlPlaneRequest>,
    /// The request channels to the shard threads, by shard index.
    pub shards: Vec<ExecutorRequestSender<ShardRequest>>,
    /// Which shard has which partition.
    pub shard_table: std::sync::Mutex<ShardTable>,
    /// The handle for requests to the mover, which copies partitions to this node.
    pub mover: ExecutorRequestSender<MoverStatusRequest>,
    /// The sessions in which other nodes copy partitions from this one.
    pub sessions: Arc<narad_wire::bulk::SessionTable>,
    /// The node's metrics.
    pub metrics: crate::metrics::Metrics,
    /// The latency of client requests, and the resulting rate limits on partition copies.
    pub pace: Arc<crate::pace::SharedCopyThrottleState>,
    /// Set shortly before shutdown. Producers are then redirected to other nodes.
    pub closing: std::sync::atomic::AtomicBool,
    /// Becomes true when connections should finish their calls and close. Each connection holds a
    /// receiver.
    pub close_connections: watch::Sender<bool>,
    /// Becomes true when the node is to stop.
    pub stop: watch::Receiver<bool>,
    /// Set when the node has found out that it is no member any more.
    pub pending_salvage: std::sync::OnceLock<PendingSalvage>,
}

/// The salvage that a node runs after shutdown once it has been removed from the cluster.
#[derive(Clone, Debug)]
pub struct PendingSalvage {
    /// Which records on the disk are sent to the cluster.
    pub scope: SalvageScope,
    /// Addresses of cluster members that can take the records.
    pub servers: Vec<String>,
}

impl NodeContext {
    pub fn lock_keyless_rotations(
        &self,
    ) -> std::sync::MutexGuard<'_, BTreeMap<TopicId, PartitionRotation>> {
        let locked = self.unkeyed_rotations.lock();
        locked.unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// When a peer is late.
    pub fn lateness(&self) -> narad_core::lateness::Lateness {
        self.config.timings.lateness
    }

    /// The cluster metadata that this node has applied so far.
    pub fn applied_metadata(&self) -> Arc<MetaState> {
        self.meta.borrow().clone()
    }

    /// Refuses new records while the disk hangs, so that their sender need not wait to go
    /// elsewhere.
    ///
    /// # Errors
    /// `unavailable`; nothing was stored.
    pub fn refuse_if_disk_hangs(&self) -> Result<(), WireFault> {
        match self.disk_watch.is_hung() {
            true => Err(crate::faults::disk_hangs()),
            false => Ok(()),
        }
    }

    /// Whether this node can store records at the moment, as it tells those who probe it.
    pub fn condition(&self) -> NodeCondition {
        let space = self.disk_watch.space();

        if self.disk_watch.is_stalled() {
            NodeCondition::DiskStalled
        } else if self.closing.load(Ordering::Relaxed) || !*self.confirmed.borrow() {
            NodeCondition::NotServing
        } else if space.is_some_and(|space| space.free_bytes < DISK_FULL_BYTES) {
            NodeCondition::DiskFull
        } else {
            NodeCondition::Ready
        }
    }

    /// Whether this node reaches no leader, or fewer than half of the members.
    pub fn is_cut_off(&self) -> bool {
        // The lease runs out when the leader stops answering heartbeats. That shows a cut even on
        // an idle node, which has no suspects.
        let has_leader = crate::clock::mono_ms() <= self.lease.valid_until();
        !has_leader || self.suspects.get().is_cut_off(&self.applied_metadata())
    }

    /// What this node tells about upgrades.
    pub fn upgrade_report(&self) -> crate::messages::UpgradeReport {
        crate::messages::UpgradeReport {
            first_release: self.first_release,
            finalizes_manually: !self.config.finalizes_on_use,
        }
    }

    /// Whether a backup of this node runs.
    pub fn is_backing_up(&self) -> bool {
        Arc::strong_count(&self.running_backups) > 1
    }

    /// The partition's name for an error message.
    pub fn label(&self, key: PartitionKey) -> crate::names::PartitionLabel {
        crate::names::PartitionLabel::new(&self.applied_metadata(), key)
    }

    /// This node's cluster id, if known: from the data directory, or from the metadata until it is
    /// stored there.
    pub fn known_cluster_id(&self) -> Option<ClusterId> {
        self.cluster.get().or_else(|| self.meta.borrow().cluster)
    }

    /// Creates the calling executor's pool of connections to the given endpoint of other nodes.
    pub fn new_peer_pool(self: &Arc<Self>, endpoint: Endpoint) -> PeerPool {
        let ctx = self.clone();
        let options = PoolOptions {
            door: endpoint,
            ..PoolOptions::default()
        };
        PeerPool::with(Glommio, options, self.id.clone(), self.incarnation)
            .in_cluster(move || ctx.known_cluster_id())
            .with_tls(self.security.tls.clone())
    }

    /// The metrics as text. If a shard is slow to answer, the topics keep their earlier figures.
    pub async fn render_metrics(&self, audience: crate::metrics::Audience<'_>) -> String {
        let state = self.applied_metadata();
        let max_topics = self.config.metrics_topics;
        self.metrics
            .topics
            .select_labelled_topics(&state, max_topics);
        self.metrics.topics.show_pauses(&state);
        let withheld_count = audience.count_withheld(&state, max_topics);

        let asked = futures::future::try_join_all(self.shards.iter().map(|shard| {
            shard.send_and_await_reply(|answer| ShardAdminRequest::Depths { answer })
        }));
        if let Ok(Ok(depths)) = glommio::timer::timeout(
            Duration::from_millis(crate::limits::STATUS_QUERY_TIMEOUT_MS),
            async { Ok(asked.await) },
        )
        .await
        {
            self.metrics
                .topics
                .update_backlog_gauges(depths.into_iter().flatten());
        }
        self.metrics.show_disk(&self.disk_watch, &self.disk_gate);
        self.metrics.show_suspects(&self.suspects.get());
        self.metrics.render(audience, withheld_count)
    }

    pub fn lock_shard_table(&self) -> std::sync::MutexGuard<'_, ShardTable> {
        let locked = self.shard_table.lock();
        locked.unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Which shard owns a partition on this node. It takes a lock, so shards keep its answers.
    pub fn shard_index_for_partition(&self, key: PartitionKey) -> ShardIndex {
        let state = self.applied_metadata();
        self.lock_shard_table().shard_of(key, &state)
    }

    /// The handle of the shard that owns a partition on this node.
    pub fn shard_for_partition(&self, key: PartitionKey) -> &ExecutorRequestSender<ShardRequest> {
        &self.shards[self.shard_index_for_partition(key).0 as usize]
    }

    /// Proposes a command through the Raft leader, and waits until this node has applied it too.
    ///
    /// # Errors
    /// [`ProposeError`]; `Unknown` means it may still be applied.
    pub async fn propose_metadata_command(&self, command: Command) -> ProposeResult {
        self.control
            .send_and_await_reply(|answer| ControlPlaneRequest::Propose { command, answer })
            .await
            .unwrap_or_else(|ExecutorStopped| {
                Err(ProposeError::Unknown {
                    reason: "the node is shutting down".into(),
                })
            })
    }
}

/// Which records a salvage sends to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SalvageScope {
    /// The undispatched records in the ingress WALs. A cleanly decommissioned node holds no others.
    Undispatched,
    /// The undispatched records and all unacked records of the node's partitions. The node was
    /// forgotten, so no other node has them.
    Everything,
}
