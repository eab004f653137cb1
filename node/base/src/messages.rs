//! The requests and responses that the executors of one node exchange.
//!
//! Invariants: a partition is touched by its shard only and Raft by the control core only; other
//! executors send a request over a bounded channel and wait for the answer. Dropping the receiver
//! of an answer never undoes work that has begun.

use narad_core::ids::{ClusterId, NodeId, NodeIncarnation, RaftIndex, RaftTerm};
use narad_core::meta::{Command, MetadataProvenance, Reply};
use narad_wire::error::{ErrorCode, WireFault};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::sync::oneshot;

pub mod backup;
pub mod commands;
mod requests;
mod shard;
pub mod trim;

pub use requests::{
    MoveStepRequest, ShardAdminRequest, ShardAppendRequest, ShardConsumerRequest, ShardRequest,
};
pub use shard::{
    AppendFailure, AppendedOffsets, CopySessionInfo, DeliveredRecord, FrozenLogSnapshot, LeaseRef,
    LeaseRequest, LocalPartitionCopyState, PartitionCounters, PartitionSize, PartitionStat,
    ReplayBatch, ReplayRange, SegmentDamageReport, Settle, SettleAction, ShardHealth,
    ShardHeartbeatSummary, TakeoverCost, TopicStats, WalSequencedBatch,
};

/// The channel for a request's response.
pub type ReplySender<T> = oneshot::Sender<T>;

/// Why a Raft proposal failed, or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was certainly not proposed: no leader is known or reachable. Safe to send again.
    #[error("no leader can be reached now: {reason}")]
    Unavailable {
        /// Why the command could not be proposed.
        reason: String,
    },
    /// The command may or may not be applied, now or later. Check after a read barrier before
    /// undoing anything.
    #[error("the outcome is unknown: {reason}")]
    Unknown {
        /// Why the proposal's outcome is unknown.
        reason: String,
    },
    /// This node is not the leader (answers to peers only; local proposals are forwarded).
    #[error("not the leader")]
    NotLeader {
        /// The leader, if known, with its address.
        leader: Option<(NodeId, String)>,
    },
}

/// The result of a proposal: the applied command's log index and its reply.
pub type ProposeResult = Result<(RaftIndex, Reply), ProposeError>;

/// What a node tells about upgrades. It is only shown, and never acted on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpgradeReport {
    /// The release that has made its data directory.
    pub first_release: narad_core::release::Release,
    /// Whether it refuses the requests that would finalise an upgrade.
    pub finalizes_manually: bool,
}

/// A node's heartbeat to the leader.
#[derive(Clone, Debug)]
pub struct NodeHeartbeat {
    /// The node that sends the heartbeat.
    pub node: NodeId,
    /// Identifies the current run of the sender's process.
    pub incarnation: NodeIncarnation,
    /// The metadata index that the sender has applied.
    pub applied: RaftIndex,
    /// Records in the sender's ingress WALs.
    pub undispatched: u64,
    /// Old copies of partitions that the sender no longer owns, still on its disk.
    pub held_copies: u32,
    /// Free bytes on the sender's disk.
    pub disk_free_bytes: u64,
    /// Used bytes on the sender's disk.
    pub disk_used_bytes: u64,
    /// Why the sender's disk can lose records.
    pub disk_warning: Option<String>,
    /// What `narad cluster members` says about the sender's way back; `None` before 0.21.0.
    pub upgrade: Option<UpgradeReport>,
    /// Whether the sender's disk hangs.
    pub is_disk_hung: bool,
    /// Whether the sender's disk cannot keep up with its producers.
    pub is_disk_overloaded: bool,
    /// The moves into the sender that get no further.
    pub stuck_moves: Vec<narad_core::moves::target::StuckMoveReport>,
    /// The moves into the sender that have met damage on their source's disk, or suspect it.
    pub damaged_moves: Vec<narad_core::ids::MoveId>,
    /// The peers that the sender routes around. The leader only shows them.
    pub suspects: Vec<narad_wire::view::Unreached>,
    /// Owned partitions that cannot be opened, written or read.
    pub failed_partitions: u32,
    /// The size of each partition that the sender owns, for the rebalance planner.
    pub partition_bytes: Vec<PartitionSize>,
    /// The id of the sender's cluster, if the sender knows it.
    pub cluster: Option<ClusterId>,
    /// For each dead node, how many records in the sender's ingress WALs can be forwarded only to
    /// that node.
    pub waiting_for: Vec<(NodeId, u64)>,
}

