//! Every bound of this crate, with its reason.
//!
//! Invariants: every queue, buffer, retry and wait in this crate has its limit here, and assertions
//! tie together limits that depend on each other.

/// The size of an RPC connection's write buffer, in bytes. It coalesces small segments into few
/// system calls; larger data is written without copying.
pub const RPC_WRITE_BUFFER_BYTES: usize = 64 << 10;
/// The write buffer capacity that an idle connection keeps, in bytes.
pub const RPC_WRITE_KEPT_BYTES: usize = 4 << 10;
/// The minimum read buffer of an RPC connection, in bytes, so that one system call reads many small
/// calls.
pub const RPC_READ_BUFFER_BYTES: usize = 16 << 10;
/// The largest message buffer that is pooled, in bytes; 100 records of 1 KiB fit in half of it. A
/// larger message is read into its own allocation.
pub const MESSAGE_KEPT_BYTES: usize = 256 << 10;
/// The size of a thread's pool of message buffers, in bytes: 64 batches of 100 KiB in flight.
pub const MESSAGES_KEPT_BYTES: usize = 8 << 20;
/// The maximum memory of a thread's partially received messages, in bytes. Beyond it, the
/// connection that has stalled longest is closed. It also covers connections without a memory
/// budget.
pub const PARTIAL_MESSAGES_MAX_BYTES: usize = 512 << 20;
/// While partially received messages hold less than this, a message's whole buffer is allocated at
/// once, which saves copies: 16 of the largest batches.
pub const PARTIAL_MESSAGES_PREALLOCATION_BYTES: usize = 64 << 20;
/// Bytes of unwritten responses at which a connection is no longer read. Calls with large responses
/// are held back much earlier.
pub const UNSENT_RESPONSES_MAX_BYTES: u64 = 96 << 20;
/// The memory charged for the handler state of a pending RPC call, in addition to its message, in
/// bytes.
pub const CALL_COST_BYTES: usize = 6 << 10;
/// The initial buffer size of an outgoing message of unknown size, in 8-byte words. A consume
/// request with one ack fits.
pub const MESSAGE_FIRST_WORDS: u32 = 64;
/// The largest unsupported RPC message that is echoed in an Unimplemented reply, in words.
/// Overlapping pointers could make the echo far larger than the original.
pub const UNKNOWN_MESSAGE_MAX_WORDS: u64 = 128;
/// The memory charged for each Cap'n Proto capability that a client holds on a node, in bytes.
pub const CAPABILITY_MEMORY_BYTES: u64 = 256;
/// The memory overhead of a queued response, in bytes.
pub const ANSWER_COST_BYTES: u64 = 1 << 10;
/// The maximum number of segments in a Cap'n Proto message, the same as capnp-rpc's limit.
pub const MESSAGE_MAX_SEGMENTS: usize = 511;
/// The size of a request or response without its records, in bytes, with the longest topic name.
pub const MESSAGE_ENVELOPE_BYTES: usize = 1 << 10;
/// The cap on a message's preallocated first segment, in bytes: the largest batch of deliveries.
pub const MESSAGE_PREALLOCATION_MAX_BYTES: usize = BATCH_MAX_BYTES
    + BATCH_MAX_RECORDS * (RECORD_WIRE_BYTES + DELIVERY_WIRE_BYTES)
    + MESSAGE_ENVELOPE_BYTES;

const _: () = {
    assert!(RPC_READ_BUFFER_BYTES.is_power_of_two() && MESSAGE_KEPT_BYTES.is_power_of_two());
    assert!(RPC_READ_BUFFER_BYTES < MESSAGE_KEPT_BYTES);
    assert!(MESSAGES_KEPT_BYTES >= 16 * MESSAGE_KEPT_BYTES);
    assert!(RPC_WRITE_KEPT_BYTES < RPC_WRITE_BUFFER_BYTES);
    assert!(
        MESSAGE_PREALLOCATION_MAX_BYTES < CALL_LIMIT_WORDS * 8 && READ_MAX_BYTES <= BATCH_MAX_BYTES
    );
};

