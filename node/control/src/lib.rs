//! The control core of one node: Raft, the replicated metadata, heartbeats, membership, and on
//! the leader the controller.
//!
//! Invariants: nothing is destroyed, planned or promoted on a local view (a barrier through the
//! leader comes first); an unknown outcome is never reported as a failure; the decisions (who is
//! dead, what moves where) are made in the core crate. `ControlCore` lives on the control executor,
//! and no borrow of it is held across an await.
//!
//! This crate may touch the Raft directory and other nodes' control cores. It reaches shards and
//! movers only by messages.

#![allow(missing_docs, reason = "only the crates of the program use this one")]

#[cfg(test)]
narad_wire::runtime_hooks!();

pub mod calls;
mod clock_watch;
mod controller;
mod decommission;
mod even_out;
mod failure_detector;
mod finalization;
mod founding;
mod heartbeat;
mod heartbeat_reports;
mod join;
mod leader;
mod leaderless;
mod machine;
pub mod other_leader;
pub mod pacing;
mod peers;
pub mod plans;
mod propose;
mod raft_messages;
mod reach;
pub(crate) mod registration;
mod requests;
pub mod restore;
mod sole_founder;
mod transport;
pub mod views;
mod voters;

pub use machine::MetadataStateMachine;
pub use machine::{encode_raft_command, rebuild_metadata_from_log};

use failure_detector::FailureDetector;
use futures::FutureExt;
use futures::future::Either;
use heartbeat::LeaderContact;
use heartbeat_reports::HeartbeatReports;
use narad_base::context::SalvageScope;
use narad_base::context::{NodeContext, PendingSalvage};
use narad_base::data_dir::DataDirError;
use narad_base::data_dir::restored::QUORUM_RECOVERED_MARKER_FILE;
use narad_base::limits;
use narad_base::messages::ControlPlaneRequest;
use narad_core::ids::{ClusterId, MonoMs, NodeId, NodeIncarnation, RaftIndex, RaftTerm};
use narad_core::meta::{MetaState, MetadataProvenance, ProvenanceMismatch, RaftLogPosition};
use narad_core::restore::RaftParticipation;
use narad_raft::{InitError, RaftNode, RaftOptions, StartError};
use narad_storage::StorageError;
use narad_wire::bulk::BulkServer;
use narad_wire::pool::PeerPool;
use narad_wire::rpc::Endpoint;
use reach::PeerAddresses;
use restore::{RaftDirError, StartupMembership};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, watch};
use transport::RaftPeerTransport;

/// The channel ends that only the control core holds, passed to it at startup.
pub struct ControlCoreChannels {
    /// The channel that publishes the applied cluster metadata to the other threads.
    pub meta: watch::Sender<Arc<MetaState>>,
    /// Becomes true once the first read barrier since startup has succeeded.
    pub confirmed: watch::Sender<bool>,
    /// The sender of partition copies, which obeys the rate limit set in the cluster metadata.
    pub bulk: Arc<BulkServer>,
    /// Incoming requests from other executors.
    pub requests: mpsc::Receiver<ControlPlaneRequest>,
    /// Becomes true when Raft is to stop, after everything else.
    pub stop: watch::Receiver<bool>,
}

