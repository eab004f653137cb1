//! P8: no produce fails or waits because of a move.
//!
//! A partition takes no appends while it is frozen, so its records need another way. After every
//! step, the checker asks the real routing code of each serving node where a record would go. It
//! does so for each topic that the node knows, with a record pinned to each partition, one with a
//! key, and one with neither. The answer must be the ingress WAL, or a partition that takes appends
//! on that node now. The WAL is assumed to have room. `dispatching.rs` also checks under this label
//! that a pinned record arrives in the partition that it named.
//!
//! A violation reads "n1 has no way for", followed by the kind of record. The routing then chose a
//! partition that is closed, or did not know the partition.

use crate::check::Check;
use crate::world::World;
use narad_core::ids::{PartitionIndex, PartitionKey, ShardIndex};
use narad_core::meta::Topic;
use narad_core::routing::{PartitionAffinity, RecordDestination, RouteContext, StickyPartition};

impl World {
    /// After every step: each serving node can place every kind of record.
    pub(crate) fn check_ways(&mut self) {
        for n in 0..self.nodes.len() {
            let node = &self.nodes[n];
            let is_checked = node.checked.replace(self.checked) == self.checked;
            if is_checked || !node.up || !node.confirmed || node.removed {
                continue;
            }

            let unroutable = self
                .state_of(n)
                .state
                .topics
                .values()
                .find_map(|topic| self.unroutable_affinity(n, topic));
            if let Some(affinity) = unroutable {
                let message = format!("{} has no way for {affinity:?}", node.id);
                // Other worlds share the node, and have to find this too.
                node.checked.set(None);
                self.violate(Check::P8, message);
                return;
            }
        }
    }

    /// The first kind of record for this topic that the node can neither append nor put in its WAL.
    fn unroutable_affinity(&self, n: usize, topic: &Topic) -> Option<PartitionAffinity<'static>> {
        let node = &self.nodes[n];
        let number_of = |partition| {
            self.number_of(PartitionKey {
                topic: topic.id,
                partition,
            })
        };
        let is_open = |partition: PartitionIndex| self.may_append(n, number_of(partition));
        let steered = |partition| {
            let source = node.parts[number_of(partition)].source.as_ref()?;
            source.steering.active_at(self.now)
        };
        let context = RouteContext {
            siblings: &Default::default(),
            suspects: &Default::default(),
            state: &self.state_of(n).state,
            topic,
            node: &node.id,
            shard: ShardIndex(0),
            shard_of: &|_| ShardIndex(0),
            open: &is_open,
            next_partition: &|open| open[0].0,
        };

        let pinned =
            (0..self.setup.partitions).map(|p| PartitionAffinity::Pinned(PartitionIndex(p)));
        for affinity in pinned.chain([PartitionAffinity::Any, PartitionAffinity::Keyed(b"k")]) {
            let mut sticky = StickyPartition::default();
            let destination =
                context.route_avoiding_steered(steered, || true, affinity, 1, &mut sticky);
            let has_way = match destination {
                RecordDestination::Append(partition) => is_open(partition),
                RecordDestination::Wal { .. } => true,
                RecordDestination::UnknownPartition { .. } => false,
            };
            if !has_way {
                return Some(affinity);
            }
        }
        None
    }
}
