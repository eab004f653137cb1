//! What an operator sees of a queue: its consumers, its unfinished records, and the outcome of orders.

use narad_core::leases::JobState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A node whose part is missing from an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unreached {
    /// Its id.
    pub node: String,
    /// Why, for people.
    pub reason: String,
}

/// The outcome of a purge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PurgeView {
    /// The records that it has ended, or that a dry run has counted.
    pub records: u64,
    /// Nodes that may keep records. The purge has failed in part unless this is empty.
    pub unreached: Vec<Unreached>,
}

impl PurgeView {
    /// What to do about a purge that has missed a node.
    pub const HINT: &str =
        "purge again when they are back; that also ends the records that have come since";

    /// Says which nodes were missed.
    #[must_use]
    pub fn failure(&self) -> String {
        let nodes = self.unreached.iter();
        let nodes: Vec<_> = nodes
            .map(|one| format!("{} ({})", one.node, one.reason))
            .collect();
        format!(
            "{} records are purged for certain, but these nodes may keep theirs: {}",
            self.records,
            nodes.join(", ")
        )
    }
}

/// The outcome of a pause or a resume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PauseView {
    /// Whether the topic is paused now.
    pub paused: bool,
    /// Owners that follow only once they hear of it.
    pub unreached: Vec<Unreached>,
}

/// One consumer: the calls of one name, user and address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerView {
    /// What it calls itself; empty if it gave no name.
    pub name: String,
    /// Its user; empty without a login.
    pub user: String,
    /// Its IP address; empty if no node that answers has seen it call.
    pub address: String,
    /// The records that it holds.
    pub held: u64,
    /// How long it has held the oldest of them.
    pub oldest_lease_ms: u64,
    /// The partition of that record.
    pub oldest_partition: u32,
    /// The offset of that record.
    pub oldest_offset: u64,
    /// Over the last 5 to 10 s.
    pub acks_per_s: f64,
    /// Time since its last call.
    pub idle_ms: u64,
}

/// The consumers of a topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumersView {
    /// The oldest lease first; at most 1,000.
    pub consumers: Vec<ConsumerView>,
    /// Nodes whose leases and callers are missing.
    pub unreached: Vec<Unreached>,
}

/// Which unfinished records to list.
#[derive(Clone, Copy, Debug)]
pub struct JobsQuery {
    /// Those in this state.
    pub state: JobState,
    /// The first partition.
    pub partition: u32,
    /// The first offset in it.
    pub offset: u64,
    /// Leaves the later partitions out.
    pub one_partition: bool,
    /// Cut to 1,000.
    pub max_records: u32,
}

/// One unfinished record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobView<R> {
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: u64,
    /// The record.
    pub record: R,
    /// How often it was delivered.
    pub deliveries: u32,
    /// In flight: how long it has been held.
    pub held_ms: u64,
    /// Time until its lease ends, or until it is due.
    pub due_in_ms: u64,
    /// In flight: its holder's [name](ConsumerView::name).
    pub consumer: String,
    /// Its holder's user.
    pub user: String,
    /// Its holder's address.
    pub address: String,
}

/// Unfinished records, by partition and offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobsView<R> {
    /// The records.
    pub jobs: Vec<JobView<R>>,
    /// The partition and offset at which further ones follow.
    pub next: Option<(u32, u64)>,
    /// Nodes whose records are missing.
    pub unreached: Vec<Unreached>,
}

/// What an operator does with one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobAction {
    /// A leased record, or one that waits for a retry, is due now. Its lease ends, and does not count.
    GiveBack,
    /// It goes to the dead-letter topic.
    DeadLetter,
    /// It is acked.
    Discard,
}

/// What a cancel has found.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum CancelOutcome {
    /// No unfinished job has the id.
    #[default]
    NotFound,
    /// The job was cancelled while it waited.
    Waiting,
    /// The job was cancelled while a worker ran it. Its lease is lost; the worker is not stopped.
    Running,
}

impl CancelOutcome {
    /// What to consider when no job was found.
    pub const NOT_FOUND_HINT: &str = "it may be done, or not at its owner yet; name the key or the partition if its producer did";
}
