//! Bounds of the mover, with their reasons.
//!
//! Invariants: the memory, calls and waits of a move are all bounded here.

use narad_core::defaults::STREAMS_PER_MOVE;

/// Largest range in one request. Two streams alternate, so the source reads the next range from
/// disk while this one is on the wire.
pub(super) const COPY_REQUEST_MAX_BYTES: u64 = 4 << 20;
/// Most idle bulk connections that a mover keeps to one source node, and how long it keeps them.
pub(super) const IDLE_STREAMS_PER_SOURCE: usize = narad_core::defaults::SMALL_MOVES_PER_SLOT;
pub(super) const IDLE_STREAM_TIMEOUT_MS: u64 = 1_000;
/// Requests pipelined on one stream. A move then asks 64 MiB ahead, which fills 10 Gbit/s up to 50
/// ms. That takes none of the node's memory: a chunk is read only when the disk can take it.
pub(super) const COPY_PIPELINE_DEPTH: usize = 8;
/// Size of one socket read and one disk write. Larger requests have hung on old kernels.
pub(super) const COPY_CHUNK_BYTES: usize = 1 << 20;
/// Chunk size under a low in-flight limit; the disk then gets each chunk in smaller pieces.
/// Receiving those pieces one by one cost more system calls and wake-ups than two loaded cores
/// could spare.
pub(super) const COPY_CHUNK_MIN_BYTES: usize = 512 << 10;

/// Concurrent handoffs into this node. A handoff's cost is its syncs: eight at once queue behind
/// each other inside their freezes and delay all produce calls, while two keep the disk just as
/// busy.
pub(super) const CONCURRENT_HANDOFFS_MAX: usize = 2;
/// How many small partitions share one handoff permit, since they also share their disk syncs.
pub(super) const SMALL_PARTITIONS_PER_PERMIT: usize = 16;
/// Longest wait for a handoff permit, because its holder may be stuck on a dead source.
pub(super) const HANDOFF_PERMIT_TIMEOUT_MS: u64 = 1_000;
/// A copy pass up to this size keeps the move's slot for an ownership handoff, since it only copies
/// the bytes written during the wait for that slot.
pub(super) const SMALL_COPY_PASS_MAX_BYTES: u64 = 16 << 20;

/// Timeout for opening or refreshing a move's copy session. The source answers with a manifest from
/// memory.
pub(super) const COPY_SESSION_CALL_TIMEOUT_MS: u64 = 5_000;
/// Timeout for comparing a partly copied segment with the source's, which may have to read all of
/// it.
pub(super) const SEGMENT_COMPARE_TIMEOUT_MS: u64 = 60_000;
/// Deadline for a freeze, which waits for appends in flight. It is below the freeze's time to live,
/// so that the target notices a lost answer before the owner cancels the handoff.
pub(super) const FREEZE_CALL_TIMEOUT_MS: u64 = 8_000;
/// Timeout for a move's best-effort calls: renewing the write freeze and closing the copy session.
pub(super) const BEST_EFFORT_CALL_TIMEOUT_MS: u64 = 2_000;
/// Shortest interval between renewals of the source's write freeze while a move copies the last
/// records.
pub(super) const FREEZE_RENEWAL_INTERVAL_MS: u64 = 1_000;

/// Interval between checkpoints of a long pass, which bounds the work that a crash loses.
/// Checkpoints run in the background, but their syncs delay clients: eight copies with one
/// checkpoint a second each showed in the clients' p99.
pub(super) const COPY_CHECKPOINT_INTERVAL_MS: u64 = 3_000;
/// Interval between saves of the source's report during the catch-up. The report is also saved
/// before a freeze, a promotion or a pause. After a crash in between, the move resumes as if the
/// unsaved reports had never arrived.
pub(super) const SOURCE_REPORT_SAVE_INTERVAL_MS: u64 = 250;

