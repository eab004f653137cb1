//! Bounds of the data plane, each with its reason.
//!
//! Invariants: every queue, task set, retry and wait of a shard has its bound here; assertions tie
//! together the bounds that depend on each other.

use narad_core::budget::DELAY_AND_DEDUP_MEMORY_PERCENT;
use narad_core::defaults::{
    HEARTBEAT_MS, LEASE_UPDATE_CHANGES_MAX, MOVE_FREEZE_TIMEOUT_MS, STORED_RECORD_MAX_BYTES,
    TRACKED_JOBS_MAX, UNSEEN_RANGES_MAX,
};
use narad_core::dispatch;
use narad_core::dispatch::{BYTES_PER_WAL_READ, QUEUED_MAX};
use narad_core::lateness::Lateness;
use narad_storage::limits::{GROUP_BYTES, MAX_FRAME_PAYLOAD_BYTES, MAX_FRAME_RECORDS};
use narad_wire::limits::{BATCH_MAX_BYTES, BATCH_MAX_RECORDS, READ_MAX_BYTES};

/// Requests that one shard runs at once; further ones wait in its channel. Long-polling consumers
/// are not counted.
pub(crate) const SHARD_CONCURRENT_REQUESTS_MAX: usize = 4_096;
/// Calls of one connection that may run at once; further ones wait in arrival order. Enough to fill
/// group commits, and few enough that one client cannot take a shard's memory (calls x batch
/// bytes).
pub const CALLS_PER_CONNECTION: usize = 128;

/// Content bytes at which a batch is split before it goes into a log. A part and its overhead fit
/// one frame and one group commit.
pub(crate) const APPEND_SPLIT_BYTES: usize = 2 << 20;
/// Content size at which no more produce calls are merged into a log frame. Such a frame is written
/// without a copy.
pub(crate) const FRAME_MERGE_LIMIT_BYTES: usize = narad_storage::limits::DIRECT_MIN_BYTES;
/// The longest that a keyed produce call waits for the previous batch of writes: a few syncs of a
/// slow disk. A partition that is being opened then delays no other.
pub(crate) const PRODUCE_BATCHING_WAIT_MS: u64 = 50;
/// The most that a log or the ingress WAL adds to one record's content in a frame.
pub(crate) const RECORD_FRAMING_MAX_BYTES: usize = 64;
/// Most peers to which a node being decommissioned tries to forward a produced batch, before it
/// refuses the batch.
pub(crate) const PRODUCE_FORWARD_ATTEMPTS_MAX: usize = 3;
/// Most times that produced records are forwarded between nodes: enough for two nodes that leave at
/// the same time.
pub(crate) const FORWARD_HOPS_MAX: u8 = 2;

/// The memory that a pending record costs on top of its content.
pub const RECORD_MEMORY_OVERHEAD_BYTES: usize = 96;
/// How long an admitted produce keeps its part of the disk's window while it waits for the leader.
/// A leader that is there answers sooner.
pub(crate) const CHECKS_HOLD_WINDOW_MS: u64 = 250;
/// What a record counts at the disk on top of its content, so that empty records count too.
pub(crate) const RECORD_DISK_OVERHEAD_BYTES: usize = 16;
/// How far a record's time may be ahead of this node's clock: more than clock skew or a wrong time
/// zone, and far less than a time in the wrong unit.
pub(crate) const TIME_AHEAD_MAX_MS: u64 = 24 * 60 * 60 * 1_000;

/// Most partitions that a produced batch is tried on before it is buffered in the ingress WAL.
pub(crate) const PRODUCE_REROUTES_MAX: usize = 4;

/// How long a query or a cancel is repeated while its partition opens or changes its owner.
pub const PARTITION_OPEN_WAIT_MS: u64 = Lateness::REAL.opening_ms();
/// How long a move's target waits for the ownership change to reach its metadata, when asked to
/// open the copied partition.
pub(crate) const OWNER_CHANGE_WAIT_MS: u64 = 5_000;
/// Logs opened at once when a shard starts.
pub(crate) const CONCURRENT_LOG_OPENS_MAX: usize = 8;
/// Pause before a failed open, salvage, reclaim or read for consumers is retried.
pub const RECONCILE_RETRY_MS: u64 = 1_000;
/// A streak of failed reads ends after this long without a failure. It spans several retries.
pub(crate) const READ_FAILURE_RESET_MS: u64 = 10 * RECONCILE_RETRY_MS;
/// How long a failing read is retried before its records are skipped as damaged: sixty tries,
/// longer than a controller reset or a path failover takes.
pub(crate) const SKIP_UNREADABLE_AFTER_MS: u64 = 60 * RECONCILE_RETRY_MS;
/// Offsets of one partition at which failed reads are tracked. Bad spots are few, and a longer list
/// would not help with a disk that fails every read.
pub(crate) const READ_FAILURE_OFFSETS_MAX: usize = 64;
/// Shortest interval of a full reconcile pass. The pass is a safety net: every change wakes the
/// loop anyway.
pub(crate) const RECONCILE_TICK_MS: u64 = 2_000;

