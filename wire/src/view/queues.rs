//! What an operator sees of a queue: its consumers, its unfinished records, and the results of
//! commands.

use narad_core::leases::JobState;
use narad_core::plural::count_with_noun;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A node that could not be reached, so that its part of a response is missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unreached {
    /// The node's id.
    pub node: String,
    /// Why the node was not reached, as readable text.
    pub reason: String,
}

/// The outcome of a purge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PurgeView {
    /// Number of records purged, or counted in a dry run.
    pub records: u64,
    /// Nodes that the purge did not reach, which may keep records. Unless this is empty, the purge
    /// has failed in part.
    pub unreached: Vec<Unreached>,
}

impl PurgeView {
    /// What to do about a purge that has missed a node.
    pub const HINT: &str = "purge again once those nodes can do their part; that also ends the records that have come since";

    /// An error message that lists the nodes that the purge did not reach.
    pub fn failure(&self) -> String {
        let nodes = self.unreached.iter();
        let nodes: Vec<_> = nodes
            .map(|unreached| format!("{} ({})", unreached.node, unreached.reason))
            .collect();
        format!(
            "{} purged for certain, but these nodes may keep theirs: {}",
            count_with_noun(self.records, "record is", "records are"),
            nodes.join(", ")
        )
    }
}

/// How far the purge of a key has come when a call returns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPurgeView {
    /// The records that no earlier call was told of, and the nodes that have not finished.
    pub purged: PurgeView,
    /// At most so many records are left to look through, where the purge goes on by itself. While
    /// this is not 0, a repeat waits for the same purge.
    pub remaining: u64,
}

impl KeyPurgeView {
    /// What to do about a purge that goes on.
    pub const RUNNING_HINT: &str = "the purge goes on; repeat it until it succeeds, which also ends the key's records that have come since";
}

/// The outcome of a pause or a resume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PauseView {
    /// Whether the topic is paused now.
    pub paused: bool,
    /// Owners that were not reached. They apply the change when the metadata reaches them.
    pub unreached: Vec<Unreached>,
}

/// One consumer, identified by its name, user and address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerView {
    /// The name that the consumer gave; empty if none.
    pub name: String,
    /// The consumer's user; empty without a login.
    pub user: String,
    /// The consumer's IP address; empty if no responding node has seen a call from it.
    pub address: String,
    /// Number of records that the consumer has leased.
    pub held: u64,
    /// The age of the consumer's oldest lease, in ms.
    pub oldest_lease_ms: u64,
    /// The partition of the oldest leased record.
    pub oldest_partition: u32,
    /// The offset of the oldest leased record.
    pub oldest_offset: u64,
    /// Acks per second over the last 5 to 10 s.
    pub acks_per_s: f64,
    /// Time since the consumer's last call, in ms.
    pub idle_ms: u64,
}

/// The consumers of a topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumersView {
    /// The consumers, ordered by oldest lease; at most 1,000.
    pub consumers: Vec<ConsumerView>,
    /// Nodes that were not reached, so that their leases and consumers are not listed.
    pub unreached: Vec<Unreached>,
}

/// Which unfinished records to list.
#[derive(Clone, Copy, Debug)]
pub struct JobsQuery {
    /// Lists only records in this state.
    pub state: JobState,
    /// The partition at which the listing starts.
    pub partition: u32,
    /// The offset at which the listing starts in that partition.
    pub offset: u64,
    /// Whether to list only the starting partition, and no later ones.
    pub one_partition: bool,
    /// Maximum records to list; capped at 1,000.
    pub max_records: u32,
}

/// A job in a listing: a record that is not acked yet, with its delivery state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobView<R> {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: u64,
    /// The job's record.
    pub record: R,
    /// How many times the record was delivered.
    pub deliveries: u32,
    /// For a leased record: the age of its lease, in ms.
    pub held_ms: u64,
    /// Time until the record's lease expires, or until the record is due.
    pub due_in_ms: u64,
    /// For a leased record: its consumer's [name](ConsumerView::name).
    pub consumer: String,
    /// The user of the consumer that holds the lease.
    pub user: String,
    /// The address of the consumer that holds the lease.
    pub address: String,
    /// Why the last delivery failed, in its consumer's words.
    pub reason: Option<String>,
    /// Whether there was a reason that the record's owner had no room to keep.
    pub reason_lost: bool,
    /// The stack trace of that failure, or the like.
    pub detail: Option<String>,
    /// The job's state. `None` only in a value that was made without one.
    pub state: Option<JobState>,
}

impl<R> JobView<R> {
    /// A job of which nothing but its record is known yet.
    #[doc(hidden)]
    pub fn of_record(record: R) -> Self {
        Self {
            partition: 0,
            offset: 0,
            record,
            deliveries: 0,
            held_ms: 0,
            due_in_ms: 0,
            consumer: String::new(),
            user: String::new(),
            address: String::new(),
            reason: None,
            reason_lost: false,
            detail: None,
            state: None,
        }
    }
}

/// Unfinished records, by partition and offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobsView<R> {
    /// The unfinished records on this page of the listing.
    pub jobs: Vec<JobView<R>>,
    /// The partition and offset at which the next page starts.
    pub next: Option<(u32, u64)>,
    /// Nodes that were not reached, so that their records are not listed.
    pub unreached: Vec<Unreached>,
    /// How many jobs this page leaves out, because their records are damaged.
    pub skipped: u64,
}

/// What an operator does with one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobAction {
    /// Makes a leased record, or one that waits for a retry, due now. An ended lease does not count
    /// as a delivery.
    GiveBack,
    /// Moves the record to the dead-letter topic.
    DeadLetter,
    /// Acks the record without processing it.
    Discard,
}

/// The state in which a cancel request found its job.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum CancelOutcome {
    /// No unfinished job has the given dedup id.
    #[default]
    NotFound,
    /// The job was cancelled while it waited.
    Waiting,
    /// The job was cancelled while a worker ran it. Its lease is lost, which stops it only in a
    /// worker with `stop_lost_jobs`.
    Running,
}

impl CancelOutcome {
    /// The hint for users when a cancel request finds no job.
    pub const NOT_FOUND_HINT: &str = "it may be done, or not at its owner yet; name the key or the partition if its producer did";
}
