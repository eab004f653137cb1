//! The JSON schema of a type that narad-core owns.

use schemars::JsonSchema;

// Serde's `remote` attribute makes the build fail if these fields differ from those of narad-core's
// `Backlog`.
#[derive(serde::Deserialize, JsonSchema)]
#[serde(remote = "super::Backlog")]
#[allow(dead_code, reason = "only its schema is used")]
pub(super) struct Backlog {
    acked_ahead: u64,
    in_flight: u64,
    in_flight_for_ms: u64,
    delayed: u64,
    delayed_for_ms: u64,
    scheduled: u64,
    blocked: u64,
    /// Why the blocked records are not delivered: `key`, `paused`, `handover`, `max_leases`,
    /// `retries`, `memory`, `waiting_limit`, `clock` or `rate`.
    #[schemars(with = "Option<String>")]
    blocked_by: Option<super::Block>,
    behind_key: u64,
    spent: u64,
    duplicates: u64,
    oldest_lease_ms: u64,
    oldest_ready_ms: u64,
    pinned_bytes: u64,
}