/// Why the control core cannot go on; the process ends with it.
#[derive(Debug, thiserror::Error)]
pub enum FatalControlError {
    /// The probe that prepares the executor for direct I/O failed in the data directory.
    #[error("failed to prepare the data directory for direct I/O: {0}")]
    DataDisk(#[source] StorageError),
    /// The Raft directory could not be prepared after a restore or a quorum recovery.
    #[error("failed to prepare the metadata log after a restore or a quorum recovery: {0}")]
    RaftDir(#[source] RaftDirError),
    /// Raft cannot start from its directory.
    #[error("failed to open the metadata log: {0}")]
    RaftStart(#[source] StartError),
    /// A restored node has rejoined, and must not vote while the backup's log could be put back.
    #[error("failed to delete the metadata log that was restored from the backup: {0}")]
    OldRaftDir(#[source] DataDirError),
    /// Raft did not accept the founders as its first members.
    #[error("failed to found the cluster: {0}")]
    Founding(#[source] InitError),
    /// Raft stopped after an error of its storage.
    #[error("Raft has stopped: {0}; look at the disk and the node's log, then start it again")]
    Stopped(String),
    /// This node is no member any more.
    #[error(
        "node {0} was removed from the cluster and cannot come back under this id: \
         switch it off, or join with a new --node-id and an empty --data-dir"
    )]
    Removed(String),
    /// An operator removed this node with `narad cluster forget` while it was dead.
    #[error(
        "node {0} was given up while it was away, and its partitions began anew on other nodes: it cannot come \
         back under this id. What only its disk holds is handed to the cluster now. Afterwards, join with a new \
         --node-id and an empty --data-dir"
    )]
    Forgotten(String),
    /// This node's decommission was completed while it ran: a clean shutdown.
    #[error("node {0} has been decommissioned and has left the cluster; it can be switched off")]
    Decommissioned(String),
    /// The cluster has a different data directory registered under this node's id.
    #[error(
        "the cluster knows another data directory under the id {id}: {reason}. Start the node on its \
         old --data-dir. If that disk is lost, restore a backup onto this one. Without a backup, first give the node \
         up (narad cluster forget {id}), then --join with a new --node-id, an empty --data-dir and, with TLS, a new \
         certificate. See \"Replacing a dead disk\" in the handbook"
    )]
    OtherDisk {
        /// This node's id.
        id: String,
        /// The reason that the cluster gave.
        reason: String,
    },
    /// The data directory belongs to another cluster.
    #[error(
        "node {id} does not join this cluster: {reason}. Nothing on its disk was changed: correct --join, or \
         start with a new --node-id and an empty --data-dir"
    )]
    WrongCluster {
        /// This node's id.
        id: String,
        /// The reason that the cluster gave.
        reason: String,
    },
    /// This node's metadata and the cluster's contradict each other.
    #[error(
        "node {id} cannot go on with the cluster's metadata: {reason}. Nothing on its disk was changed: give the \
         node up (narad cluster forget {id}) if narad cluster members lists it, hand over what its disk holds (narad salvage), and only then \
         empty the disk and join under a new id"
    )]
    Diverged {
        /// This node's id.
        id: String,
        /// How the divergence was detected.
        reason: String,
    },
    /// The cluster's metadata was written by a newer release, and this one cannot parse it.
    #[error("{0}: nothing of it was applied; start the newer narad on this data directory")]
    Newer(String),
    /// Another process is running under this node's id.
    #[error("a newer process of node {0} has registered elsewhere: stop one of the two")]
    Replaced(String),
    /// The data directory exists, but its node never finished bootstrapping or joining a cluster.
    #[error(
        "this node has never become a member: start it again with the --peers or --join that it was \
         first started with"
    )]
    NeverMember,
    /// The cluster's only founding member has a stored Raft vote but no Raft log.
    #[error(
        "node {0} has voted in some cluster and has no metadata log any more, so it founds no other: bring \
         its raft directory back; if there never was a cluster, empty its --data-dir and start it again"
    )]
    LogLost(String),
    /// This sole founder has the id and the address of another cluster's member.
    #[error(transparent)]
    OtherClustersMember(DataDirError),
    /// Most founders have empty disks, and one of the others has a cluster's metadata.
    #[error(
        "{lost} of the {voters} voters have an empty disk ({empty}), while {at} has the metadata of their \
         cluster: no second cluster is founded beside it. Start those nodes on their old --data-dir; if the \
         disks are lost for good, give the cluster a new quorum on {at} (narad recover-quorum, see the \
         handbook) and let the others join it under new ids"
    )]
    QuorumLost {
        /// The node that has the metadata.
        at: String,
        /// The voters with empty disks.
        empty: String,
        /// The number of voters with empty disks.
        lost: usize,
        /// How many voters there are.
        voters: usize,
    },
    /// A node restored from a backup finds no leader.
    #[error(
        "{dir} is a restored copy, and finds no majority of the other voters. Start them first, and name one with --join \
         or --peers: a copy does not use the addresses that it remembers. If the whole cluster is being restored, restore one node with \
         --first. If they are lost, or too few (one of two), \
         stop every node, run `narad recover-quorum DIR` on each, add --accept-loss on the one with the highest term and \
         index, and start that one first. If the original never ran after it was copied, start once with --restored=false",
        dir = .0.display()
)]
    RestoredAlone(std::path::PathBuf),
    /// This node was made the sole Raft voter for recovery, but its original cluster is still
    /// running.
    #[error(
        "{dir} was made the only voter (restore --first, or recover-quorum), but its cluster is running: {evidence}. \
         To replace that cluster, stop all its nodes first. To try a backup beside it, restore every node with \
         --new-cluster NAME. To return this one node to it, delete {dir}/{QUORUM_RECOVERED_MARKER_FILE} if that exists, \
         and start once with --restored",
        dir = dir.display()
    )]
    ClusterRuns {
        /// The data directory.
        dir: std::path::PathBuf,
        /// How the running cluster was detected.
        evidence: String,
    },
    /// This node was restored from a backup, and another process answers at its advertised address.
    #[error(
        "this is a restored copy, and another node answers at its address {0}, where its clients would be sent: \
         stop that node, or correct --advertise"
    )]
    AddressTaken(String),
    /// The cluster refuses this node.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
}

