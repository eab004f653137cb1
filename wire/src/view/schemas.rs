//! Extra JSON fields of views: derived values, and the field names that Narad's Go implementation
//! uses.

use super::{MemberView, MoveView};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use std::borrow::Borrow;

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Member")]
pub(super) struct Member<'a, M> {
    #[serde(flatten)]
    view: &'a M,
    /// Features that wait for this member's upgrade.
    holds_back: Vec<&'static str>,
    /// Whether the node refuses records because its disk is full.
    disk_full: bool,
    owned_partitions: u32,
    outbound_moves: u32,
}

pub(super) fn serialize_members<S: Serializer, M: Borrow<MemberView> + Serialize>(
    members: &[M],
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_seq(members.iter().map(|view| {
        let member: &MemberView = view.borrow();
        Member {
            view,
            holds_back: member.features_awaiting_upgrade(),
            disk_full: member.is_disk_full(),
            owned_partitions: member.owned,
            outbound_moves: member.outbound,
        }
    }))
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "RunningMove")]
pub(super) struct RunningMove<'a, M> {
    #[serde(flatten)]
    view: &'a M,
    percent: Option<u8>,
    eta_ms: Option<u64>,
    from: &'a str,
    to: &'a str,
}

pub(super) fn serialize_running_moves<S: Serializer, M: Borrow<MoveView> + Serialize>(
    moves: &[M],
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_seq(moves.iter().map(|view| {
        let progress: &MoveView = view.borrow();
        RunningMove {
            view,
            percent: progress.percent(),
            eta_ms: progress.eta_ms(),
            from: &progress.source,
            to: &progress.target,
        }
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
