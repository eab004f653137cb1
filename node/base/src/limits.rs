//! Every bound of the node's own queues, loops and buffers, with its reason.
//!
//! Invariants: nothing in this crate grows without bound, whatever the load or a peer's requests.

use narad_core::defaults::ELECTION_MAX_MS;
use narad_wire::limits::CLIENT_ATTEMPT_MS;

/// Requests that may wait for the control core: a burst of proposals of all shards and of a
/// peer's Raft messages; more than that means the core is stuck, and senders should wait.
pub const CONTROL_CHANNEL_CAPACITY: usize = 1_024;
/// Requests that may wait for one shard: connections times calls in flight, bounded so that a
/// slow disk pushes back instead of filling memory.
pub const SHARD_CHANNEL_CAPACITY: usize = 4_096;
/// Capacity of the mover's request queue, which carries only status queries.
pub const MOVER_CHANNEL_CAPACITY: usize = 64;
/// Requests that the control core works on at once; they wait for the network, not for the CPU.
pub const CONCURRENT_CONTROL_REQUESTS_MAX: usize = 1_024;

/// Most founding members or join addresses. The lists are written by hand.
pub const SEED_ADDRESSES_MAX: usize = 64;
/// Most shard executors: each pins rings and a thread.
pub const SHARDS_MAX: u32 = 512;
/// Largest configuration file that is read, in bytes.
pub const CONFIG_FILE_MAX_BYTES: u64 = 1 << 20;
/// Largest `node.json` that is read, in bytes.
pub const IDENTITY_FILE_MAX_BYTES: u64 = 64 << 10;

/// How long one call to another node's control core may take, in ms.
pub const PEER_CONTROL_CALL_TIMEOUT_MS: u64 = 5_000;
/// Timeout for a proposal sent to the leader, in ms. After it, the outcome is unknown.
pub const RAFT_PROPOSAL_TIMEOUT_MS: u64 = 12_000;
/// How long a proposal is retried while it was certainly not proposed, in ms: longer than an
/// election takes, shorter than a person's patience.
pub const PROPOSAL_GIVE_UP_MS: u64 = 15_000;
/// How long a Raft read barrier is retried, in ms.
pub const READ_BARRIER_GIVE_UP_MS: u64 = 15_000;
/// Initial backoff between retries, in ms; it doubles up to [`RETRY_BACKOFF_MAX_MS`].
pub const RETRY_BACKOFF_MIN_MS: u64 = 20;
/// Longest backoff between retries, in ms.
pub const RETRY_BACKOFF_MAX_MS: u64 = 500;
/// How long this node waits until a committed entry is applied here before the outcome counts as
/// unknown, in ms.
pub const RAFT_APPLY_TIMEOUT_MS: u64 = 10_000;
/// How long a stopping node waits for its Raft leadership to be transferred, in ms.
pub const LEADERSHIP_TRANSFER_TIMEOUT_MS: u64 = 3_000;
/// How long a stopping node turns producers away, in ms: a busy client calls within that time and
/// goes elsewhere.
pub const SHUTDOWN_REDIRECT_MS: u64 = 250;
/// How long a stopping node waits for the calls that had begun, in ms: first for produce calls,
/// then for all others.
pub const SHUTDOWN_CALL_WAIT_MS: u64 = 5_000;
/// Interval of readiness checks during startup, in ms.
pub const READINESS_POLL_INTERVAL_MS: u64 = 50;
/// Heartbeats of this node that may wait for their answers at once: one slow answer must not
/// delay the next beat, and more than a few mean that there is no leader.
pub const HEARTBEATS_IN_FLIGHT_MAX: usize = 4;
/// How often between two heartbeats a draining node checks whether it is empty.
pub const DRAIN_CHECKS_PER_HEARTBEAT: u32 = 10;
/// Looks at the disk's writes within `disk_hung_after_ms`, at least: a hang is noticed a tenth or
/// two late.
pub const DISK_LOOKS_PER_HANG_LIMIT: u64 = 10;
/// How many heartbeats long a leader waits for a member's first report before it places partitions
/// without it. One of them may have gone to the former leader.
pub const FIRST_REPORT_HEARTBEATS: u64 = 2;
/// The longest such wait, in ms, so that a command still ends within [`RAFT_PROPOSAL_TIMEOUT_MS`].
pub const FIRST_REPORT_WAIT_MAX_MS: u64 = 3_000;
/// Raft messages of peers that are worked on at once; the leader sends at most
/// `narad_raft::limits::APPENDS_IN_FLIGHT_MAX` appends at a time, and other peers a few.
pub const RAFT_MESSAGES_IN_FLIGHT_MAX: usize = 512;
/// Timeout of a status query to the leader or this node, in ms. After it, the local state is shown.
pub const STATUS_QUERY_TIMEOUT_MS: u64 = 2_000;
/// Most concurrent status queries forwarded to the leader.
pub const FORWARDED_STATUS_QUERIES_MAX: usize = 16;
/// Most Raft log entries that a learner may lag behind and still be promoted to voter.
pub const LEARNER_PROMOTION_LAG_MAX: u64 = 256;
/// Polling rounds between log lines that name the founding members which startup still waits for.
pub const BOOTSTRAP_LOG_EVERY_ROUNDS: u32 = 20;
/// How much longer than an election timeout a sole founder listens for its old cluster, in ms. A
/// caller's Raft and its connection pool each pause for up to a second after a failed call.
pub const SOLE_FOUNDER_LISTEN_MARGIN_MS: u64 = 2_000;
/// Polls of the founding members that must agree, half a second apart, before a founder with an
/// empty disk exits because the cluster cannot have a leader: while a cluster is being founded the
/// answers of one round may be of different moments.
pub const BOOTSTRAP_NO_QUORUM_ROUNDS: u32 = 4;
/// How long a join waits until a node is reached, in ms: a dead address must not hold up the
/// others.
pub const JOIN_CONNECT_TIMEOUT_MS: u64 = 1_500;
/// Timeout of a request to join the cluster, in ms. It covers a read barrier, a proposal and a Raft
/// membership change. The request may be retried.
pub const JOIN_CALL_TIMEOUT_MS: u64 = 5_000;
/// Most redirects that one join attempt follows.
pub const JOIN_REDIRECTS_MAX: usize = 4;
/// Most partition sizes reported in one heartbeat. Later heartbeats report the others in turn.
pub const HEARTBEAT_PARTITIONS_MAX: usize = 10_000;
/// How long the leader avoids a target that lacked space for a partition despite its disk report:
/// long enough for other copies to end and retention to run, short enough that no manual move is
/// needed.
pub const DISK_FULL_TARGET_BACKOFF_MS: u64 = 300_000;
/// Most (partition, target) pairs that the leader remembers as lacking space. The oldest are
/// evicted first.
pub const DISK_FULL_TARGETS_REMEMBERED: usize = 1_024;
/// Default number of topics that get their own metric labels: seven series each, on every node.
pub const DEFAULT_TOPICS_WITH_METRICS: usize = 100;
/// Most moves listed in a rebalance plan.
pub const PLAN_LISTED_MOVES_MAX: usize = 1_000;
/// Most open partitions whose statistics a shard totals per heartbeat. A shard with more is asked
/// less often, since the totalling blocks its clients.
pub const PARTITIONS_SUMMED_PER_HEARTBEAT: usize = 10_000;