/// Runs the control core on the calling executor until shutdown is requested. It returns `Ok`
/// earlier only if this node has been decommissioned.
///
/// # Errors
/// [`FatalControlError`] when the node cannot go on.
pub fn run_control_core(
    ctx: Arc<NodeContext>,
    setup: ControlCoreChannels,
) -> futures::future::LocalBoxFuture<'static, Result<(), FatalControlError>> {
    // A future without a box would be compiled in the crate that awaits it.
    Box::pin(run(ctx, setup))
}

/// Starts Raft and the control core's tasks, and waits for a stop or a fatal error.
async fn run(ctx: Arc<NodeContext>, setup: ControlCoreChannels) -> Result<(), FatalControlError> {
    let ControlCoreChannels {
        meta,
        confirmed,
        bulk,
        mut requests,
        mut stop,
    } = setup;
    narad_storage::prepare_executor(&ctx.config.data_dir)
        .await
        .map_err(FatalControlError::DataDisk)?;

    let machine = MetadataStateMachine::new(meta).in_data_dir(ctx.config.data_dir.clone());
    let machine = Rc::new(RefCell::new(machine));
    let shard_pool = ctx.new_peer_pool(Endpoint::Shard);
    let control_pool = ctx.new_peer_pool(Endpoint::Control);
    let peer_addresses = Rc::<PeerAddresses>::default();
    let transport = Rc::new(RaftPeerTransport::new(
        ctx.clone(),
        control_pool.clone(),
        peer_addresses.clone(),
    ));

    // A restored node may wait here for the other members. Requests are refused meanwhile.
    let peer_contact = std::cell::Cell::default();
    let preparation = restore::prepare_raft_dir(&ctx, &control_pool, &peer_contact);
    let (participation, remembered_addrs) = futures::select_biased! {
        startup = preparation.fuse() => match startup? {
            StartupMembership::Member(participation, addrs) => (participation, addrs),
            StartupMembership::Removed(why, servers) => {
                let has_log = true;
                return outcome(&ctx, Some(why), servers, has_log);
            }
        },
        () = requests::refuse_until_raft_starts(&mut requests, &peer_contact).fuse() => {
            return Ok(());
        }
        _ = stop.wait_for(|stop| *stop).fuse() => return Ok(()),
    };

    let options = RaftOptions {
        stands: participation.may_vote(),
        ..raft_options(&ctx)
    };
    let raft = RaftNode::start(options, machine.clone(), transport)
        .await
        .map_err(FatalControlError::RaftStart)?;

    let links = PeerLinks {
        shard_pool,
        control_pool,
        peer_addresses,
    };
    let (core, mut fatal) = ControlCore::new(
        ctx,
        raft,
        machine,
        links,
        participation,
        remembered_addrs,
        confirmed,
    );

    reach::spawn_peer_address_search(core.clone());
    requests::spawn_control_request_dispatcher(core.clone(), requests);
    registration::spawn_registration_loop(core.clone());
    heartbeat::spawn_heartbeat_sender(core.clone());
    clock_watch::spawn_clock_jump_monitor(core.clone());
    other_leader::spawn_split_brain_probe(core.clone());
    leaderless::spawn_leaderless_report(core.clone());
    pacing::spawn_copy_throttle_updater(core.clone(), bulk.clone());
    leader::spawn_leadership_watchers(core.clone(), bulk);

    let fatal_error = {
        let stop_requested = std::pin::pin!(async {
            // A closed channel means that the main thread is gone: stop as well.
            let _ = stop.wait_for(|stop| *stop).await;
        });
        let failure = std::pin::pin!(fatal.recv());
        match futures::future::select(stop_requested, failure).await {
            Either::Left(((), _)) => None,
            Either::Right((error, _)) => error,
        }
    };

    let servers = registration::leader_candidate_addresses(&core);
    let has_log = core.heritage().has_log;
    core.raft.shutdown().await;
    outcome(&core.ctx, fatal_error, servers, has_log)
}

