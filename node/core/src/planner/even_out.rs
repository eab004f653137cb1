//! Plans the manual moves that even out the load of a cluster whose counts are already equal.
//!
//! A manual move usually leaves its target with a partition too many, and the controller then moves
//! another one back. Nothing tells it which, so each candidate is tried on the model together with
//! the controller's own answer. The pair is kept if it lowers the excess, without crowding a topic
//! or bringing a child to its parent. Since the controller restores the counts, the operator can
//! stop after any move.

use super::choose::choose_rebalance_moves;
use super::loads::millionths;
use super::skew::{Skew, explain_skew, skewed_kinds};
use super::view::{MovablePartition, PlacementModel};
use super::{ConcurrentMoveLimits, ReportedDiskUsage};
use crate::ids::{NodeId, PartitionKey};
use crate::load::{Load, LoadKind};
use crate::meta::MetaState;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::fmt;

/// The most moves in one plan, so that all can be listed. The next plan continues.
const STEPS_MAX: usize = 900;

/// The most partitions that one plan visits, which takes a few tenths of a second.
const VISITS_MAX: usize = 10_000_000;

/// How many of a node's partitions are paired with each target, the most relieving first.
const PARTITIONS_COMPARED_MAX: usize = 64;

/// How many of a node's best moves are tried before the node is given up.
const TRIALS_MAX: usize = 32;

/// A move must lower the excess by this part of a mean partition's weight.
const GAIN_MIN: f64 = 0.05;

/// It must also lower the excess by this much for each share of bytes that is copied.
const GAIN_PER_COPIED_SHARE: f64 = 0.05;

/// A plan is worth beginning if it takes this part of a share off a node that is far above it. The
/// moves then go on well below that threshold, so that noise in the rates causes no second run.
const RELIEF_MIN: f64 = 0.1;

/// Why the load cannot be evened out now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvenOutObstacle {
    /// Rebalancing is paused, so the counts would not be restored.
    Paused,
    /// The member is dead, so the shares are about to change.
    Dead(NodeId),
    /// The member is draining.
    Draining(NodeId),
    /// The member's disk hangs.
    Hung(NodeId),
    /// Moves are running, or the controller is about to start some.
    Moving,
    /// The member has not reported all of its load.
    Unreported(NodeId),
}

impl fmt::Display for EvenOutObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => f.write_str("rebalancing is paused"),
            Self::Dead(node) => write!(f, "{node} is dead"),
            Self::Draining(node) => write!(f, "{node} is draining"),
            Self::Hung(node) => write!(f, "the disk of {node} hangs"),
            Self::Moving => {
                f.write_str("moves are running or planned, as narad cluster plan shows")
            }
            Self::Unreported(node) => {
                write!(
                    f,
                    "{node} has not reported all of its partitions to the leader"
                )
            }
        }
    }
}

/// One move of an [`EvenOutPlan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvenOutStep {
    /// The partition to move.
    pub key: PartitionKey,
    /// The partition's owner.
    pub owner: NodeId,
    /// The node that receives it.
    pub target: NodeId,
    /// The partition's size.
    pub bytes: u64,
    /// Whether the operator starts the move. The controller is expected to make the others.
    pub is_manual: bool,
}

/// A node's load now and after an [`EvenOutPlan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOutlook {
    /// The node.
    pub node: NodeId,
    /// Its fair share.
    pub fair: Load,
    /// What it holds now.
    pub now: Load,
    /// What it would hold after the moves.
    pub after: Load,
}

impl NodeOutlook {
    /// Whether the node is far above its share, and the moves take at least `relief` off it.
    fn is_relieved_by(&self, relief: f64) -> bool {
        skewed_kinds(self.now, self.fair)
            .any(|(kind, multiple)| multiple - self.after.multiple_of(self.fair, kind) >= relief)
    }
}

/// The moves that even out the load, and their expected result.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EvenOutPlan {
    /// Manual moves that can start together.
    pub steps: Vec<EvenOutStep>,
    /// The moves that are expected to follow.
    pub later: Vec<EvenOutStep>,
    /// More moves may follow than one plan can find.
    pub is_partial: bool,
    /// Each member's load.
    pub nodes: Vec<NodeOutlook>,
    /// The nodes that are far above their share, and what would help.
    pub skews: Vec<Skew>,
}