/// Pause before each round of lease table saves, so that many changes share a sync. A change is
/// durable after the running round, this pause and its own round.
pub(crate) const LEASE_SAVE_INTERVAL_MS: u64 = 50;
/// Updates of one lease table that a round of saves writes: enough for a shard's changes, and few
/// enough that a large table does not delay the next round.
pub(crate) const LEASE_SAVES_PER_ROUND: usize = 4;
/// How long an ack waits for its partition to open or be handed over. A node that has forwarded
/// the ack still waits for the answer then.
pub(crate) const SETTLE_PARTITION_WAIT_MS: u64 = PEER_CALL_TIMEOUT_MS - 1_000;
/// How often an ack follows its partition to another owner before its caller is told to ask again.
pub(crate) const SETTLE_HOPS_MAX: usize = 4;
/// Pause before a partition's new owner asks the previous one for its leases again, or rechecks
/// whether they are saved.
pub const LEASE_HANDOVER_RETRY_MS: u64 = 10;
/// Most updates that a move's target fetches in one sync of the source's lease table: twice those
/// of the largest table.
pub(crate) const LEASE_SYNC_UPDATES_MAX: usize =
    2 * (TRACKED_JOBS_MAX + UNSEEN_RANGES_MAX) / LEASE_UPDATE_CHANGES_MAX;
