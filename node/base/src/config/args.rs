//! A node's settings: one struct defines the flags, the `NARAD_*` variables and the keys of the
//! TOML file.
//!
//! `narad dev --help` lists only the settings without a `help_heading`.
//!
//! Invariants: a setting has one name everywhere (`--freeze-ttl-ms`,
//! `NARAD_FREEZE_TTL_MS`, `freeze_ttl_ms`), and a flag beats a variable, which beats the file.

use clap::builder::BoolishValueParser;
use narad_text::units::{parse_byte_rate, parse_ms, parse_size};
use narad_text::user_input::number::parse_integer;
use narad_text::user_input::tilde_path_parser;
use serde::Deserialize;
use std::path::PathBuf;

macro_rules! serve_args {
    ($($(#[$meta:meta])* $field:ident: $kind:ty,)*) => {
        /// Arguments of `narad serve`. Everything is optional here; [`crate::config::Config`] says
        /// what is missing.
        #[derive(Clone, Debug, Default, clap::Args, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct ServeArgs {
            $($(#[$meta])* pub $field: $kind,)*
        }

        impl ServeArgs {
            /// Fills the settings that are unset here from the configuration `file`.
            #[must_use]
            pub fn or(self, file: Self) -> Self {
                Self { $($field: self.$field.or(file.$field),)* }
            }
        }
    };
}

serve_args! {
    /// Id of this node: 1 to 64 letters, digits, '.', '_' or '-'.
    #[arg(long, value_name = "ID", env = "NARAD_NODE_ID")]
    node_id: Option<String>,
    /// Where this node keeps its data.
    #[arg(long, value_name = "DIR", env = "NARAD_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Where clients and peers connect.
    #[arg(long, value_name = "HOST:PORT", env = "NARAD_LISTEN")]
    listen: Option<String>,
    /// Where other nodes fetch partition bytes; default: the port after --listen.
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses", env = "NARAD_BULK")]
    bulk: Option<String>,
    /// HTTP port (records, topics, cluster, health, metrics, web page); serve opens none by
    /// default.
    #[arg(long, value_name = "HOST:PORT", env = "NARAD_HTTP")]
    http: Option<String>,
    /// Host that others reach this node by, when it is not the one it binds; with a port where
    /// --listen's is forwarded.
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Addresses", env = "NARAD_ADVERTISE")]
    advertise: Option<String>,
    /// Where others reach --bulk; default: as far from --advertise's port as --bulk's is from
    /// --listen's.
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Addresses", env = "NARAD_ADVERTISE_BULK")]
    advertise_bulk: Option<String>,
    /// The founding members, this node among them; the same list on each of them. The first start
    /// waits until all of them run.
    #[arg(long, value_name = "ID=HOST:PORT", value_delimiter = ',', help_heading = "Cluster", env = "NARAD_PEERS")]
    peers: Option<Vec<String>>,
    /// Any members of a running cluster to join.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', help_heading = "Cluster", env = "NARAD_JOIN")]
    join: Option<Vec<String>>,
    /// Shard executors; default: one less than the CPUs, at least 1.
    #[arg(long, value_name = "N", value_parser = parse_integer::<u32>, help_heading = "Resources", env = "NARAD_SHARDS")]
    shards: Option<u32>,
    /// With =false, a connection stays on the shard that accepted it, and does not move to the
    /// shard of its topic.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_name = "BOOL", value_parser = BoolishValueParser::new(), help_heading = "Resources", env = "NARAD_MOVE_CONNECTIONS")]
    move_connections: Option<bool>,
    /// CPUs for the executors, the control core first ("0-3,6"), or "none" to pin nothing.
    #[arg(long, value_name = "LIST|none", help_heading = "Resources", env = "NARAD_CPUS")]
    cpus: Option<String>,
    /// A TOML file with any settings of serve, by the same names with '_'.
    #[arg(long, value_name = "FILE", value_parser = tilde_path_parser(), env = "NARAD_CONFIG")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// Directory with ca.crt, node.ID.crt and node.ID.key (see narad cert); read again when they
    /// change.
    #[arg(long, value_name = "DIR", value_parser = tilde_path_parser(), help_heading = "Security", env = "NARAD_CERTS_DIR")]
    certs_dir: Option<PathBuf>,
    /// TLS on every port; default: required with --certs-dir, else off.
    #[arg(long, value_name = "off|optional|required", help_heading = "Security", env = "NARAD_TLS")]
    tls: Option<narad_wire::tls::TlsMode>,
    /// Whether calls need a login and a grant; default: required with TLS, else off.
    #[arg(long, value_name = "MODE", help_heading = "Security", env = "NARAD_ACCESS")]
    access: Option<super::AccessControlMode>,
    /// With =false, partition copies are authenticated but not encrypted.
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new(), help_heading = "Security", env = "NARAD_BULK_TLS")]
    bulk_tls: Option<bool>,
    /// Without logins, serve every account and any host name; also allow binding beyond loopback
    /// without required TLS and access.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_name = "BOOL", value_parser = BoolishValueParser::new(), help_heading = "Security", env = "NARAD_INSECURE")]
    insecure: Option<bool>,
    /// Show a topic only to users with a grant on it.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_name = "BOOL", value_parser = BoolishValueParser::new(), help_heading = "Security", env = "NARAD_PRIVATE_TOPICS")]
    private_topics: Option<bool>,
    /// Memory of the whole node, as in 2GiB. Default: half of the machine's, or 75 % of the
    /// cgroup's limit.
    #[arg(long, value_name = "BYTES", value_parser = parse_size, help_heading = "Resources", env = "NARAD_MEMORY")]
    memory: Option<u64>,
    /// Topics that get metrics of their own, oldest first; the rest are summed. Default: 100.
    #[arg(long, value_name = "N", value_parser = parse_integer::<usize>, help_heading = "Resources", env = "NARAD_METRICS_TOPICS")]
    metrics_topics: Option<usize>,
    /// For one start: the data directory is older than what this node has done (a disk snapshot),
    /// or, with =false, a copy that is as new as its original. Default: copies of files are
    /// noticed.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", value_parser = BoolishValueParser::new(), help_heading = "Storage", env = "NARAD_RESTORED")]
    restored: Option<bool>,
    /// Let a new data directory lie in memory, on an overlay, or on a disk without barriers.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_name = "BOOL", value_parser = BoolishValueParser::new(), help_heading = "Storage", env = "NARAD_ALLOW_VOLATILE_DISK")]
    allow_volatile_disk: Option<bool>,
    /// Interval of heartbeats to the leader.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_HEARTBEAT_MS")]
    heartbeat_ms: Option<u64>,
    /// Shortest Raft election timeout; six round trips between nodes or more.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_ELECTION_MIN_MS")]
    election_min_ms: Option<u64>,
    /// Longest Raft election timeout.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_ELECTION_MAX_MS")]
    election_max_ms: Option<u64>,
    /// How long an answered heartbeat lets the owner of a moving partition append.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_MOVE_LEASE_MS")]
    move_lease_ms: Option<u64>,
    /// Allowance for clock drift between two machines over a lease.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_CLOCK_DRIFT_MS")]
    clock_drift_ms: Option<u64>,
    /// Wait before avoiding a sick peer.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_SUSPECT_AFTER_MS")]
    suspect_after_ms: Option<u64>,
    /// Silence after which a node is dead.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_DEAD_AFTER_MS")]
    dead_after_ms: Option<u64>,
    /// Silence after which a target may promote the copy of a dead source.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_FORCE_PROMOTE_AFTER_MS")]
    force_promote_after_ms: Option<u64>,
    /// Time without a finished write after which the disk counts as hung.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_DISK_HUNG_AFTER_MS")]
    disk_hung_after_ms: Option<u64>,
    /// How often the leader plans when nothing happens.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_PLANNER_TICK_MS")]
    planner_tick_ms: Option<u64>,
    /// How long a graceful stop may take.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Timing", env = "NARAD_STOP_TIMEOUT_MS")]
    stop_timeout_ms: Option<u64>,
    /// A freeze without progress for this long is cancelled.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Moves", env = "NARAD_FREEZE_TTL_MS")]
    freeze_ttl_ms: Option<u64>,
    /// How long a freeze should last.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Moves", env = "NARAD_FREEZE_BUDGET_MS")]
    freeze_budget_ms: Option<u64>,
    /// Most uncopied bytes with which a move may freeze.
    #[arg(long, value_name = "BYTES", value_parser = parse_size, help_heading = "Moves", env = "NARAD_LAG_BOUND_MAX_BYTES")]
    lag_bound_max_bytes: Option<u64>,
    /// Most catch-up passes of a move that fail to shrink its tail.
    #[arg(long, value_name = "N", value_parser = parse_integer::<u32>, help_heading = "Moves", env = "NARAD_PASSES_MAX")]
    passes_max: Option<u32>,
    /// Moves in flight in the whole cluster. Unless this or one of the next two is below its
    /// default, eight partitions below 1 MiB count as one.
    #[arg(long, value_name = "N", value_parser = parse_integer::<usize>, help_heading = "Moves", env = "NARAD_MAX_IN_FLIGHT_MOVES")]
    max_in_flight_moves: Option<usize>,
    /// Moves in flight into one node.
    #[arg(long, value_name = "N", value_parser = parse_integer::<usize>, help_heading = "Moves", env = "NARAD_MAX_MOVES_IN")]
    max_moves_in: Option<usize>,
    /// Moves in flight out of one node.
    #[arg(long, value_name = "N", value_parser = parse_integer::<usize>, help_heading = "Moves", env = "NARAD_MAX_MOVES_OUT")]
    max_moves_out: Option<usize>,
    /// Threads that receive moves, each move on one; at most --max-moves-in. Default: half of the
    /// CPUs, within that.
    #[arg(long, value_name = "N", value_parser = parse_integer::<usize>, help_heading = "Moves", env = "NARAD_MOVERS")]
    movers: Option<usize>,
    /// How segments are sent to other nodes: splice, read-send, or auto (splice where the kernel
    /// and the file system can).
    #[arg(long, value_name = "WAY", help_heading = "Moves", env = "NARAD_COPY_PATH")]
    copy_path: Option<String>,
    /// The cluster is never shrunk below this many voters.
    #[arg(long, value_name = "N", value_parser = parse_integer::<usize>, help_heading = "Cluster", env = "NARAD_MIN_VOTERS")]
    min_voters: Option<usize>,
    /// Learners become voters while there are fewer voters than this.
    #[arg(long, value_name = "N", value_parser = parse_integer::<usize>, help_heading = "Cluster", env = "NARAD_MAX_VOTERS")]
    max_voters: Option<usize>,
    /// Size at which a segment is sealed.
    #[arg(long, value_name = "BYTES", value_parser = parse_size, help_heading = "Storage", env = "NARAD_SEGMENT_BYTES")]
    segment_bytes: Option<u64>,
    /// Memory for recently written records, for each partition.
    #[arg(long, value_name = "BYTES", value_parser = parse_size, help_heading = "Storage", env = "NARAD_CACHE_BYTES")]
    cache_bytes: Option<u64>,
    /// Size limit of this node's ingress WALs, at least 64MiB; default: 10 % of the disk.
    #[arg(long, value_name = "BYTES", value_parser = parse_size, help_heading = "Storage", env = "NARAD_WAL_CAP_BYTES")]
    wal_cap_bytes: Option<u64>,
    /// Bytes/s at which each shard reads sealed segments again, to find corruption early; 0: never;
    /// default: 8 MiB/s for all shards together.
    #[arg(long, value_name = "BYTES/S", value_parser = parse_byte_rate, help_heading = "Storage", env = "NARAD_SCRUB_BYTES_PER_S")]
    scrub_bytes_per_s: Option<u64>,
    /// Time between the starts of two scrub rounds; default: a day.
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u64>, help_heading = "Storage", env = "NARAD_SCRUB_EVERY_MS")]
    scrub_every_ms: Option<u64>,
    /// Changes of the metadata after which a snapshot of it takes their place in Raft's log;
    /// default: 4096.
    #[arg(long, value_name = "N", value_parser = parse_integer::<u64>, help_heading = "Storage", env = "NARAD_SNAPSHOT_ENTRIES")]
    snapshot_entries: Option<u64>,
}

/// Whether calls need a login and a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessControlMode {
    /// Every call is allowed
    Off,
    /// Calls without them are counted, logged and allowed
    Log,
    /// Calls without them are refused
    Required,
}
