//! The leader's record of moves that get no further, from which the planner goes around them.
//!
//! ```text
//!  running --no progress--> stuck --RETARGET_AFTER_MS--> overdue
//!                           holds no slot, and its       gets another target if it may, and
//!                           route starts no other move   its route is avoided for a while
//! ```
//!
//! A *route* is a source and a target. A new target drops the copy that the old one has made, which
//! could otherwise be promoted. So a source *in doubt* keeps its moves: one that is silent, or
//! whose disk is failing. A new leader doubts every source until it has heard from it. A single
//! move is in doubt if it has met damage at its source, or its living target has yet to report.

use crate::ids::{MonoMs, MoveId, NodeId, RaftIndex};
use crate::meta::{MetaState, MoveTarget};
use crate::moves::target::{StuckMoveReport, StuckReason};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// How long a move stays stuck before it is overdue. A restart of either end takes less.
const RETARGET_AFTER_MS: u64 = 30_000;
/// A large copy is waited for about as long as a new one would take, which at worst doubles the
/// delay.
const RECOPY_BYTES_PER_MS: u64 = 100 << 10;
/// A link that is down for this long awaits a repair, and no copy is worth a longer wait.
const RECOPY_WAIT_MAX_MS: u64 = 30 * 60_000;
/// How long a route is avoided after its last overdue move.
const AVOID_ROUTE_MS: u64 = 5 * 60_000;

/// A source and a target.
pub type Route = (NodeId, NodeId);

/// What the leader knows from a node's latest heartbeat.
#[derive(Clone, Copy, Debug)]
pub struct HeardFromNode<'a> {
    /// The metadata that the node has applied.
    pub applied: RaftIndex,
    /// Whether the heartbeat is recent.
    pub is_fresh: bool,
    /// The disk hangs, or partitions on it have failed.
    pub is_disk_failing: bool,
    /// The stuck moves into the node.
    pub stuck: &'a [StuckMoveReport],
    /// The moves into the node that have met damage on their source's disk, or suspect it.
    pub damaged: &'a [MoveId],
}

/// One stuck move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StuckMove {
    /// What it waits for.
    pub report: StuckMoveReport,
    /// It has been stuck for so long that its route is avoided.
    pub is_overdue: bool,
    /// It has been stuck for so long that a new copy is the quicker way.
    pub is_hopeless: bool,
}

/// What the planner must know of the running moves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StuckMoves {
    /// The stuck moves between living nodes.
    pub moves: BTreeMap<MoveId, StuckMove>,
    /// The routes that are taken only if there is no other.
    pub avoided_routes: BTreeSet<Route>,
    /// The sources whose moves may hold the best copies that are left.
    pub sources_in_doubt: BTreeSet<NodeId>,
    /// The moves that may hold the best copies, although their sources report no trouble.
    pub moves_in_doubt: BTreeSet<MoveId>,
}

#[derive(Clone, Copy, Debug)]
struct HeldUp {
    /// When the move became stuck, or will if its target stays behind.
    stuck_at: MonoMs,
    /// When its source was last in doubt. The source may have been the cause, so the copy gets its
    /// full time again from then on.
    doubted_at: MonoMs,
}

/// Times the stuck moves. It holds one entry for each running move and each route at most.
#[derive(Clone, Debug, Default)]
pub struct StuckMoveWatch {
    held_up: BTreeMap<MoveId, HeldUp>,
    avoided_until: BTreeMap<Route, MonoMs>,
}

