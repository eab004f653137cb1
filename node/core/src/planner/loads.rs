//! How far each node's [`Load`] is above its fair share, and what a move would change about that.
//!
//! The cluster's bytes are shared in proportion to the sizes of the disks, and its rates equally.
//! What a node has beyond its share and a tolerance, squared, is its *excess*. The square makes the
//! worst node count most. Within the tolerance all moves tie, so an even cluster copies the fewest
//! bytes.

use crate::load::{Load, LoadKind};
use alloc::vec::Vec;

/// A node may have this multiple of its fair load without any excess.
const TOLERANCE: f64 = 1.1;

/// The least fair load, so that a cluster that is nearly empty or idle has no excess.
pub(super) const FAIR_LOAD_MIN: Load = Load {
    bytes: 1 << 20,
    discounted_bytes: 0,
    records_per_hour: 3_600,
    written_bytes_per_s: 10_000,
    past_records: 1_000,
};

/// New excess counts this many times as much as excess that is removed. Otherwise a partition that
/// is too large for any node would be copied to a node that is only slightly emptier.
const NEW_EXCESS_FACTOR: f64 = 2.0;

/// Rounds a figure for ranking. A node can have thousands of partitions, so the unit is small.
pub(super) fn millionths(value: f64) -> i64 {
    (value * 1e6) as i64
}

/// The load of each node, by its index in the planner's model.
#[derive(Default)]
pub(super) struct NodeLoads {
    pub(super) held: Vec<Load>,
    /// `None` for a node that receives no partitions. It has no excess.
    pub(super) fair: Vec<Option<Load>>,
    /// Whether the node receives partitions, but should get only quiet ones.
    pub(super) is_overloaded: Vec<bool>,
    /// The fair load of a node with a disk of the mean size.
    mean: Load,
}

impl NodeLoads {
    /// Divides `total` among `receivers`, which are nodes with the sizes of their disks. A disk
    /// that is not reported yet is taken to be of the mean size.
    pub(super) fn share_out(&mut self, total: Load, receivers: &[(usize, Option<u64>)]) {
        let known_sizes = receivers.iter().filter_map(|(_, disk_bytes)| *disk_bytes);
        let known_count = known_sizes.clone().count() as f64;
        let known_bytes: f64 = known_sizes.map(|bytes| bytes as f64).sum();

        let count = receivers.len().max(1) as u64;
        let fair_for = |relative_size: f64| {
            let by_size = |bytes: u64| ((bytes / count) as f64 * relative_size) as u64;
            let equally = |kind| (total.amount(kind) / count).max(FAIR_LOAD_MIN.amount(kind));
            let bytes = by_size(total.bytes).max(FAIR_LOAD_MIN.bytes);
            let counted_bytes = by_size(total.amount(LoadKind::Bytes)).max(FAIR_LOAD_MIN.bytes);

            Load {
                bytes,
                discounted_bytes: bytes.saturating_sub(counted_bytes),
                records_per_hour: equally(LoadKind::Jobs),
                written_bytes_per_s: equally(LoadKind::Writes),
                past_records: equally(LoadKind::PastJobs),
            }
        };

        self.mean = fair_for(1.0);
        self.fair.resize(self.held.len(), None);
        for (node, disk_bytes) in receivers {
            let relative_size =
                disk_bytes.map_or(1.0, |bytes| bytes as f64 * known_count / known_bytes);
            self.fair[*node] = Some(fair_for(relative_size));
        }
    }

    /// Each kind of `load`, as a multiple of the node's fair one.
    pub(super) fn multiples(&self, node: usize, load: Load) -> [f64; 4] {
        self.fair[node].map_or([0.0; 4], |fair| load.multiples_of(fair))
    }

    /// Whether `load` is this part of the node's share in any kind of which the cluster has more
    /// than a trifle.
    pub(super) fn reaches(&self, node: usize, load: Load, part: f64) -> bool {
        let matters = |kind| self.mean.amount(kind) > FAIR_LOAD_MIN.amount(kind);
        let mut kinds = LoadKind::ALL.into_iter().zip(self.multiples(node, load));

        kinds.any(|(kind, multiple)| matters(kind) && multiple >= part)
    }

    /// A partition's parts of a typical node's load, added up over all kinds.
    pub(super) fn weight(&self, load: Load) -> f64 {
        load.multiples_of(self.mean).iter().sum()
    }

    /// The same without the stored bytes, which give a disk no work.
    pub(super) fn activity(&self, load: Load) -> f64 {
        let rates = [LoadKind::Jobs, LoadKind::Writes, LoadKind::PastJobs];

        rates
            .map(|kind| load.multiple_of(self.mean, kind))
            .iter()
            .sum()
    }

    /// The work that `load` would add to an overloaded node, in millionths.
    pub(super) fn overload_cost(&self, load: Load, target: usize) -> i64 {
        match self.is_overloaded[target] {
            true => millionths(self.activity(load)),
            false => 0,
        }
    }

    /// The node's excess if it held `load`.
    pub(super) fn excess(&self, node: usize, load: Load) -> f64 {
        let multiples = self.multiples(node, load);
        let beyond = multiples.map(|multiple| (multiple - TOLERANCE).max(0.0));

        beyond.iter().map(|beyond| beyond * beyond).sum()
    }

    /// What a change of the node's load costs. It is negative if the excess falls.
    pub(super) fn change_cost(&self, node: usize, before: Load, after: Load) -> f64 {
        let change = self.excess(node, after) - self.excess(node, before);

        change.max(change * NEW_EXCESS_FACTOR)
    }

    /// What it costs to move `load` between two nodes, in millionths.
    pub(super) fn move_cost(&self, load: Load, source: usize, target: usize) -> i64 {
        let relief = self.change_cost(source, self.held[source], self.held[source].minus(load));
        let burden = self.change_cost(target, self.held[target], self.held[target].plus(load));

        millionths(relief + burden)
    }

    /// How much a node already has of what `load` brings, in millionths. So a large partition
    /// prefers an empty node, and a busy one an idle node.
    pub(super) fn crowding(&self, load: Load, node: usize) -> i64 {
        let held = self.multiples(node, self.held[node].plus(load));
        let added = load.multiples_of(self.mean);

        millionths(
            held.iter()
                .zip(added)
                .map(|(held, added)| held * added)
                .sum(),
        )
    }

    /// The bytes that a node holds beyond its share and the tolerance.
    pub(super) fn surplus_bytes(&self, node: usize) -> u64 {
        let fair_bytes = self.fair[node].map_or(0, |fair| fair.bytes);
        let tolerated_bytes = (fair_bytes as f64 * TOLERANCE) as u64;

        self.held[node].bytes.saturating_sub(tolerated_bytes)
    }
}
