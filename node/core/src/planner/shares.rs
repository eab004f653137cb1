//! How many partitions each node should have, and so how many it must shed or may take.

use super::candidates::largest_size_if_unconstrained;
use super::view::PlacementModel;
use alloc::vec;
use alloc::vec::Vec;
use core::cell::Cell;
use core::cmp::Reverse;

/// Each node's fair share of partitions: the mean rounded down (the floor), or one more (the
/// ceiling).
pub(super) struct Shares {
    pub(super) floor: usize,
    /// The node has a share. Any other receiver keeps what it has.
    has_share: Vec<bool>,
    /// The node's share of partitions is certainly the mean rounded up.
    has_ceiling: Vec<bool>,
    /// The node is one of several with equal counts, of which only some can keep one partition
    /// above the rounded-down mean.
    pub(super) tied: Vec<bool>,
    /// How many of the tied nodes must shed partitions down to the rounded-down mean.
    pub(super) tied_down: usize,
    /// How many more nodes may take one partition above the rounded-down mean.
    spare_ceilings: usize,
    /// Pairs of partition and target compared so far.
    pub(super) comparisons: Cell<usize>,
    /// For each node, the size of its largest movable partition, if none has placement constraints.
    pub(super) largest: Vec<Option<u64>>,
}

/// The receivers that share the partitions, and how many those are.
///
/// A node that hangs can neither give nor take. A full one can only give, so it has a share only
/// while it is above it.
fn sharing_nodes(view: &PlacementModel<'_>) -> (Vec<usize>, usize) {
    let all = 0..view.nodes.len();
    let leaving = all.clone().filter(|n| !view.receives[*n]);
    let to_shed: usize = leaving.map(|n| view.movable[n].len()).sum();
    let mut sharing: Vec<usize> = all
        .filter(|n| view.receives[*n] && !view.is_hung(*n))
        .collect();

    // Each node that is left out raises the share of the others.
    loop {
        let count = sharing.len();
        let total = to_shed + sharing.iter().map(|n| view.counts[*n]).sum::<usize>();
        sharing.retain(|n| view.has_good_disk(*n) || view.counts[*n] > total / count);
        if sharing.len() == count {
            return (sharing, total);
        }
    }
}

impl Shares {
    /// Works out each node's share; `None` if no node can receive.
    pub(super) fn new(view: &PlacementModel<'_>) -> Option<Self> {
        if !view.receives.contains(&true) {
            return None;
        }

        let node_count = view.nodes.len();
        let (mut receivers, total) = sharing_nodes(view);
        let floor = total / receivers.len().max(1);
        let ceilings = total % receivers.len().max(1);

        // Inbound partitions cannot leave yet. A node that they keep above the mean gets a
        // rounded-up share before fuller nodes that can shed.
        let rank = |node: usize| {
            let pinned = view.counts[node].saturating_sub(view.movable[node].len());
            (pinned > floor, view.counts[node])
        };
        receivers.sort_by_key(|node| (Reverse(rank(*node)), *node));
        let above_floor: Vec<usize> = receivers
            .iter()
            .copied()
            .filter(|node| view.counts[*node] > floor)
            .collect();

        let mut shares = Self {
            floor,
            has_share: vec![false; node_count],
            has_ceiling: vec![false; node_count],
            tied: vec![false; node_count],
            tied_down: 0,
            spare_ceilings: ceilings.saturating_sub(above_floor.len()),
            comparisons: Cell::new(0),
            largest: view
                .movable
                .iter()
                .map(largest_size_if_unconstrained)
                .collect(),
        };
        for &node in &receivers {
            shares.has_share[node] = true;
        }

        if above_floor.len() <= ceilings {
            for &node in &above_floor {
                shares.has_ceiling[node] = true;
            }
            return Some(shares);
        }

        // More nodes exceed the mean than there are rounded-up shares. The fullest nodes get those
        // shares, and ties are decided later.
        if ceilings == 0 {
            return Some(shares);
        }
        let boundary = rank(above_floor[ceilings - 1]);
        for node in above_floor {
            shares.has_ceiling[node] = rank(node) > boundary;
            shares.tied[node] = rank(node) == boundary;
        }

        let certain_count = shares
            .has_ceiling
            .iter()
            .filter(|has_ceiling| **has_ceiling)
            .count();
        let tied_count = shares.tied.iter().filter(|is_tied| **is_tied).count();
        shares.tied_down = tied_count - (ceilings - certain_count);
        Some(shares)
    }

    /// The fewest partitions that `node` must shed.
    pub(super) fn surplus(&self, view: &PlacementModel<'_>, node: usize) -> usize {
        if !view.receives[node] {
            return view.movable[node].len();
        }
        if !self.has_share[node] {
            return 0;
        }
        let share = self.floor + usize::from(self.has_ceiling[node] || self.tied[node]);
        view.counts[node].saturating_sub(share)
    }

    pub(super) fn count_comparisons(&self, comparisons: usize) {
        self.comparisons
            .set(self.comparisons.get().saturating_add(comparisons));
    }

    /// Gives `node` a spare rounded-up share if its new partition put it above the rounded-down
    /// mean.
    pub(super) fn filled(&mut self, view: &PlacementModel<'_>, node: usize) {
        if view.counts[node] == self.floor + 1 && self.spare_ceilings > 0 && !self.has_ceiling[node]
        {
            self.spare_ceilings -= 1;
            self.has_ceiling[node] = true;
        }
    }

    /// Whether `node` has fewer partitions than its fair share.
    pub(super) fn is_below_share(&self, view: &PlacementModel<'_>, node: usize) -> bool {
        self.has_share[node]
            && (view.counts[node] < self.floor
                || (view.counts[node] == self.floor && self.spare_ceilings > 0))
    }
}