/// Most partitions whose ack positions are written to disk concurrently.
pub(crate) const CONCURRENT_LEASE_SAVES_MAX: usize = 16;
/// Interval at which a move's source checks its write freeze for expiry and retries Raft proposals.
/// Far below the freeze's time-to-live.
pub(crate) const MOVE_SOURCE_TICK_MS: u64 = 250;
/// How long a receive or a reject waits for its records to reach the dead-letter topic, whose log
/// may have to be opened first.
pub(crate) const DEAD_LETTER_WAIT_MS: u64 = 250;
/// Interval at which retention is applied.
pub(crate) const RETENTION_TICK_MS: u64 = 10_000;
/// How often acked records are deleted, where a topic asks for that. Each round that finds some
/// costs a Raft read barrier.
pub(crate) const DELETE_ACKED_TICK_MS: u64 = 5_000;
/// Deletions of acked records that a shard runs at once. Each takes a fifth of the disk's time, and
/// together they must keep up with any producer.
pub(crate) const CONCURRENT_LOG_TRIMS_MAX: usize = 5;
/// Most lease table updates that are saved before a compaction. With more pending, the compaction
/// waits a round.
pub(crate) const LEASE_SAVES_BEFORE_COMPACTION_MAX: usize = 64;
/// The pause after a failed compaction, which keeps a damaged segment from filling the node's log.
pub(crate) const COMPACTION_RETRY_MS: u64 = 20_000;
/// How long an operator's command waits for its metadata to be applied.
pub(crate) const COMMAND_METADATA_WAIT_MS: u64 = 2_000;
/// How long a purge waits for its topic's records to leave an ingress WAL, and how often it checks.
/// The wait far exceeds a move's write freeze.
pub(crate) const WAL_DRAIN_TIMEOUT_MS: u64 = 3_000;
pub(crate) const WAL_DRAIN_POLL_MS: u64 = 10;
/// How long a call waits for its purge of a key. The purge goes on afterwards.
pub(crate) const KEY_PURGE_WAIT_MS: u64 = 3_000;
const _: () = assert!(KEY_PURGE_WAIT_MS < COMMAND_CALL_TIMEOUT_MS);
/// After so long, such a purge is saved, and a shorter one may go first. It is many syncs long, so
/// that saving takes little of the time.
pub(crate) const KEY_PURGE_TURN_MS: u64 = 200;
/// One step of a turn reads about so much, a batch at a time.
pub(crate) const KEY_PURGE_STEP_BYTES: usize = 4 << 20;
/// The memory for such a batch, which may exceed its size by one record.
pub(crate) const KEY_PURGE_READ_BYTES: u64 = (LOG_SCAN_BATCH_BYTES + FULL_RECORD_BYTES) as u64;
/// Timeout of an operator's command at another node. A purge sends two in sequence, within a
/// client's timeout.
pub const COMMAND_CALL_TIMEOUT_MS: u64 = WAL_DRAIN_TIMEOUT_MS + COMMAND_METADATA_WAIT_MS;
/// How long a dead letter stays claimed for a call that is not heard of again: longer than a
/// produce and an ack take.
pub(crate) const REDRIVE_CLAIM_MS: u64 = 6 * PEER_APPEND_TIMEOUT_MS;
/// Interval of the search for idle logs. A log without activity for a whole interval is trimmed.
pub(crate) const IDLE_LOG_CHECK_MS: u64 = 10_000;
/// How often a shard with many open files looks at what the connections leave for them. Few clients
/// connect in that time.
pub(crate) const LOG_FILES_SHARE_CHECK_MS: u64 = 100;
/// Pause after closing files because too many were open. A file in use closes only when its append
/// or read ends.
pub(crate) const PAUSE_AFTER_CLOSING_FILES_MS: u64 = 5;
/// Delay of the first scrub after a start, which leaves the disk to more urgent work.
pub(crate) const SCRUB_STARTUP_DELAY_MS: u64 = 60_000;
/// Pause between the scrubs of two partitions, so that many small ones do not run in a burst.
pub(crate) const SCRUB_PAUSE_MS: u64 = 20;
/// The least time between two saves of the scrub's place, so that small segments cause few writes.
pub(crate) const SCRUB_SAVE_INTERVAL_MS: u64 = 500;
/// The file with the scrub's place holds four numbers.
pub(crate) const SCRUB_PLACE_MAX_BYTES: u64 = 4_096;
/// Interval at which a scrub checks that its partition is still open.
pub(crate) const SCRUB_CANCEL_CHECK_MS: u64 = 1_000;
/// How long closing the logs may take when the node stops: most of the default `stop_timeout_ms`.
/// Logs left open are recovered at the next start.
pub(crate) const SHARD_SHUTDOWN_TIMEOUT_MS: u64 = 20_000;
/// Interval of the ingress WAL's checkpoint. After a crash, records dispatched since the last one
/// are sent again and recognised as duplicates.
pub(crate) const WAL_CHECKPOINT_MS: u64 = 500;
/// Interval at which a WAL is checked for a disk error and a failed recovery is retried: shorter
/// than a client's timeout, longer than a recovery.
pub(crate) const WAL_RECOVERY_INTERVAL_MS: u64 = 500;

/// Most records per read when a log is scanned, as for a salvage or to load dedup ids.
pub const LOG_SCAN_BATCH_RECORDS: usize = 4_096;
/// Most bytes per read when a log is scanned, as for a salvage or to load dedup ids.
pub const LOG_SCAN_BATCH_BYTES: usize = 1 << 20;

