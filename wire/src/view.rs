//! What clients and operators see of a cluster, as plain data.
//!
//! Invariants: a view is printed as it was sent; its JSON field names are stable (fields are only
//! added) and carry their units.

mod can_stop;
mod children;

pub use can_stop::{CanStopView, StopReasonView};
pub use children::{Attach, AttachedView, ChildView};
mod facts;
mod full_jobs;
mod full_members;
mod full_moves;
mod full_plan;
mod full_topics;
mod holds;
mod job_loss;
mod job_search;
mod keys;
mod load;
pub(crate) mod older_sentences;
mod queues;
mod removal_impact;
mod schedules;
mod schemas;
mod settings;
mod warnings;

pub use facts::{Fact, FactKind};
pub use full_jobs::{FullJobView, FullJobsView};
pub use full_members::{FullMemberView, FullMembersView};
pub use full_moves::{Bottleneck, CopyTimesView, FullMoveView, FullMovesView};
pub use full_plan::FullPlanView;
pub use full_topics::FullTopicView;
pub use holds::{DrainBlockerView, HoldKind};
pub use job_search::{FoundJobs, JobSearch};
pub use keys::{KeyJobs, KeysView};
pub use load::{EvenOutView, LoadView, NodeOutlookView};
pub use queues::{
    CancelOutcome, ConsumerView, ConsumersView, JobAction, JobView, JobsQuery, JobsView,
    KeyPurgeView, PauseView, PurgeView, Unreached,
};
pub use removal_impact::{Count, Relation, TouchView};
pub use schedules::{Schedule, ScheduleView};
pub use settings::{Settings, TopicSettingsView};

pub use narad_core::leases::{Backlog, Block, JobState};
pub use narad_core::retention::{Expiring, Retention};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Stands for the name of a private topic on which the caller has no grant. No topic can be called
/// this.
pub const HIDDEN_TOPIC: &str = "(hidden)";

/// The identity and limits of the node that serves a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeView {
    /// The node's id.
    pub id: String,
    /// The Narad version that the node runs.
    pub version: String,
    /// Number of shard threads.
    pub shards: u32,
    /// Largest record, in bytes.
    pub max_record_bytes: u32,
    /// Largest batch, in bytes.
    pub max_batch_bytes: u32,
    /// Maximum records per batch.
    pub max_batch_records: u32,
    /// Identifies this run of the node's process; it changes at each restart.
    pub incarnation: u64,
}

/// One partition of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PartitionView {
    /// The partition's index in its topic.
    pub index: u32,
    /// The id of the node that owns the partition.
    pub owner: String,
    /// How many times the partition's owner has changed.
    pub epoch: u64,
    /// The node to which the partition is moving; empty if it is not moving.
    pub target: String,
    /// The id of the partition's running move; 0: none.
    pub move_id: u64,
    /// Id of the metadata entry that lets a running move stop the partition's appends; 0: none.
    pub handoff_id: u64,
    /// The earliest retained offset. Offsets, bytes and segments are 0 while `known` is false.
    pub start: u64,
    /// The high-watermark: the offset after the last readable record.
    pub hwm: u64,
    /// Consumers' committed offset.
    pub frontier: u64,
    /// The partition's size on disk, in bytes.
    pub bytes: u64,
    /// Number of segment files in the partition's log.
    #[serde(default)]
    pub segments: u64,
    /// Whether the partition's owner reported its offsets and size.
    pub known: bool,
    /// Counts of the unfinished records that cannot be delivered now, by reason.
    #[serde(flatten)]
    #[schemars(with = "schemas::Backlog")]
    pub backlog: Backlog,
    /// Why the owner cannot open, write or read the partition; empty if it is healthy.
    #[serde(default)]
    pub failure: String,
    /// What the previewed retention would delete; `None` if the owner has not reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub expiring: Option<Expiring>,
}

