//! Default timeouts and limits. Const assertions check that they fit together, even if a process
//! stalls for a second.
//!
//! Invariants: lease + clock drift < dead-after < force-promote-after, so that a cut-off owner has
//! fenced itself before anyone can promote.

/// Interval of a node's heartbeats to the leader, in ms.
pub const HEARTBEAT_MS: u64 = 1_000;
/// How long an answered heartbeat lets the owner of a moving partition append, in ms.
pub const MOVE_WRITE_LEASE_MS: u64 = 6_000;
/// Allowance for drift between two machines' monotonic clocks over a lease, in ms.
pub const CLOCK_DRIFT_MS: u64 = 1_000;
/// Silence after which the leader marks a node dead, in ms.
pub const DEAD_AFTER_MS: u64 = 15_000;
/// Time after the source's death before a move's target may take over with its copy, in ms.
pub const FORCE_PROMOTE_AFTER_MS: u64 = 120_000;
/// Time for which a write waits while none ends, after which a disk counts as hung, in ms. A
/// working disk ends some write within a second or two, however long its queue is.
pub const DISK_HUNG_AFTER_MS: u64 = 10_000;
/// Time for which a peer fails before new records go around it, in ms. Keys stay in their
/// partitions through a quick restart or a few lost packets.
pub const SUSPECT_AFTER_MS: u64 = 1_000;
/// The shortest Raft election timeout, in ms.
pub const ELECTION_MIN_MS: u64 = 1_000;
/// The longest Raft election timeout, in ms.
pub const ELECTION_MAX_MS: u64 = 2_000;
/// A cluster is never shrunk below this many voters.
pub const MIN_VOTERS: usize = 3;
/// Learners are promoted while there are fewer voters than this.
pub const MAX_VOTERS: usize = 5;
/// Default visibility timeout of a delivered record, in ms.
pub const VISIBILITY_MS: u64 = 30_000;
/// The default limit on leases per partition.
pub const LEASES_MAX: usize = 1_024;
/// The most records that one consume gives beyond a worker's slots. More gain little, and two
/// workers can then have them within half of [`LEASES_MAX`].
pub const AHEAD_MAX: usize = 256;
/// The most out-of-order acked ranges in a move's manifest. The target uses them if the lease
/// handover fails.
pub const ACKED_AHEAD_MAX: usize = 1_024;
/// Records of a partition that may wait for their time, a retry or the dead-letter topic before no
/// fresh record is delivered: at most 128 MiB of memory.
pub const WAITING_RECORDS_MAX: usize = 2_000_000;
/// Records that may wait in a partition before it refuses delayed ones. The rest of
/// [`WAITING_RECORDS_MAX`] is for retries, and for delayed records that other nodes have accepted.
pub const DELAYED_RECORDS_MAX: usize = 1_500_000;
/// With so many gaps between its undelivered records, a partition lets neither a purge of a key nor
/// a delayed record add one. They take 128 MB of memory, and seconds to restore or to move.
pub const GAPS_MAX: usize = 4_000_000;
/// The default deduplication window, in ms, as in SQS.
pub const DEDUP_WINDOW_MS: u64 = 5 * 60 * 1_000;
/// The longest dedup window, in ms. A new owner rereads this much of the log.
pub const DEDUP_WINDOW_MAX_MS: u64 = 24 * 60 * 60 * 1_000;
/// The reason of a nack is cut to this many bytes: a line of an exception.
pub const NACK_REASON_MAX_BYTES: usize = 512;
/// The detail of a nack is cut to this many bytes: a stack trace of some forty frames.
pub const NACK_DETAIL_MAX_BYTES: usize = 4 << 10;
/// The most memory that a partition takes for the details of its retries: a thousand different long
/// ones. Records on their way to the dead-letter topic may take as much again.
pub const RETRY_DETAILS_MAX_BYTES: u64 = 4 << 20;
/// Without a rate, so many retries may overtake a new job. Retries then still get over nine tenths
/// of busy workers.
pub const RETRIES_IN_ROW_MAX: u8 = 15;
/// The longest searched text: more than a reason, and little enough for a URL.
pub const SEARCH_MAX_BYTES: usize = 1 << 10;
/// The most nack reasons that a partition keeps for records on their way to the dead-letter topic:
/// at most 40 MiB.
pub const STORED_NACK_REASONS_MAX: usize = 65_536;
/// The most different reasons that a partition keeps for records that wait for a retry.
pub const RETRY_REASONS_MAX: usize = 4_096;
/// The most text of those reasons. Any update may need all of it, and must still stay below 1 MiB.
pub const RETRY_REASONS_MAX_BYTES: usize = 256 << 10;
/// The highest count of a `max_rate`: a second's worth is more than a partition delivers.
pub const RATE_COUNT_MAX: u32 = 1_000_000;
/// A partition saves up so many ms of its rate, or one record: enough that late timers and polls
/// cost no throughput.
pub const RATE_BURST_MS: u64 = 100;
/// The most changes in one update of a lease table: about a millisecond of a shard's time, and less
/// than 1 MiB.
pub const LEASE_UPDATE_CHANGES_MAX: usize = 8_192;
/// The least that a lease lasts after a restart or an unanswered handover, in ms: its consumer has
/// to find the owner first.
pub const RESTORED_LEASE_GRACE_MS: u64 = 5_000;
/// How long a new owner waits for an answer to its handover, in ms: longer than a stalled process
/// is silent.
pub const LEASE_HANDOVER_TIMEOUT_MS: u64 = 5_000;
/// The maximum number of leases that a topic may allow a partition; it bounds their memory.
pub const CONFIGURABLE_LEASES_MAX: u32 = 65_536;
/// The most jobs that a lease table tracks. Its journal and a handover have to carry them.
pub const TRACKED_JOBS_MAX: usize = WAITING_RECORDS_MAX + CONFIGURABLE_LEASES_MAX as usize;
/// The most ranges of undelivered records in a lease table, which have to be carried too. Beyond
/// [`GAPS_MAX`], only deliveries by key split a range. Each such range holds an indexed record, and
/// an index holds at most [`WAITING_RECORDS_MAX`] first records of keys and as many others.
pub const UNSEEN_RANGES_MAX: usize = GAPS_MAX + 2 * WAITING_RECORDS_MAX;
/// The highest `key_max_leases`. With the default `max_leases`, one key can have no more.
pub const KEY_LEASES_MAX: u32 = LEASES_MAX as u32;
/// The most uncopied bytes at which a move may freeze. Below this cap, the bound is what can be
/// copied within the freeze budget.
pub const LAG_AT_FREEZE_MAX_BYTES: u64 = 4 << 20;
/// The intended length of a move's freeze, during which the partition takes no appends, in ms.
pub const MOVE_FREEZE_GOAL_MS: u64 = 5;
/// A freeze without progress of the target for this long is cancelled through Raft, in ms.
pub const MOVE_FREEZE_TIMEOUT_MS: u64 = 10_000;
/// The most copy passes of a move that may fail to reduce the uncopied bytes, counted from their
/// minimum so far.
pub const STALLED_COPY_PASSES_MAX: u32 = 20;
/// A move converges if the write rate is at most this percentage of the copy bandwidth: the
/// uncopied tail then shrinks by a tenth every two passes.
pub const CONVERGING_WRITE_RATE_PERCENT: u64 = 95;
/// A move's uncopied tail counts as a new minimum once it is at most this percentage of the
/// previous minimum.
pub const CATCH_UP_PROGRESS_PERCENT: u64 = 90;
/// While writes are slower than the copy, a growing tail below this many bytes counts as a burst,
/// not as a stall.
pub const CATCH_UP_BURST_MAX_BYTES: u64 = 16 << 20;
/// Streams per move: one waits for the source's disk while the other feeds the socket.
pub const STREAMS_PER_MOVE: usize = 2;
/// A throttled stream delivers its bytes in pieces of this many ms of its rate.
pub const THROTTLED_PIECE_MS: u64 = 160;
/// The size of such a piece under a very low rate.
pub const THROTTLED_PIECE_MIN_BYTES: u64 = 64 << 10;
/// The longest time that a move diverts new records to other partitions, in ms. Dispatched records
/// wait for as long.
pub const WRITE_STEERING_MAX_MS: u64 = 10_000;
/// The longest time that a move diverts keyed records, in ms. Like a freeze, this interrupts their
/// per-key order.
pub const KEYED_WRITE_STEERING_MAX_MS: u64 = 100;
/// The default limit on concurrent partition moves in the whole cluster.
pub const MAX_IN_FLIGHT_MOVES: usize = 8;
/// The default limit on concurrent partition moves into one node.
pub const MAX_MOVES_IN: usize = 4;
/// The default limit on concurrent partition moves out of one node.
pub const MAX_MOVES_OUT: usize = 4;
/// A partition below this size counts as small: disk syncs, not bandwidth, determine how long its
/// move takes.
pub const SMALL_PARTITION_BYTES: u64 = 1 << 20;
/// Small partitions that count as one move, unless the operator has set a limit. So 32 leave a node
/// at a time.
pub const SMALL_MOVES_PER_SLOT: usize = 8;
/// Bytes after which a segment is sealed.
pub const SEGMENT_BYTES: u64 = 256 << 20;
/// Free disk bytes that logs and ingress WALs must leave, for closing files cleanly, the lists of
/// files and the Raft log.
pub const APPEND_MIN_FREE_DISK_BYTES: u64 = 256 << 20;
/// With fewer free bytes a disk counts as full: the reserve leaves no room for the largest write,
/// of 4 MiB.
pub const DISK_FULL_BYTES: u64 = APPEND_MIN_FREE_DISK_BYTES + (4 << 20);
/// A full disk is logged as having room again only with so many free bytes. One that hovers at the
/// limit would otherwise fill the log.
pub const DISK_FULL_END_BYTES: u64 = DISK_FULL_BYTES + (32 << 20);
/// A node needs more free bytes than this to get a partition, even an empty one: the reserve and
/// one segment.
pub const PLACEMENT_MIN_FREE_DISK_BYTES: u64 = APPEND_MIN_FREE_DISK_BYTES + SEGMENT_BYTES;
/// Free disk bytes that moves must leave on a target. The reserve lets its partitions keep
/// appending until an operator or retention frees space. It covers three segments, plus what moves
/// write while the planner's disk report is two heartbeats old.
pub const MOVE_MIN_FREE_DISK_BYTES: u64 = 1 << 30;
/// Largest record (key and value) by default, in bytes.
pub const RECORD_MAX_BYTES: u32 = 1 << 20;
/// In an SQS queue, a key (the group id) of up to this many bytes does not count toward the record
/// size limit.
pub const SQS_KEY_ALLOWANCE_BYTES: usize = 128;
/// The largest key and value that a log has to take, in bytes.
pub const STORED_RECORD_MAX_BYTES: usize = RECORD_MAX_BYTES as usize + SQS_KEY_ALLOWANCE_BYTES;
/// The default number of partitions: one for each node of the smallest cluster that survives a
/// loss.
pub const DEFAULT_PARTITIONS: u32 = 3;
/// The maximum number of partitions of a topic.
pub const PARTITIONS_MAX: u32 = 10_000;
/// Share of the disk that a node's ingress WALs may use, in percent.
pub const WAL_DISK_MAX_PERCENT: u64 = 10;
/// Earlier incarnations of a node's process that the metadata remembers, to tell a late
/// registration; a process registers within seconds of its start, so a few are enough.
pub const PAST_NODE_INCARNATIONS_MAX: usize = 16;
/// The maximum number of recoveries from a lost quorum, which are rare. The limit also keeps topic
/// ids below 2^53, so that every JSON reader represents them exactly.
pub const QUORUM_RECOVERIES_MAX: usize = 1_000;
/// The number of low bits of a topic id that hold the Raft index of its creation. Higher bits count
/// quorum recoveries.
pub const TOPIC_ID_RAFT_INDEX_BITS: u32 = 40;
/// The maximum number of topics. Together with the partition limit, it bounds the size of a Raft
/// snapshot.
pub const TOPICS_MAX: usize = 10_000;
/// The maximum number of partitions of all topics together.
pub const ALL_PARTITIONS_MAX: usize = 100_000;
/// The maximum number of members, dead ones included.
pub const MEMBERS_MAX: usize = 1_000;
/// Longest address or version text of a member, in bytes.
pub const MEMBER_FIELD_MAX_BYTES: usize = 256;
/// Longest visibility timeout, in ms: twelve hours.
pub const VISIBILITY_MAX_MS: u64 = 12 * 60 * 60 * 1_000;
/// The maximum number of children of a topic: their cursors fit one slot of a partition's meta
/// file.
pub const CHILD_TOPICS_MAX: usize = 108;
/// The shortest delay of a child topic, since records may be up to a second late anyway.
pub const DELAY_MIN_MS: u64 = 1_000;
/// The longest delivery delay: one year.
pub const DELAY_MAX_MS: u64 = 365 * 24 * RETENTION_BEYOND_DELAY_MS;
/// How much longer than a delay the parent must keep records, so that a short outage on a full disk
/// loses none.
pub const RETENTION_BEYOND_DELAY_MS: u64 = 60 * 60 * 1_000;
/// The tolerance for wall clocks, in ms: clocks within it agree, and a smaller adjustment does not
/// count as a jump.
pub const CLOCK_JUMP_MS: u64 = 60_000;

