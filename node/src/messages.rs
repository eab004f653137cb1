//! The requests and responses that the executors of one node exchange.
//!
//! Invariants: a partition is touched by its shard only and Raft by the control core only; other executors send a
//! request over a bounded channel and wait for the answer. Dropping the receiver of an answer never undoes work that
//! has begun.

use narad_core::ids::{ClusterId, NodeId, NodeIncarnation, PartitionKey, RaftIndex, RaftTerm};
use narad_core::meta::{Command, MetadataProvenance, Reply};
use narad_wire::error::{ErrorCode, WireFault};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::sync::oneshot;

pub mod commands;
mod requests;
mod shard;

pub use requests::{DeliverRequest, MoveRequest, ProduceRequest, ShardRequest, UpkeepRequest};
pub use shard::{
    AppendFailure, AppendedOffsets, BackupHold, CopySessionInfo, DeliveredRecord, FreezeSnapshot,
    LeaseRef, LeaseRequest, LocalCopies, PartitionCounters, PartitionStat, ReplayBatch,
    ReplayRange, SegmentDamageReport, SegmentFileList, SequencedBatch, Settle, SettleAction,
    ShardSummary,
};

/// The channel for a request's response.
pub type ReplySender<T> = oneshot::Sender<T>;

/// Why a Raft proposal failed, or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was certainly not proposed: no leader is known or reachable. Safe to send again.
    #[error("no leader can be reached now: {reason}")]
    Unavailable {
        /// The cause.
        reason: String,
    },
    /// The command may or may not be applied, now or later. Check after a read barrier before undoing anything.
    #[error("the outcome is unknown: {reason}")]
    Unknown {
        /// The cause.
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

/// A node's heartbeat to the leader.
#[derive(Clone, Debug)]
pub struct NodeHeartbeat {
    /// Sender.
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
    /// Owned partitions that cannot be opened, written or read.
    pub failed_partitions: u32,
    /// Bytes of owned partitions, for the planner.
    pub partition_bytes: Vec<(PartitionKey, u64)>,
    /// The sender's cluster, if it knows.
    pub cluster: Option<ClusterId>,
    /// Undispatched records that can go to dead owners only, by owner.
    pub waiting_for: Vec<(NodeId, u64)>,
}

/// The leader's answer to a heartbeat.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatResponse {
    /// Commit index at the leader; the lease counts once it is applied at the sender (R10).
    pub commit: RaftIndex,
    /// Duration of the move lease, counted from when the heartbeat was sent, in ms; 0 renews nothing (R11).
    pub lease_ms: u32,
    /// The leader's term.
    pub term: RaftTerm,
    /// Whether this incarnation is registered; if not, the sender registers again.
    pub registered: bool,
    /// The leader's wall clock; 0 from releases that do not tell it.
    pub time: narad_core::ids::WallMs,
}

/// A node's request to join the cluster, or to register after a restart.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The node's id.
    pub node: NodeId,
    /// Cap'n Proto listener.
    pub addr: String,
    /// Bulk listener.
    pub bulk_addr: String,
    /// Admin port or empty.
    pub http_addr: String,
    /// Identifies this run of the node's process.
    pub incarnation: NodeIncarnation,
    /// Identity of the data directory.
    pub disk: u64,
    /// Shard executors.
    pub shards: u32,
    /// Program version.
    pub version: String,
    /// The node was started as a founder on an empty disk; a cluster that it did not found refuses it.
    pub founder: bool,
    /// The cluster and log history that the node's stored metadata belongs to.
    pub heritage: MetadataProvenance,
}

/// A request to the control core. Views (members, plan, decommission checks) are structs of the wire crate's client,
/// so that they are printed as they are sent.
pub enum ControlRequest {
    /// A Raft message of a peer.
    Raft {
        /// The peer that sent the message.
        sender: Arc<PeerIdentity>,
        /// Kind, as the Raft layer numbers them.
        kind: u16,
        /// Body.
        body: Vec<u8>,
        /// The sender's cluster, if it knows.
        cluster: Option<ClusterId>,
        /// Answer body.
        answer: ReplySender<Result<Vec<u8>, WireFault>>,
    },
    /// A connection of a peer that is for the control core, accepted by a shard.
    Connection {
        /// Its socket.
        socket: OwnedFd,
    },
    /// A command of this node: forwarded to the leader, retried while that is certainly safe, and
    /// answered after it is applied on this node too.
    Propose {
        /// The command.
        command: Command,
        /// The response channel.
        answer: ReplySender<ProposeResult>,
    },
    /// A command that a peer forwards; answered with NotLeader when this node does not lead.
    ProposeHere {
        /// The command.
        command: Command,
        /// The response channel.
        answer: ReplySender<ProposeResult>,
    },
    /// A barrier through the leader; when answered, everything committed before is applied here.
    Barrier {
        /// The log index that the barrier waited for.
        answer: ReplySender<Result<RaftIndex, ProposeError>>,
    },
    /// A peer asks the leader for the read index, for its read barrier.
    ReadIndexHere {
        /// The read index.
        answer: ReplySender<Result<RaftIndex, ProposeError>>,
    },
    /// A peer's heartbeat, at the leader.
    Beat {
        /// The heartbeat.
        beat: NodeHeartbeat,
        /// The peer that sent the heartbeat.
        sender: Arc<PeerIdentity>,
        /// The response channel.
        answer: ReplySender<Result<HeartbeatResponse, ProposeError>>,
    },
    /// A process registers or joins, at the leader.
    Join {
        /// The node's identity and addresses.
        request: JoinRequest,
        /// Log index of the registration.
        answer: ReplySender<Result<RaftIndex, WireFault>>,
    },
    /// List the members with their roles, partition counts and removal blockers.
    Members {
        /// The response channel.
        answer: ReplySender<Result<narad_wire::client::MembersView, WireFault>>,
    },
    /// Show the moves that the planner would start now, and what blocks others.
    Plan {
        /// As if this node were draining.
        draining: Option<NodeId>,
        /// The response channel.
        answer: ReplySender<Result<narad_wire::client::PlanView, WireFault>>,
    },
    /// Preview the data that forgetting a dead node would lose.
    Loss {
        /// The dead node.
        node: NodeId,
        /// The response channel.
        answer: ReplySender<Result<narad_wire::client::LossView, WireFault>>,
    },
    /// A peer that was restored from a backup asks the leader to remove it from Raft, so that it can rejoin.
    Restored {
        /// The restored peer.
        sender: Arc<PeerIdentity>,
        /// Identity of its data directory.
        disk: u64,
        /// The leader's term.
        answer: ReplySender<Result<u64, WireFault>>,
    },
    /// Before shutdown: transfer leadership to any other voter, if this node leads.
    HandOver {
        /// Sent when the transfer has finished or is impossible.
        answer: ReplySender<()>,
    },
    /// Leadership goes to another node.
    TransferLeader {
        /// The new leader.
        to: NodeId,
        /// The response channel.
        answer: ReplySender<Result<(), WireFault>>,
    },
}

/// A request to the mover, which copies partitions to this node.
pub enum MoverRequest {
    /// Running and latest finished moves whose target is this node.
    Moves {
        /// The moves.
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
    /// The node that its certificate names; `None` in clear text.
    pub certified: Option<NodeId>,
}

impl PeerIdentity {
    /// Refuses a message in the name of another node than the certificate's.
    pub(crate) fn check_claimed_id(&self, named: &str) -> Result<(), WireFault> {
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