impl PartitionView {
    /// The number of records that are not acked: ready, in flight, delayed, blocked and spent ones
    /// together.
    pub const fn unfinished(&self) -> u64 {
        self.waiting().saturating_add(self.backlog.in_flight)
    }

    /// The number of records that are neither acked nor leased.
    pub const fn waiting(&self) -> u64 {
        self.hwm
            .saturating_sub(self.frontier)
            .saturating_sub(self.backlog.acked_ahead)
            .saturating_sub(self.backlog.in_flight)
    }

    /// The number of records that could be delivered to a consumer now.
    pub const fn ready(&self) -> u64 {
        self.waiting()
            .saturating_sub(self.backlog.delayed)
            .saturating_sub(self.backlog.blocked)
            .saturating_sub(self.backlog.spent)
    }
}

/// A topic with its settings and partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TopicView {
    /// The topic's id, which changes when the topic is deleted and created again.
    pub id: u64,
    /// The topic's name.
    pub name: String,
    /// The parent topic; this topic's partitions are placed away from the parent's nodes. Empty:
    /// none.
    pub parent: String,
    /// Whether this topic receives a copy of the parent's records.
    #[serde(default)]
    pub attached: bool,
    /// How long the parent's records are delayed before this topic gets them, in ms.
    #[serde(default)]
    pub delay_ms: u64,
    /// The child topics, which receive a copy of this topic's records.
    #[serde(default)]
    pub children: Vec<ChildView>,
    /// Whether the dead-letter topic is missing, so that exhausted records wait in their
    /// partitions.
    #[serde(default)]
    pub dead_letter_missing: bool,
    /// Whether the topic has reached its byte quota, so that produce is refused.
    #[serde(default)]
    pub at_quota: bool,
    /// The topics that send their dead letters to this topic. A [`LocationView`] leaves them out.
    #[serde(default)]
    pub dead_letter_sources: Vec<String>,
    /// The subset of the topic's settings that every release supports.
    #[serde(skip_serializing)]
    #[schemars(skip)]
    pub settings: TopicSettingsView,
    /// All of the topic's settings.
    #[serde(rename(serialize = "settings"), default)]
    #[schemars(rename = "settings")]
    pub all_settings: Settings,
    /// Partitions by index.
    pub partitions: Vec<PartitionView>,
}

impl TopicView {
    /// The number of blocked records by cause. Records whose owner's release does not report a
    /// cause are left out.
    pub fn blocked_by(&self) -> BTreeMap<Block, u64> {
        let paused = self.all_settings.paused.then_some(Block::Paused);
        let mut sums = BTreeMap::<_, u64>::new();
        for PartitionView { backlog, .. } in &self.partitions {
            let others = backlog.blocked.saturating_sub(backlog.behind_key);
            let others = backlog.blocked_by.or(paused).map(|cause| (cause, others));
            for (cause, records) in others.into_iter().chain([(Block::Key, backlog.behind_key)]) {
                let sum = sums.entry(cause).or_default();
                *sum = sum.saturating_add(records);
            }
        }
        sums.retain(|_, records| *records > 0);
        sums
    }
}

/// One user, without its password or token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UserView {
    /// The user's name.
    pub name: String,
    /// How the user logs in: `password`, `token` or `certificate`.
    pub login: String,
    /// The user's permissions, each written as in `produce:orders.*`.
    pub grants: Vec<String>,
    /// When the user was added.
    pub created_ms: u64,
    /// When the user was last changed.
    pub updated_ms: u64,
    /// How many partitions the topics that the user creates may have together; 0: no quota.
    #[serde(default)]
    pub quota_partitions: u32,
}