/// Plans the moves that even out the load. Unless `has_begun`, the plan is empty if its moves would
/// gain little.
///
/// # Errors
/// [`EvenOutObstacle`] unless the cluster is healthy and at rest.
pub fn plan_even_out(
    state: &MetaState,
    disks: ReportedDiskUsage<'_>,
    limits: ConcurrentMoveLimits,
    has_begun: bool,
) -> Result<EvenOutPlan, EvenOutObstacle> {
    let mut view = model_at_rest(state, disks)?;
    let before = view.loads.held.clone();
    let mut plan = EvenOutPlan {
        nodes: outlooks(&view, &before),
        ..EvenOutPlan::default()
    };
    if !has_begun && !plan.nodes.iter().any(|node| node.is_relieved_by(0.0)) {
        return Ok(plan);
    }

    let (steps, is_partial) = choose_steps(&mut view);
    let nodes = outlooks(&view, &before);

    // A partial plan shows only the beginning of the relief.
    let relief = if is_partial { f64::EPSILON } else { RELIEF_MIN };
    let relieved = Vec::from_iter(nodes.iter().map(|node| node.is_relieved_by(relief)));
    plan.skews = (0..nodes.len())
        .filter_map(|node| explain_skew(state, &view, node, before[node], relieved[node]))
        .collect();

    if has_begun || relieved.contains(&true) {
        (plan.steps, plan.later) = split_first_round(steps, limits);
        plan.is_partial = is_partial;
        plan.nodes = nodes;
    }
    Ok(plan)
}

fn model_at_rest<'a>(
    state: &'a MetaState,
    disks: ReportedDiskUsage<'a>,
) -> Result<PlacementModel<'a>, EvenOutObstacle> {
    if state.rebalance_paused {
        return Err(EvenOutObstacle::Paused);
    }
    for (id, member) in state.members.iter() {
        if !state.is_alive(id) {
            return Err(EvenOutObstacle::Dead(id.clone()));
        } else if member.draining {
            return Err(EvenOutObstacle::Draining(id.clone()));
        } else if disks.hung.contains(id) {
            return Err(EvenOutObstacle::Hung(id.clone()));
        }
    }
    if !state.moving_partitions().is_empty() {
        return Err(EvenOutObstacle::Moving);
    }

    let mut view = PlacementModel::new(state, Some(disks));
    for (node, items) in view.movable.iter().enumerate() {
        if !view.free_space_is_known(node) || items.iter().any(|item| !item.size_known) {
            return Err(EvenOutObstacle::Unreported(view.nodes[node].clone()));
        }
    }

    match choose_rebalance_moves(&mut view, 1, false).steps.is_empty() {
        true => Ok(view),
        false => Err(EvenOutObstacle::Moving),
    }
}

fn outlooks(view: &PlacementModel<'_>, before: &[Load]) -> Vec<NodeOutlook> {
    let outlook = |node: usize| NodeOutlook {
        node: view.nodes[node].clone(),
        fair: view.loads.fair[node].unwrap_or_default(),
        now: before[node],
        after: view.loads.held[node],
    };

    (0..before.len()).map(outlook).collect()
}

/// Relieves the worst node again and again. Also returns whether a bound ended the search.
fn choose_steps(view: &mut PlacementModel<'_>) -> (Vec<EvenOutStep>, bool) {
    let partitions = view.counts.iter().sum::<usize>().max(1);
    let mean_weight = view.nodes.len() as f64 / partitions as f64;
    let mut is_given_up = vec![false; view.nodes.len()];
    let mut steps = Vec::new();
    let mut visits = 0;

    while steps.len() < STEPS_MAX && visits < VISITS_MAX {
        // Past jobs weigh here as they do for the controller, whose answer must be foreseen. But
        // they are no reason to move anything.
        let excess = |node: &usize| {
            let present = Load {
                past_records: 0,
                ..view.loads.held[*node]
            };
            millionths(view.loads.excess(*node, present))
        };
        let sources = (0..view.nodes.len()).filter(|node| !is_given_up[*node] && excess(node) > 0);
        let Some(source) = sources.max_by_key(excess) else {
            return (steps, false);
        };

        let mut candidates = rank_candidates(view, source, mean_weight).into_iter();
        let exchange = candidates.find_map(|(index, target)| {
            visits += partitions;
            try_exchange(view, source, index, target, GAIN_MIN * mean_weight)
        });

        is_given_up[source] = exchange.is_none();
        steps.extend(exchange.into_iter().flatten());
    }
    (steps, true)
}

