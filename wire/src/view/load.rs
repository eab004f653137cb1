//! The load of nodes, and the plan that evens it out.

use super::PlanStepView;
use narad_core::load::Load;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a node's partitions store, and how fast they grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LoadView {
    /// The size of the partitions' logs.
    pub bytes: u64,
    /// Appended records, on average over about five minutes.
    pub records_per_hour: u64,
    /// Appended bytes, averaged likewise.
    #[serde(default)]
    pub written_bytes_per_s: u64,
    /// The part of `bytes` that is no load: the first 64 MiB of each partition whose topic deletes
    /// acked jobs.
    #[serde(default)]
    pub discounted_bytes: u64,
}

impl LoadView {
    /// The stored bytes that count as load.
    pub const fn counted_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.discounted_bytes)
    }
}

impl From<Load> for LoadView {
    fn from(load: Load) -> Self {
        Self {
            bytes: load.bytes,
            records_per_hour: load.records_per_hour,
            written_bytes_per_s: load.written_bytes_per_s,
            discounted_bytes: load.discounted_bytes,
        }
    }
}

/// A node's load now, and after the moves of an [`EvenOutView`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NodeOutlookView {
    /// The node's id.
    pub node: String,
    /// Its share of the cluster's load.
    pub fair: LoadView,
    /// Its present load.
    pub now: LoadView,
    /// Its expected load.
    pub after: LoadView,
}

/// The moves that would even out the nodes' load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct EvenOutView {
    /// Moves to start now.
    pub steps: Vec<PlanStepView>,
    /// Moves that are expected to follow, including those by which the leader keeps counts equal.
    pub later: Vec<PlanStepView>,
    /// Each member's load.
    pub nodes: Vec<NodeOutlookView>,
    /// Whether more moves may follow than one plan can find.
    pub partial: bool,
    /// Advice about nodes that moves cannot relieve.
    pub notes: Vec<String>,
    /// Why there is no plan yet, such as running moves; empty if there is one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waits_for: String,
}