/// One member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberView {
    /// Node id.
    pub id: String,
    /// `host:port` of the node's Cap'n Proto listener.
    pub addr: String,
    /// `host:port` of the node's bulk listener, for partition copies.
    pub bulk_addr: String,
    /// `host:port` of the node's admin port; empty: none.
    pub http_addr: String,
    /// The node's liveness: `alive` or `dead`.
    pub status: String,
    /// Whether the node is being drained for removal.
    pub draining: bool,
    /// The node's Raft role: `leader`, `voter`, `learner` or `none`.
    pub role: String,
    /// Number of partitions that the node owns.
    pub owned: u32,
    /// Number of partitions moving to the node.
    pub inbound: u32,
    /// Number of partitions moving off the node.
    pub outbound: u32,
    /// Number of shard threads.
    pub shards: u32,
    /// The Narad version that the node runs.
    pub version: String,
    /// Free bytes on the node's data disk; unknown until the node reports to the current leader.
    pub disk_free_bytes: Option<u64>,
    /// Used bytes on the node's data disk; unknown until the node reports to the current leader.
    pub disk_used_bytes: Option<u64>,
    /// Records waiting in the node's ingress WALs, as last reported to the current leader; known
    /// only there.
    pub undispatched: Option<u64>,
    /// What blocks the removal of this draining node; empty if nothing does.
    pub held: String,
    /// What blocks the node's removal, in machine-readable form; older nodes leave it empty.
    #[serde(skip)]
    pub holds: Vec<DrainBlockerView>,
    /// Number of partitions that the node owns and cannot open, write or read, as last reported.
    #[serde(default)]
    pub failed_partitions: u32,
    /// Identifies this run of the node's process; it changes at each restart.
    pub incarnation: u64,
}

impl MemberView {
    /// Whether the node is alive but refuses records because its disk is full.
    pub fn is_disk_full(&self) -> bool {
        // A node that could not query its disk reports 0 for both free and used bytes.
        let free = self
            .disk_free_bytes
            .filter(|_| self.disk_used_bytes > Some(0));
        self.status == "alive"
            && free.is_some_and(|free| free < narad_core::defaults::DISK_FULL_BYTES)
    }

    /// Features that the cluster does not use until this member is upgraded.
    pub fn features_awaiting_upgrade(&self) -> Vec<&'static str> {
        narad_core::features::Feature::unsupported_by_version(&self.version)
            .map(|(_, name)| name)
            .collect()
    }
}

/// The cluster's members and its Raft status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MembersView {
    /// The members, by id. In JSON each also has `holds_back`, the features that await its upgrade.
    #[serde(serialize_with = "schemas::serialize_members")]
    #[schemars(with = "Vec<schemas::Member<MemberView>>")]
    pub members: Vec<MemberView>,
    /// The leader's id; empty while there is none.
    pub leader: String,
    /// Raft term.
    pub term: u64,
    /// Last log index applied at the answering node.
    pub applied: u64,
    /// Whether the leader was unreachable, so that this is the called node's own metadata, which
    /// may be stale.
    #[serde(default)]
    pub local: bool,
}

/// The duration of each step of a move's freeze, in which appends are stopped, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FreezeSplitView {
    /// Time waiting for appends in flight at the move's source.
    pub settle_us: u64,
    /// Time copying the rest of the log after appends stopped.
    pub drain_us: u64,
    /// Time writing and syncing the files that make the target's copy a complete log.
    pub persist_us: u64,
    /// Time renaming the partition's copy into place; 0 unless an older release does that while
    /// appends are stopped.
    pub install_us: u64,
    /// Time changing the partition's owner in the metadata, by compare-and-swap.
    pub flip_us: u64,
    /// Time from the ownership change until the new owner serves the partition.
    pub takeover_us: u64,
}

