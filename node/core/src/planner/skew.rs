//! Tells an operator that a node is far above its share of the load, and what would help.

use super::loads::millionths;
use super::view::PlacementModel;
use crate::defaults::PARTITIONS_MAX;
use crate::ids::{NodeId, PartitionIndex, PartitionKey, TopicName};
use crate::load::Load;
use crate::meta::MetaState;
use core::fmt;

/// The multiple of its fair load beyond which a node is reported. Partitions are indivisible, so a
/// join often ends not far below it.
pub(super) const FAR_ABOVE_SHARE: f64 = 1.3;

/// A partition with this part of a node's share is too coarse to be spread well.
const COARSE_PART_OF_SHARE: f64 = 0.4;

/// A partition is hot if it has this multiple of the mean load in its topic.
const HOT_MULTIPLE: f64 = 1.5;

/// A node that is far above its share.
#[derive(Clone, Debug, PartialEq)]
pub struct Skew {
    /// The node.
    pub node: NodeId,
    /// Its bytes and its rate, as multiples of the fair ones.
    pub multiples: [f64; 2],
    /// What would help.
    pub cure: Cure,
}

/// What would lower a node's load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cure {
    /// Moves would.
    EvenOut,
    /// A topic has too few partitions for so many nodes.
    MorePartitions {
        /// The topic.
        topic: TopicName,
        /// A number that gives each node equally many.
        partitions: usize,
        /// Whether the topic's settings let it grow.
        can_grow: bool,
    },
    /// One partition gets far more than the others of its topic.
    SpreadRecords(TopicName, PartitionIndex),
    /// Moves would not, and no single topic is the cause.
    Unknown,
}

impl fmt::Display for Skew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        let [bytes, rate] = self.multiples;

        match bytes >= rate {
            true => write!(f, "{node} has {bytes:.1} times its share of the bytes; ")?,
            false => write!(f, "{node} gets {rate:.1} times its share of the jobs; ")?,
        }

        match &self.cure {
            Cure::EvenOut => f.write_str("narad cluster even-out moves some of that away"),
            Cure::MorePartitions {
                topic,
                partitions,
                can_grow: true,
            } => write!(
                f,
                "{topic} needs more partitions to spread its new jobs: narad topic alter {topic} \
                 --partitions {partitions}"
            ),
            Cure::MorePartitions {
                topic,
                partitions,
                can_grow: false,
            } => write!(
                f,
                "{topic} needs more partitions but cannot grow: replace it by a topic with \
                 {partitions}"
            ),
            // The bytes may be from before the topic grew, so the producers need not be at fault.
            Cure::SpreadRecords(topic, partition) if bytes >= rate => write!(
                f,
                "{topic}/{partition} stores far more than the other partitions of its topic, and \
                 stored jobs stay in their partition: narad topic trim {topic} deletes the acked ones"
            ),
            Cure::SpreadRecords(topic, partition) => write!(
                f,
                "{topic}/{partition} gets far more than the other partitions of its topic: look \
                 for a frequent key, or a producer that calls only one node"
            ),
            Cure::Unknown => {
                f.write_str("no move helps much that fits on the disks and keeps each topic spread")
            }
        }
    }
}

/// Explains the `load` of a node if it is far above its share. `view` holds the best placement that
/// moves can reach.
pub(super) fn explain_skew(
    state: &MetaState,
    view: &PlacementModel<'_>,
    node: usize,
    load: Load,
    do_moves_help: bool,
) -> Option<Skew> {
    let multiples = view.loads.multiples(node, load);
    let worse_kind = usize::from(multiples[1] > multiples[0]);
    if multiples[worse_kind] <= FAR_ABOVE_SHARE {
        return None;
    }

    let part_of_share = |key| view.loads.multiples(node, view.reported_load(key))[worse_kind];
    let cure = match do_moves_help {
        true => Cure::EvenOut,
        false => blame_topic(state, view, node, &part_of_share).unwrap_or(Cure::Unknown),
    };

    Some(Skew {
        node: view.nodes[node].clone(),
        multiples,
        cure,
    })
}

/// The cure for the topic of the node's heaviest partition, if that partition is the cause.
fn blame_topic(
    state: &MetaState,
    view: &PlacementModel<'_>,
    node: usize,
    part_of_share: &dyn Fn(PartitionKey) -> f64,
) -> Option<Cure> {
    let heaviest = view
        .partitions_at(node)
        .max_by_key(|key| millionths(part_of_share(*key)))?;
    if part_of_share(heaviest) < COARSE_PART_OF_SHARE {
        return None;
    }

    let topic = state.topics.get(&heaviest.topic)?;
    let count = topic.partitions.len();
    let siblings = (0..).take(count).map(|index| PartitionKey {
        partition: PartitionIndex(index),
        ..heaviest
    });
    let mean = siblings.map(part_of_share).sum::<f64>() / count as f64;
    if part_of_share(heaviest) > HOT_MULTIPLE * mean {
        return Some(Cure::SpreadRecords(topic.name.clone(), heaviest.partition));
    }

    let partitions = count.next_multiple_of(view.nodes.len());
    (count < partitions && partitions <= PARTITIONS_MAX as usize).then(|| Cure::MorePartitions {
        topic: topic.name.clone(),
        partitions,
        can_grow: !topic.settings.ordered && !topic.settings.dedup_until_done,
    })
}
