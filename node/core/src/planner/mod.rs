//! The controller's policy: which partitions should move where.
//!
//! Invariants:
//! * a plan is a pure function of the metadata and the last reported loads and free space, so it
//!   can be recomputed at any time;
//! * a plan has the fewest moves that bring every living, non-draining member to the floor or the
//!   ceiling of its share, as far as old copies and disk space allow; a draining node is emptied to
//!   any node with space, even above a ceiling;
//! * a node whose disk is full or hangs receives nothing, and the others share what it cannot take;
//! * a moving partition counts at its target and is left alone, unless it is stuck or its drain
//!   was cancelled;
//! * no plan drops what may be the best copy: if a move's source is silent or its disk is failing,
//!   the target's copy may soon be the only one, so code that cancels or redirects a move must
//!   first ask `may_be_best_copy`;
//! * every step gets closer to balance, so replanning reaches a fixpoint and never oscillates;
//! * preferences (child apart from its parent, topics spread, even load, fewest bytes) choose
//!   among equally short plans and never lengthen one, so load alone starts no move;
//! * a node that has just joined gets some of its steps only a few seconds later.

mod candidates;
mod choose;
mod disks;
mod drain;
mod even_out;
mod joins;
mod loads;
mod notes;
mod preview;
mod queue;
mod shares;
mod skew;
mod slots;
mod stuck_drains;
mod stuck_moves;
mod verdict;
mod view;

#[cfg(test)]
mod tests;

pub use disks::{DiskCondition, ReportedDiskUsage};
pub use drain::{
    BlockerNeedingOperator, NodeRemovalObstacle, RaftMembershipView, RemainingDataReport,
    blockers_needing_operator, list_node_removal_obstacles,
};
pub use even_out::{EvenOutObstacle, EvenOutPlan, EvenOutStep, NodeOutlook, plan_even_out};
pub use joins::JoinWatch;
pub use notes::{HumanReadableBytes, PlanNote, StuckOutlook, StuckRoute, write_dead_target_note};
pub use preview::{DrainTotals, preview_drain, with_draining};
pub use queue::PendingMoveQueue;
pub use skew::{Cure, Remedy, Skew};
pub use slots::{ConcurrentMoveLimits, ConcurrentMoveSlots, move_weight_for_size};
pub use stuck_drains::{DrainState, StuckDrains};
pub use stuck_moves::{HeardFromNode, Route, StuckMove, StuckMoveWatch, StuckMoves};
pub use verdict::{PlacementVerdict, judge_placement, places_partitions};

use crate::ids::{Epoch, HandoffId, MoveId, NodeId, PartitionKey, RaftIndex};
use crate::load::Load;
use crate::meta::{Command, MetaState};
use alloc::vec::Vec;
use core::fmt;
use slots::MoveInSlot;
use view::PlacementModel;

/// The maximum number of moves that one planning pass computes, however large the imbalance,
/// because the pass runs on the control core between heartbeats. Further steps are planned once
/// these have moved.
pub const PLAN_STEPS_MAX: usize = 4_096;

/// Why a partition should move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// The target of the partition's running move is dead or draining, or its disk hangs.
    Retarget,
    /// The partition's running move gets no further.
    Stuck,
    /// The owner is draining.
    Drain,
    /// The owner holds more than its share.
    Balance,
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Retarget => "the former target cannot receive any more",
            Self::Stuck => "the move to the former target is stuck",
            Self::Drain => "the owner is being drained",
            Self::Balance => "the owner holds more than its share",
        })
    }
}

/// One step of a plan: a partition and its new target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The partition to move.
    pub key: PartitionKey,
    /// The owner at planning time.
    pub owner: NodeId,
    /// The epoch at planning time.
    pub epoch: Epoch,
    /// The running move that this one replaces.
    pub replaces: Option<MoveId>,
    /// The applied index of the state that was planned on.
    pub seen: RaftIndex,
    /// The node that receives the partition.
    pub target: NodeId,
    /// The reason shown to operators; it also orders the steps.
    pub reason: MoveReason,
    /// The partition's reported size.
    pub bytes: u64,
}

