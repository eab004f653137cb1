//! What clients and operators see of a cluster, as plain data.
//!
//! What this file keeps true: a view is printed as it was sent; its JSON field names are stable
//! (fields are only added) and carry their units.

mod children;

pub use children::{Attach, AttachedView, ChildView};
mod holds;
mod queues;
mod schemas;
mod settings;
mod touches;

pub use holds::{HoldKind, HoldView};
pub use queues::{
    CancelOutcome, ConsumerView, ConsumersView, JobAction, JobView, JobsQuery, JobsView, PauseView,
    PurgeView, Unreached,
};
pub use settings::{Settings, TopicSettingsView};
pub use touches::{Count, Relation, TouchView};

pub use narad_core::leases::{Backlog, Block, JobState};
pub use narad_core::retention::{Expiring, Retention};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Stands for the name of a private topic on which the caller has no grant. No topic can be called this.
pub const HIDDEN_TOPIC: &str = "(hidden)";

/// Who answers a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeView {
    /// Its id.
    pub id: String,
    /// Program version.
    pub version: String,
    /// Shard executors.
    pub shards: u32,
    /// Largest record, in bytes.
    pub max_record_bytes: u32,
    /// Largest batch, in bytes.
    pub max_batch_bytes: u32,
    /// Most records of a batch.
    pub max_batch_records: u32,
    /// Which life of the process.
    pub incarnation: u64,
}

/// One partition of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PartitionView {
    /// Index inside the topic.
    pub index: u32,
    /// Owner's node id.
    pub owner: String,
    /// Number of ownership changes.
    pub epoch: u64,
    /// Where it is going; empty when stable.
    pub target: String,
    /// Identity of the running move; 0: none.
    pub move_id: u64,
    /// Recorded permission to freeze; 0: none.
    pub handoff_id: u64,
    /// First offset kept; this and the next four are 0 while `known` is false.
    pub start: u64,
    /// High-watermark.
    pub hwm: u64,
    /// Consumers' committed offset.
    pub frontier: u64,
    /// Bytes on disk.
    pub bytes: u64,
    /// Segment files.
    #[serde(default)]
    pub segments: u64,
    /// Whether the owner could be asked for these figures.
    pub known: bool,
    /// Why records above the frontier are not delivered now.
    #[serde(flatten)]
    #[schemars(with = "schemas::Backlog")]
    pub backlog: Backlog,
    /// Why its owner cannot open, write or read it; empty when it can.
    #[serde(default)]
    pub failure: String,
    /// What a retention that was asked about would delete; `None` where the owner has not said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub expiring: Option<Expiring>,
}

impl PartitionView {
    /// Records that are neither acked nor out with a consumer.
    #[must_use]
    pub const fn waiting(&self) -> u64 {
        self.hwm
            .saturating_sub(self.frontier)
            .saturating_sub(self.backlog.acked_ahead)
            .saturating_sub(self.backlog.in_flight)
    }

    /// Waiting records that a consumer would get now.
    #[must_use]
    pub const fn ready(&self) -> u64 {
        self.waiting()
            .saturating_sub(self.backlog.delayed)
            .saturating_sub(self.backlog.blocked)
            .saturating_sub(self.backlog.spent)
    }
}

/// One topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TopicView {
    /// Incarnation.
    pub id: u64,
    /// Name.
    pub name: String,
    /// The topic whose nodes it is kept off; empty: none.
    pub parent: String,
    /// Whether that topic feeds it.
    #[serde(default)]
    pub attached: bool,
    /// How long records from there are held back.
    #[serde(default)]
    pub delay_ms: u64,
    /// The topics that it feeds.
    #[serde(default)]
    pub children: Vec<ChildView>,
    /// Its dead-letter topic does not exist, so spent records wait in their partitions.
    #[serde(default)]
    pub dead_letter_missing: bool,
    /// It holds as many bytes as its quota allows, so produce is refused.
    #[serde(default)]
    pub at_quota: bool,
    /// The topics whose dead-letter topic it is. A [`LocationView`] leaves them out.
    #[serde(default)]
    pub dead_letter_sources: Vec<String>,
    /// The settings that every release has.
    #[serde(skip_serializing)]
    #[schemars(skip)]
    pub settings: TopicSettingsView,
    /// All settings.
    #[serde(rename(serialize = "settings"), default)]
    #[schemars(rename = "settings")]
    pub all_settings: Settings,
    /// Partitions by index.
    pub partitions: Vec<PartitionView>,
}