/// Most records of one `produce` or `append` call.
pub const BATCH_MAX_RECORDS: usize = 10_000;
/// Most bytes (keys and values) of one `produce` or `append` call. Bounded by bytes as well as by
/// count, so that no batch of allowed records can outgrow what a peer takes.
pub const BATCH_MAX_BYTES: usize = 4 << 20;
/// Most bytes of one Raft message body.
pub const RAFT_BODY_MAX_BYTES: usize = 2 << 20;
/// Most bytes that a `consume` or `replay` answer carries, whatever was asked for.
pub const READ_MAX_BYTES: usize = 4 << 20;
/// The maximum long-poll timeout, in ms.
pub const WAIT_MAX_MS: u32 = 60_000;

/// The maximum encoding overhead of a record, in bytes: its list entry and the padding of key and
/// value.
pub const RECORD_WIRE_BYTES: usize = 96;
/// The encoded size of a successful produce result, in bytes: its list entry, partition and offset.
pub const OUTCOME_WIRE_BYTES: usize = 32;
/// The further encoding overhead of a delivered or replayed record, in bytes: position, lease and
/// counters.
pub const DELIVERY_WIRE_BYTES: usize = 56;
/// The size and traversal limit of a response, in 8-byte words. The library's default of 64 MiB
/// would disconnect a client that lists all topics of a large cluster.
pub const ANSWER_LIMIT_WORDS: usize = (256 << 20) / 8;
/// The size and traversal limit of a request, in 8-byte words. Each connection buffers a whole
/// request before it is validated, so the limit is low; yet a batch of several times the allowed
/// size still gets a proper error.
pub const CALL_LIMIT_WORDS: usize = (32 << 20) / 8;
/// Deepest nesting of a message; the interfaces nest to less than ten.
pub const NESTING_LIMIT: i32 = 32;

const _: () = {
    assert!(CALL_LIMIT_WORDS * 8 >= 6 * (BATCH_MAX_BYTES + BATCH_MAX_RECORDS * RECORD_WIRE_BYTES));
    assert!(CALL_LIMIT_WORDS * 8 >= 6 * RAFT_BODY_MAX_BYTES);
    assert!(ANSWER_LIMIT_WORDS * 8 >= 16 * READ_MAX_BYTES);
};

/// Idle time before the kernel probes a silent RPC connection, in s.
pub const KEEPALIVE_IDLE_S: u32 = 5;
/// The interval between TCP keep-alive probes, in s.
pub const KEEPALIVE_INTERVAL_S: u32 = 2;
/// The number of unanswered TCP keep-alive probes after which the kernel closes a connection.
pub const KEEPALIVE_PROBES: u32 = 4;
/// Sent bytes that stay unacknowledged this long end the connection, in ms. Shorter than dead-after
/// (15 s), so that calls to a vanished machine end before its death is decided.
pub const TCP_USER_TIMEOUT_MS: u32 = 12_000;
/// The longest interval at which a node probes a client whose receive window is full, in ms.
/// Several probes fit into the timeout, so one that is lost ends no connection.
pub const TCP_BACKOFF_MAX_MS: u32 = 3_000;

const _: () = {
    assert!(3 * TCP_BACKOFF_MAX_MS < TCP_USER_TIMEOUT_MS);
    assert!((TCP_USER_TIMEOUT_MS as u64) < narad_core::defaults::DEAD_AFTER_MS);
    assert!(
        (KEEPALIVE_IDLE_S + KEEPALIVE_INTERVAL_S * KEEPALIVE_PROBES) as u64 * 1_000
            < narad_core::defaults::DEAD_AFTER_MS
    );
};

/// How long closing a connection may take before it is cut, in ms.
pub const CLOSE_GRACE_MS: u64 = 1_000;

