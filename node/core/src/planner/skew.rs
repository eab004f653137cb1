//! Tells an operator that a node is far above its share of the load, and what would help.

use super::loads::millionths;
use super::view::PlacementModel;
use crate::defaults::PARTITIONS_MAX;
use crate::ids::{NodeId, PartitionIndex, PartitionKey, TopicName};
use crate::load::{Load, LoadKind};
use crate::meta::{MetaState, TopicSettings};
use core::fmt;

/// The multiple of its fair load beyond which a node is reported. Partitions are indivisible, so a
/// join often ends not far below it.
const FAR_ABOVE_SHARE: f64 = 1.3;

/// The kinds of load for which a node is reported, and by how much it must exceed its share. A slow
/// producer stays with one owner for a while, so small differences between rates are chance.
const SURPLUS_MIN: [(LoadKind, u64); 3] = [
    (LoadKind::Bytes, 0),
    (LoadKind::Jobs, 50 * 3_600),
    (LoadKind::Writes, 1 << 20),
];

/// A partition with this part of a node's share is too coarse to be spread well.
const COARSE_PART_OF_SHARE: f64 = 0.4;

/// A partition is hot if it has this multiple of the mean load in its topic.
const HOT_MULTIPLE: f64 = 1.5;

/// A node that is far above its share.
#[derive(Clone, Debug, PartialEq)]
pub struct Skew {
    /// The node.
    pub node: NodeId,
    /// The kind of load in which it is furthest above its share.
    pub kind: LoadKind,
    /// That load, as a multiple of the share.
    pub multiple: f64,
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
    SpreadRecords(TopicName, PartitionIndex, Remedy),
    /// Moves would not, and no single topic is the cause.
    Unknown,
}

/// What to do about a partition that has far more than the others of its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// It keeps its acked jobs. They may be from before the topic grew, so the producers need not
    /// be at fault.
    Trim,
    /// It deletes its acked jobs, so it must have a backlog.
    Consume,
    /// Its topic is ordered, so keys choose the partitions.
    FindKey,
    /// Its jobs may have no keys.
    FindProducer,
}

impl Remedy {
    const fn of(kind: LoadKind, settings: &TopicSettings) -> Self {
        match kind {
            LoadKind::Bytes if settings.delete_acked => Self::Consume,
            LoadKind::Bytes => Self::Trim,
            _ if settings.ordered => Self::FindKey,
            _ => Self::FindProducer,
        }
    }

    fn explain(self, f: &mut fmt::Formatter<'_>, topic: &TopicName) -> fmt::Result {
        let others = "far more than the other partitions of its topic";

        match self {
            Self::Trim => write!(
                f,
                "stores {others}, and stored jobs stay in their partition: narad topic trim \
                 {topic} deletes the acked ones"
            ),
            Self::Consume => write!(
                f,
                "stores {others}, and shrinks as its jobs are acked: narad topic describe {topic} \
                 shows how many wait"
            ),
            Self::FindKey => write!(f, "gets {others}: look for a frequent key"),
            Self::FindProducer => write!(
                f,
                "gets {others}: look for a producer that calls only one node, or that gives many \
                 jobs the same partition or key"
            ),
        }
    }
}

impl fmt::Display for Skew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        let (verb, what) = match self.kind {
            LoadKind::Bytes => ("has", "bytes"),
            LoadKind::Jobs | LoadKind::PastJobs => ("gets", "jobs"),
            LoadKind::Writes => ("gets", "written bytes"),
        };
        write!(
            f,
            "{node} {verb} {:.1} times its share of the {what}; ",
            self.multiple
        )?;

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
            Cure::SpreadRecords(topic, partition, remedy) => {
                write!(f, "{topic}/{partition} ")?;
                remedy.explain(f, topic)
            }
            Cure::Unknown => {
                f.write_str("no move helps much that fits on the disks and keeps each topic spread")
            }
        }
    }
}

/// The kinds in which `load` is far above `fair`, with their multiples.
pub(super) fn skewed_kinds(load: Load, fair: Load) -> impl Iterator<Item = (LoadKind, f64)> {
    SURPLUS_MIN
        .into_iter()
        .filter_map(move |(kind, surplus_min)| {
            let multiple = load.multiple_of(fair, kind);
            let surplus = load.amount(kind).saturating_sub(fair.amount(kind));

            (multiple > FAR_ABOVE_SHARE && surplus >= surplus_min).then_some((kind, multiple))
        })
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
    let fair = view.loads.fair[node]?;
    let (kind, multiple) = skewed_kinds(load, fair).max_by(|a, b| a.1.total_cmp(&b.1))?;

    let cure = match do_moves_help {
        true => Cure::EvenOut,
        false => blame_topic(state, view, node, kind).unwrap_or(Cure::Unknown),
    };

    Some(Skew {
        node: view.nodes[node].clone(),
        kind,
        multiple,
        cure,
    })
}

/// The cure for the topic of the node's heaviest partition, if that partition is the cause.
fn blame_topic(
    state: &MetaState,
    view: &PlacementModel<'_>,
    node: usize,
    kind: LoadKind,
) -> Option<Cure> {
    let fair = view.loads.fair[node]?;
    let part_of_share = |key| view.reported_load(key).multiple_of(fair, kind);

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
        let remedy = Remedy::of(kind, &topic.settings);
        return Some(Cure::SpreadRecords(
            topic.name.clone(),
            heaviest.partition,
            remedy,
        ));
    }

    let partitions = count.next_multiple_of(view.nodes.len());
    (count < partitions && partitions <= PARTITIONS_MAX as usize).then(|| Cure::MorePartitions {
        topic: topic.name.clone(),
        partitions,
        can_grow: !topic.settings.pins_keys() && !topic.settings.dedup_until_done,
    })
}