impl TopicView {
    /// How many records each cause blocks. Those whose owner is too old to name the cause are left out.
    #[must_use]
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

/// One user. It has no secret in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UserView {
    /// Name.
    pub name: String,
    /// `password`, `token` or `certificate`.
    pub login: String,
    /// Each as in `produce:orders.*`.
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
    /// `host:port` of its Cap'n Proto listener.
    pub addr: String,
    /// `host:port` of its bulk listener.
    pub bulk_addr: String,
    /// `host:port` of its admin port; empty: none.
    pub http_addr: String,
    /// `alive` or `dead`.
    pub status: String,
    /// Being drained off.
    pub draining: bool,
    /// `leader`, `voter`, `learner` or `none`.
    pub role: String,
    /// Partitions that it owns.
    pub owned: u32,
    /// Moves towards it.
    pub inbound: u32,
    /// Moves away from it.
    pub outbound: u32,
    /// Shard executors.
    pub shards: u32,
    /// Program version.
    pub version: String,
    /// Free bytes on its data disk; `None` when it has not told the present leader, as what follows.
    pub disk_free_bytes: Option<u64>,
    /// Used bytes on its data disk.
    pub disk_used_bytes: Option<u64>,
    /// Records in its ingress WALs as last told; known at the leader only.
    pub undispatched: Option<u64>,
    /// What holds its removal back; empty when nothing does.
    pub held: String,
    /// The same for programs; older nodes leave it empty.
    #[serde(skip)]
    pub holds: Vec<HoldView>,
    /// Partitions that it owns and cannot open, write or read, as last told.
    #[serde(default)]
    pub failed_partitions: u32,
    /// Which life of the process.
    pub incarnation: u64,
}

impl MemberView {
    /// Whether it lives and refuses records, because its disk is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        // A node that could not ask its disk tells 0 for both figures.
        let free = self
            .disk_free_bytes
            .filter(|_| self.disk_used_bytes > Some(0));
        self.status == "alive"
            && free.is_some_and(|free| free < narad_core::defaults::DISK_FULL_BYTES)
    }

    /// Features that the cluster does not use until this member is upgraded.
    #[must_use]
    pub fn holds_back(&self) -> Vec<&'static str> {
        narad_core::features::Feature::unknown_to(&self.version)
            .map(|(_, name)| name)
            .collect()
    }
}

/// The members and Raft's standing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MembersView {
    /// Members by id; in JSON each has `holds_back` as well.
    #[serde(serialize_with = "schemas::members")]
    #[schemars(with = "Vec<schemas::Member>")]
    pub members: Vec<MemberView>,
    /// The leader's id; empty while there is none.
    pub leader: String,
    /// Raft term.
    pub term: u64,
    /// Last log index applied at the answering node.
    pub applied: u64,
    /// What the asked node has applied so far, because the leader could not be asked: it may be old.
    #[serde(default)]
    pub local: bool,
}

/// Parts of one freeze, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FreezeSplitView {
    /// Waiting for appends in flight at the source.
    pub settle_us: u64,
    /// Draining the static tail.
    pub drain_us: u64,
    /// Writing and syncing what makes the copy a log.
    pub persist_us: u64,
    /// Renaming it into place; 0 unless an older release does that in the freeze.
    pub install_us: u64,
    /// The compare-and-swap.
    pub flip_us: u64,
    /// Until the new owner serves.
    pub takeover_us: u64,
}

/// One move.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MoveView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// Owner at its start.
    pub source: String,
    /// Where it goes.
    pub target: String,
    /// Identity.
    pub move_id: u64,
    /// `waiting`, `open`, `catch_up`, `begin_handoff`, `freeze`, `finalize`, `install`, `flip`,
    /// `flip_unknown` (the answer to the flip was lost, the metadata is being asked), `roll_back` (the
    /// flip was refused for good, the copy goes back into staging), `serve`, `done` or `failed`.
    pub phase: String,
    /// Bytes at the target.
    pub bytes_done: u64,
    /// Bytes still at the source only.
    pub bytes_left: u64,
    /// Copy bandwidth B in bytes/s: of the latest pass that was long enough to measure, of all that was
    /// copied until there is one; 0: nothing was copied yet.
    pub bytes_per_s: u64,
    /// Write rate W of the source, in bytes/s.
    pub write_bytes_per_s: u64,
    /// Passes so far.
    pub passes: u32,
    /// Whether the tail shrank below the lag bound before the freeze.
    pub converged: bool,
    /// Since its start, in ms.
    pub elapsed_ms: u64,
    /// Whole freeze, in microseconds; 0 until it ended.
    pub freeze_us: u64,
    /// Parts of the freeze.
    pub split: FreezeSplitView,
    /// Latest error; empty: none.
    pub last_error: String,
    /// Recorded permission to freeze; 0: none.
    pub handoff_id: u64,
    /// How it ended: `flipped`, `promoted` (the source was dead, the copy took its place),
    /// `superseded` (by another move), `cancelled` (by an operator, the planner, or with its topic) or `no_room`;
    /// empty while it runs.
    pub outcome: String,
    /// Bytes left at the end of each pass.
    pub tails: Vec<u64>,
    /// Ordered by an operator.
    pub manual: bool,
    /// While the source is frozen, how long it has been, in microseconds, counted from asking it to freeze;
    /// 0 otherwise.
    #[serde(default)]
    pub frozen_for_us: u64,
    /// Records that the source's disk has lost; the rest moves.
    #[serde(default)]
    pub damaged_records: u64,
    /// The damaged segments and offsets, for people; empty: none.
    #[serde(default)]
    pub damage: String,
}

