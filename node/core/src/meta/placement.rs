//! Chooses the owner nodes of new partitions.
//!
//! Invariants: only living, non-draining members receive; the topic is spread with counts within
//! one; what is left over goes to the nodes with the fewest partitions, so a new topic keeps a
//! cluster balanced; a child partition is off its parent's node wherever the counts allow it; the
//! same state and command give the same placement on every node.

use crate::hash::stable_hash;
use crate::ids::NodeId;
use crate::meta::{MetaState, Topic};
use alloc::collections::{BTreeMap, BinaryHeap};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// What the leader has written into a command about the owners of its partitions.
#[derive(Clone, Copy, Default)]
pub(super) struct PlacementRules<'a> {
    /// Members that get none of the partitions, unless no other can.
    full: &'a [NodeId],
    /// The topic's existing partitions count, and a hash breaks ties. Commands in older logs lack
    /// this mark, and must give the same owners as they did then.
    pub(super) spreads: bool,
}

impl<'a> PlacementRules<'a> {
    pub(super) const fn new(full: &'a [NodeId], spreads: bool) -> Self {
        Self { full, spreads }
    }
}

/// The owner of each of `count` more partitions of a topic; empty when nobody can receive.
pub(super) fn choose_partition_owners(
    state: &MetaState,
    topic: &Topic,
    count: usize,
    PlacementRules { full, spreads }: PlacementRules<'_>,
) -> Vec<NodeId> {
    let mut receivers: Vec<&NodeId> = state
        .members
        .keys()
        .filter(|id| state.can_receive_partitions(id))
        .collect();
    // A node with a full disk is passed over, unless all are full.
    if receivers.iter().any(|id| !full.contains(id)) {
        receivers.retain(|id| !full.contains(id));
    }
    if receivers.is_empty() {
        return Vec::new();
    }

    let slot_of: BTreeMap<&NodeId, usize> = receivers
        .iter()
        .enumerate()
        .map(|(slot, id)| (*id, slot))
        .collect();
    let avoided_slots = related_slots(state, topic, count, &slot_of);
    let mut claims = claims(state, &receivers, &avoided_slots);
    if spreads {
        spread_topic(&mut claims, topic, &slot_of);
    }

    assign(&quotas(claims, count), &avoided_slots)
        .into_iter()
        .map(|slot| receivers[slot].clone())
        .collect()
}

/// For each new partition, the node to avoid: the one with its parent partition, or else with its
/// first child's partition.
fn related_slots(
    state: &MetaState,
    topic: &Topic,
    count: usize,
    slot_of: &BTreeMap<&NodeId, usize>,
) -> Vec<Option<usize>> {
    let parent = topic
        .parent
        .as_ref()
        .and_then(|name| state.topic_by_name(name));
    (topic.partitions.len()..)
        .take(count)
        .map(|i| {
            let related = match parent {
                Some(parent) => &parent.partitions[i % parent.partitions.len()],
                None => topic
                    .children
                    .iter()
                    .find_map(|child| state.topics.get(&child.topic)?.partitions.get(i))?,
            };
            let node = related.target.as_ref().map_or(&related.owner, |t| &t.node);
            slot_of.get(node).copied()
        })
        .collect()
}

/// A node's claim to the next partition. The smallest wins, by the fields in order.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    of_topic: usize,
    /// All of its partitions, with moves counted at their targets.
    of_all: usize,
    conflicts: usize,
    lot: u64,
    slot: usize,
}

fn claims(state: &MetaState, receivers: &[&NodeId], avoid: &[Option<usize>]) -> Vec<Claim> {
    let claim = |slot: usize| {
        let counts = state.partition_counts(receivers[slot]);
        Claim {
            of_all: counts.owned + counts.inbound - counts.outbound,
            slot,
            ..Claim::default()
        }
    };

    let mut claims = Vec::from_iter((0..receivers.len()).map(claim));
    for slot in avoid.iter().flatten() {
        claims[*slot].conflicts += 1;
    }
    claims
}

/// Counts the topic's existing partitions, and draws lots among the nodes.
///
/// Users create topics in patterns, such as each queue after its dead-letter topic. If ties went by
/// the order of the nodes, all queues would land on the same ones. Empty nodes are all alike, so
/// they are still filled in order.
fn spread_topic(claims: &mut [Claim], topic: &Topic, slot_of: &BTreeMap<&NodeId, usize>) {
    for assignment in topic.partitions.iter() {
        let target = assignment.target.as_ref().map(|target| &target.node);
        if let Some(slot) = slot_of.get(target.unwrap_or(&assignment.owner)) {
            claims[*slot].of_topic += 1;
        }
    }

    for (node, slot) in slot_of {
        if claims[*slot].of_all > 0 {
            claims[*slot].lot = stable_hash(format!("{}/{node}", topic.name).as_bytes());
        }
    }
}

/// How many of `count` partitions each node gets.
fn quotas(claims: Vec<Claim>, count: usize) -> Vec<usize> {
    let mut quota = vec![0; claims.len()];
    let mut claims = BinaryHeap::from_iter(claims.into_iter().map(Reverse));

    for _ in 0..count {
        let Reverse(best) = &mut *claims.peek_mut().expect("a node receives");
        quota[best.slot] += 1;
        best.of_topic += 1;
        best.of_all += 1;
    }
    quota
}

/// Gives each node its quota of partitions, placing as few as possible on the node of their parent
/// or child.
fn assign(quota: &[usize], avoid: &[Option<usize>]) -> Vec<usize> {
    let mut quota_left = quota.to_vec();
    let mut slots: Vec<usize> = Vec::with_capacity(avoid.len());
    for (index, avoided_slot) in avoid.iter().enumerate() {
        // Pick the node with the most partitions still to receive; break ties from a rotating
        // start.
        let start = index % quota_left.len();
        let chosen = (0..quota_left.len())
            .map(|step| (start + step) % quota_left.len())
            .filter(|slot| quota_left[*slot] > 0)
            .min_by_key(|slot| (Some(*slot) == *avoided_slot, Reverse(quota_left[*slot])))
            .expect("the quotas add up to the count");
        quota_left[chosen] -= 1;
        slots.push(chosen);

        if Some(chosen) != *avoided_slot {
            continue;
        }
        // Only the parent's node had quota left: swap with an earlier partition if neither then
        // conflicts.
        let swap_partner =
            (0..index).find(|other| slots[*other] != chosen && avoid[*other] != Some(chosen));
        if let Some(other) = swap_partner {
            slots.swap(other, index);
        }
    }

    slots
}
