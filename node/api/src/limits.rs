//! Bounds of the calls and of the connections that carry them, each with its reason.

use narad_core::defaults::SCHEDULED_JOB_MAX_BYTES;
use narad_wire::limits::READ_MAX_BYTES;

/// Calls of one connection that may wait for a permit; further ones are answered `busy`.
pub(crate) const CALLS_WAITING_PER_CONNECTION: usize = 4_096;
/// How often a produce that waits for the disk looks whether its caller has gone or its node stops.
pub(crate) const DISK_WAIT_CHECK_INTERVAL_MS: u64 = 500;
/// After a shorter wait, a produce is stored even if its HTTP client has closed its side. Some do
/// that right after their request, and still read the response.
pub(crate) const DISK_WAIT_UNCHECKED_MS: u64 = 100;
/// Most long polls that may wait on one connection. A peer node holds one for each of its clients.
pub(crate) const LONG_POLLS_PER_CONNECTION: usize = 1_024;
/// Most topic settings that one request may name; more than exist.
pub(crate) const SETTINGS_PER_REQUEST_MAX: u32 = 64;

/// The memory reserved per lease for the response to an ack or nack: enough to build and encode an
/// error with its texts.
pub(crate) const SETTLE_RESULT_MEMORY_BYTES: u64 = 512;
/// The memory reserved for a list response, independent of the number of topics.
pub(crate) const LIST_RESPONSE_BASE_BYTES: u64 = 128 << 10;
/// The memory reserved per topic or partition in a list response, as a view and as JSON.
pub(crate) const LIST_RESPONSE_ITEM_BYTES: u64 = 1 << 10;
/// The memory reserved per schedule in a list response: the largest job, as a view and as JSON.
pub(crate) const LISTED_SCHEDULE_BYTES: u64 =
    LIST_RESPONSE_ITEM_BYTES + 2 * SCHEDULED_JOB_MAX_BYTES as u64;
/// The memory reserved per topic that has metrics of its own: about twenty lines, in two formats.
pub(crate) const METRICS_TOPIC_BYTES: u64 = 4 << 10;
/// A scrape that takes no more than this reserves nothing, because monitoring must go on while
/// memory is short. It covers the default of `metrics_topics`.
pub(crate) const METRICS_UNRESERVED_MAX_BYTES: u64 = 128 * METRICS_TOPIC_BYTES;
/// The memory reserved for a bug report, apart from its topics' metrics. Most of it is the log.
pub(crate) const REPORT_BASE_BYTES: u64 = 2 << 20;
/// Once a connection has this many unsent response bytes, its calls with large responses wait.
pub(crate) const CONNECTION_UNSENT_MAX_BYTES: u64 = 32 << 20;
/// Most bytes of large responses of one kind that are being built for one connection: eight of the
/// largest, which keeps a disk busy.
pub(crate) const RESPONSES_IN_PROGRESS_MAX_BYTES: usize = 8 * READ_MAX_BYTES;
/// Once a connection has this many unsent response bytes, no more records are leased to it. The
/// other limits on responses apply only when a call begins, so they do not cover long polls.
pub(crate) const STOP_LEASING_AT_UNSENT_BYTES: u64 =
    CONNECTION_UNSENT_MAX_BYTES + RESPONSES_IN_PROGRESS_MAX_BYTES as u64;

/// How long after a record was produced a cancel or an SQS short poll waits for it to leave the
/// ingress WAL: enough to open a log at its owner.
pub(crate) const WAL_DISPATCH_WAIT_MS: u64 = 500;

/// Interval at which a shard measures its load, to take connections or send them back. It spans
/// many scheduler slices.
pub(crate) const SHARD_LOAD_TICK_MS: u64 = 250;

/// How many times attaching a child topic queries the parent's owners. A node that is taking a
/// partition over can answer a moment later.
pub(crate) const ATTACH_CHILD_ATTEMPTS_MAX: u32 = 4;
/// Pause between queries to the parent's owners when attaching a child topic; longer than an
/// ownership change takes.
pub(crate) const ATTACH_CHILD_RETRY_MS: u64 = 100;

const _: () = assert!(CONNECTION_UNSENT_MAX_BYTES as usize >= 4 * READ_MAX_BYTES);
