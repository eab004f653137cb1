//! What clients and operators see of a cluster, as plain data.
//!
//! Invariants: a view is printed as it was sent; its JSON field names are stable (fields are only
//! added) and carry their units.

mod can_stop;
mod children;
mod facts;
mod job_loss;
mod job_search;
mod keys;
mod load;
mod members;
mod moves;
mod plan;
mod queues;
mod removal_impact;
mod schedules;
mod schemas;
mod settings;
mod topics;
mod warnings;

pub use can_stop::{CanStopView, StopReasonView};
pub use children::{Attach, ChildView};
pub use facts::{Fact, FactKind};
pub use job_search::{FoundJobs, JobSearch};
pub use keys::{KeyJobs, KeysView};
pub use load::{EvenOutView, LoadView, NodeOutlookView};
pub use members::{MemberView, MembersView};
pub use moves::{Bottleneck, CopyTimesView, FreezeSplitView, MoveView, MovesView};
pub use plan::{PlanStepView, PlanView};
pub use queues::{
    CancelOutcome, ConsumerView, ConsumersView, JobAction, JobView, JobsQuery, JobsView,
    KeyPurgeView, PauseView, PurgeView, Unreached,
};
pub use removal_impact::{Count, Relation, TouchView};
pub use schedules::{Schedule, ScheduleView};
pub use settings::Settings;
pub use topics::{AttachedView, PartitionView, TopicView};

pub use narad_core::leases::{Backlog, Block, JobState};
pub use narad_core::retention::{Expiring, Retention};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Builds a view as a struct literal would, which other crates may not write for a struct that is
/// `#[non_exhaustive]`. Without `..base`, the other fields have their defaults.
#[doc(hidden)]
#[macro_export]
macro_rules! build_view {
    (@ $field:ident) => { $field };
    (@ $field:ident $value:expr) => { $value };
    ($type:path { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut built: $type = $base;
        $(built.$field = $crate::build_view!(@ $field $($value)?);)*
        built
    }};
    ($type:path { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $crate::build_view!($type { $($field $(: $value)?,)* ..Default::default() })
    };
}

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