/// The alignment of the byte ranges that a partition move copies over the bulk channel, as O_DIRECT
/// requires.
pub const BULK_ALIGN: u64 = 512;
/// The largest disk block size that the bulk channel's sender supports, in bytes: a page.
pub const BULK_BLOCK_MAX_BYTES: usize = 4 << 10;
/// Bytes of one splice, and the size asked of a pipe: larger reads have hung on old kernels, and a
/// pipe of 64 KiB halves the throughput.
pub const BULK_CHUNK_BYTES: usize = 1 << 20;
/// Chunks that a stream reads beside its own, on an array. Together they are a target's request.
pub const BULK_READ_AHEAD_CHUNKS: usize = 3;
/// The pipes that all streams together hold for such chunks: enough for four moves.
pub const BULK_READ_AHEAD_CHUNKS_MAX: usize = 24;
/// The memory into which all streams of a node read ahead, and which they lend to their sockets. It
/// is in the fixed part of the node's budget.
pub const BULK_POOL_BYTES: usize = 32 << 20;
/// What one stream may hold of that, so that both streams of a move get their part. With the usual
/// socket buffers, it is more than a stream has in flight.
pub const BULK_STREAM_POOL_BYTES: usize = BULK_POOL_BYTES / 2;
/// Smaller chunks are not lent. They have few pages anyway, and each would take a whole slot.
pub const BULK_LEND_MIN_BYTES: usize = 256 << 10;
/// A target sends a receipt after so many bytes. Each one wakes the source, and memory is freed in
/// pages of this size.
pub const BULK_RECEIPT_BYTES: u64 = 2 << 20;
/// Headers that a source reads at once, and requests behind which it still looks for receipts.
pub const BULK_INBOX_HEADERS: usize = 2 * BULK_PIPELINE;
/// Short disk reads are coalesced into sends of this many bytes. Two loaded nodes that copied 280
/// MiB/s used 0.9 CPUs when each 128 KiB was sent, received and written separately, and 0.6 with
/// this size.
pub const BULK_GATHER_BYTES: usize = 512 << 10;
/// The receive low-water mark of a bulk stream, in bytes. Less causes a dozen wake-ups per chunk;
/// with more, reading would not overlap with the arrival of the rest.
pub const BULK_WAKE_BYTES: usize = 256 << 10;
/// A rate-limited stream sends this much time's worth of bytes at once, in µs. It bounds how long
/// one stream delays the others, while a short tail takes only its own time. Less would make reads
/// too small for a slow disk.
pub const BULK_QUANTUM_US: u64 =
    narad_core::defaults::THROTTLED_PIECE_MS * 1_000 / BULK_SENDS_PER_PIECE as u64;
/// The smallest send under a rate limit, in bytes: a page.
pub const BULK_QUANTUM_MIN_BYTES: usize =
    narad_core::defaults::THROTTLED_PIECE_MIN_BYTES as usize / BULK_SENDS_PER_PIECE;
/// The burst credit that a rate-limited copy earns while idle, in µs: round trips between passes
/// cost no bandwidth, and a burst is no longer than a freeze may be.
pub const BULK_BURST_US: u64 = 5_000;
/// How much oversleeping a rate-limited sender may catch up on, in µs. A busy machine wakes threads
/// a few ms late; catching up runs at full speed, so the credit is kept small.
pub const BULK_OVERSLEEP_CREDIT_US: u64 = 20_000;
/// A rate-limited piece holds at most this many sends, so that the target soon learns what holds
/// the copy back.
pub const BULK_SENDS_PER_PIECE: usize = 16;
/// How long a source waits for new bytes before it sends an empty piece, in ms. That shows the
/// target that the source lives, and frees the thread if the target has gone.
pub const BULK_KEEP_ALIVE_MS: u64 = 250;
/// The longest byte range of one bulk channel request. It bounds what is still sent after a copy
/// session is closed.
pub const RANGE_MAX_BYTES: u64 = 64 << 20;
/// The maximum partition copy sessions that a node serves at once; far more than its concurrent
/// outgoing moves.
pub const BULK_MAX_SESSIONS: usize = 256;