/// Decides the control core's exit result. For a removed node, also records what to salvage to
/// `servers`.
fn outcome(
    ctx: &NodeContext,
    fatal_error: Option<FatalControlError>,
    servers: Vec<String>,
    has_log: bool,
) -> Result<(), FatalControlError> {
    let scope = match &fatal_error {
        Some(FatalControlError::Decommissioned(_) | FatalControlError::Removed(_)) => {
            Some(SalvageScope::Undispatched)
        }
        Some(FatalControlError::Forgotten(_)) => Some(SalvageScope::Everything),
        _ => None,
    };
    if let Some(scope) = scope {
        // This is the only place that sets the cell, so it cannot fail.
        let _ = ctx.pending_salvage.set(PendingSalvage { scope, servers });
    }

    match fatal_error {
        None => Ok(()),
        Some(reason @ FatalControlError::Decommissioned(_)) => {
            tracing::info!("{reason}");
            Ok(())
        }
        // A node with a Raft log was decommissioned cleanly. An empty disk under a removed id is an
        // error.
        Some(removal @ FatalControlError::Removed(_)) if has_log => {
            tracing::info!("{removal}");
            Ok(())
        }
        Some(error) => Err(error),
    }
}

fn raft_options(ctx: &NodeContext) -> RaftOptions {
    let timings = &ctx.config.timings;
    let mut options = RaftOptions::new(
        ctx.id.0.clone(),
        ctx.config.addr.clone(),
        ctx.config.data_dir.join("raft"),
    );
    options.election_timeout_min_ms = timings.election_min_ms;
    options.election_timeout_max_ms = timings.election_max_ms;
    options.heartbeat_ms = timings.raft_heartbeat_ms();
    options.snapshot_every = ctx.config.storage.snapshot_entries;
    options.keep_entries = options.snapshot_every / limits::RAFT_LOG_RETAINED_DIVISOR;
    options
}

/// How a new [`ControlCore`] reaches other nodes. Its fields of the same names describe these.
struct PeerLinks {
    shard_pool: PeerPool,
    control_pool: PeerPool,
    peer_addresses: Rc<PeerAddresses>,
}

