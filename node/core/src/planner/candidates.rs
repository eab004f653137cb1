//! Selects which of a node's partitions the planner compares when it chooses the next move.

use super::view::MovablePartition;
use crate::load::{Load, LoadKind};
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The size of the largest partition, if none has placement constraints. It remains an upper bound
/// as partitions leave.
pub(super) fn largest_size_if_unconstrained(items: &VecDeque<MovablePartition>) -> Option<u64> {
    items.iter().try_fold(0, |most, item| {
        item.interchangeable.then(|| item.bytes.max(most))
    })
}

/// The indexes of a topic's smallest partition, which is the cheapest to copy, of its quietest,
/// which suits an overloaded node, and of those that relieve their owner most in each kind.
#[derive(Clone, Copy)]
struct Extremes {
    smallest: usize,
    quietest: usize,
    heaviest: [usize; LoadKind::ALL.len()],
}

impl Extremes {
    const fn new(index: usize) -> Self {
        Self {
            smallest: index,
            quietest: index,
            heaviest: [index; LoadKind::ALL.len()],
        }
    }

    fn add(&mut self, items: &VecDeque<MovablePartition>, index: usize) {
        let item = &items[index];

        if item.bytes < items[self.smallest].bytes {
            self.smallest = index;
        }

        let work = |load: Load| (load.written_bytes_per_s, load.records_per_hour);
        if work(item.load) < work(items[self.quietest].load) {
            self.quietest = index;
        }

        for (kind, heaviest) in LoadKind::ALL.into_iter().zip(&mut self.heaviest) {
            if item.load.amount(kind) > items[*heaviest].load.amount(kind) {
                *heaviest = index;
            }
        }
    }

    fn offer(self, candidates: &mut Vec<usize>) {
        let start = candidates.len();

        for index in [self.smallest, self.quietest]
            .into_iter()
            .chain(self.heaviest)
        {
            if !candidates[start..].contains(&index) {
                candidates.push(index);
            }
        }
    }
}

/// Returns the indexes of the partitions worth comparing, and how many partitions were scanned.
///
/// A topic's interchangeable partitions are represented by their [`Extremes`]. So a node with
/// thousands of them costs one visit per partition, not one per partition and target. The scan
/// stops after `topics_left` topics if `largest` ([`largest_size_if_unconstrained`]) fits
/// everywhere.
pub(super) fn select_move_candidates(
    items: &VecDeque<MovablePartition>,
    largest: Option<u64>,
    room_everywhere: Option<u64>,
    mut topics_left: usize,
) -> (Vec<usize>, usize) {
    let mut candidates = Vec::new();
    let mut extremes: Option<Extremes> = None;
    for (index, item) in items.iter().enumerate() {
        // A topic's partitions are adjacent, so the previous topic ends here.
        let is_other_topic = |seen: &mut Extremes| items[seen.smallest].key.topic != item.key.topic;
        if let Some(ended) = extremes.take_if(is_other_topic) {
            ended.offer(&mut candidates);
            topics_left -= 1;
            if topics_left == 0 && largest.is_some() && largest <= room_everywhere {
                return (candidates, index);
            }
        }

        // A partition with constraints, or one that may not fit, is always compared.
        if !item.interchangeable || room_everywhere.is_none_or(|room| item.bytes > room) {
            candidates.push(index);
        } else if topics_left > 0 {
            extremes
                .get_or_insert(Extremes::new(index))
                .add(items, index);
        }
    }

    if let Some(last) = extremes {
        last.offer(&mut candidates);
    }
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
                load: Load::default(),
                is_latest_arrival: false,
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