const _: () = {
    assert!((BULK_CHUNK_BYTES as u64).is_multiple_of(BULK_ALIGN));
    assert!(PIPE_MIN_BYTES.is_multiple_of(BULK_BLOCK_MAX_BYTES));
    assert!(narad_core::throttle::COPY_IN_FLIGHT_STEP_BYTES.is_multiple_of(BULK_ALIGN));
    assert!((BULK_QUANTUM_MIN_BYTES as u64).is_multiple_of(BULK_ALIGN));
    assert!(BULK_BURST_US <= narad_core::defaults::MOVE_FREEZE_GOAL_MS * 1_000);
    assert!(RANGE_MAX_BYTES.is_multiple_of(BULK_CHUNK_BYTES as u64));
    assert!(BULK_MAX_SESSIONS > 8 * narad_core::defaults::MAX_MOVES_OUT);
};

/// The timeout for connecting to a node, and again for its first response, in ms.
pub const CONNECT_DEADLINE_MS: u64 = 2_000;
/// Wait after the first failed attempt to connect, in ms.
pub const BACKOFF_MIN_MS: u64 = 50;
/// Longest wait between two attempts, in ms: a node that is back is found within a second.
pub const BACKOFF_MAX_MS: u64 = 1_000;
/// For this many ms, a new connection is kept even if a caller reports it broken: the caller saw
/// the previous connection fail.
pub const NEW_CONNECTION_GRACE_MS: u64 = 100;
/// A connection whose login a node without a leader has refused is kept until it is so many ms old.
/// Each new login there would wait for seconds, and count as a guess.
pub(crate) const UNCONFIRMED_LOGIN_KEPT_MS: u64 = 10_000;
/// How many replaced connections to one address stay open for their calls and receipts. Each took a
/// timeout to replace, so the calls of older ones have ended.
pub(crate) const REPLACED_CONNECTIONS_MAX: usize = 4;
/// Addresses that a pool remembers; more than any cluster has nodes.
pub const POOL_MAX_ADDRS: usize = 1_024;

const _: () = {
    assert!(BACKOFF_MIN_MS <= BACKOFF_MAX_MS);
    assert!(2 * CONNECT_DEADLINE_MS < narad_core::defaults::MOVE_WRITE_LEASE_MS);
};

/// The smallest splice pipe to fall back to when the kernel's per-user limit on pipe memory is
/// reached, in bytes.
pub const PIPE_MIN_BYTES: usize = 64 << 10;
/// The maximum bulk streams that a node serves at once, on a thread each: enough for several per
/// outgoing partition move.
pub const BULK_MAX_STREAMS: usize = 64;
/// The maximum pipelined byte range requests on one bulk stream.
pub const BULK_PIPELINE: usize = 16;
/// The idle timeout of a bulk stream on both sides, in ms. Less than a freeze's time to live would
/// cut slow links; more would tie up threads.
pub const BULK_IDLE_MS: u64 = 30_000;
/// How long a node waits for the request of a bulk stream that it is going to refuse, in ms.
pub const BULK_REFUSAL_READ_TIMEOUT_MS: u64 = 200;
/// Pause after a failed accept (no descriptors left), in ms.
pub const BULK_ACCEPT_PAUSE_MS: u64 = 50;

const _: () = {
    assert!(BULK_MAX_STREAMS >= 4 * narad_core::defaults::MAX_MOVES_OUT);
    assert!(
        BULK_MAX_STREAMS <= 64,
        "a plain user gets 64 pipes of 1 MiB"
    );
};