/// The progress of one partition's move between nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MoveView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// The node that owned the partition when the move began.
    pub source: String,
    /// The node to which the partition moves.
    pub target: String,
    /// The move's id.
    pub move_id: u64,
    /// The move's phase: `waiting`, `open`, `catch_up`, `begin_handoff`, `freeze`, `finalize`,
    /// `install`, `flip` (the ownership change), `flip_unknown` (its response was lost, the
    /// metadata is being checked), `roll_back` (it was refused for good, the copy goes back into
    /// staging), `serve`, `done` or `failed`.
    pub phase: String,
    /// Bytes copied to the move's target so far.
    pub bytes_done: u64,
    /// Bytes that the move has yet to copy.
    pub bytes_left: u64,
    /// Copy bandwidth in bytes/s, from the latest pass that was long enough to measure, or else
    /// from all bytes so far; 0: nothing was copied yet.
    pub bytes_per_s: u64,
    /// The rate at which the partition is written at the source, in bytes/s.
    pub write_bytes_per_s: u64,
    /// Number of catch-up copy passes so far.
    pub passes: u32,
    /// Whether the copy caught up to within the allowed lag before appends were stopped.
    pub converged: bool,
    /// Time since the move began, in ms.
    pub elapsed_ms: u64,
    /// How long appends were frozen, in microseconds; 0 until the freeze ends.
    pub freeze_us: u64,
    /// The duration of each step while the partition's appends were stopped.
    pub split: FreezeSplitView,
    /// The move's latest error; empty: none.
    pub last_error: String,
    /// Id of the metadata entry that lets the move stop the partition's appends; 0: none.
    pub handoff_id: u64,
    /// How the move ended: `flipped` (ownership changed), `promoted` (the source was dead, the copy
    /// took its place), `superseded` (by another move), `cancelled` (by an operator, the planner,
    /// or with its topic) or `no_room`; empty while it runs.
    pub outcome: String,
    /// Bytes left to copy after each catch-up pass.
    pub tails: Vec<u64>,
    /// Whether an operator requested the move.
    pub manual: bool,
    /// Microseconds since the move asked its source to stop appends; 0 unless they are stopped now.
    #[serde(default)]
    pub frozen_for_us: u64,
    /// Number of records lost to disk damage at the move's source; the others are moved.
    #[serde(default)]
    pub damaged_records: u64,
    /// The damaged segments and offsets, for people; empty: none.
    #[serde(default)]
    pub damage: String,
}

impl MoveView {
    /// Whether the move's target knows how many bytes there are to copy. Having all that it last
    /// heard of says nothing while it cannot ask the source, or cannot finish.
    fn sized(&self) -> bool {
        let is_held_up = matches!(&*self.phase, "waiting" | "open") || !self.last_error.is_empty();
        self.bytes_left > 0 || !is_held_up || !self.outcome.is_empty()
    }

    /// The bytes that the move has yet to copy; `None` until its target knows how much there is.
    pub fn known_bytes_left(&self) -> Option<u64> {
        self.sized().then_some(self.bytes_left)
    }

    /// Share of the bytes that are at the target, 0 to 100; an empty partition counts as copied.
    /// `None` while it is not known how much there is. A move that is held up never shows 100.
    pub fn percent(&self) -> Option<u8> {
        if self.bytes_left == 0 {
            return self.sized().then_some(100);
        }
        let all = u128::from(self.bytes_done) + u128::from(self.bytes_left);
        u8::try_from(u128::from(self.bytes_done) * 100 / all).ok()
    }

    /// Estimated time to the end of the copy, in ms; `None` unless the copy bandwidth exceeds the
    /// write rate.
    pub fn eta_ms(&self) -> Option<u64> {
        if self.bytes_left == 0 {
            return self.sized().then_some(0);
        }
        let net = self.bytes_per_s.checked_sub(self.write_bytes_per_s)?;
        if net == 0 {
            return None;
        }
        u64::try_from(u128::from(self.bytes_left) * 1_000 / u128::from(net)).ok()
    }
}

/// The running and recently finished partition moves.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MovesView {
    /// The running moves. In JSON each also has `percent` and `eta_ms`, which are `null` while
    /// unknown.
    #[serde(serialize_with = "schemas::serialize_running_moves")]
    #[schemars(with = "Vec<schemas::RunningMove<MoveView>>")]
    pub moves: Vec<MoveView>,
    /// A bounded history of finished moves, latest last.
    pub finished: Vec<MoveView>,
}