impl StuckMoveWatch {
    /// Takes the latest heartbeats. A target may be behind a move for `stuck_after_ms`.
    pub fn observe<'a>(
        &mut self,
        state: &MetaState,
        heard: &dyn Fn(&NodeId) -> Option<HeardFromNode<'a>>,
        stuck_after_ms: u64,
        now: MonoMs,
    ) -> StuckMoves {
        let earlier = core::mem::take(&mut self.held_up);
        let mut found = StuckMoves::default();
        let mut overdue_routes = Vec::new();

        for (_, assignment) in state.moving_partitions() {
            let source = &assignment.owner;
            let from_source = heard(source).filter(|node| node.is_fresh);
            let is_in_doubt = from_source.is_none_or(|node| node.is_disk_failing);
            if is_in_doubt {
                found.sources_in_doubt.insert(source.clone());
            }

            let Some(target) = &assignment.target else {
                continue;
            };
            let from_target = heard(&target.node);
            let is_target_alive = state.is_alive(&target.node);
            let may_have_met_damage = from_target.map_or(is_target_alive, |node| {
                node.damaged.contains(&target.move_id)
            });
            if may_have_met_damage {
                found.moves_in_doubt.insert(target.move_id);
            }
            if !is_target_alive || !state.is_alive(source) {
                continue;
            }

            let route = (source.clone(), target.node.clone());
            let earlier = earlier.get(&target.move_id).copied();
            let Some(report) = from_target.and_then(|node| node.hold_up(target)) else {
                // A stuck move that goes on shows that its route is back.
                if earlier.is_some_and(|held_up| held_up.stuck_at <= now) {
                    self.avoided_until.remove(&route);
                }
                continue;
            };

            let mut held_up = earlier.unwrap_or(HeldUp::new(report.reason, stuck_after_ms, now));
            if is_in_doubt {
                held_up.doubted_at = now;
            }
            self.held_up.insert(target.move_id, held_up);

            if let Some(stuck) = held_up.judge(report, now) {
                overdue_routes.extend(stuck.is_overdue.then_some(route));
                found.moves.insert(target.move_id, stuck);
            }
        }

        for route in overdue_routes {
            self.avoided_until
                .insert(route, now.plus_ms(AVOID_ROUTE_MS));
        }
        self.avoided_until.retain(|_, until| now < *until);
        found
            .avoided_routes
            .extend(self.avoided_until.keys().cloned());
        found
    }
}

impl HeardFromNode<'_> {
    /// What holds up a move into this node, if anything does.
    fn hold_up(&self, target: &MoveTarget) -> Option<StuckMoveReport> {
        let mut reports = self.stuck.iter();
        let reported = reports.find(|report| report.move_id == target.move_id);
        if self.applied.0 >= target.move_id.0 {
            return reported.cloned();
        }

        Some(StuckMoveReport {
            move_id: target.move_id,
            reason: StuckReason::TargetBehind,
            staged_bytes: 0,
            error: String::new(),
        })
    }
}

impl HeldUp {
    fn new(reason: StuckReason, stuck_after_ms: u64, now: MonoMs) -> Self {
        // A target reports a move only after it has waited by itself.
        let stuck_at = match reason {
            StuckReason::TargetBehind => now.plus_ms(stuck_after_ms),
            _ => now,
        };
        Self {
            stuck_at,
            doubted_at: MonoMs(0),
        }
    }

    fn judge(self, report: StuckMoveReport, now: MonoMs) -> Option<StuckMove> {
        let recopy_ms = (report.staged_bytes / RECOPY_BYTES_PER_MS).min(RECOPY_WAIT_MAX_MS);
        let waited_since = self.stuck_at.max(self.doubted_at);

        (now >= self.stuck_at).then(|| StuckMove {
            report,
            is_overdue: now.since(self.stuck_at) >= RETARGET_AFTER_MS,
            is_hopeless: now.since(waited_since) >= RETARGET_AFTER_MS + recopy_ms,
        })
    }
}

impl StuckMove {
    /// Whether the cause may lie with this target or its links.
    pub(super) const fn may_be_fault_of_target(&self) -> bool {
        match self.report.reason {
            StuckReason::Transfer | StuckReason::TargetDisk | StuckReason::TargetBehind => true,
            StuckReason::OldCopy
            | StuckReason::SourceDead
            | StuckReason::TargetDead
            | StuckReason::Leader
            | StuckReason::Handoff => false,
        }
    }
}