/// The default timeout of a client's call, including retries, in ms.
pub const CLIENT_DEADLINE_MS: u64 = 30_000;
/// The timeout of one attempt of a query, in ms, which bounds the time lost on a stalled node.
pub const CLIENT_ATTEMPT_MS: u64 = 5_000;
/// A client's minimum backoff after all nodes have failed, in ms.
pub const CLIENT_PAUSE_MS: u64 = 50;
/// A client's maximum backoff, in ms; see [`CLIENT_PAUSE_MS`].
pub const CLIENT_PAUSE_MAX_MS: u64 = 1_000;
/// A call is retried only with at least this much time left, in ms. A hopeless attempt would hide
/// the earlier error, and leave a command's outcome unknown.
pub const CLIENT_LEAST_ATTEMPT_MS: u64 = 100;
/// The connect timeout for a discovered address, in ms. It is short, because behind a proxy none of
/// these addresses is reachable.
pub const DISCOVERED_NODE_CONNECT_MS: u64 = 500;
/// How long `can-stop` waits for a member's connection, and again for its answer. A node that needs
/// longer is not one to count on.
pub const STOP_PROBE_TIMEOUT_MS: u64 = 3_000;
/// How often a client refreshes its list of cluster members, in ms: sooner than a node can join and
/// another be drained.
pub const CLIENT_MEMBERS_MS: u64 = 2_000;
/// The interval of member list refreshes after a failure, in ms.
pub const CLIENT_MEMBERS_SLOW_MS: u64 = 10_000;
/// Node addresses that a client remembers.
pub const CLIENT_MAX_SERVERS: usize = 256;

const _: () = {
    assert!(CLIENT_ATTEMPT_MS > CONNECT_DEADLINE_MS && CLIENT_DEADLINE_MS > 2 * CLIENT_ATTEMPT_MS);
    assert!(CLIENT_PAUSE_MS <= CLIENT_PAUSE_MAX_MS);
    assert!(CLIENT_LEAST_ATTEMPT_MS < CLIENT_ATTEMPT_MS);
};