impl MoveView {
    /// Whether the target has learnt how much there is to copy. Until then nothing is known of the rest.
    fn sized(&self) -> bool {
        self.bytes_done + self.bytes_left > 0 || !matches!(&*self.phase, "waiting" | "open")
    }

    /// Share of the bytes that are at the target, 0 to 100; an empty partition counts as copied. `None` before it is
    /// known how much there is.
    #[must_use]
    pub fn percent(&self) -> Option<u8> {
        let all = u128::from(self.bytes_done) + u128::from(self.bytes_left);
        if all == 0 {
            return self.sized().then_some(100);
        }
        u8::try_from(u128::from(self.bytes_done) * 100 / all).ok()
    }

    /// Expected time to the end of the copy, in ms, while B is known and above W.
    #[must_use]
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

/// Running and latest finished moves.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MovesView {
    /// Running; in JSON each has `percent` and `eta_ms` as well, `null` while they are not known.
    #[serde(serialize_with = "schemas::running")]
    #[schemars(with = "Vec<schemas::RunningMove>")]
    pub moves: Vec<MoveView>,
    /// Finished, latest last; a bounded history.
    pub finished: Vec<MoveView>,
}

/// One move that the planner would start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanStepView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// Owner.
    pub from: String,
    /// New owner.
    pub to: String,
    /// Why.
    pub reason: String,
    /// Size of the partition as its owner told last; 0: empty, and of older nodes also unknown.
    #[serde(default)]
    pub bytes: u64,
}

/// What the planner would do now, and why not more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanView {
    /// Moves to start now.
    pub steps: Vec<PlanStepView>,
    /// Moves that wait until running ones end.
    #[serde(default)]
    pub later: Vec<PlanStepView>,
    /// All that have to move, those included that are not listed.
    #[serde(default)]
    pub total_steps: u64,
    /// Their bytes, as far as they are known.
    #[serde(default)]
    pub total_bytes: u64,
    /// What holds something back, a sentence each.
    pub notes: Vec<String>,
    /// Of a decommission: what keeps it from ending until somebody does something about it, a sentence each.
    #[serde(default)]
    pub blocked: Vec<String>,
}

/// Where a topic's partitions are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LocationView {
    /// The topic with its partitions.
    pub topic: TopicView,
    /// The nodes that own or will own them.
    pub nodes: Vec<MemberView>,
}

/// What the cluster says to whoever hands over the disk of a node, confirmed by a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FarewellView {
    /// Whether it has removed that node, or given it up.
    pub removed: bool,
    /// Whether that node was a member only in what a replaced quorum alone knew.
    #[serde(default)]
    pub lost: bool,
    /// The identity of the cluster that answers; 0 where it is not told.
    #[serde(default)]
    pub cluster: u64,
    /// All topics, without figures.
    pub topics: Vec<TopicView>,
}

/// A partition that giving up its dead owner loses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostPartitionView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// Number of ownership changes so far.
    pub epoch: u64,
    /// Bytes on the disk as told last; `None`: nobody has told the present leader.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// Where a copy is under way, which would be given up too; empty: nowhere.
    pub target: String,
}

/// An old copy on a disk that is given up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostCopyView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// The epoch that ended.
    pub epoch: u64,
    /// How: completed, promoted or forgotten.
    pub end: String,
    /// Records from this offset on may be on that disk only. With `forgotten` those that were not
    /// acknowledged, wherever they are.
    pub from: u64,
}

/// What giving up a dead node loses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LossView {
    /// Its partitions.
    pub partitions: Vec<LostPartitionView>,
    /// Moves to it that are cancelled.
    pub inbound: u32,
    /// Accepted records in its ingress WALs as it told last.
    pub undispatched: u64,
    /// Whether it has told the present leader anything.
    pub told: bool,
    /// Old copies on its disk that were not salvaged and reclaimed yet.
    #[serde(default)]
    pub copies: Vec<LostCopyView>,
    /// How many times it has been marked dead: names the list whose loss is accepted.
    #[serde(default)]
    pub deaths: u64,
    /// What speaks against it now, and what to do first, a sentence each.
    pub notes: Vec<String>,
}