/// Longest sleep of an idle dispatcher, which new records end sooner.
pub(crate) const WAL_DISPATCH_IDLE_MS: u64 = 10_000;
/// After so long, a consume answers with the records that it has. Scattered jobs can take a read
/// each, and a node that has forwarded the call would give a late answer's records back.
pub(crate) const DELIVERY_BUDGET_MS: u64 = 1_000;
/// A long poll pauses after this many tries that brought nothing, so that a record which is ready
/// but undeliverable does not make it spin.
pub(crate) const LONG_POLL_TRIES_PER_PAUSE: u32 = 8;
/// The length of that pause.
pub(crate) const LONG_POLL_PAUSE_MS: u64 = 10;
/// Interval at which a waiting redrive looks for records that `max_leases` holds back from other
/// consumers.
pub(crate) const REDRIVE_POLL_MS: u64 = 50;
/// Interval at which an owner lets a waiting consumer try records that are held back without an
/// event to end that.
pub(crate) const WAITER_SWEEP_MS: u64 = 1_000;
/// Duration of one long poll of another node.
pub(crate) const REMOTE_LONG_POLL_MS: u32 = 500;
/// With so many polls of other nodes under way, a shard has further topics watched without polling
/// them first. It is half of the long polls that a connection takes.
pub(crate) const REMOTE_POLLS_BEFORE_WATCH_MAX: usize = 512;
/// How long a call of a watch waits at the owner. A connection that has died in silence is noticed
/// once the deadline of a call to a peer has passed too.
pub const WATCH_CALL_MS: u32 = 2_000;
/// The pause before a watch begins anew at an owner that did not answer: half a poll.
pub(crate) const WATCH_RETRY_MS: u64 = REMOTE_LONG_POLL_MS as u64 / 2;
/// How long an owner that refuses a watch is polled. It may have been upgraded by then.
pub(crate) const WATCH_REFUSED_PAUSE_MS: u64 = 10_000;
/// How long the unclaimed result of polling another node is cached for the next consumer: a few
/// times the gap between a consumer's calls.
pub(crate) const POLL_RESULT_TTL_MS: u64 = 10;
/// If a consumer gets records from a poll that began more than this long before its call, their
/// leases are renewed first. A busy consumer calls sooner, so it pays no further round trip.
pub(crate) const RENEW_PREFETCHED_LEASES_AFTER_MS: u64 = 25;
/// Most polls of other nodes that a shard keeps running for a later consumer, and most cached
/// results: one for each consumer that calls again at once.
pub(crate) const STANDBY_POLLS_MAX: usize = 256;
/// How long an unanswered poll of another node stays open. A connection that is cut ends sooner.
pub(crate) const LATE_POLL_KEPT_MS: u64 = 5 * narad_wire::limits::TCP_USER_TIMEOUT_MS as u64;
/// Most such polls of a shard: those of a thousand workers, in the second before their peer is a
/// suspect. What a further one leases comes back when the leases expire.
pub(crate) const LATE_POLLS_MAX: usize = 4_096;
/// How long another node's read error stays cached: until its next long poll must have returned.
pub(crate) const REMOTE_READ_ERROR_TTL_MS: u64 =
    2 * REMOTE_LONG_POLL_MS as u64 + Lateness::REAL.short_poll_ms();
/// Most other nodes that a consumer asks one after another before its long poll, which reaches all
/// at once.
pub(crate) const REMOTE_SHORT_POLLS_MAX: usize = 16;

/// Deadline of a call that the other node answers from memory.
pub(crate) const PEER_CALL_TIMEOUT_MS: u64 = 3_000;
/// How often a replay that waits at a partition without a log looks whether that has moved or was
/// deleted. Only open partitions announce those events.
pub(crate) const LOGLESS_PARTITION_CHECK_MS: u64 = 1_000;
/// Deadline of a call that waits for the other node's disk.
pub(crate) const PEER_APPEND_TIMEOUT_MS: u64 = 10_000;
/// The pause before each probe of a failed partition. Its owner tries to open it no more often.
pub(crate) const FAILED_PARTITION_PROBE_MS: u64 = RECONCILE_RETRY_MS;
/// The pause between two probes of a peer in trouble, in looks. A shard sends it five a second.
pub(crate) const LOOKS_BETWEEN_PROBES: u32 = 2;
/// The most looks for which a list of members waits for probes: twice what it takes by default to
/// suspect a peer, and far less than a client's timeout.
pub(crate) const PROBE_ALL_LOOKS_MAX: u32 = 20;
/// The pause after a standby log is created, so that many new topics do not crowd out the first
/// appends that producers wait for.
pub(crate) const STANDBY_LOG_PAUSE_MS: u64 = 20;

/// How long a stopping dispatcher waits for the responses to its batches. A healthy owner needs one
/// sync, and an absent one must not delay the stop.
pub(crate) const WAL_STOP_TIMEOUT_MS: u64 = 1_000;
/// A WAL's cap holds at least this many segments, since a few always await their compaction.
pub(crate) const WAL_SEGMENTS_MIN: u64 = 16;
/// Bytes of records that a dispatcher caches between reading and sending them. Records that do not
/// fit are read again.
pub(crate) const WAL_DISPATCH_CACHE_BYTES: usize = 16 << 20;

/// Appends to an ingress WAL whose time is remembered, for the dispatch lag.
pub(crate) const WAL_APPEND_TIMESTAMPS_KEPT: usize = 16_384;

/// How long a delayed record waits for a starting node to verify its clock, in ms: one round of
/// queries to its peers.
pub(crate) const CLOCK_VERIFICATION_WAIT_MS: u64 = HEARTBEAT_MS;

