//! Whether a partition fits on a node, and why not.

use super::{MovablePartition, PlacementModel, PlacementObstacle};
use alloc::vec::Vec;

impl PlacementModel<'_> {
    /// Whether the partition may go to `node`, ignoring disk space.
    pub(in crate::planner) fn is_eligible_target(
        &self,
        item: &MovablePartition,
        node: usize,
    ) -> bool {
        self.receives[node] && node != item.owner && !item.barred.contains(&node)
    }

    /// Whether the partition may go to `node` and fits there.
    pub(in crate::planner) fn partition_fits_on_node(
        &self,
        item: &MovablePartition,
        node: usize,
    ) -> bool {
        self.fits_after_freeing_bytes(item, node, 0)
    }

    /// Like [`PlacementModel::partition_fits_on_node`], but with `less` fewer bytes inbound to
    /// `node`.
    pub(in crate::planner) fn fits_after_freeing_bytes(
        &self,
        item: &MovablePartition,
        node: usize,
        less: u64,
    ) -> bool {
        self.is_eligible_target(item, node)
            && self.has_good_disk(node)
            && item.size_known
            && !item.full.contains(&node)
            && self.room[node].is_some_and(|room| item.bytes <= room.saturating_add(less))
    }

    /// Why the partition can go to none of `nodes`.
    pub(in crate::planner) fn why_unplaceable(
        &self,
        item: &MovablePartition,
        nodes: impl Iterator<Item = usize>,
    ) -> PlacementObstacle {
        let eligible: Vec<usize> = nodes
            .filter(|node| self.is_eligible_target(item, *node))
            .collect();
        if eligible.is_empty() {
            return PlacementObstacle::NoPlace;
        }

        let is_unreported = |node: &usize| self.room[*node].is_none() && !item.full.contains(node);
        if !item.size_known || eligible.iter().any(is_unreported) {
            return PlacementObstacle::Unreported;
        }
        if let Some(hung) = eligible.iter().find(|node| self.is_hung(**node)) {
            return PlacementObstacle::Hung(*hung);
        }

        let room = |node: usize| {
            // A node that ran out of space had less than it reported.
            let reported = self.room[node].unwrap_or(0);
            let cap = match item.full.contains(&node) {
                true => item.bytes.saturating_sub(1),
                false => u64::MAX,
            };
            reported.min(cap)
        };
        let roomiest = eligible.into_iter().map(|node| (room(node), node)).max();
        let (room, node) = roomiest.expect("some could take it");
        PlacementObstacle::NoRoom(node, room)
    }
}
