//! Why the last delivery of a waiting record failed.

use alloc::string::String;
use serde::{Deserialize, Serialize};

/// Why a record's last delivery failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureReason {
    /// The consumer's text, or ours for an expired lease.
    Text(String),
    /// The consumer gave a text, and there was no room for it.
    NotKept,
}
