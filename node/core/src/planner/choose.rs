//! Chooses the steps of a rebalancing plan: which partition moves to which node.
//!
//! Invariants: no node is filled above the ceiling of its share or emptied below its share; the
//! ceilings stay with the fullest nodes, which minimizes the number of steps; among minimal plans,
//! the cheapest by [`Cost`] is taken. The one exception: a node is filled above its ceiling if a
//! draining node would otherwise keep a partition that fits there. Later moves restore the balance.

use super::candidates::select_move_candidates;
use super::shares::Shares;
use super::view::{ChosenPartitionMove, MovablePartition, PlacementModel, PlacementObstacle};
use super::{MoveReason, PlanNote};
use crate::ids::PartitionKey;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// Ranks candidate moves by its fields in order; smaller is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    is_route_avoided: bool,
    colocation: i64,
    overload: i64,
    undoes_latest_arrival: bool,
    topic_spread: i64,
    is_new_move: bool,
    excess: i64,
    bytes: u64,
    target_crowding: i64,
    target_count: usize,
    tie_break: (PartitionKey, usize),
}

/// Orders the partitions of a draining node: fewest possible targets first, then largest, since the
/// remaining space may still suit smaller ones. Of those that fit everywhere, the heaviest goes
/// first.
type Tightness = (usize, Reverse<u64>);

/// A source node and an index into its movable partitions.
type ItemIndex = (usize, usize);

/// The most unplaceable partitions of a node for which the planner makes space by redirecting
/// planned moves. Each is compared with all moves; the next planning pass continues.
const REDIRECT_MAX: usize = 64;

/// The maximum number of comparisons in one pass; the next pass continues. This is a few tenths of
/// a second on the control core, which must also answer heartbeats.
const COMPARISONS_MAX: usize = 2_000_000;

/// Scanned partitions that count as one comparison. Finding candidates and removing the chosen one
/// is a linear memory scan, while a comparison takes several map lookups.
const SCANNED_PER_COMPARISON: usize = 16;

/// How many topics the planner compares to choose a draining node's next move. All partitions
/// leave, and the heaviest are at the front.
const DRAINED_TOPICS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct ChosenRebalanceMoves {
    pub(super) steps: Vec<ChosenPartitionMove>,
    /// The number of partitions that must move beyond these steps, and their known bytes.
    pub(super) more: (usize, u64),
    /// A draining node is stuck, and balancing moves may have taken the disk space that it needs.
    pub(super) may_block_drain: bool,
}

/// Chooses up to `max_steps` steps and applies them to `view`. With `drains_first`, no balance step
/// is chosen until every draining node is empty or stuck.
pub(super) fn choose_rebalance_moves(
    view: &mut PlacementModel<'_>,
    max_steps: usize,
    drains_first: bool,
) -> ChosenRebalanceMoves {
    let mut steps = view.retarget_stuck_moves();
    let unplaceable = remove_unplaceable(view);
    let Some(mut shares) = Shares::new(view) else {
        return ChosenRebalanceMoves::default();
    };

    let mut is_stuck = vec![false; view.nodes.len()];
    let is_pass_full = |shares: &Shares, steps: &[ChosenPartitionMove]| {
        steps.len() >= max_steps
            || (shares.comparisons.get() >= COMPARISONS_MAX && !steps.is_empty())
    };

    // Each round takes one step from every node with a surplus, so that a large node cannot take
    // all slots of a pass. Draining nodes go first, because they have the least choice.
    loop {
        let mut sources: Vec<usize> = (0..view.nodes.len())
            .filter(|node| !is_stuck[*node] && shares.surplus(view, *node) > 0)
            .collect();
        if sources.is_empty() || is_pass_full(&shares, &steps) {
            break;
        }

        sources.sort_by_key(|node| view.receives[*node]);
        if drains_first && !view.receives[sources[0]] {
            sources.retain(|node| !view.receives[*node]);
        }
        for source in sources {
            if is_pass_full(&shares, &steps) {
                break;
            }
            is_stuck[source] = !shed_one(view, &mut shares, &mut steps, source);
        }
    }

    // Only some of the tied nodes can keep the rounded-up share. Those with the cheapest moves give
    // it up.
    while shares.tied_down > 0 && !is_pass_full(&shares, &steps) {
        let ceiling = shares.floor + 1;
        let sources: Vec<usize> = (0..view.nodes.len())
            .filter(|node| shares.tied[*node] && view.counts[*node] == ceiling)
            .collect();
        let Some((item_index, target)) = best(view, &shares, &sources) else {
            break;
        };
        shares.tied[item_index.0] = false;
        shares.tied_down -= 1;
        steps.push(take(view, &mut shares, item_index, target));
    }

    let mut remaining = remaining_moves(view, &shares, &is_stuck);
    if is_pass_full(&shares, &steps) {
        remaining.0 += shares.tied_down;
    }
    note_stuck(view, &shares, &is_stuck, unplaceable);
    swap_targets(view, &mut steps);

    let may_block_drain = (0..view.nodes.len()).any(|node| is_stuck[node] && !view.receives[node])
        && steps.iter().any(|step| view.receives[step.item.owner]);
    ChosenRebalanceMoves {
        steps,
        more: remaining,
        may_block_drain,
    }
}