/// The control core of this node.
struct ControlCore {
    ctx: Arc<NodeContext>,
    raft: RaftNode,
    machine: Rc<RefCell<MetadataStateMachine>>,
    /// Connections to other nodes' shards, for cluster status requests.
    shard_pool: PeerPool,
    /// Direct connections to other nodes' control cores, which bypass their shards.
    control_pool: PeerPool,
    /// Each member's current address, and which process is active under its node id.
    peer_addresses: Rc<PeerAddresses>,
    /// The leader's failure detector for the members.
    failure_detector: RefCell<FailureDetector>,
    /// The members' latest heartbeat reports, while this node leads.
    heartbeat_reports: RefCell<HeartbeatReports>,
    /// Whether Raft messages are accepted. Set once it is certain that this data directory is the
    /// one that the cluster knows under this id (or that there is no cluster yet).
    accepts_raft_messages: Cell<bool>,
    /// The process of each member that was called back while one of the two had no cluster id.
    verified_senders: RefCell<BTreeMap<NodeId, NodeIncarnation>>,
    /// When this node last became the leader.
    leading_since: Cell<MonoMs>,
    /// How long the learners have been fit to vote, while this node leads.
    steadiness: RefCell<narad_core::voters::LearnerSteadiness>,
    /// Held while a restored voter's loan is recorded and the voter is not out of Raft yet.
    lending_vote: tokio::sync::Mutex<()>,
    /// Registrations share this while they are proposed, and a finalisation holds it alone.
    finalization_lock: tokio::sync::RwLock<()>,
    /// The nodes whose request to register is being handled; at most one for each such request.
    registering: RefCell<BTreeSet<NodeId>>,
    /// Founding members that announced their exit with an empty disk, and have reported no other
    /// disk state since.
    ended_founders: RefCell<BTreeSet<NodeId>>,
    sole_founding: sole_founder::SoleFounding,
    /// The extent to which this node participates in Raft: fully, except after a restore from
    /// backup.
    participation: Cell<RaftParticipation>,
    /// The addresses at which this node looked for the leader after a restore from backup.
    remembered_addrs: Vec<String>,
    /// Whether this process is registered with the leader, as far as this node knows.
    registered: watch::Sender<bool>,
    /// Whether a read barrier has succeeded since startup.
    confirmed: watch::Sender<bool>,
    /// Wakes the leader's reconcile loop before its next periodic run.
    replan: Rc<tokio::sync::Notify>,
    /// The cluster id is being written to the data directory.
    is_saving_cluster_id: Cell<bool>,
    /// Where the next heartbeat resumes listing this node's partitions, when they do not all fit
    /// into one.
    next_reported_partition: Cell<usize>,
    /// For how many more partitions the leader wants to know where their logs end.
    wanted_ends: Cell<usize>,
    /// The Raft term and the number of open partitions at the last heartbeat.
    last_listed: Cell<(u64, usize)>,
    /// When the last warning about clock skew against the leader was logged.
    skew_warned_at: Cell<Option<std::time::Instant>>,
    /// Whether heartbeats reach a leader.
    leader_contact: Cell<LeaderContact>,
    /// Limits the status requests that are forwarded to the leader at once.
    forwarding_permits: Semaphore,
    copy_throttle: pacing::CopyThrottle,
    fatal: mpsc::Sender<FatalControlError>,
}

impl ControlCore {
    /// Creates the control core, and the receiver for its fatal error.
    fn new(
        ctx: Arc<NodeContext>,
        raft: RaftNode,
        machine: Rc<RefCell<MetadataStateMachine>>,
        links: PeerLinks,
        participation: RaftParticipation,
        remembered_addrs: Vec<String>,
        confirmed: watch::Sender<bool>,
    ) -> (Rc<Self>, mpsc::Receiver<FatalControlError>) {
        let PeerLinks {
            shard_pool,
            control_pool,
            peer_addresses,
        } = links;
        let (fatal, fatal_receiver) = mpsc::channel(1);
        let failure_detector = RefCell::new(FailureDetector::new(&ctx.config.timings));
        let core = Rc::new(Self {
            ctx,
            raft,
            machine,
            shard_pool,
            control_pool,
            peer_addresses,
            failure_detector,
            heartbeat_reports: RefCell::default(),
            accepts_raft_messages: Cell::new(false),
            verified_senders: RefCell::default(),
            leading_since: Cell::default(),
            steadiness: RefCell::default(),
            lending_vote: Default::default(),
            finalization_lock: Default::default(),
            registering: RefCell::default(),
            ended_founders: RefCell::default(),
            sole_founding: Default::default(),
            participation: Cell::new(participation),
            remembered_addrs,
            registered: watch::Sender::new(false),
            confirmed,
            replan: Rc::new(tokio::sync::Notify::new()),
            is_saving_cluster_id: Cell::new(false),
            next_reported_partition: Cell::new(0),
            wanted_ends: Cell::new(0),
            last_listed: Cell::default(),
            skew_warned_at: Cell::default(),
            leader_contact: Cell::default(),
            forwarding_permits: Semaphore::new(limits::FORWARDED_STATUS_QUERIES_MAX),
            copy_throttle: Default::default(),
            fatal,
        });
        (core, fatal_receiver)
    }

