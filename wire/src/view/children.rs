//! The API types for child topics, which receive a copy of every record of their parent.

use serde::{Deserialize, Serialize};

/// Options for attaching a child topic, which then receives a copy of its parent's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Attach {
    /// The topic whose records the child receives.
    pub parent: String,
    /// The delay before the child topic gets each record: 0, or 1 s to 365 days.
    pub delay_ms: u64,
    /// Whether the child also gets the records that the parent already holds.
    pub from_start: bool,
}

/// A child topic, and how far it lags behind its parent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ChildView {
    /// The child topic's id.
    pub id: u64,
    /// The child topic's name.
    pub name: String,
    /// The id of the link between the child topic and its parent.
    pub epoch: u64,
    /// The delay before the child topic gets each record, in ms.
    pub delay_ms: u64,
    /// Records that the parent stored before this time need not be copied to the child.
    pub owed_since_ms: u64,
    /// The parent's records that the child has not received, whether due or not.
    pub lag_records: u64,
    /// The approximate size of the records that the child has not received, in bytes.
    pub lag_bytes: u64,
    /// How long the oldest record that the child lacks has been due, in ms.
    pub lag_ms: u64,
    /// Records lost to retention or damage before they were copied, since the parent's logs were
    /// opened.
    pub dropped_records: u64,
    /// Whether every partition owner responded; otherwise the lag figures are lower bounds.
    pub lag_complete: bool,
    /// How many of `lag_records` are still waiting out the child topic's delay.
    #[serde(default)]
    pub not_due_records: u64,
}