/// Removes the partitions of draining nodes that fit nowhere, so that shares count only partitions
/// that can be placed.
fn remove_unplaceable(view: &mut PlacementModel<'_>) -> Vec<MovablePartition> {
    let mut unplaceable = Vec::new();
    for source in 0..view.nodes.len() {
        if view.receives[source] {
            continue;
        }
        let items = core::mem::take(&mut view.movable[source]);
        for item in items {
            if (0..view.nodes.len()).any(|node| view.partition_fits_on_node(&item, node)) {
                view.movable[source].push_back(item);
            } else {
                unplaceable.push(item);
            }
        }
    }
    unplaceable
}

/// Plans one partition move away from `source`; false if none is possible.
fn shed_one(
    view: &mut PlacementModel<'_>,
    shares: &mut Shares,
    steps: &mut Vec<ChosenPartitionMove>,
    source: usize,
) -> bool {
    if let Some((item_index, target)) = best(view, shares, &[source]) {
        steps.push(take(view, shares, item_index, target));
        return true;
    }
    if view.receives[source] {
        return false;
    }

    // A draining node has to become empty, so try harder: first within the shares, then beyond.
    if redirect_step(view, shares, steps, source, true) {
        return true;
    }

    // A node that has not reported yet, as after a change of leader, may have space within its
    // share.
    let all_reported =
        (0..view.nodes.len()).all(|node| !view.receives[node] || view.free_space_is_known(node));
    all_reported
        && (overfill(view, shares, steps, source)
            || redirect_step(view, shares, steps, source, false))
}

/// The cheapest partition move out of `sources`. For a draining source, [`Tightness`] ranks first.
fn best(
    view: &PlacementModel<'_>,
    shares: &Shares,
    sources: &[usize],
) -> Option<(ItemIndex, usize)> {
    let targets: Vec<usize> = (0..view.nodes.len())
        .filter(|node| shares.is_below_share(view, *node))
        .collect();
    // The partition size that fits on every target; `None` if one has not reported.
    let room_everywhere = targets
        .iter()
        .map(|target| view.free_bytes_by_node_index(*target))
        .min()?;

    let mut best_move: Option<((Tightness, Cost), ItemIndex, usize)> = None;
    for source in sources {
        let items = &view.movable[*source];
        let topics_max = if view.receives[*source] {
            usize::MAX
        } else {
            DRAINED_TOPICS_MAX
        };
        let (candidates, scanned) =
            select_move_candidates(items, shares.largest[*source], room_everywhere, topics_max);
        let pair_count = candidates.len().saturating_mul(targets.len());
        shares.count_comparisons(pair_count.saturating_add(scanned / SCANNED_PER_COMPARISON));

        for index in candidates {
            let item = &items[index];
            let fitting_targets: Vec<usize> = targets
                .iter()
                .copied()
                .filter(|target| view.partition_fits_on_node(item, *target))
                .collect();
            let tightness = if view.receives[*source] {
                (targets.len(), Reverse(0))
            } else if fitting_targets.len() == targets.len() {
                (targets.len(), item.drain_order(&view.loads))
            } else {
                (fitting_targets.len(), Reverse(item.bytes))
            };

            // No cost can make up for a worse tightness.
            if best_move
                .as_ref()
                .is_some_and(|((best_tightness, _), ..)| *best_tightness < tightness)
            {
                continue;
            }
            for target in fitting_targets {
                let rank = (tightness, cost(view, item, target));
                if best_move
                    .as_ref()
                    .is_none_or(|(best_rank, ..)| rank < *best_rank)
                {
                    best_move = Some((rank, (*source, index), target));
                }
            }
        }
    }

    best_move.map(|(_, item_index, target)| (item_index, target))
}

fn cost(view: &PlacementModel<'_>, item: &MovablePartition, target: usize) -> Cost {
    Cost {
        is_route_avoided: view.is_route_avoided(item.owner, target),
        colocation: view.parent_child_colocation_cost(item, target),
        overload: view.loads.overload_cost(item.load, target),
        undoes_latest_arrival: item.is_latest_arrival,
        topic_spread: view.topic_spread_cost(item, target),
        is_new_move: item.replaces.is_none(),
        excess: view.loads.move_cost(item.load, item.owner, target),
        bytes: item.bytes,
        target_crowding: view.loads.crowding(item.load, target),
        target_count: view.counts[target],
        tie_break: (item.key, target),
    }
}

