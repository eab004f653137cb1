//! Selects which of a node's partitions the planner compares when it chooses the next move.

use super::view::MovablePartition;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The size of the largest partition, if none has placement constraints. It remains an upper bound
/// as partitions leave.
pub(super) fn largest_size_if_unconstrained(items: &VecDeque<MovablePartition>) -> Option<u64> {
    items.iter().try_fold(0, |most, item| {
        item.interchangeable.then(|| item.bytes.max(most))
    })
}

/// Returns the indexes of the partitions worth comparing, and how many partitions were scanned.
///
/// Among a topic's interchangeable partitions, the smallest is the cheapest on every target. So a
/// node with thousands of them costs one visit per partition, not one per partition and target. The
/// scan stops after `topics_left` topics if `largest` ([`largest_size_if_unconstrained`]) fits
/// everywhere.
pub(super) fn select_move_candidates(
    items: &VecDeque<MovablePartition>,
    largest: Option<u64>,
    room_everywhere: Option<u64>,
    mut topics_left: usize,
) -> (Vec<usize>, usize) {
    let mut candidates = Vec::new();
    let mut smallest: Option<usize> = None;
    for (index, item) in items.iter().enumerate() {
        // A topic's partitions are adjacent, so the previous topic ends here.
        if smallest.is_some_and(|smallest_index| items[smallest_index].key.topic != item.key.topic)
        {
            candidates.extend(smallest.take());
            topics_left -= 1;
            if topics_left == 0 && largest.is_some() && largest <= room_everywhere {
                return (candidates, index);
            }
        }

        // A partition with constraints, or one that may not fit, is always compared.
        if !item.interchangeable || room_everywhere.is_none_or(|room| item.bytes > room) {
            candidates.push(index);
        } else if topics_left > 0
            && smallest.is_none_or(|smallest_index| item.bytes < items[smallest_index].bytes)
        {
            smallest = Some(index);
        }
    }

    candidates.extend(smallest);
    (candidates, items.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, PartitionIndex, PartitionKey, TopicId};

    #[test]
    fn the_scan_ends_early_only_where_it_misses_nothing() {
        for (interchangeable, bytes, scanned) in [(true, 9, 20), (true, 10, 100), (false, 1, 100)] {
            let item = |n: u32| MovablePartition {
                key: PartitionKey {
                    topic: TopicId((n / 10).into()),
                    partition: PartitionIndex(n % 10),
                },
                owner: 0,
                epoch: Epoch(1),
                replaces: None,
                withheld: false,
                bytes: if n == 99 { bytes } else { 1 },
                size_known: true,
                interchangeable: interchangeable || n != 99,
                barred: Vec::new(),
                full: Vec::new(),
            };

            let items = (0..100).map(item).collect();
            let (all, _) = select_move_candidates(&items, None, Some(9), 2);
            assert_eq!(
                select_move_candidates(&items, largest_size_if_unconstrained(&items), Some(9), 2),
                (all, scanned)
            );
        }
    }
}