/// Records that are read at a time in the search for a ready one behind delayed ones, after their
/// due times were lost.
pub(crate) const DUE_SCAN_RECORDS: usize = 4_096;
/// How long one consume call searches one partition for a record that is due, in ms. The pauses in
/// which it gives way count too, since it holds up other consumers. The next call goes on from
/// there.
pub(crate) const DUE_SCAN_BUDGET_MS: u64 = 100;

/// How much earlier a message's timestamp may be than the start of its queue delay, in ms. Widens
/// the search for messages that are still delayed.
pub(crate) const SENT_TIMESTAMP_TOLERANCE_MS: u64 = 5_000;

/// A move's target prepares no more dedup ids and keys once this percentage of the memory budget
/// for delivery state is used.
pub(crate) const PREPARING_MEMORY_PERCENT: u64 = 60;
/// Beyond this percentage it drops them, so that its own partitions refuse no produces.
pub(crate) const PREPARED_MEMORY_MAX_PERCENT: u64 = 70;
const _: () = assert!(PREPARED_MEMORY_MAX_PERCENT < DELAY_AND_DEDUP_MEMORY_PERCENT);
/// A span of up to this size takes the disk little longer than a single job does.
pub(crate) const SHORT_SPAN_BYTES: u64 = 128 << 10;
/// So many reads of spans go to the disk together.
pub(crate) const SPAN_READS_MAX: usize = 8;
/// No further read joins those once they have this size, which bounds their memory.
pub(crate) const SPAN_READS_MAX_BYTES: u64 = 2 << 20;
/// A consume looks so many records ahead for those reads.
pub(crate) const SPAN_LOOKAHEAD_RECORDS: usize = 256;
/// So many consecutive records are read like a plain backlog, for which the log reads ahead.
pub(crate) const IN_LOG_ORDER_MIN_RECORDS: u64 = 32;
/// The most memory that a partition's kept records take, if the node's budget has it: twenty jobs
/// of 1 KiB for each of 10,000 keys. A purge frees them all in one step.
pub(crate) const KEPT_RECORDS_MAX_BYTES: u64 = 256 << 20;
/// Summaries whose keys are indexed in one step: about a third of a millisecond.
pub(crate) const KEY_STEP_SUMMARIES: usize = 256;
/// The dedup ids of unfinished records are read up to this percentage of the memory budget for
/// delivery state: more than producers can have filled, and less than what stops deliveries.
pub(crate) const DEDUP_LOAD_MEMORY_PERCENT: u64 = 90;
/// Pause before dedup ids that did not fit into memory are read again, in ms. Each attempt reads
/// much of a backlog.
pub(crate) const DEDUP_LOAD_RETRY_MS: u64 = 5 * RECONCILE_RETRY_MS;
/// Dedup ids that are loaded, expired or swept in one step: a third of a millisecond.
pub(crate) const DEDUP_STEP_IDS: usize = 256;
/// The largest table of dedup ids that a shard frees itself, which takes about a millisecond.
pub(crate) const DEDUP_FREED_INLINE_IDS: usize = 50_000;
/// Dedup ids that a produce sweeps before it is refused for lack of memory: a few milliseconds.
pub(crate) const DEDUP_SWEEP_FOR_ROOM_IDS: usize = 4_096;
/// How long a produce to an ordered topic waits for a partition that moves or opens, in ms: far
/// beyond a freeze, and within the deadline of a node that has forwarded it.
pub(crate) const ORDERED_PRODUCE_TIMEOUT_MS: u64 = PEER_APPEND_TIMEOUT_MS / 4;
/// Pause between attempts of a produce to an ordered topic, in ms, unless the metadata changes
/// first.
pub(crate) const ORDERED_PRODUCE_RETRY_MS: u64 = 10;

/// The size of the largest record, including its headers, due time and dedup id.
const FULL_RECORD_BYTES: usize = STORED_RECORD_MAX_BYTES + narad_core::record::EXTRAS_MAX_BYTES;

/// Most dead letters in one write. [`LOG_SCAN_BATCH_BYTES`] limits their size.
pub(crate) const DEAD_LETTER_BATCH: usize = LOG_SCAN_BATCH_RECORDS;