/// Shortest interval between two lease updates of a move. They only keep the handover small, and a
/// short pass leaves few changes.
pub(super) const LEASE_UPDATE_INTERVAL_MS: u64 = 100;
/// Most summarised records of one move that wait for their shard. They take 5 MiB, and a tenth of a
/// second of the shard's time.
pub(super) const SUMMARY_QUEUE_RECORDS: u32 = 65_536;
/// One message of summaries counts as at least this many records, so that few messages wait.
pub(super) const SUMMARY_MESSAGE_MIN_RECORDS: u32 = 1_024;
/// Interval at which a long pass asks for a new report, so that operators see the partition grow.
pub(super) const SOURCE_REPORT_INTERVAL_MS: u64 = 2_000;
/// How long a following move waits for the bytes of the source's last report before it prepares its
/// handoff. A converged tail takes a few milliseconds, and any other is left to the freeze.
pub(super) const REPORTED_BYTES_WAIT_MS: u64 = 20;
/// How long a move that does not follow fetches those bytes: enough to connect and ask over a wide
/// link. What is late is left to the freeze.
pub(super) const REPORTED_BYTES_FETCH_MS: u64 = 1_000;
/// When a failure ends the following, bytes are staged until none has come for this long. Those in
/// the kernel's buffers come at once.
pub(super) const ARRIVED_BYTES_QUIET_MS: u64 = 20;
/// Most such waits in a row, since a source that lives may send for ever.
pub(super) const ARRIVED_BYTES_ROUNDS_MAX: u32 = 50;

/// Shortest interval between log lines about the same error of a move.
pub(super) const REPEATED_ERROR_LOG_INTERVAL_MS: u64 = 30_000;

/// Finished moves kept for `narad cluster moves`.
pub(super) const FINISHED_MOVES_KEPT: usize = 64;
/// Interval between checks of how long an owner has been dead.
pub(super) const DEAD_OWNER_CHECK_INTERVAL_MS: u64 = 500;
/// Interval between cleanups of the staging directories that partition moves have left behind.
pub(super) const STAGING_CLEANUP_INTERVAL_MS: u64 = 30_000;
/// How long the staging of an abandoned move is kept, so that a later move of the partition to this
/// node can adopt it.
pub(super) const ABANDONED_STAGING_RETENTION_MS: u64 = 300_000;
/// Pause before a salvage of staged records goes on. It has waited for room or for a leader.
pub(super) const RESCUE_RETRY_MS: u64 = 1_000;
/// Largest file for a move source's report, which is its manifest with deduplication marks and
/// without segments.
pub(super) const SOURCE_REPORT_FILE_MAX_BYTES: u64 = 4 << 20;
/// Minimum burst size of the inbound token bucket: two ranges on each stream of a move, which is
/// how far streams that share a rate get ahead of each other. The sources still enforce the rate
/// during a burst.
pub(super) const THROTTLE_BURST_BYTES: u64 = STREAMS_PER_MOVE as u64 * 2 * COPY_REQUEST_MAX_BYTES;
/// Longest single sleep for the rate limit, so that a changed limit takes effect within this time.
pub(super) const THROTTLE_SLEEP_MAX_MS: u64 = 200;

const _: () = {
    assert!(FREEZE_CALL_TIMEOUT_MS < narad_core::defaults::MOVE_FREEZE_TIMEOUT_MS);
    assert!(FREEZE_RENEWAL_INTERVAL_MS * 4 < narad_core::defaults::MOVE_FREEZE_TIMEOUT_MS);
    assert!(COPY_REQUEST_MAX_BYTES <= narad_wire::limits::RANGE_MAX_BYTES);
    assert!(narad_core::moves::following::STRIPE_MAX_BYTES <= COPY_REQUEST_MAX_BYTES);
    assert!(STREAMS_PER_MOVE * COPY_PIPELINE_DEPTH <= narad_wire::limits::BULK_PIPELINE);
    assert!(COPY_REQUEST_MAX_BYTES.is_multiple_of(COPY_CHUNK_BYTES as u64));
    assert!(COPY_CHUNK_BYTES.is_multiple_of(COPY_CHUNK_MIN_BYTES));
    assert!(COPY_CHUNK_BYTES as u64 == narad_core::throttle::DISK_REQUEST_MAX_BYTES);
};

/// Timeout for a move's source to recheck a segment for corruption: enough for the largest one on a
/// slow disk.
pub(super) const SEGMENT_RECHECK_TIMEOUT_MS: u64 = 600_000;
