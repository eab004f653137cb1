//! The configuration of a node, resolved from flags, environment and file, and checked as a whole.
//!
//! Invariants: nothing on disk or on the network is touched before a configuration passed; every
//! problem is reported at once; the timeouts that fencing relies on stay in ascending order
//! (heartbeat, lease plus drift, dead-after, force-promote-after), whatever an operator sets.

mod advertise;
mod args;
mod check;
mod place;
mod problems;
mod security;
mod variables;

pub use crate::process::cpus::CpuPinning;
pub use args::{AccessControlMode, ServeArgs};
pub use problems::{ConfigErrors, ConfigProblem};
pub use security::SecuritySettings;
pub use variables::warn_of_misspelt_variables;

use narad_core::ids::NodeId;
use narad_wire::bulk::CopyPath;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The file that makes a directory the data directory of a node.
pub(crate) const NODE_FILE: &str = "node.json";

/// Whether a node has started on this directory before.
pub fn has_node(data_dir: &Path) -> bool {
    data_dir.join(NODE_FILE).is_file()
}

/// How this node becomes part of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMode {
    /// The node founds a cluster. Holds all founding members with their addresses, this node
    /// included.
    Found(Vec<(NodeId, String)>),
    /// The node joins through any of these members.
    Join(Vec<String>),
    /// The node is a member already: its data directory knows the cluster.
    Restart,
}

impl BootstrapMode {
    /// The addresses of all configured founding members, or of the members to join through.
    pub fn addresses(&self) -> Vec<&str> {
        match self {
            Self::Found(founders) => founders.iter().map(|(_, addr)| addr.as_str()).collect(),
            Self::Join(addrs) => addrs.iter().map(String::as_str).collect(),
            Self::Restart => Vec::new(),
        }
    }
}

/// The node's heartbeat, election and failure-detection timings, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTimings {
    /// Interval of heartbeats to the leader.
    pub heartbeat_ms: u64,
    /// Shortest Raft election timeout.
    pub election_min_ms: u64,
    /// Longest Raft election timeout.
    pub election_max_ms: u64,
    /// How long an answered heartbeat lets the owner of a moving partition keep appending.
    pub move_lease_ms: u64,
    /// Clock drift allowed over a lease.
    pub clock_drift_ms: u64,
    /// Time for which a peer fails before this node routes around it.
    pub suspect_after_ms: u64,
    /// When a peer is late. It is no setting, and only a test changes it.
    pub lateness: narad_core::lateness::Lateness,
    /// Time without heartbeats after which a node is marked dead.
    pub dead_after_ms: u64,
    /// Time without heartbeats from a move's source after which its target may take over.
    pub force_promote_after_ms: u64,
    /// Time for which a write waits while none ends, after which the disk counts as hung.
    pub disk_hung_after_ms: u64,
    /// Interval at which the controller plans even if no event has woken it.
    pub planner_tick_ms: u64,
    /// Timeout for a graceful shutdown.
    pub stop_timeout_ms: u64,
}

impl ClusterTimings {
    /// Interval of the Raft leader's own heartbeats, in ms: four fit into the shortest election.
    pub fn raft_heartbeat_ms(&self) -> u64 {
        (self.election_min_ms / 4).max(10)
    }

    /// How long before the end of its write lease the owner of a moving partition stops appending.
    pub const fn append_margin_ms(&self) -> u64 {
        narad_core::moves::lease::append_margin_ms(
            self.move_lease_ms,
            self.heartbeat_ms,
            self.election_max_ms,
        )
    }
}

/// Settings for moving partitions between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionMoveSettings {
    /// A move's write freeze is cancelled after this long without progress, in ms.
    pub freeze_ttl_ms: u64,
    /// The target duration of the write freeze at the end of a partition move, in ms.
    pub freeze_budget_ms: u64,
    /// Most uncopied bytes with which a move may freeze its partition.
    pub lag_bound_max_bytes: u64,
    /// Most catch-up copy passes of a partition move.
    pub passes_max: u32,
    /// Most concurrent partition moves in the cluster.
    pub max_in_flight: usize,
    /// Most concurrent partition moves into one node.
    pub max_in: usize,
    /// Most concurrent partition moves out of one node.
    pub max_out: usize,
    /// How many small partitions count as one move against the concurrency limits.
    pub small_per_slot: usize,
    /// The I/O method for sending segment files to other nodes; `None`: detected at startup.
    pub copy_path: Option<CopyPath>,
}

/// Settings of the storage layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageSettings {
    /// Bytes after which a segment is sealed.
    pub segment_bytes: u64,
    /// Memory for recently written records, in bytes a partition; `None` is the storage default.
    pub cache_bytes: Option<u64>,
    /// Most bytes of all ingress WALs of this node; `None`: 10 % of the disk.
    pub wal_cap_bytes: Option<u64>,
    /// Bytes/s at which each shard scrubs sealed segments for corruption; 0: never. Without it,
    /// the shards share the default rate.
    pub scrub_bytes_per_s: Option<u64>,
    /// Interval between the starts of two scrub rounds, in ms.
    pub scrub_every_ms: u64,
    /// The number of Raft log entries after which the log is compacted into a snapshot.
    pub snapshot_entries: u64,
}

/// A node's validated configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This node's id.
    pub node_id: NodeId,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// Where the node listens for Cap'n Proto.
    pub listen: SocketAddr,
    /// Where the node listens for partition copies (the bulk channel).
    pub bulk: SocketAddr,
    /// Where the admin port listens, if there is one.
    pub http: Option<SocketAddr>,
    /// `host:port` under which others reach [`Config::listen`].
    pub addr: String,
    /// `host:port` under which others reach [`Config::bulk`].
    pub bulk_addr: String,
    /// `host:port` under which others reach [`Config::http`], or empty.
    pub http_addr: String,
    /// How the node becomes a member.
    pub start: BootstrapMode,
    /// Whether the data directory is a restored copy, if the operator says so.
    pub restored: Option<bool>,
    /// Whether a new data directory may lie where jobs cannot last.
    pub allows_volatile_disk: bool,
    /// Most topics that get their own metric series.
    pub metrics_topics: usize,
    /// The TLS and access control settings.
    pub security: SecuritySettings,
    /// The number of shard threads.
    pub shards: u32,
    /// Whether connections move to the shards of their topics. Never with one shard.
    pub move_connections: bool,
    /// The number of threads that receive partitions moving to this node.
    pub movers: usize,
    /// The memory budget, no lower than the minimum for the number of shards.
    pub memory_bytes: u64,
    /// The CPUs to which the executor threads are pinned.
    pub cpus: CpuPinning,
    /// Heartbeat, election and failure-detection timings.
    pub timings: ClusterTimings,
    /// Settings for moving partitions between nodes.
    pub moves: PartitionMoveSettings,
    /// Settings of the storage layer.
    pub storage: StorageSettings,
    /// Fewest Raft voters that must remain after a node's removal.
    pub min_voters: usize,
    /// Learners are promoted while there are fewer voters than this.
    pub max_voters: usize,
    /// Whether a request that uses a new stored feature finalises the upgrade, or is refused.
    pub finalizes_on_use: bool,
}

impl Config {
    /// Resolves and checks: flags and environment (clap has joined them in `args`), then the TOML
    /// file that they name. Reads that file and resolves host names; changes nothing.
    ///
    /// # Errors
    /// Every problem that was found, together.
    pub fn from_args_and_file(args: ServeArgs) -> Result<Self, ConfigErrors> {
        check::build_validated_config(args)
    }
}

#[cfg(test)]
mod tests;
