//! P8: no produce fails or waits because of a move.
//!
//! Invariants: on every confirmed node, for every partition of a topic that it
//! knows, the real routing answers with an open partition or the WAL, and never with one that is
//! frozen or fenced.

use crate::check::Check;
use crate::world::World;
use narad_core::ids::{PartitionIndex, ShardIndex};
use narad_core::routing::{PartitionAffinity, RecordDestination, RouteContext, StickyPartition};

impl World {
    /// At every moment.
    pub(crate) fn check_ways(&mut self) {
        for n in 0..self.nodes.len() {
            let node = &self.nodes[n];
            let is_checked = node.checked.replace(self.checked) == self.checked;
            if is_checked || !node.up || !node.confirmed || node.removed {
                continue;
            }

            let state = &self.state_of(n).state.clone();
            for topic in state.topics.values() {
                let open = |partition: PartitionIndex| {
                    let key = narad_core::ids::PartitionKey {
                        topic: topic.id,
                        partition,
                    };
                    self.may_append(n, self.number_of(key))
                };
                let context = RouteContext {
                    siblings: &Default::default(),
                    suspects: &Default::default(),
                    state,
                    topic,
                    node: &node.id,
                    shard: ShardIndex(0),
                    shard_of: &|_| ShardIndex(0),
                    open: &open,
                    take_turn: &|open| open[0].0,
                };

                let steered = |partition| {
                    let p = self.number_of(narad_core::ids::PartitionKey {
                        topic: topic.id,
                        partition,
                    });
                    node.parts[p].source.as_ref()?.steering.active_at(self.now)
                };

                let pinned = (0..self.setup.partitions)
                    .map(|p| PartitionAffinity::Pinned(PartitionIndex(p)));
                for affinity in
                    pinned.chain([PartitionAffinity::Any, PartitionAffinity::Keyed(b"k")])
                {
                    let stuck = match context.route_avoiding_steered(
                        steered,
                        || true,
                        affinity,
                        1,
                        &mut StickyPartition::default(),
                    ) {
                        RecordDestination::Append(partition) => !open(partition),
                        RecordDestination::Wal { .. } => false,
                        RecordDestination::UnknownPartition { .. } => true,
                    };
                    if stuck {
                        let message = format!("{} has no way for {affinity:?}", node.id);
                        // Other worlds share the node, and have to find this too.
                        node.checked.set(None);
                        self.violate(Check::P8, message);
                        return;
                    }
                }
            }
        }
    }
}