/// The most promising moves off `source`, as indexes of its partitions with their targets.
fn rank_candidates(
    view: &PlacementModel<'_>,
    source: usize,
    mean_weight: f64,
) -> Vec<(usize, usize)> {
    let items = &view.movable[source];
    let loads = &view.loads;

    // Beside one huge partition, even a tiny one lowers the excess. It is not worth two moves.
    let is_heavy = |index: &usize| loads.weight(items[*index].load) >= mean_weight / 2.0;
    let excess_without = |index: usize| {
        millionths(loads.excess(source, loads.held[source].minus(items[index].load)))
    };
    let heavy = (0..items.len()).filter(is_heavy);
    let mut heavy = Vec::from_iter(heavy.map(|index| (excess_without(index), index)));
    heavy.sort_unstable();
    heavy.truncate(PARTITIONS_COMPARED_MAX);

    let mut ranked = Vec::new();
    for (_, index) in heavy {
        let item = &items[index];
        let targets = (0..view.nodes.len()).filter(|node| !loads.is_overloaded[*node]);
        for target in targets.filter(|node| view.partition_fits_on_node(item, *node)) {
            let cost = loads.move_cost(item.load, source, target);
            let keeps_apart = view.parent_child_colocation_cost(item, target) <= 0
                && view.topic_spread_cost(item, target) < 0;

            // A move that is bad by itself may be made good by the one that comes back.
            let is_good = Reverse((cost < 0, keeps_apart));
            ranked.push((
                (is_good, cost, loads.crowding(item.load, target)),
                (index, target),
            ));
        }
    }

    ranked.sort_unstable();
    ranked.truncate(TRIALS_MAX);
    ranked.into_iter().map(|(_, candidate)| candidate).collect()
}

/// Makes a move and the controller's answer in the model, and undoes both unless they help.
fn try_exchange(
    view: &mut PlacementModel<'_>,
    source: usize,
    index: usize,
    target: usize,
    gain_min: f64,
) -> Option<Vec<EvenOutStep>> {
    let before = view.loads.held.clone();
    let item = view.movable[source].remove(index)?;
    view.simulate_move(&item, source, target);
    let (mut colocation, mut crowding) = placement_costs(view, &item, target);

    let mut moves = vec![(item, target)];
    if let Some(answer) = choose_rebalance_moves(view, 1, false).steps.pop() {
        let (more_colocation, more_crowding) = placement_costs(view, &answer.item, answer.target);
        colocation += more_colocation;
        crowding += more_crowding;
        moves.push((answer.item, answer.target));
    }

    let cost_at = |node: usize| {
        view.loads
            .change_cost(node, before[node], view.loads.held[node])
    };
    let cost: f64 = (0..before.len()).map(cost_at).sum();
    let moved: Load = moves.iter().map(|(item, _)| item.load).sum();
    let copied = Load {
        bytes: moved.amount(LoadKind::Bytes),
        ..Load::default()
    };
    let price = gain_min + GAIN_PER_COPIED_SHARE * view.loads.weight(copied);

    if colocation > 0 || crowding > 0 || -cost < price {
        for (item, target) in moves.into_iter().rev() {
            view.simulate_move(&item, target, item.owner);
            make_movable(view, item);
        }
        return None;
    }

    let moves = moves.into_iter().zip([true, false]);
    Some(Vec::from_iter(moves.map(|((item, target), is_manual)| {
        finish_move(view, item, target, is_manual)
    })))
}

/// Ends a move in the model. Later rounds may move the partition again, so this plan may too.
fn finish_move(
    view: &mut PlacementModel<'_>,
    mut item: MovablePartition,
    target: usize,
    is_manual: bool,
) -> EvenOutStep {
    let step = EvenOutStep {
        key: item.key,
        owner: view.nodes[item.owner].clone(),
        target: view.nodes[target].clone(),
        bytes: item.bytes,
        is_manual,
    };

    for earlier in &mut view.movable[target] {
        earlier.is_latest_arrival = false;
    }
    item.owner = target;
    item.mark_as_latest_arrival();
    make_movable(view, item);
    step
}

fn make_movable(view: &mut PlacementModel<'_>, item: MovablePartition) {
    let items = &mut view.movable[item.owner];
    items.insert(items.partition_point(|other| other.key < item.key), item);
}

/// After a move in the model: how many more pairs share a node, of parent and child, and of
/// partitions of one topic.
fn placement_costs(
    view: &PlacementModel<'_>,
    item: &MovablePartition,
    target: usize,
) -> (i64, i64) {
    (
        view.parent_child_colocation_cost(item, target),
        view.topic_spread_cost(item, target) - 1,
    )
}

/// Splits off the manual moves whose nodes no earlier move touches. They take at most half of the
/// slots, and leave the others for the moves back.
fn split_first_round(
    steps: Vec<EvenOutStep>,
    limits: ConcurrentMoveLimits,
) -> (Vec<EvenOutStep>, Vec<EvenOutStep>) {
    let mut slots = (limits.max_in_flight / 2).max(1);
    let mut touched = BTreeSet::new();

    steps.into_iter().partition(|step| {
        let is_owner_free = touched.insert(step.owner.clone());
        let is_target_free = touched.insert(step.target.clone());

        let starts = step.is_manual && is_owner_free && is_target_free && slots > 0;
        slots -= usize::from(starts);
        starts
    })
}
