//! One node of the Raft cluster: starting it, proposing, and reading behind a barrier.
//!
//! A proposal whose answer does not come may still be applied. So its outcome is reported as
//! unknown, never as failed, and the caller finds out behind a barrier.
//!
//! A leader may have been replaced without knowing it. So a barrier waits until a majority has
//! answered requests that were sent after the barrier began, and never relies on the leader's
//! lease. It then waits until all that was committed at its start is applied here.

use super::limits::{
    CORE_CHANNEL, MAX_APPEND_ENTRIES, MAX_NODE_ID_BYTES, MAX_PROPOSAL_BYTES, SNAPSHOT_CHUNK_BYTES,
    SNAPSHOT_CHUNK_TIMEOUT_MS,
};
use super::machine::{Machine, MachineAdaptor, Unfit};
use super::network::{PeerAnswers, PeerFactory, RaftTransport};
use super::runtime::GlommioRuntime;
use super::store::{self, LogStore, StoreError};
use super::types::{Proposal, RaftNodeId, RaftPeer, TypeConfig};
use futures::future::LocalBoxFuture;
use openraft::error::{
    ClientWriteError, ForwardToLeader, InitializeError, LinearizableReadError, RaftError,
};
use openraft::{AsyncRuntime, Config, LinearizerOption, Raft, SnapshotPolicy};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};

/// How a node takes part. [`RaftOptions::new`] has the defaults.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// This node's id.
    pub node_id: String,
    /// Where peers reach this node, `host:port`.
    pub addr: String,
    /// Directory of log, vote and snapshot, for Raft alone; created if missing.
    pub dir: PathBuf,
    /// A follower that hears nothing for this long or a little longer stands for election.
    pub election_timeout_min_ms: u64,
    /// Upper end of that random time.
    pub election_timeout_max_ms: u64,
    /// Pause between two heartbeats of the leader.
    pub heartbeat_ms: u64,
    /// A snapshot is taken after this many entries.
    pub snapshot_every: u64,
    /// This many entries that are in the snapshot already stay in the log for peers that lag.
    pub keep_entries: u64,
    /// How long a proposal or a change of members is waited for before its outcome is called
    /// unknown.
    pub propose_timeout_ms: u64,
    /// How long a read barrier is waited for.
    pub barrier_timeout_ms: u64,
    /// Whether it stands for election from the start; see [`RaftNode::stand_for_election`].
    pub stands: bool,
}

impl RaftOptions {
    /// The defaults, for a node that keeps its Raft state in `dir`.
    pub fn new(
        node_id: impl Into<String>,
        addr: impl Into<String>,
        dir: impl Into<PathBuf>,
    ) -> RaftOptions {
        RaftOptions {
            node_id: node_id.into(),
            addr: addr.into(),
            dir: dir.into(),
            election_timeout_min_ms: 1_000,
            election_timeout_max_ms: 2_000,
            heartbeat_ms: 250,
            snapshot_every: 4_096,
            keep_entries: 1_024,
            propose_timeout_ms: 10_000,
            barrier_timeout_ms: 5_000,
            stands: true,
        }
    }

    fn config(&self) -> Result<Config, StartError> {
        let config = Config {
            cluster_name: "narad".to_owned(),
            election_timeout_min: self.election_timeout_min_ms,
            election_timeout_max: self.election_timeout_max_ms,
            heartbeat_interval: self.heartbeat_ms,
            install_snapshot_timeout: SNAPSHOT_CHUNK_TIMEOUT_MS,
            snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES as u64,
            max_payload_entries: MAX_APPEND_ENTRIES,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: (self.snapshot_every / 8).max(1),
            replication_lag_threshold: self.snapshot_every + self.keep_entries,
            api_channel_size: Some(CORE_CHANNEL),
            enable_pre_vote: Some(true),
            enable_elect: self.stands,
            // A restarted follower votes for nobody but its last leader until a whole lease has
            // passed. So that leader stands at once, or a cold start would have to wait so long.
            enable_leader_restore: Some(self.stands),
            ..Config::default()
        };
        config
            .validate()
            .map_err(|error| StartError::Options(error.to_string()))
    }
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The options contradict each other.
    #[error("the Raft options do not fit together: {0}")]
    Options(String),
    /// Raft refused what it found.
    #[error("Raft cannot start from what is in {dir}: {why}", dir = .dir.display())]
    Raft {
        /// The Raft directory.
        dir: PathBuf,
        /// Raft's reason.
        why: String,
    },
}