/// The number of records at which a producer sends a batch: enough to share a group commit, yet few
/// enough that several batches are in flight.
pub const PRODUCER_BATCH_RECORDS: usize = 2_000;
/// Bytes after which a producer sends a batch; see [`PRODUCER_BATCH_RECORDS`].
pub const PRODUCER_BATCH_BYTES: usize = 1 << 20;
/// How long a producer's batch waits for more records, in ms: none, so that an idle connection is
/// used at once.
pub const PRODUCER_LINGER_MS: u64 = 0;
/// The default number of batches that a producer has in flight.
pub const PRODUCER_IN_FLIGHT: usize = 16;
/// The highest allowed setting for a producer's batches in flight.
pub const PRODUCER_IN_FLIGHT_MAX: usize = 1_024;
/// The default limit on a producer's queued and in-flight records, in bytes.
pub const PRODUCER_PENDING_BYTES: usize = 64 << 20;
/// The timeout of one attempt to send a batch to a node, in ms.
pub const PRODUCER_ATTEMPT_MS: u64 = 10_000;
/// The shortest timeout of a batch whose callers are about to leave. In an ordered topic the next
/// batch follows a timeout, and a healthy node must have answered by then.
pub const PRODUCER_LEAST_ATTEMPT_MS: u64 = 1_000;
/// A batch without success for this long is given up, in ms: longer than a cluster needs to elect
/// a leader and to declare a node dead.
pub const PRODUCER_GIVE_UP_MS: u64 = 120_000;
/// A longer time to give up means never. Clocks and timers overflow at `Duration::MAX`.
pub const GIVE_UP_MAX_MS: u64 = 365 * 24 * 3_600_000;
/// The memory overhead of a record in the producer's buffer, in bytes.
pub const RECORD_COST_BYTES: usize = 128;
/// The minimum interval between two lookups of a topic's partition owners, in ms.
pub const LOCATE_PAUSE_MS: u64 = 100;
/// The age at which cached partition owners are refreshed on use, in ms.
pub const LOCATE_MAX_AGE_MS: u64 = 30_000;
/// The maximum age of cached owners while keyless records are spread, in ms. It is shorter, because
/// no produce response reveals a new owner.
pub const KEYLESS_OWNER_REFRESH_MS: u64 = 1_000;
/// An owner's stint for keyless records ends once its calls have waited for so many ms in all,
/// since a MiB of small records can take many minutes.
pub(crate) const STINT_WAIT_MS: u64 = 1_000;
/// The calls of healthy owners differ by less than this factor.
pub(crate) const SLOW_OWNER_FACTOR: u32 = 5;
/// Calls within so many ms never count as slow: distance alone can make them differ many times.
pub(crate) const SLOW_CALL_MIN_MS: u64 = 20;
/// A slow owner is skipped for so many times its stint's wait, so it costs a tenth of the time.
pub(crate) const OWNER_SKIP_FACTOR: u32 = 10;
/// The shortest skip, in ms. A refusal can come without any wait, and its cause needs time to pass.
pub(crate) const OWNER_SKIP_MIN_MS: u64 = 1_000;
/// The longest skip, in ms, so that an owner that has recovered does not stay idle for long.
pub(crate) const OWNER_SKIP_MAX_MS: u64 = 30_000;
/// A call that is open for this many ms has its node probed. That is far beyond a sync.
pub(crate) const PROBE_AFTER_MS: u64 = narad_core::lateness::Lateness::REAL.late_call_ms();
/// Open calls are woken at most once in so many ms to see whether they are late, however many.
pub(crate) const LATE_CHECK_MIN_MS: u64 = 50;
/// A node is silent if a probe hears nothing for this many ms and four round trips. That allows for
/// a lost packet.
pub(crate) const PROBE_TIMEOUT_MS: u64 = 600;
/// The least time between two probes of a suspect, or of a node that holds a long poll, in ms.
pub(crate) const PROBE_INTERVAL_MS: u64 = 1_000;
/// That time for a learned address that has never answered. Behind a proxy, none ever will.
pub const FAILED_OWNER_COOLDOWN_MS: u64 = 10_000;
/// How many other nodes are probed at a time to stand in for a suspect. One may be sick too.
pub(crate) const STAND_IN_PROBES: usize = 2;
/// How long a dial goes alone before the next address is dialled too, in ms, as RFC 8305 advises.
pub(crate) const NEXT_DIAL_MS: u64 = 250;
/// The long poll of a worker that alternates between nodes, in ms. Jobs at the others wait so long.
pub(crate) const VISIT_WAIT_MS: u32 = 250;
/// The most draws of a random dedup id. If a tenth of the partitions is fit, one id in 850 misses.
pub(crate) const ID_DRAWS_MAX: usize = 64;

const _: () = {
    assert!(PRODUCER_BATCH_RECORDS <= BATCH_MAX_RECORDS);
    assert!(PRODUCER_BATCH_BYTES <= BATCH_MAX_BYTES);
    assert!(PRODUCER_PENDING_BYTES >= 2 * PRODUCER_IN_FLIGHT * PRODUCER_BATCH_BYTES);
    assert!(PRODUCER_GIVE_UP_MS > 2 * narad_core::defaults::DEAD_AFTER_MS);
    assert!(PRODUCER_ATTEMPT_MS > CONNECT_DEADLINE_MS);
};

/// The default number of records that a consumer requests per poll.
pub const CONSUMER_BATCH_RECORDS: u32 = 500;
/// Bytes that a consumer requests per poll; see [`CONSUMER_BATCH_RECORDS`].
pub const CONSUMER_BATCH_BYTES: u32 = 1 << 20;
/// A consumer's long-poll timeout, in ms, which also bounds how long it keeps polling a former
/// owner.
pub const CONSUMER_WAIT_MS: u32 = 5_000;
/// How often a consumer refreshes the partition owners, in ms.
pub const CONSUMER_OWNER_REFRESH_MS: u64 = 1_000;
/// Nodes that a consumer polls at a time.
pub const CONSUMER_MAX_POLLERS: usize = 256;
/// How long an ack is repeated in the background while its owner is away, in ms: longer than a
/// restart takes.
pub const SETTLE_RETRY_TIMEOUT_MS: u64 = 120_000;
/// Maximum ack and nack calls that a client retries in the background: one per lease of a
/// partition. Further ones are dropped.
pub const BACKGROUND_SETTLE_CALLS_MAX: usize = 1_024;
/// After this many consecutive failed polls of a partition owner, a consumer fetches that owner's
/// records through other nodes.
pub const CONSUMER_UNREACHABLE_FAILURES: u32 = 2;