impl PlannedMove {
    /// Reserves this move's share of the limit on concurrent moves, if that is free.
    fn take_slot(&self, slots: &mut ConcurrentMoveSlots) -> bool {
        let is_free = slots.can_start_move(&self.owner, &self.target, self.bytes);
        if is_free {
            let owner = self.owner.clone();
            let target = self.target.clone();
            let bytes = self.bytes;
            slots.add_running_move(
                self.key,
                MoveInSlot {
                    owner,
                    target,
                    bytes,
                },
            );
        }
        is_free
    }

    /// The Raft command that starts the planned move.
    pub fn to_raft_command(&self) -> Command {
        Command::SetTarget {
            key: self.key,
            owner: self.owner.clone(),
            epoch: self.epoch,
            replaces: self.replaces,
            seen: self.seen,
            target: self.target.clone(),
            manual: false,
        }
    }
}

/// The scope of a planned cancellation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveCancelScope {
    /// Cancel only the final handoff of ownership. The move continues, or is replanned in a later
    /// pass.
    Handoff(HandoffId),
    /// Cancel the whole move, because the plan has no better target for the partition.
    Move(MoveId),
}

/// Why a handoff or move is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CancelReason {
    /// The owner is dead, so the handoff cannot finish.
    OwnerDead,
    /// The target is dead.
    TargetDead,
    /// The target is draining.
    TargetDraining,
    /// The target's disk hangs.
    TargetHangs,
    /// The owner's drain was cancelled.
    DrainCancelled,
}

impl fmt::Display for CancelReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OwnerDead => "the owner is dead",
            Self::TargetDead => "the target is dead",
            Self::TargetDraining => "the target is being drained",
            Self::TargetHangs => "the target's disk hangs",
            Self::DrainCancelled => "the owner's drain was cancelled",
        })
    }
}

/// One handoff or move to cancel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedMoveCancellation {
    /// The moving partition.
    pub key: PartitionKey,
    /// The handoff or move, by id.
    pub what: MoveCancelScope,
    /// The reason shown to operators.
    pub reason: CancelReason,
}

impl PlannedMoveCancellation {
    /// The command that carries the cancellation out.
    pub const fn to_raft_command(&self) -> Command {
        let key = self.key;
        match self.what {
            MoveCancelScope::Handoff(handoff_id) => Command::CancelHandoff { key, handoff_id },
            MoveCancelScope::Move(move_id) => Command::ClearTarget {
                key,
                move_id,
                no_room: false,
            },
        }
    }
}

/// The controller's next actions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebalancePlan {
    /// The moves to start now, within the limits on concurrent moves.
    pub steps: Vec<PlannedMove>,
    /// Handoffs and moves to cancel now.
    pub cancels: Vec<PlannedMoveCancellation>,
    /// Planned moves that wait because of the limits on concurrent moves, in starting order.
    pub later: Vec<PlannedMove>,
    /// Planned moves that wait in case more nodes join. A later plan starts or replaces them.
    pub held: Vec<PlannedMove>,
    /// The number of partitions that must move beyond the computed steps.
    pub more: usize,
    /// The estimated bytes of the partitions that must move but have no planned move yet.
    pub more_bytes: u64,
    /// Explanations of delays, or of an empty plan.
    pub notes: Vec<PlanNote>,
    /// The concurrency slots in use once the planned moves have begun.
    pub slots: ConcurrentMoveSlots,
}

impl RebalancePlan {
    /// Whether the plan has no steps, cancellations or waiting steps.
    pub const fn is_balanced(&self) -> bool {
        self.steps.is_empty()
            && self.cancels.is_empty()
            && self.later.is_empty()
            && self.held.is_empty()
    }
}