    /// This node's id.
    fn id(&self) -> &NodeId {
        &self.ctx.id
    }

    /// The cluster metadata that this node has applied so far.
    fn state(&self) -> Arc<MetaState> {
        self.ctx.applied_metadata()
    }

    /// The provenance of this node's metadata, including its applied Raft position, by which a
    /// leader detects divergence.
    fn heritage(&self) -> MetadataProvenance {
        let status = self.raft.status();
        let (term, index) = status.applied_at.unwrap_or_default();
        MetadataProvenance {
            cluster: self.ctx.known_cluster_id(),
            has_log: status.last_log.is_some() || status.snapshot.is_some(),
            // The state is published before Raft reports it applied, so it is at least as new as
            // `status`.
            recovery: self.state().latest_quorum_recovery(),
            applied: RaftLogPosition {
                term: RaftTerm(term),
                index: RaftIndex(index),
            },
        }
    }

    /// Stores the cluster id in the data directory, once it is known.
    async fn remember(&self, cluster: ClusterId) {
        match self.ctx.cluster.get() {
            Some(saved_id) if saved_id == cluster => return,
            Some(saved_id) => {
                let mismatch = ProvenanceMismatch::OtherCluster {
                    theirs: saved_id,
                    ours: cluster,
                };
                self.fail(FatalControlError::WrongCluster {
                    id: self.id().to_string(),
                    reason: mismatch.to_string(),
                });
                return;
            }
            None => {}
        }

        // Several tasks may learn the cluster id at once; only one writes the file.
        if self.is_saving_cluster_id.replace(true) {
            return;
        }
        let dir = self.ctx.config.data_dir.clone();
        let save = move || narad_base::data_dir::save_cluster_id(&dir, cluster);
        let result = narad_wire::runtime::wakers::blocking(save).await;
        self.is_saving_cluster_id.set(false);

        match result {
            Ok(()) => {
                self.ctx.cluster.set(cluster);
                tracing::info!("this node belongs to cluster {:016x}", cluster.0);
            }
            // The write is retried at the next metadata change. Until then the id is read from the
            // metadata.
            Err(error) => tracing::warn!(
                %error,
                "failed to save the cluster id; retrying at the next change of the metadata"
            ),
        }
    }

    /// Stops the node with a fatal error. Only the first error is kept.
    fn fail(&self, error: FatalControlError) {
        // A full channel already holds an error, with which the process is about to exit.
        let _ = self.fatal.try_send(error);
    }

    /// Where a member is reached now; `known` is the address that Raft has.
    fn addr_of(&self, id: &str, known: &str) -> String {
        self.peer_addresses
            .current_address(&self.state(), id, known)
    }

    /// The leader, if one is known, with its address.
    fn leader(&self) -> Option<(NodeId, String)> {
        let (id, addr) = self.raft.leader()?;
        let addr = self.addr_of(&id, &addr);
        Some((NodeId(id), addr))
    }

    /// Whether this node is the Raft leader, as far as it knows.
    fn leads(&self) -> bool {
        self.raft.is_leader()
    }
}