/// The initial prefetch limit, in records, before the application's speed is known. It is low,
/// because a record may take seconds.
pub const CONSUMER_FIRST_RECORDS: u32 = 8;
/// A consumer prefetches at most what it can process in the visibility timeout divided by this. The
/// application holds as much again, which leaves half of the timeout for slower records.
pub const CONSUMER_PREFETCH_DIVISOR: u32 = 4;
/// Prefetched leases are extended when their age plus their expected processing time reaches the
/// visibility timeout divided by this.
pub const CONSUMER_RENEW_PART: u32 = 2;

const _: () = {
    assert!(CONSUMER_PREFETCH_DIVISOR > CONSUMER_RENEW_PART);
    assert!(CONSUMER_FIRST_RECORDS <= CONSUMER_BATCH_RECORDS);
    assert!(CONSUMER_WAIT_MS <= WAIT_MAX_MS);
    assert!(CONSUMER_BATCH_BYTES as usize <= READ_MAX_BYTES);
    assert!((CONSUMER_WAIT_MS as u64) < narad_core::defaults::VISIBILITY_MS);
};

/// A worker's long-poll timeout, in ms. A stopping worker waits for its last poll, to return that
/// poll's records.
pub const WORKER_WAIT_MS: u32 = 1_000;
/// How long handlers may go on after a worker's stop, in ms: within the 30 s after which Kubernetes
/// kills.
pub const WORKER_GRACE_MS: u64 = 20_000;
/// How long a stopping worker waits for its last poll, and for acks and nacks after its grace
/// period, in ms.
pub const WORKER_LAST_CALL_MS: u64 = CLIENT_ATTEMPT_MS;
/// Lease extensions per visibility timeout: if one is lost, the next is still in time.
pub const LEASE_EXTENSIONS_PER_TIMEOUT: u32 = 3;
/// The longest interval between a worker's lease extensions, in ms: only an extension reveals a
/// lost lease.
pub const LEASE_EXTENSION_INTERVAL_MAX_MS: u64 = 10_000;
/// The same for a worker that stops lost jobs, since this is how long a cancel takes.
pub const STOPPING_EXTENSION_INTERVAL_MAX_MS: u64 = 2_000;
/// After this long, a job with a pending ack or nack frees its concurrency slot, in ms, so that a
/// dead owner does not stall other partitions.
pub const WORKER_SLOW_SETTLE_MS: u64 = 500;
/// How many acks of a partition are sent separately after a piggybacked ack failed. Piggybacking is
/// then tried again, since the partition may have moved.
pub const WORKER_ACKS_WITHOUT_PIGGYBACK: u32 = 100;
/// The most records that a worker holds beyond its slots.
pub const WORKER_AHEAD_MAX: u32 = narad_core::defaults::AHEAD_MAX as u32;
/// How long such a record waits for a slot, in ms, so that it is back within 50 ms.
pub const WORKER_AHEAD_HOLD_MS: u64 = 40;
/// A worker with shorter leases fetches nothing ahead, in ms: they could run out while they wait.
pub const WORKER_AHEAD_VISIBILITY_MIN_MS: u32 = 1_000;
/// How long an ack waits for a poll to carry it, in ms, so that it has left within 10 ms.
pub const WORKER_ACK_WAIT_MS: u64 = 8;
/// The timeout of a worker's call to an owner, in ms. Its one poll must not hang with that owner.
pub const WORKER_OWNER_CALL_MS: u64 = 2_000;
/// The timeout for fetching the topic's backoff setting after a job fails, in ms: enough to find
/// another node.
pub const WORKER_SETTINGS_FETCH_TIMEOUT_MS: u64 = 2_000;
/// The first delay of a failed record in a topic without a backoff, in ms: a job that always fails
/// makes no busy loop.
pub const WORKER_RETRY_MS: u32 = 1_000;
/// How long a failed job waits for a stop signal that may have caused the failure, in ms, since a
/// service manager's signal can reach a handler's child process first. This time is deducted from
/// the retry delay.
pub const WORKER_STOP_SIGNAL_WAIT_MS: u32 = 500;
/// A failed job's wait for a stop signal if the topic has a backoff, in ms. It is short, because it
/// adds to that backoff.
pub const WORKER_STOP_SIGNAL_WAIT_WITH_BACKOFF_MS: u32 = 100;
/// A failed job's wait for a stop signal in its last delivery, in ms. It is long, because the nack
/// would make a dead letter.
pub const WORKER_STOP_SIGNAL_WAIT_LAST_DELIVERY_MS: u32 = 1_000;
/// After a job fails to start, how long a worker waits for another job to show whether any job can
/// start, in ms: longer than a poll.
pub const WORKER_START_FAILURE_WAIT_MS: u64 = 3_000;
/// How many jobs that failed to start may free their concurrency slots. Each keeps its lease, so
/// other workers cannot have it.
pub const WORKER_START_FAILURES_HELD_MAX: usize = 100;
/// How many records a worker remembers as the cause of their own start failure. A forgotten one is
/// tested again.
pub const WORKER_UNSTARTABLE_RECORDS_MAX: usize = 1_024;
/// How many times a worker doubles the retry delay of a failing record: up to about four minutes.
pub const WORKER_RETRY_DOUBLINGS: u32 = 8;