/// The leader's answer to a heartbeat.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatResponse {
    /// The leader's Raft commit index. The node's move lease is valid only once it has applied this
    /// index (R10).
    pub commit: RaftIndex,
    /// Duration of the move lease, counted from when the heartbeat was sent, in ms; 0 renews
    /// nothing (R11).
    pub lease_ms: u32,
    /// The leader's term.
    pub term: RaftTerm,
    /// Whether the leader has registered this run of the node's process; if not, the node registers
    /// again.
    pub registered: bool,
    /// The leader's wall clock.
    pub time: narad_core::ids::WallMs,
    /// Whether the leader asks where the logs of the node's idle partitions end.
    pub wants_ends: bool,
}

/// A node's request to join the cluster, or to register after a restart.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The node's id.
    pub node: NodeId,
    /// The address of the node's Cap'n Proto RPC listener.
    pub addr: String,
    /// The address of the node's listener for bulk partition copies.
    pub bulk_addr: String,
    /// The address of the node's HTTP listener; empty if it has none.
    pub http_addr: String,
    /// Identifies this run of the node's process.
    pub incarnation: NodeIncarnation,
    /// Identity of the data directory.
    pub disk: u64,
    /// The number of shard threads on the node.
    pub shards: u32,
    /// The Narad release that the node runs.
    pub version: String,
    /// The node was started as a founder on an empty disk; a cluster that it did not found refuses
    /// it.
    pub founder: bool,
    /// The cluster and log history that the node's stored metadata belongs to.
    pub heritage: MetadataProvenance,
}

/// A request to the control core, the thread that runs Raft. Status responses use the client
/// library's structs, so that they are printed as they are sent.
pub enum ControlPlaneRequest {
    /// A Raft message of a peer.
    Raft {
        /// The peer that sent the message.
        sender: Arc<PeerIdentity>,
        /// The type code of the Raft message.
        kind: u16,
        /// The encoded Raft message.
        body: Vec<u8>,
        /// The id of the sender's cluster, if the sender knows it.
        cluster: Option<ClusterId>,
        /// Receives the encoded Raft response.
        answer: ReplySender<Result<Vec<u8>, WireFault>>,
    },
    /// Take over a peer's control-plane connection from the shard that accepted it.
    Connection {
        /// The socket of the peer's connection.
        socket: OwnedFd,
    },
    /// Propose a metadata command from this node: it is forwarded to the Raft leader, retried while
    /// that is certainly safe, and answered after it is applied on this node too.
    Propose {
        /// The metadata command to propose to Raft.
        command: Command,
        /// The response channel.
        answer: ReplySender<ProposeResult>,
    },
    /// A command that a peer forwards; answered with NotLeader when this node does not lead.
    ProposeHere {
        /// The metadata command to propose to Raft.
        command: Command,
        /// The response channel.
        answer: ReplySender<ProposeResult>,
    },
    /// Run a Raft read barrier: once it is answered, everything committed before it is applied on
    /// this node.
    Barrier {
        /// The log index that the barrier waited for.
        answer: ReplySender<Result<RaftIndex, ProposeError>>,
    },
    /// A peer asks the leader for the read index, for its read barrier.
    ReadIndexHere {
        /// Receives the Raft index that the peer must apply before it reads.
        answer: ReplySender<Result<RaftIndex, ProposeError>>,
    },
    /// Handle a peer's heartbeat on the Raft leader.
    Beat {
        /// The status that the peer reports in its heartbeat.
        beat: NodeHeartbeat,
        /// The peer that sent the heartbeat.
        sender: Arc<PeerIdentity>,
        /// The response channel.
        answer: ReplySender<Result<HeartbeatResponse, ProposeError>>,
    },
    /// Ask the leader to add a new node to the cluster, or to register a restarted one.
    Join {
        /// The node's identity and addresses.
        request: JoinRequest,
        /// Receives the Raft log index at which the node was registered.
        answer: ReplySender<Result<RaftIndex, WireFault>>,
    },
    /// List the members with their roles, partition counts and removal blockers.
    Members {
        /// The response channel.
        answer: ReplySender<Result<narad_wire::client::MembersView, WireFault>>,
    },
    /// Show the moves that the planner would start now, and what blocks others.
    Plan {
        /// Plan the moves as if these nodes were being decommissioned.
        draining: Vec<NodeId>,
        /// The response channel.
        answer: ReplySender<Result<narad_wire::client::PlanView, WireFault>>,
    },
    /// Show the moves that would even out the nodes' load.
    PlanEvenOut {
        /// The caller has made the moves of an earlier plan.
        has_begun: bool,
        /// The response channel.
        answer: ReplySender<Result<narad_wire::client::EvenOutView, WireFault>>,
    },
    /// Preview the data that forgetting a dead node would lose.
    Loss {
        /// The dead node that would be removed for good.
        node: NodeId,
        /// The response channel.
        answer: ReplySender<Result<narad_wire::client::LossView, WireFault>>,
    },
    /// A peer that was restored from a backup asks the leader to remove it from Raft, so that it
    /// can rejoin.
    Restored {
        /// The peer that was restored from a backup.
        sender: Arc<PeerIdentity>,
        /// The id of the restored peer's data directory.
        disk: u64,
        /// The leader's term.
        answer: ReplySender<Result<u64, WireFault>>,
    },
    /// Before shutdown: transfer leadership to any other voter, if this node leads.
    HandOver {
        /// Sent when the transfer has finished or is impossible.
        answer: ReplySender<()>,
    },
    /// A peer invites this node to lift its adaptive throttle for a moment.
    ProbeCopyRate {
        /// Whether this node takes part.
        answer: ReplySender<bool>,
    },
    /// Transfer Raft leadership to the given node.
    TransferLeader {
        /// The new leader.
        to: NodeId,
        /// The response channel.
        answer: ReplySender<Result<(), WireFault>>,
    },
}