/// Redirects an earlier step to another node, so that a partition of `source` fits on that step's
/// former target. If `within_share`, the other node must be below its share.
fn redirect_step(
    view: &mut PlacementModel<'_>,
    shares: &mut Shares,
    steps: &mut Vec<ChosenPartitionMove>,
    source: usize,
    within_share: bool,
) -> bool {
    let item_count = view.movable[source].len().min(REDIRECT_MAX);
    shares.count_comparisons(item_count.saturating_mul(steps.len()));
    for item_index in 0..item_count {
        let item = &view.movable[source][item_index];
        let redirection = steps.iter().enumerate().find_map(|(step_index, step)| {
            if !view.fits_after_freeing_bytes(item, step.target, step.item.bytes) {
                return None;
            }
            let new_targets = (0..view.nodes.len()).filter(|new_target| {
                *new_target != step.target
                    && (!within_share || shares.is_below_share(view, *new_target))
                    && view.partition_fits_on_node(&step.item, *new_target)
            });
            let new_target = new_targets.min_by_key(|new_target| view.counts[*new_target])?;
            Some((step_index, new_target))
        });

        if let Some((step_index, new_target)) = redirection {
            let target = steps[step_index].target;
            view.simulate_move(&steps[step_index].item, target, new_target);
            steps[step_index].target = new_target;
            shares.filled(view, new_target);
            steps.push(take(view, shares, (source, item_index), target));
            return true;
        }
    }
    false
}

/// Plans a move to the node with disk space and the fewest partitions, even beyond its share.
fn overfill(
    view: &mut PlacementModel<'_>,
    shares: &mut Shares,
    steps: &mut Vec<ChosenPartitionMove>,
    source: usize,
) -> bool {
    let pairs = view.movable[source].len().saturating_mul(view.nodes.len());
    shares.count_comparisons(pairs);

    // The target with the fewest partitions wins, and of its moves the cheapest.
    let mut best_move = None;
    for (item_index, item) in view.movable[source].iter().enumerate() {
        for target in 0..view.nodes.len() {
            if !view.partition_fits_on_node(item, target) {
                continue;
            }
            let rank = (view.counts[target], cost(view, item, target));
            if best_move.is_none_or(|(best_rank, _, _)| rank < best_rank) {
                best_move = Some((rank, item_index, target));
            }
        }
    }

    let Some((_, item_index, target)) = best_move else {
        return false;
    };
    steps.push(take(view, shares, (source, item_index), target));
    true
}

/// Moves a partition to `target` in the model, and returns that step.
fn take(
    view: &mut PlacementModel<'_>,
    shares: &mut Shares,
    (source, item_index): ItemIndex,
    target: usize,
) -> ChosenPartitionMove {
    // Preserve the order, so that each topic's partitions stay together.
    let item = view.movable[source]
        .remove(item_index)
        .expect("it was found there");
    view.simulate_move(&item, source, target);
    shares.filled(view, target);

    let reason = if item.replaces.is_some() {
        MoveReason::Retarget
    } else if view.receives[source] {
        MoveReason::Balance
    } else {
        MoveReason::Drain
    };
    ChosenPartitionMove {
        item,
        target,
        reason,
    }
}

/// The number of partitions that must move beyond the chosen steps, and an estimate of their bytes.
fn remaining_moves(view: &PlacementModel<'_>, shares: &Shares, stuck: &[bool]) -> (usize, u64) {
    let mut count = 0;
    let mut bytes = 0_u64;
    for node in (0..view.nodes.len()).filter(|n| !stuck[*n]) {
        let leaving = shares.surplus(view, node).min(view.movable[node].len());
        if leaving == 0 {
            continue;
        }

        let mut sizes: Vec<u64> = view.movable[node].iter().map(|item| item.bytes).collect();
        sizes.sort_unstable();
        let sum = |sizes: &[u64]| sizes.iter().copied().fold(0, u64::saturating_add);
        let least_bytes = sum(&sizes[..leaving]);
        let most_bytes = sum(&sizes[sizes.len() - leaving..]);

        // A node sheds what it has beyond its share, as far as so many partitions allow.
        let surplus_bytes = view.loads.surplus_bytes(node);
        count += leaving;
        bytes = bytes.saturating_add(surplus_bytes.clamp(least_bytes, most_bytes));
    }
    (count, bytes)
}