const _: () = assert!((WORKER_WAIT_MS as u64) < WORKER_LAST_CALL_MS);

/// A replay's first page, which takes half a second at 2 Mbit/s.
pub const REPLAY_FIRST_PAGE_BYTES: usize = 128 << 10;
/// A smaller page would spend its time on round trips.
pub const REPLAY_PAGE_MIN_BYTES: usize = 16 << 10;
/// The time that a page should take. Probes wait behind it, and must not seem to go unanswered.
pub const REPLAY_PAGE_TIME_MS: u64 = 500;
/// How long a node holds a follower's replay: below the idle timeouts of load balancers.
pub const REPLAY_WAIT_MS: u32 = 20_000;
/// The least time from a follower's call that brought nothing to its next.
pub const REPLAY_EMPTY_INTERVAL_MS: u64 = 250;
/// How long a follower waits for a connection to a new owner, which may be out of its reach.
pub const REPLAY_OWNER_DIAL_MS: u64 = 250;

const _: () = assert!(REPLAY_FIRST_PAGE_BYTES <= READ_MAX_BYTES);
/// Maximum topics per worker. A job from the last topic costs one poll of each earlier topic.
pub const WORKER_TOPICS_MAX: usize = 64;
/// The highest weight of a topic in a worker's topic list. A higher one would act like strict
/// priority.
pub const WORKER_WEIGHT_MAX: u32 = 1_000_000;
/// If a non-waiting poll takes this many ms, the worker assumes that a partition owner is
/// unresponsive.
pub const WORKER_SLOW_PROBE_MS: u64 = 1_000;
/// After a slow poll, how long a worker's polls skip slow owners, in ms, so that such waits take a
/// tenth of the time.
pub const WORKER_SKIP_SLOW_OWNERS_MS: u64 = 10_000;
/// The cap on a handler's time limit, in ms: ten years. More could overflow a timer.
pub const WORKER_TIME_LIMIT_MAX_MS: u64 = 3_650 * 86_400_000;