/// Computes a plan for `state`. Without `disks`, every partition fits everywhere. The target checks
/// its own disk again before it copies.
pub fn compute_rebalance_plan(
    state: &MetaState,
    disks: Option<ReportedDiskUsage<'_>>,
    limits: ConcurrentMoveLimits,
) -> RebalancePlan {
    // A planning pass visits every partition, so a larger cluster amortizes that over more steps.
    let partitions: usize = state
        .topics
        .values()
        .map(|topic| topic.partitions.len())
        .sum();
    let max_steps = limits
        .max_in_flight
        .saturating_mul(8 * limits.small_per_slot)
        .max(partitions / 64)
        .clamp(64, PLAN_STEPS_MAX);
    plan_with_step_limit(state, disks, limits, max_steps)
}

/// Like [`compute_rebalance_plan`], but computes up to `max_steps` steps (at most
/// [`PLAN_STEPS_MAX`]), for displaying later moves.
pub fn plan_with_step_limit(
    state: &MetaState,
    disks: Option<ReportedDiskUsage<'_>>,
    limits: ConcurrentMoveLimits,
    max_steps: usize,
) -> RebalancePlan {
    let mut view = PlacementModel::new(state, disks);
    let loads_before = view.loads.held.clone();
    let mut plan = RebalancePlan::default();

    let chosen = if state.rebalance_paused {
        view.add_plan_note(PlanNote::Paused);
        Vec::new()
    } else {
        let max_steps = max_steps.min(PLAN_STEPS_MAX);
        // Balancing moves are normally planned together with drains, so that they can use the
        // concurrency that drains leave.
        let mut chosen = choose::choose_rebalance_moves(&mut view, max_steps, false);
        // Plan again with the drains first, so that they get the disk space that they need.
        if chosen.may_block_drain {
            view = PlacementModel::new(state, disks);
            chosen = choose::choose_rebalance_moves(&mut view, max_steps, true);
        }
        (plan.more, plan.more_bytes) = chosen.more;
        chosen.steps
    };

    view.collect_cancellations(&chosen, &mut plan.cancels);
    let moving = view.holders.len();
    emit(&mut view, chosen, loads_before, limits, &mut plan);

    if !plan.later.is_empty() {
        view.add_plan_note(PlanNote::Waiting {
            steps: plan.later.len(),
        });
    }
    if !plan.held.is_empty() {
        view.add_plan_note(PlanNote::AwaitsJoins {
            steps: plan.held.len(),
        });
    }
    if plan.more > 0 {
        view.add_plan_note(PlanNote::More {
            partitions: plan.more,
        });
    }
    plan.notes = view.into_notes();
    if plan.is_balanced() && plan.notes.is_empty() {
        plan.notes.push(PlanNote::Balanced { moving });
    }

    plan
}

/// Puts as many steps into `plan.steps` as there are slots, and the rest into `plan.later`.
/// Retargets go first, then drains, then balance. `loads` are those of the nodes before any step.
fn emit(
    view: &mut PlacementModel<'_>,
    mut chosen: Vec<view::ChosenPartitionMove>,
    mut loads: Vec<Load>,
    limits: ConcurrentMoveLimits,
    plan: &mut RebalancePlan,
) {
    chosen.sort_by_key(|step| step.reason);
    plan.slots = ConcurrentMoveSlots::new(limits, view.blocked_routes());
    for (key, holder) in view.holders.drain(..) {
        plan.slots.add_running_move(key, holder);
    }

    for step in chosen {
        let planned = PlannedMove {
            key: step.item.key,
            owner: view.nodes[step.item.owner].clone(),
            epoch: step.item.epoch,
            replaces: step.item.replaces,
            seen: view.applied,
            target: view.nodes[step.target].clone(),
            reason: step.reason,
            bytes: step.item.bytes,
        };

        let target_load = &mut loads[step.target];
        if step.reason == MoveReason::Balance && view.has_first_part(step.target, *target_load) {
            plan.held.push(planned);
            continue;
        }

        *target_load = target_load.plus(step.item.load);
        if !step.item.withheld && planned.take_slot(&mut plan.slots) {
            plan.steps.push(planned);
        } else {
            plan.later.push(planned);
        }
    }
}