/// Counts of one node's partitions that cannot be placed, by obstacle.
#[derive(Default)]
struct Unplaced {
    place: usize,
    unreported: usize,
    /// The count, and one of the nodes that hang.
    hung: Option<(usize, usize)>,
    room: usize,
    largest: u64,
    roomiest: Option<(u64, usize)>,
}

impl Unplaced {
    fn add(&mut self, bytes: u64, obstacle: PlacementObstacle) {
        match obstacle {
            PlacementObstacle::NoPlace => self.place += 1,
            PlacementObstacle::Unreported => self.unreported += 1,
            PlacementObstacle::Hung(node) => self.hung.get_or_insert((0, node)).0 += 1,
            PlacementObstacle::NoRoom(node, room) => {
                self.room += 1;
                self.largest = self.largest.max(bytes);
                self.roomiest = self.roomiest.max(Some((room, node)));
            }
        }
    }

    fn notes(self, view: &mut PlacementModel<'_>, node: usize) {
        let node = view.nodes[node].clone();
        if self.place > 0 {
            let node = node.clone();
            let partitions = self.place;
            view.add_plan_note(PlanNote::NoPlace { node, partitions });
        }
        if self.unreported > 0 {
            let node = node.clone();
            let partitions = self.unreported;
            view.add_plan_note(PlanNote::Unreported { node, partitions });
        }
        if let Some((partitions, target)) = self.hung {
            view.add_plan_note(PlanNote::AwaitsDisk {
                node: node.clone(),
                partitions,
                target: view.nodes[target].clone(),
            });
        }
        if self.room > 0 {
            let roomiest = self.roomiest;
            view.add_plan_note(PlanNote::NoRoom {
                node,
                partitions: self.room,
                largest: self.largest,
                roomiest: roomiest.map(|(room, node_index)| (view.nodes[node_index].clone(), room)),
            });
        }
    }
}

/// Adds notes to the plan that say why the partitions of stuck nodes cannot move.
fn note_stuck(
    view: &mut PlacementModel<'_>,
    shares: &Shares,
    is_stuck: &[bool],
    unplaceable: Vec<MovablePartition>,
) {
    let mut unplaced: Vec<Unplaced> = Vec::new();
    unplaced.resize_with(view.nodes.len(), Unplaced::default);
    for item in unplaceable {
        let obstacle = view.why_unplaceable(&item, 0..view.nodes.len());
        unplaced[item.owner].add(item.bytes, obstacle);
    }

    for node in (0..view.nodes.len()).filter(|node| is_stuck[*node]) {
        // Only movable partitions count: an inbound partition cannot leave yet, but does not lack a
        // target.
        let mut items: Vec<&MovablePartition> = view.movable[node].iter().collect();
        items.sort_by_key(|item| (item.bytes, item.key));
        items.truncate(shares.surplus(view, node));
        for item in items {
            let targets = (0..view.nodes.len())
                .filter(|target| !view.receives[node] || shares.is_below_share(view, *target));
            unplaced[node].add(item.bytes, view.why_unplaceable(item, targets));
        }
    }

    for (node, unplaced) in unplaced.into_iter().enumerate() {
        unplaced.notes(view, node);
    }
}

/// Swaps the targets of two steps if fewer children then share a node with their parents. Greedy
/// steps are not always the cheapest together.
fn swap_targets(view: &mut PlacementModel<'_>, steps: &mut [ChosenPartitionMove]) {
    for first in 0..steps.len() {
        for second in 0..steps.len() {
            let first_target = steps[first].target;
            let second_target = steps[second].target;
            let first_conflicts = view.related_partitions_on(steps[first].item.key, first_target);
            if first_conflicts == 0 {
                break;
            }

            if first_target == second_target
                || !view.partition_fits_on_node(&steps[first].item, second_target)
                || !view.partition_fits_on_node(&steps[second].item, first_target)
            {
                continue;
            }

            // Try the swap, and undo it unless it helps.
            let conflicts_before =
                first_conflicts + view.related_partitions_on(steps[second].item.key, second_target);
            swap(view, steps, first, second);
            let conflicts_after = view.related_partitions_on(steps[first].item.key, second_target)
                + view.related_partitions_on(steps[second].item.key, first_target);
            if conflicts_after >= conflicts_before {
                swap(view, steps, first, second);
            }
        }
    }
}

fn swap(
    view: &mut PlacementModel<'_>,
    steps: &mut [ChosenPartitionMove],
    first: usize,
    second: usize,
) {
    let a = steps[first].target;
    let b = steps[second].target;
    view.simulate_move(&steps[first].item, a, b);
    view.simulate_move(&steps[second].item, b, a);
    steps[first].target = b;
    steps[second].target = a;
}