/// Most Raft commands that the cluster controller proposes at once in one pass.
pub const CONTROLLER_PROPOSALS_PER_PASS: usize = 64;
/// Pause after a planning pass that found no move, as a multiple of the pass's duration.
pub const PLANNER_PAUSE_TO_WORK_RATIO: u32 = 9;
/// Longest pause between planning passes. A drain command may have to wait this long.
pub const PLANNER_PAUSE_MAX: std::time::Duration = std::time::Duration::from_millis(250);

/// How long a batch salvaged from a removed node's disk is retried before the salvage gives up, in
/// ms: longer than an election and a leadership transfer.
pub const SALVAGE_GIVE_UP_MS: u64 = 60_000;
/// Pause between attempts to send records salvaged from a removed node's disk, in ms.
pub const SALVAGE_RETRY_PAUSE_MS: u64 = 500;

/// Default rate for scrubbing sealed segments, in bytes/s a node: a hundredth of what a disk does,
/// and a partition of 256 GiB in less than half a day.
pub const SCRUB_BYTES_PER_S: u64 = 8 << 20;

/// Default for how often every sealed segment is scrubbed, in ms: a day.
pub const SCRUB_EVERY_MS: u64 = 24 * 3_600_000;

/// Default number of Raft entries between snapshots: at most a few MiB of log.
pub const RAFT_ENTRIES_PER_SNAPSHOT: u64 = 4_096;
/// Allowed range of Raft entries between snapshots: each snapshot writes all metadata, and startup
/// replays the entries after it.
pub const SNAPSHOT_ENTRIES_RANGE: (u64, u64) = (32, 1 << 20);
/// A snapshot keeps 1/N of the entries between snapshots in the Raft log, for peers that lag a
/// little.
pub const RAFT_LOG_RETAINED_DIVISOR: u64 = 4;

const _: () = {
    assert!(
        RETRY_BACKOFF_MIN_MS < RETRY_BACKOFF_MAX_MS && RETRY_BACKOFF_MAX_MS < PROPOSAL_GIVE_UP_MS
    );
    assert!(PROPOSAL_GIVE_UP_MS > narad_core::defaults::ELECTION_MAX_MS * 3);
    assert!(READ_BARRIER_GIVE_UP_MS > narad_core::defaults::ELECTION_MAX_MS * 3);
    assert!(CONTROL_CHANNEL_CAPACITY >= 64 && SHARD_CHANNEL_CAPACITY >= 64);
};

/// Numbers below this are exact in every JSON reader; identities that show in JSON are drawn from
/// them.
pub const JSON_SAFE_INTEGER_LIMIT: u64 = 1 << 53;

/// How long the lookup of a locally unknown topic waits for a leader, in ms: longer than an
/// election, shorter than a client's timeout for one node.
pub(crate) const TOPIC_LOOKUP_TIMEOUT_MS: u64 = 3_000;
const _: () = assert!(
    ELECTION_MAX_MS < TOPIC_LOOKUP_TIMEOUT_MS && TOPIC_LOOKUP_TIMEOUT_MS < CLIENT_ATTEMPT_MS
);

/// How long a node that has run before waits for its address or its name. After a power cut,
/// switches and name servers may boot minutes later than the node.
pub const LATE_ADDRESS_WAIT_MS: u64 = 600_000;
/// The pause between two attempts in that time.
pub const LATE_ADDRESS_RETRY_MS: u64 = 1_000;