/// One move that the planner would start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanStepView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// The node that owns the partition now.
    pub from: String,
    /// The node to which the partition would move.
    pub to: String,
    /// Why the planner chose this move.
    pub reason: String,
    /// The partition's size as last reported; 0 means empty, or on older nodes also unknown.
    #[serde(default)]
    pub bytes: u64,
}

/// The moves that the rebalance planner would start now, and what holds back the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanView {
    /// Moves to start now.
    pub steps: Vec<PlanStepView>,
    /// Moves that wait until running ones end.
    #[serde(default)]
    pub later: Vec<PlanStepView>,
    /// Total number of planned moves, including those not listed. For a decommission, also the
    /// running ones and those that cannot be planned yet.
    #[serde(default)]
    pub total_steps: u64,
    /// Total bytes of those moves. It is a lower bound while a note says that sizes are not
    /// reported yet.
    #[serde(default)]
    pub total_bytes: u64,
    /// Reasons why moves are held back, one sentence each.
    pub notes: Vec<String>,
    /// For a decommission: the obstacles that an operator must remove before it can finish, one
    /// sentence each.
    #[serde(default)]
    pub blocked: Vec<String>,
}

/// Where a topic's partitions are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LocationView {
    /// The topic with its partitions.
    pub topic: TopicView,
    /// The nodes that own or will own the topic's partitions.
    pub nodes: Vec<MemberView>,
}

/// A node's removal status and the cluster's topics, confirmed by a leader. Checked before that
/// node's disk is salvaged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FarewellView {
    /// Whether the cluster has removed or forgotten the node.
    pub removed: bool,
    /// Whether the node was a member only in metadata that a forced recovery of the Raft quorum
    /// lost.
    #[serde(default)]
    pub lost: bool,
    /// The id of the responding cluster; 0 if not reported.
    #[serde(default)]
    pub cluster: u64,
    /// All topics, without partition statistics.
    pub topics: Vec<TopicView>,
}

/// A partition whose records are lost if its dead owner is forcibly removed (forgotten).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostPartitionView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// How many times the partition's owner has changed.
    pub epoch: u64,
    /// Bytes on disk as last reported; unknown if the current leader has no report.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// The target of a running move, which salvages what it has copied; empty: none.
    pub target: String,
}

/// A leftover partition copy on the disk of a dead node that is to be forcibly removed (forgotten).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostCopyView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// The ownership epoch in which the node held this copy.
    pub epoch: u64,
    /// How the node's ownership ended: completed, promoted or forgotten.
    pub end: String,
    /// Records from this offset on may exist only on the dead node's disk. If its ownership ended
    /// as `forgotten`, so may unacked records at any offset.
    pub from: u64,
}

/// The data that is lost if a dead node is forcibly removed (forgotten).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LossView {
    /// The partitions that the dead node owns.
    pub partitions: Vec<LostPartitionView>,
    /// Number of moves to the dead node, which are cancelled.
    pub inbound: u32,
    /// Accepted records in the node's ingress WALs, as last reported.
    pub undispatched: u64,
    /// Whether the node has reported to the current leader.
    pub told: bool,
    /// Leftover partition copies on the dead node's disk that were not salvaged and deleted yet.
    #[serde(default)]
    pub copies: Vec<LostCopyView>,
    /// How many times the node has been marked dead. Pass it back to accept exactly this list of
    /// losses.
    #[serde(default)]
    pub deaths: u64,
    /// Reasons not to forget the node yet, and what to do first, one sentence each.
    pub notes: Vec<String>,
}

// Programs written against earlier releases use these names.
#[doc(hidden)]
pub use self::DrainBlockerView as HoldView;
