//! Adds to the planner's model what it needs to choose among equally short plans.

use super::{MovablePartition, PlacementModel};
use crate::ids::{NodeId, PartitionKey};
use crate::load::Load;
use crate::meta::MetaState;
use crate::planner::ReportedDiskUsage;
use crate::planner::joins::FIRST_PART_OF_SHARE;
use crate::planner::loads::{FAIR_LOAD_MIN, NodeLoads};
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

type Figures<'a> = Option<&'a BTreeMap<PartitionKey, u64>>;

/// The reported figures that count. A node that does not report one would look idle, so a figure
/// counts only if all nodes report it.
pub(super) struct Scales<'a> {
    state: &'a MetaState,
    sizes: Figures<'a>,
    rates: Figures<'a>,
    writes: Figures<'a>,
    ends: Figures<'a>,
}

impl<'a> Scales<'a> {
    pub(super) fn new(state: &'a MetaState, disks: Option<ReportedDiskUsage<'a>>) -> Self {
        // After a restart or at night, no rate tells which partitions are the busy ones.
        let lacks_rates = |disks: &ReportedDiskUsage<'_>| {
            let total = disks.rates.values().copied().fold(0, u64::saturating_add);
            total < FAIR_LOAD_MIN.records_per_hour * state.members.len() as u64
        };
        let with_ends = disks.filter(|disks| disks.ends.len() >= disks.sizes.len());

        Self {
            state,
            sizes: disks.map(|disks| disks.sizes),
            rates: disks.map(|disks| disks.rates),
            writes: disks.map(|disks| disks.writes),
            ends: with_ends.filter(lacks_rates).map(|disks| disks.ends),
        }
    }

    fn weigh(&self, key: PartitionKey) -> Load {
        let read = |figures: Figures<'_>| figures.and_then(|all| all.get(&key)).map_or(0, |n| *n);
        let Some(topic) = self.state.topics.get(&key.topic) else {
            return Load::default();
        };

        Load {
            records_per_hour: read(self.rates),
            written_bytes_per_s: read(self.writes),
            past_records: read(self.ends),
            ..Load::of_stored(read(self.sizes), &topic.settings)
        }
    }
}

impl MovablePartition {
    pub(in crate::planner) const fn mark_as_latest_arrival(&mut self) {
        self.is_latest_arrival = true;
        self.interchangeable = false;
    }

    /// The partition's place in a drain. Heavy ones go first, so that the light ones can fill the
    /// gaps. Those below a thousandth of a node's load tie, and stay together by topic.
    pub(in crate::planner) fn drain_order(&self, loads: &NodeLoads) -> Reverse<u64> {
        let thousandths = |weight: f64| u64::from((weight * 1_000.0) as u32);

        // The last partitions go to an overloaded node, so those must be the quietest.
        let activity = match loads.is_overloaded.contains(&true) {
            true => thousandths(loads.activity(self.load)),
            false => 0,
        };
        Reverse(activity << 32 | thousandths(loads.weight(self.load)))
    }
}

impl PlacementModel<'_> {
    /// A partition's load, with 0 for what is not known.
    pub(in crate::planner) fn reported_load(&self, key: PartitionKey) -> Load {
        self.scales.weigh(key)
    }

    /// Whether `node` has just joined, and with this load has all that it gets at first.
    pub(in crate::planner) fn has_first_part(&self, node: usize, load: Load) -> bool {
        let is_newcomer = |disks: ReportedDiskUsage<'_>| disks.newcomers.contains(self.nodes[node]);

        self.disks.is_some_and(is_newcomer) && self.loads.reaches(node, load, FIRST_PART_OF_SHARE)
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
        self.mark_overloaded_nodes();

        for node in all.filter(|node| !self.receives[*node]) {
            let leaving = self.movable[node].make_contiguous();
            leaving.sort_by_key(|item| item.drain_order(&self.loads));
        }
    }

    /// If all receivers are overloaded, none can be spared.
    fn mark_overloaded_nodes(&mut self) {
        let says_so = |id: &NodeId| {
            self.disks
                .is_some_and(|disks| disks.overloaded.contains(id))
        };
        let receivers = self.nodes.iter().zip(&self.receives);
        let is_any_well = receivers
            .clone()
            .any(|(id, receives)| *receives && !says_so(id));

        let marks = receivers.map(|(id, receives)| is_any_well && *receives && says_so(id));
        self.loads.is_overloaded = marks.collect();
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