/// A request to the mover, which copies partitions to this node.
pub enum MoverStatusRequest {
    /// Running and latest finished moves whose target is this node.
    Moves {
        /// Receives the running and the finished partition moves.
        answer: ReplySender<(
            Vec<narad_wire::client::MoveView>,
            Vec<narad_wire::client::MoveView>,
        )>,
    },
}

/// The process at the other end of a connection between nodes; it lives as long as the connection.
#[derive(Debug)]
pub struct PeerIdentity {
    /// The peer's node id.
    pub node: NodeId,
    /// Identifies the current run of the peer's process.
    pub incarnation: NodeIncarnation,
    /// The node id in the peer's TLS certificate; `None` without TLS.
    pub certified: Option<NodeId>,
}

impl PeerIdentity {
    /// Refuses a message in the name of another node than the certificate's.
    pub fn check_claimed_id(&self, named: &str) -> Result<(), WireFault> {
        match &self.certified {
            Some(id) if id.as_str() != named => Err(crate::faults::invalid(
                format!("wrong name: the certificate of node {id} cannot speak as {named:?}"),
                "give each node its own certificate",
            )),
            _ => Ok(()),
        }
    }
}

impl From<ProposeError> for WireFault {
    fn from(error: ProposeError) -> Self {
        match &error {
            ProposeError::Unavailable { .. } => {
                WireFault::new(ErrorCode::Unavailable, error.to_string())
                    .hint("a majority of the voters must be reachable; try again shortly")
                    .retry_after_ms(500)
            }
            ProposeError::Unknown { .. } => {
                WireFault::new(ErrorCode::UnknownOutcome, error.to_string())
                    .hint("it may still be applied; look at the state before doing it again")
            }
            ProposeError::NotLeader { leader } => {
                let fault =
                    WireFault::new(ErrorCode::NotLeader, error.to_string()).hint("ask the leader");
                match leader {
                    Some((id, addr)) => fault
                        .node(addr.clone())
                        .detail(format!(r#"{{"leader":"{id}"}}"#)),
                    None => fault.retry_after_ms(200),
                }
            }
        }
    }
}
