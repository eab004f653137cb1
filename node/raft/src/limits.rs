//! Every limit of the Raft part, each with its reason.
//!
//! An entry that is accepted but cannot be sent would block replication for good. So the assertions
//! at the end tie together the limits that depend on each other.

use std::time::Duration;

/// Largest Raft message handed to the transport, in bytes. Peers bound their frames; this stays
/// under it.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Largest proposal, in bytes. Metadata commands are small; a batch that needs more must be split.
pub const MAX_PROPOSAL_BYTES: usize = 256 << 10;

/// Largest log entry as JSON, in bytes: a proposal doubles at most, the rest is the log id.
pub const MAX_ENTRY_BYTES: usize = 2 * MAX_PROPOSAL_BYTES + (8 << 10);

/// Entries of one append message end before this many bytes of JSON; what is left is for its
/// envelope.
pub const APPEND_BUDGET_BYTES: usize = MAX_MESSAGE_BYTES - (64 << 10);

/// Entries in one append message: bounds what a follower writes before it answers.
pub const MAX_APPEND_ENTRIES: u64 = 512;

/// Appends to one peer that wait for their answers: room for a round trip that suddenly grows.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// Appends that overlap are spread so that this many fit into a round trip. Entries that come in
/// between share one, which spares the processor and delays them by a sixteenth of a trip at most.
pub const APPENDS_PER_ROUND_TRIP: u32 = 16;

/// The shortest pause between appends that overlap: on a fast link, the answer comes sooner and
/// nothing overlaps.
pub const APPEND_PAUSE_MIN: Duration = Duration::from_millis(2);

/// The pause for a peer that has answered within the shortest one. It is late because it is busy,
/// and more appends would only add to its work.
pub const APPEND_PAUSE_NEARBY: Duration = Duration::from_millis(10);

/// How long such an answer counts, since a link can change.
pub const NEARBY_MEMORY: Duration = Duration::from_secs(1);

/// No further append is sent to a peer while this many bytes wait for their answers. Heartbeats
/// queue behind them, and the peer's log holds room for them.
pub const APPENDS_IN_FLIGHT_BYTES: usize = 256 << 10;

/// An append may take the longest election timeout, and at least this: time for a full message on a
/// new, wide link.
pub const CALL_TIMEOUT_MIN_MS: u64 = 2_000;

/// The answer to a heartbeat is awaited for this many intervals, and the next one is not sent
/// meanwhile. After a lost heartbeat, the next one must still be in time for the leader's lease,
/// which lasts more than four intervals.
pub const HEARTBEAT_WAIT_INTERVALS: u32 = 2;

/// Late calls in a row that show a slow link: more than wait for a new connection in one election.
pub const SLOW_LINK_CALLS: u32 = 5;

/// Pause between two warnings about one slow link.
pub const SLOW_LINK_WARNING_PAUSE: Duration = Duration::from_secs(60);

/// Data bytes of one snapshot chunk. The header (vote, membership) has the rest of the message.
pub const SNAPSHOT_CHUNK_BYTES: usize = 512 << 10;

/// Largest snapshot taken or accepted, in bytes: it is held in memory while it is sent and
/// received.
pub const MAX_SNAPSHOT_BYTES: u64 = 256 << 20;

/// A log segment is rolled when the next frame would pass this size. Small, because purging frees
/// whole segments.
pub const SEGMENT_BYTES: u64 = 4 << 20;

/// Log entries kept decoded in memory, in bytes of their JSON; older ones are read from disk.
pub const ENTRY_CACHE_BYTES: usize = 16 << 20;

/// Longest node id, in bytes. It is part of the vote, which has to fit in one slot of its file.
pub const MAX_NODE_ID_BYTES: usize = 255;

/// Longest peer address, in bytes: membership entries of a large cluster stay far below one
/// message.
pub const MAX_ADDR_BYTES: usize = 512;

/// First and longest wait before an unreachable peer is tried again, doubled in between.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(50);
/// See [`BACKOFF_FIRST`]: short, because a peer that comes back should not miss heartbeats for
/// long.
pub const BACKOFF_MAX: Duration = Duration::from_millis(1_000);

/// Time that one snapshot chunk may take, the installing of the last one included.
pub const SNAPSHOT_CHUNK_TIMEOUT_MS: u64 = 20_000;

/// Pause before a full disk is tried again.
pub const FULL_DISK_PAUSE: Duration = Duration::from_millis(500);

/// A full disk is waited for this many pauses (five minutes: time for retention or an operator)
/// before Raft stops.
pub const FULL_DISK_TRIES: u32 = 600;

/// Calls of this node that wait to enter the Raft core; more of them wait outside.
pub const CORE_CHANNEL: u64 = 4_096;

const _: () = assert!(
    MAX_ENTRY_BYTES < APPEND_BUDGET_BYTES,
    "one entry always fits in a message"
);
const _: () = assert!(APPEND_BUDGET_BYTES < MAX_MESSAGE_BYTES);
const _: () = assert!(
    SNAPSHOT_CHUNK_BYTES * 2 <= MAX_MESSAGE_BYTES,
    "room for the chunk's header"
);
const _: () = assert!((MAX_ENTRY_BYTES as u64) < SEGMENT_BYTES);
const _: () = assert!(MAX_ENTRY_BYTES < ENTRY_CACHE_BYTES);
