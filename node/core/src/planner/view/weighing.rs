//! Adds to the planner's model what it needs to choose among equally short plans.

use super::{MovablePartition, PlacementModel};
use crate::ids::PartitionKey;
use crate::load::Load;
use crate::meta::MetaState;
use crate::planner::loads::NodeLoads;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

impl MovablePartition {
    pub(in crate::planner) const fn mark_as_latest_arrival(&mut self) {
        self.is_latest_arrival = true;
        self.interchangeable = false;
    }

    /// The partition's place in a drain. Heavy ones go first, so that the light ones can fill the
    /// gaps. Those below a thousandth of a node's load tie, and stay together by topic.
    pub(in crate::planner) fn drain_order(&self, loads: &NodeLoads) -> Reverse<u64> {
        Reverse((loads.weight(self.load()) * 1_000.0) as u64)
    }
}

impl PlacementModel<'_> {
    /// A partition's load, with 0 for what is not known.
    pub(in crate::planner) fn reported_load(&self, key: PartitionKey) -> Load {
        let Some(disks) = self.disks else {
            return Load::default();
        };
        let rate = disks.rates.get(&key).filter(|_| self.uses_rates);

        Load {
            bytes: disks.sizes.get(&key).copied().unwrap_or(0),
            records_per_hour: rate.copied().unwrap_or(0),
        }
    }

    /// The partitions that count at `node`.
    pub(in crate::planner) fn partitions_at(
        &self,
        node: usize,
    ) -> impl Iterator<Item = PartitionKey> {
        let here = self.home.iter().filter(move |(_, home)| **home == node);

        here.map(|(key, _)| *key)
    }

    /// Finds each node's load and fair share, once all partitions are counted.
    pub(super) fn weigh_nodes(&mut self, state: &MetaState) {
        let mut held = vec![Load::default(); self.nodes.len()];
        for (key, node) in &self.home {
            held[*node] = held[*node].plus(self.reported_load(*key));
        }

        let all = 0..self.nodes.len();
        let living = all.clone().filter(|node| state.is_alive(self.nodes[*node]));
        let total = living.map(|node| held[node]).sum();

        let capacity = |node: usize| self.disks?.capacities.get(self.nodes[node]).copied();
        let receivers = all.clone().filter(|node| self.receives[*node]);
        let receivers = Vec::from_iter(receivers.map(|node| (node, capacity(node))));
        self.loads.held = held;
        self.loads.share_out(total, &receivers);

        for node in all.filter(|node| !self.receives[*node]) {
            let leaving = self.movable[node].make_contiguous();
            leaving.sort_by_key(|item| item.drain_order(&self.loads));
        }
    }

    pub(super) fn mark_latest_arrivals(&mut self, state: &MetaState) {
        for node in (0..self.nodes.len()).filter(|node| self.receives[*node]) {
            let arrivals = self.movable[node].iter_mut().filter_map(|item| {
                let assignment = state.assignment(item.key)?;
                let has_arrived = assignment.epoch > assignment.born && item.replaces.is_none();
                has_arrived.then_some((assignment.changed, item))
            });

            if let Some((_, latest)) = arrivals.max_by_key(|(changed, _)| *changed) {
                latest.mark_as_latest_arrival();
            }
        }
    }
}
