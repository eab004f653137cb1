//! Children as clients see them.

use super::TopicView;
use serde::{Deserialize, Serialize};

/// How a child is to be attached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Attach {
    /// The topic that feeds it.
    pub parent: String,
    /// How long each record is held back: 0, or 1 s to 365 days.
    pub delay_ms: u64,
    /// It also gets what the parent still holds.
    pub from_start: bool,
}

/// A child that was just attached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct AttachedView {
    /// The child.
    #[serde(flatten)]
    pub topic: TopicView,
    /// Identity of this attachment.
    pub epoch: u64,
    /// Its first offset in each partition of the parent; empty when it begins at the start.
    pub begins: Vec<u64>,
    /// Partitions whose owners did not answer. They begin a minute before the attach, whatever `begins` says.
    pub unanswered: Vec<u64>,
}

/// A child, as its parent lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ChildView {
    /// Its incarnation.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Identity of its attachment.
    pub epoch: u64,
    /// How long each record is held back.
    pub delay_ms: u64,
    /// It is owed no record that was stored before this time.
    pub owed_since_ms: u64,
    /// Records that it has not received, due or not.
    pub lag_records: u64,
    /// About how much of the parent's logs they take.
    pub lag_bytes: u64,
    /// How long the oldest has been due.
    pub lag_ms: u64,
    /// Records that retention or damage took first, since the parent's logs were opened.
    pub dropped_records: u64,
    /// Every owner answered; otherwise the figures are lower bounds.
    pub lag_complete: bool,
    /// Of `lag_records`, those whose delay is not over.
    #[serde(default)]
    pub not_due_records: u64,
}
