//! Extra JSON fields of views: derived values, and the field names that Narad's Go implementation
//! uses.

use super::{MemberView, MoveView};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};

#[derive(Serialize, JsonSchema)]
pub(super) struct Member<'a> {
    #[serde(flatten)]
    view: &'a MemberView,
    /// Features that wait for this member's upgrade.
    holds_back: Vec<&'static str>,
    /// Whether the node refuses records because its disk is full.
    disk_full: bool,
    owned_partitions: u32,
    outbound_moves: u32,
}

pub(super) fn serialize_members<S: Serializer>(
    members: &[MemberView],
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_seq(members.iter().map(|view| Member {
        view,
        holds_back: view.features_awaiting_upgrade(),
        disk_full: view.is_disk_full(),
        owned_partitions: view.owned,
        outbound_moves: view.outbound,
    }))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct RunningMove<'a> {
    #[serde(flatten)]
    view: &'a MoveView,
    percent: Option<u8>,
    eta_ms: Option<u64>,
    from: &'a str,
    to: &'a str,
}

pub(super) fn serialize_running_moves<S: Serializer>(
    moves: &[MoveView],
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_seq(moves.iter().map(|view| RunningMove {
        view,
        percent: view.percent(),
        eta_ms: view.eta_ms(),
        from: &view.source,
        to: &view.target,
    }))
}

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