const _: () = {
    // A batch may exceed its bound by one record, and a peer still accepts it.
    assert!(
        dispatch::BATCH_BYTES as usize + FULL_RECORD_BYTES <= BATCH_MAX_BYTES
            && dispatch::DISPATCH_BATCH_RECORDS_MAX <= BATCH_MAX_RECORDS
    );
    assert!(QUEUED_MAX.bytes as usize + 2 * BYTES_PER_WAL_READ <= WAL_DISPATCH_CACHE_BYTES);
    // Every batch that a client may send, and every one that is dispatched, fits the logs' frames.
    assert!(APPEND_SPLIT_BYTES <= GROUP_BYTES && FULL_RECORD_BYTES <= APPEND_SPLIT_BYTES);
    assert!(
        APPEND_SPLIT_BYTES + BATCH_MAX_RECORDS * RECORD_FRAMING_MAX_BYTES
            <= MAX_FRAME_PAYLOAD_BYTES
            && BATCH_MAX_RECORDS <= MAX_FRAME_RECORDS
    );
    assert!(
        dispatch::BATCH_BYTES as usize
            + FULL_RECORD_BYTES
            + dispatch::DISPATCH_BATCH_RECORDS_MAX * RECORD_FRAMING_MAX_BYTES
            <= MAX_FRAME_PAYLOAD_BYTES
    );
    assert!(
        LOG_SCAN_BATCH_BYTES
            + FULL_RECORD_BYTES
            + LOG_SCAN_BATCH_RECORDS * RECORD_FRAMING_MAX_BYTES
            <= MAX_FRAME_PAYLOAD_BYTES
    );
    assert!(LOG_SCAN_BATCH_BYTES < READ_MAX_BYTES);
    assert!(MOVE_SOURCE_TICK_MS * 8 <= MOVE_FREEZE_TIMEOUT_MS);
    assert!(PEER_CALL_TIMEOUT_MS > HEARTBEAT_MS);
    assert!(2 * DELIVERY_BUDGET_MS < Lateness::REAL.unanswered_poll_ms());
    assert!((REMOTE_LONG_POLL_MS as u64) < PEER_CALL_TIMEOUT_MS);
};

/// Most bytes in a batch copied to a child topic: as much as a log writes in one request without
/// copying.
pub(crate) const FANOUT_BATCH_BYTES: usize = narad_storage::limits::IO_CHUNK_BYTES;
/// Most records in a batch copied to a child topic, well within a peer's limit for one call.
pub(crate) const FANOUT_BATCH_RECORDS_MAX: usize = 4_096;
/// The reduced batch size for copying to a child topic, used while the child does not respond or
/// few records are due.
pub(crate) const FANOUT_BATCH_RECORDS_MIN: usize = 64;
/// Pause between batches once a child topic has caught up, so that it costs fewer disk syncs than
/// its parent.
pub(crate) const FANOUT_LINGER_MS: u64 = 25;
/// Batches that a shard has in flight to child topics; bounds their memory.
pub(crate) const FANOUT_BATCHES_PER_SHARD: usize = 64;
/// Batches in flight to one child topic, so that a child whose owner hangs leaves permits for the
/// others.
pub(crate) const FANOUT_BATCHES_PER_CHILD: usize = 8;
/// Most partitions of a child topic that one batch is sent to concurrently, so that all its batches
/// fit one connection's call limit.
pub(crate) const FANOUT_CONCURRENT_SENDS_MAX: usize =
    CALLS_PER_CONNECTION / FANOUT_BATCHES_PER_CHILD;
/// How long a record that is due for a delayed child topic waits for others to share its batch;
/// well within the one second by which it may be late.
pub(crate) const DELAYED_FANOUT_LINGER_MS: u64 = 200;
/// Interval at which a task that waits to copy records to a delayed child topic checks the wall
/// clock, which may have been set.
pub(crate) const DELAYED_FANOUT_CLOCK_CHECK_MS: u64 = 60_000;

/// How long a move's source, asked to open a copy session, waits for the move to appear in its
/// metadata. Equals the target's first backoff after a refusal.
pub(crate) const MOVE_METADATA_WAIT_MS: u64 = 50;
/// Full reconcile passes are this many times their own duration apart, which limits their cost on a
/// shard with very many partitions.
pub(crate) const RECONCILE_PAUSE_FACTOR: u32 = 200;
/// Partitions that a full reconcile pass checks before it gives way: under half a millisecond.
pub(crate) const RECONCILE_STEP_PARTITIONS: usize = 256;
/// Interval at which newly opened logs and deleted partition copies are reported to Raft together.
/// Moving a partition back waits for two such intervals.
pub(crate) const RAFT_PROPOSAL_BATCHING_MS: u64 = 100;

/// Offsets that a consume reserves beyond those that are expected to fit. With ten, a receive of
/// SQS is never shortened by the guess.
pub(crate) const SPARE_RESERVATIONS: usize = 10;