/// A process may stall this long without anything being mistaken for a death, in ms.
const STALL_MS: u64 = 1_000;

const _: () = {
    assert!(HEARTBEAT_MS + STALL_MS < MOVE_WRITE_LEASE_MS);
    assert!(MOVE_WRITE_LEASE_MS + CLOCK_DRIFT_MS < DEAD_AFTER_MS);
    assert!(DEAD_AFTER_MS < FORCE_PROMOTE_AFTER_MS);
    assert!(ELECTION_MAX_MS + STALL_MS < MOVE_WRITE_LEASE_MS);
    assert!(2 * STALL_MS < LEASE_HANDOVER_TIMEOUT_MS && 2 * STALL_MS < RESTORED_LEASE_GRACE_MS);
    assert!(MIN_VOTERS <= MAX_VOTERS && DELAYED_RECORDS_MAX < WAITING_RECORDS_MAX);
    assert!(
        MOVE_FREEZE_GOAL_MS < KEYED_WRITE_STEERING_MAX_MS
            && KEYED_WRITE_STEERING_MAX_MS < WRITE_STEERING_MAX_MS
    );
    assert!(MAX_MOVES_IN <= MAX_IN_FLIGHT_MOVES && MAX_MOVES_OUT <= MAX_IN_FLIGHT_MOVES);
    assert!(MOVE_FREEZE_GOAL_MS < MOVE_FREEZE_TIMEOUT_MS && STALL_MS < MOVE_FREEZE_TIMEOUT_MS);
    assert!(VISIBILITY_MS <= VISIBILITY_MAX_MS && RECORD_MAX_BYTES > 0);
    assert!(
        LEASES_MAX <= CONFIGURABLE_LEASES_MAX as usize
            && ACKED_AHEAD_MAX <= CONFIGURABLE_LEASES_MAX as usize
    );
    assert!(PARTITIONS_MAX as usize <= ALL_PARTITIONS_MAX);
    // A move stops for lack of disk space well before appends are refused.
    assert!(MOVE_MIN_FREE_DISK_BYTES >= APPEND_MIN_FREE_DISK_BYTES + 3 * SEGMENT_BYTES);
    assert!(
        CATCH_UP_PROGRESS_PERCENT < CONVERGING_WRITE_RATE_PERCENT
            && CONVERGING_WRITE_RATE_PERCENT < 100
            && STALLED_COPY_PASSES_MAX > 0
    );
};

/// The schedules of a cluster. Each leaves a mark in its topic's partitions, and the leader looks
/// at all of them every second.
pub const SCHEDULES_MAX: u32 = 1_000;
/// The size of a schedule's job. Every node holds all of them in memory and in its Raft snapshot.
pub const SCHEDULED_JOB_MAX_BYTES: usize = 4 << 10;
/// The shortest interval of a schedule, and its least `max_late`. A run takes two Raft entries and
/// an append, which must fit.
pub const SCHEDULE_INTERVAL_MIN_MS: u64 = 1_000;
/// The longest interval of a schedule. A longer one is a mistake in its unit.
pub const SCHEDULE_INTERVAL_MAX_MS: u64 = 366 * 24 * 3_600_000;
/// A trusted clock that is set back by more than this is taken for a correction, and schedules go
/// on from the new time. After a smaller step they wait for the clock, so that no run repeats.
pub const SCHEDULE_REWIND_MS: u64 = 3 * 3_600_000;
