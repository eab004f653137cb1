//! Chooses the owner nodes of new partitions.
//!
//! Invariants: only living, non-draining members receive; the topic is spread with counts within
//! one; what is left over goes to the nodes with the smallest load, so a balanced cluster stays
//! balanced; a child partition is off its parent's node wherever the counts allow it; the same
//! state gives the same placement on every node.

use crate::ids::NodeId;
use crate::meta::{MetaState, Topic};
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

/// The owner of each of `count` more partitions of a topic; empty when nobody can receive.
pub(super) fn choose_partition_owners(
    state: &MetaState,
    topic: &Topic,
    count: usize,
    full: &[NodeId],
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
    let quota = quotas(state, count, &slot_of, &avoided_slots);

    assign(&quota, &avoided_slots)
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

/// How many partitions each eligible node gets: the same number, and one more for those with the
/// smallest load (counting moves at their target).
fn quotas(
    state: &MetaState,
    count: usize,
    slot_of: &BTreeMap<&NodeId, usize>,
    avoid: &[Option<usize>],
) -> Vec<usize> {
    let receivers = slot_of.len();
    let mut load = vec![0_usize; receivers];
    for (node, slot) in slot_of {
        let counts = state.partition_counts(node);
        load[*slot] = counts.owned + counts.inbound - counts.outbound;
    }

    let mut conflicts = vec![0_usize; receivers];
    for slot in avoid.iter().flatten() {
        conflicts[*slot] += 1;
    }

    let mut order: Vec<usize> = (0..receivers).collect();
    order.sort_by_key(|slot| (load[*slot], conflicts[*slot], *slot));

    let mut quota = vec![count / receivers; receivers];
    for slot in order.into_iter().take(count % receivers) {
        quota[slot] += 1;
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
            .min_by_key(|slot| {
                (
                    Some(*slot) == *avoided_slot,
                    core::cmp::Reverse(quota_left[*slot]),
                )
            })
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