/// A leader's id and address.
pub type LeaderAt = (String, String);

/// Why a cluster was not initialised.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The founding members do not include this node, or one has an id that cannot be used.
    #[error("{0}")]
    Members(String),
    /// Raft has stopped here.
    #[error("Raft has stopped on this node: {0}")]
    Stopped(String),
}

/// Why there is no answer to a proposal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was appended: another node leads.
    #[error("this node does not lead; {}", match leader { Some((id, addr)) => format!("ask {id} at {addr}"), None => "no leader is known, try again".to_owned() })]
    NotLeader {
        /// Who leads, as far as this node knows.
        leader: Option<LeaderAt>,
    },
    /// It may be applied, now or later, or never. Read behind a barrier to find out.
    #[error("it is not known whether the proposal was applied: {0}")]
    Unknown(String),
    /// Nothing was appended, and never will be as it is.
    #[error("a proposal has at most {MAX_PROPOSAL_BYTES} bytes, this one has {0}: split it")]
    TooLarge(usize),
    /// The log has no room; nothing was proposed.
    #[error("the leader's disk has no room for metadata, free some space there: {0}")]
    NoRoom(String),
    /// Raft has stopped on this node, which must be restarted. Whether the proposal was applied is
    /// unknown.
    #[error("Raft has stopped on this node, restart it: {0}")]
    Fatal(String),
}

impl ProposeError {
    /// Whether the proposal may have been, or may yet be, applied.
    pub fn is_unknown(&self) -> bool {
        matches!(self, ProposeError::Unknown(_) | ProposeError::Fatal(_))
    }
}

/// Why a barrier was not passed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// Another node leads.
    #[error("this node does not lead{}", match leader { Some((id, addr)) => format!("; ask {id} at {addr}"), None => String::new() })]
    NotLeader {
        /// Who leads, as far as this node knows.
        leader: Option<LeaderAt>,
    },
    /// No majority confirmed the leader in time.
    #[error("leadership could not be confirmed: {0}")]
    Unconfirmed(String),
    /// This node has not applied enough yet.
    #[error("index {wanted} was not applied here in time (applied: {applied:?})")]
    NotApplied {
        /// What was waited for.
        wanted: u64,
        /// What is applied.
        applied: Option<u64>,
    },
    /// Raft has stopped here.
    #[error("Raft has stopped on this node, restart it: {0}")]
    Stopped(String),
}

pub(super) struct Inner {
    pub(super) options: RaftOptions,
    pub(super) raft: Raft<TypeConfig, MachineAdaptor>,
    pub(super) transport: Rc<dyn RaftTransport>,
    pub(super) log: LogStore,
    machine: Rc<RefCell<dyn Machine>>,
    applied: watch::Receiver<Option<u64>>,
    pub(super) answers: Rc<PeerAnswers>,
    /// Held by an append until it has room in the log, so that later ones do not overtake it.
    pub(super) append_order: Mutex<()>,
    arriving: RefCell<Option<Arriving>>,
    /// Why nothing is taken from the leader any more.
    pub(super) unfit: RefCell<Option<Unfit>>,
}

/// A running node. A clone is another handle to the same node; all stay on the executor that
/// started it.
#[derive(Clone)]
pub struct RaftNode {
    pub(super) inner: Rc<Inner>,
}

pub(super) fn leader_at(forward: ForwardToLeader<TypeConfig>) -> Option<LeaderAt> {
    Some((forward.leader_id?.0, forward.leader_node?.addr))
}

