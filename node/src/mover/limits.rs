//! Bounds of the mover, with their reasons.
//!
//! Invariants: the memory, calls and waits of a move are all bounded here.

/// Largest range in one request. Two streams alternate, so the source reads the next range from
/// disk while this one is on the wire.
pub(super) const RANGE_BYTES: u64 = 4 << 20;
/// Streams per move: one waits for the source's disk while the other feeds the socket.
pub(super) const STREAMS: usize = 2;
/// Most idle bulk connections that a mover keeps to one source node, and how long it keeps them.
pub(super) const IDLE_STREAMS: usize = narad_core::defaults::SMALL_MOVES_PER_SLOT;
pub(super) const IDLE_STREAM_MS: u64 = 1_000;
/// Requests pipelined on one stream, enough that the stream never idles between ranges.
pub(super) const PIPELINE_DEPTH: usize = 2;
/// Size of one socket read and one disk write. Larger requests have hung on old kernels.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// Chunk size under a low in-flight limit; the disk then gets each chunk in smaller pieces.
/// Receiving those pieces one by one cost more system calls and wake-ups than two loaded cores
/// could spare.
pub(super) const CHUNK_MIN_BYTES: usize = 512 << 10;

/// Concurrent handoffs into this node. A handoff's cost is its syncs: eight at once queue behind
/// each other inside their freezes and delay all produce calls, while two keep the disk just as
/// busy.
pub(super) const HANDOFF_PERMITS: usize = 2;
/// How many small partitions share one handoff permit, since they also share their disk syncs.
pub(super) const SMALL_PER_PERMIT: usize = 16;
/// Longest wait for a handoff permit, because its holder may be stuck on a dead source.
pub(super) const PERMIT_WAIT_MS: u64 = 1_000;
/// A copy pass up to this size keeps the move's slot for an ownership handoff, since it only copies the bytes written
/// during the wait for that slot.
pub(super) const SMALL_PASS_BYTES: u64 = 16 << 20;

/// Timeout for opening or refreshing a move's copy session. The source answers with a manifest from memory.
pub(super) const SESSION_CALL_MS: u64 = 5_000;
/// Timeout for comparing a partly copied segment with the source's, which may have to read all of it.
pub(super) const CHECK_CALL_MS: u64 = 60_000;
/// Deadline for a freeze, which waits for appends in flight. It is below the freeze's time to live,
/// so that the target notices a lost answer before the owner cancels the handoff.
pub(super) const FREEZE_CALL_MS: u64 = 8_000;
/// Timeout for a move's best-effort calls: renewing the write freeze and closing the copy session.
pub(super) const SMALL_CALL_MS: u64 = 2_000;
/// Shortest interval between renewals of the source's write freeze while a move copies the last records.
pub(super) const RENEW_MS: u64 = 1_000;

/// Interval between checkpoints of a long pass, which bounds the work that a crash loses.
/// Checkpoints run in the background, but their syncs delay clients: eight copies with one
/// checkpoint a second each showed in the clients' p99.
pub(super) const CHECKPOINT_MS: u64 = 3_000;
/// Interval between saves of the source's report during the catch-up. The report is also saved
/// before a freeze or promotion. After a crash in between, the move resumes as if the unsaved
/// reports had never arrived.
pub(super) const REPORT_SAVE_MS: u64 = 250;

/// Shortest interval between log lines about the same error of a move.
pub(super) const ERROR_LOG_MS: u64 = 30_000;

/// Finished moves kept for `narad cluster moves`.
pub(super) const HISTORY_MOVES: usize = 64;
/// Interval between checks of how long an owner has been dead.
pub(super) const TICK_MS: u64 = 500;
/// Interval between cleanups of the staging directories that partition moves have left behind.
pub(super) const JANITOR_MS: u64 = 30_000;
/// How long the staging of an abandoned move is kept, so that a later move of the partition to this
/// node can adopt it.
pub(super) const KEEP_STAGING_MS: u64 = 300_000;
/// Largest file for a move source's report, which is its manifest with deduplication marks and without segments.
pub(super) const REPORT_FILE_MAX_BYTES: u64 = 4 << 20;
/// Minimum burst size of the inbound token bucket: the bytes that the streams of one move can send
/// ahead of each other. The sources still enforce the rate during a burst.
pub(super) const THROTTLE_BURST_BYTES: u64 = STREAMS as u64 * PIPELINE_DEPTH as u64 * RANGE_BYTES;
/// Longest single sleep for the rate limit, so that a changed limit takes effect within this time.
pub(super) const THROTTLE_WAIT_MS: u64 = 200;

const _: () = {
    assert!(FREEZE_CALL_MS < narad_core::defaults::FREEZE_TTL_MS);
    assert!(RENEW_MS * 4 < narad_core::defaults::FREEZE_TTL_MS);
    assert!(RANGE_BYTES <= narad_wire::limits::RANGE_MAX_BYTES);
    assert!(PIPELINE_DEPTH <= narad_wire::limits::BULK_PIPELINE);
    assert!(RANGE_BYTES.is_multiple_of(CHUNK_BYTES as u64));
    assert!(CHUNK_BYTES.is_multiple_of(CHUNK_MIN_BYTES));
    assert!(CHUNK_BYTES as u64 == narad_core::throttle::IN_FLIGHT_LOADED_MAX_BYTES);
};

/// Timeout for a move's source to recheck a segment for corruption: enough for the largest one on a slow disk.
pub(super) const RECHECK_CALL_MS: u64 = 600_000;