impl RaftNode {
    /// Recovers the directory, restores the machine from snapshot and log, and begins to take part.
    ///
    /// `machine` must be empty. A node that finds an empty directory waits until it is initialised
    /// or added.
    ///
    /// The future is boxed so that openraft is compiled in this crate, and not again with every
    /// change of its caller.
    pub fn start(
        options: RaftOptions,
        machine: Rc<RefCell<dyn Machine>>,
        transport: Rc<dyn RaftTransport>,
    ) -> LocalBoxFuture<'static, Result<RaftNode, StartError>> {
        Box::pin(Self::open(options, machine, transport))
    }

    async fn open(
        options: RaftOptions,
        machine: Rc<RefCell<dyn Machine>>,
        transport: Rc<dyn RaftTransport>,
    ) -> Result<RaftNode, StartError> {
        let config = Arc::new(options.config()?);
        let store = store::open(&options.dir, &options.node_id).await?;
        let (progress, applied) = watch::channel(None);
        let adaptor = MachineAdaptor::new(machine.clone(), store.snapshot, progress);

        let id = RaftNodeId(options.node_id.clone());
        let answers = Rc::<PeerAnswers>::default();
        let network = PeerFactory::new(id.clone(), &config, transport.clone(), answers.clone());

        let refused = |why: String| StartError::Raft {
            dir: options.dir.clone(),
            why,
        };
        let log = store.log.clone();
        let raft = Raft::new(id, config, network, store.log, adaptor).await;
        let raft = raft.map_err(|error| refused(error.to_string()))?;

        // Raft's status is that of an empty disk until its task has started up, which takes a sync
        // on a former leader. The task answers calls only after that.
        let started = raft.with_raft_state(|_| ()).await;
        started.map_err(|error| refused(error.to_string()))?;

        Ok(RaftNode {
            inner: Rc::new(Inner {
                options,
                raft,
                transport,
                log,
                machine,
                applied,
                answers,
                append_order: Mutex::default(),
                arriving: RefCell::default(),
                unfit: RefCell::default(),
            }),
        })
    }

    /// This node's id.
    pub fn id(&self) -> &str {
        &self.inner.options.node_id
    }

    /// The machine behind Raft. Do not hold a borrow across an await.
    pub(super) fn machine(&self) -> &Rc<RefCell<dyn Machine>> {
        &self.inner.machine
    }

    pub(super) fn raft(&self) -> &Raft<TypeConfig, MachineAdaptor> {
        &self.inner.raft
    }

    pub(super) fn arriving(&self) -> RefMut<'_, Option<Arriving>> {
        self.inner.arriving.borrow_mut()
    }

    /// Founds the cluster with these members, this node among them. Every founding node may call it
    /// with the same members. A node that has a log already does nothing. Afterwards the status
    /// shows the members.
    pub async fn initialize(&self, members: BTreeMap<String, RaftPeer>) -> Result<(), InitError> {
        if let Some(id) = members
            .keys()
            .find(|id| id.is_empty() || id.len() > MAX_NODE_ID_BYTES)
        {
            return Err(InitError::Members(format!(
                "a node id has 1 to {MAX_NODE_ID_BYTES} bytes: {id:?}"
            )));
        }

        let members: BTreeMap<RaftNodeId, RaftPeer> = members
            .into_iter()
            .map(|(id, peer)| (RaftNodeId(id), peer))
            .collect();
        match self.inner.raft.initialize(members).await {
            Ok(()) => self.wait_for_first_members().await,
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotInMembers(_))) => {
                let id = self.id();
                Err(InitError::Members(format!(
                    "the founding members do not include this node, {id}: add {id}=HOST:PORT to them, or join instead"
                )))
            }
            Err(RaftError::APIError(InitializeError::InvalidMembership(error))) => {
                Err(InitError::Members(error.to_string()))
            }
            Err(RaftError::Fatal(error)) => Err(InitError::Stopped(error.to_string())),
        }
    }

    /// Raft answers `initialize`, then syncs its first vote, and only then publishes its status.
    /// Callers judge the senders of messages by that status.
    async fn wait_for_first_members(&self) -> Result<(), InitError> {
        let mut watch = self.watch();
        loop {
            let status = watch.status();
            if let Some(reason) = status.fatal {
                return Err(InitError::Stopped(reason));
            }
            if !status.membership.voters.is_empty() {
                return Ok(());
            }
            if !watch.changed().await {
                return Err(InitError::Stopped("it was shut down".into()));
            }
        }
    }

    /// Proposes with the configured time limit. See [`RaftNode::propose_within`].
    pub async fn propose(&self, proposal: Vec<u8>) -> Result<(u64, Vec<u8>), ProposeError> {
        self.propose_within(
            proposal,
            Duration::from_millis(self.inner.options.propose_timeout_ms),
        )
        .await
    }

    /// Proposes a command and waits until it is applied here; returns its index and the machine's
    /// answer.
    ///
    /// Only the leader can. Dropping the future does not withdraw the proposal.
    pub async fn propose_within(
        &self,
        proposal: Vec<u8>,
        limit: Duration,
    ) -> Result<(u64, Vec<u8>), ProposeError> {
        if proposal.len() > MAX_PROPOSAL_BYTES {
            return Err(ProposeError::TooLarge(proposal.len()));
        }
        let room = self.inner.log.admit(proposal.len()).await;
        // The room in the log stays reserved until this call returns.
        let _room = room.map_err(|error| ProposeError::NoRoom(error.to_string()))?;

        let write = self.inner.raft.client_write(Proposal(proposal));
        let Ok(outcome) = GlommioRuntime::timeout(limit, write).await else {
            return Err(ProposeError::Unknown(format!(
                "no majority answered within {} ms",
                limit.as_millis()
            )));
        };

        match outcome {
            Ok(response) => Ok((response.log_id.index, response.data.0)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader {
                    leader: leader_at(forward),
                })
            }
            Err(RaftError::APIError(error)) => Err(ProposeError::Unknown(error.to_string())),
            Err(RaftError::Fatal(error)) => Err(ProposeError::Fatal(error.to_string())),
        }
    }

    /// A majority round that starts after this call confirms that this node leads. Returns the term
    /// it leads in.
    pub async fn confirm_leadership(&self) -> Result<u64, BarrierError> {
        self.read_log_id().await.map(|(term, _)| term)
    }

    /// Like [`RaftNode::confirm_leadership`], and returns an index at or above everything that was
    /// committed when the call began. It may not be applied here yet.
    pub async fn leader_read_index(&self) -> Result<u64, BarrierError> {
        self.read_log_id().await.map(|(_, index)| index)
    }

    async fn read_log_id(&self) -> Result<(u64, u64), BarrierError> {
        let limit = Duration::from_millis(self.inner.options.barrier_timeout_ms);
        GlommioRuntime::timeout(limit, self.ask_read_log_id(limit))
            .await
            .unwrap_or_else(|_| {
                Err(BarrierError::Unconfirmed(format!(
                    "no majority answered within {} ms",
                    limit.as_millis()
                )))
            })
    }

    async fn ask_read_log_id(&self, limit: Duration) -> Result<(u64, u64), BarrierError> {
        // Zero age: Raft sends a round of heartbeats now, and waits for it.
        let strict = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(limit);
        match self.inner.raft.get_read_log_id(strict).await {
            Ok((id, _)) => Ok((id.committed_leader_id().term, id.index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(BarrierError::NotLeader {
                    leader: leader_at(forward),
                })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(few))) => {
                Err(BarrierError::Unconfirmed(few.to_string()))
            }
            Err(RaftError::Fatal(error)) => Err(BarrierError::Stopped(error.to_string())),
        }
    }

    /// On the leader: confirms leadership and waits until everything committed before the call is
    /// applied here. Returns the index up to which that is so.
    pub async fn read_barrier(&self) -> Result<u64, BarrierError> {
        let index = self.leader_read_index().await?;
        self.wait_applied(
            index,
            Duration::from_millis(self.inner.options.barrier_timeout_ms),
        )
        .await
    }

    /// Waits until `index` is applied here. Returns what is applied then.
    pub async fn wait_applied(&self, index: u64, limit: Duration) -> Result<u64, BarrierError> {
        let mut applied = self.inner.applied.clone();
        let waiting = applied.wait_for(|applied| applied.is_some_and(|applied| applied >= index));
        match GlommioRuntime::timeout(limit, waiting)
            .await
            .map(|done| done.map(|applied| *applied))
        {
            Ok(Ok(Some(applied))) => Ok(applied),
            Ok(Ok(None)) => unreachable!("waited for a value"),
            Ok(Err(_)) => Err(BarrierError::Stopped(
                self.fatal()
                    .unwrap_or_else(|| "it was shut down".to_owned()),
            )),
            Err(_) => Err(BarrierError::NotApplied {
                wanted: index,
                applied: self.last_applied(),
            }),
        }
    }

    /// Index of the last entry that is applied here.
    pub fn last_applied(&self) -> Option<u64> {
        *self.inner.applied.borrow()
    }

    /// From now on it stands for election when it hears no leader.
    pub fn stand_for_election(&self) {
        self.inner.raft.runtime_config().elect(true);
    }

    /// Leaves Raft: waits for what is being written, then closes the log. Peers notice by silence;
    /// transfer leadership first to spare them the wait.
    pub async fn shutdown(&self) {
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(%error, "failed to stop Raft cleanly; the shutdown continues");
        }
        if let Err(error) = self.inner.log.close().await {
            tracing::warn!(
                %error,
                "failed to flush the Raft log at shutdown; all confirmed entries are durable"
            );
        }
    }
}

/// A snapshot that is arriving.
pub(crate) struct Arriving {
    pub(crate) session: u64,
    pub(crate) data: Vec<u8>,
}
