//! Which of a node's partitions compete for a step.

use super::view::Item;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Bytes of the largest item, if all are plain. It stays a bound while items leave.
pub(super) fn largest_plain(items: &VecDeque<Item>) -> Option<u64> {
    items
        .iter()
        .try_fold(0, |most, item| item.plain.then(|| item.bytes.max(most)))
}

/// Which of a source's items need to be looked at. Of those of one topic that may go everywhere and
/// differ in size alone, the smallest is the cheapest wherever it goes; so a node with thousands of
/// them costs one look at each, not one for each target.
///
/// Also returns how many items were passed over: not all, where `largest` ([`largest_plain`]) fits everywhere.
pub(super) fn candidates(
    items: &VecDeque<Item>,
    largest: Option<u64>,
    everywhere: Option<u64>,
    mut topics: usize,
) -> (Vec<usize>, usize) {
    let mut places = Vec::new();
    let mut smallest: Option<usize> = None;
    for (place, item) in items.iter().enumerate() {
        if smallest.is_some_and(|of| items[of].key.topic != item.key.topic) {
            places.extend(smallest.take());
            topics -= 1;
            if topics == 0 && largest.is_some() && largest <= everywhere {
                return (places, place);
            }
        }
        if !item.plain || everywhere.is_none_or(|room| item.bytes > room) {
            places.push(place);
        } else if topics > 0 && smallest.is_none_or(|of| item.bytes < items[of].bytes) {
            smallest = Some(place);
        }
    }
    places.extend(smallest);
    (places, items.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, PartitionIndex, PartitionKey, TopicId};

    #[test]
    fn the_look_ends_early_only_where_it_misses_nothing() {
        for (plain, bytes, passed) in [(true, 9, 20), (true, 10, 100), (false, 1, 100)] {
            let item = |n: u32| Item {
                key: PartitionKey {
                    topic: TopicId((n / 10).into()),
                    partition: PartitionIndex(n % 10),
                },
                owner: 0,
                epoch: Epoch(1),
                replaces: None,
                withheld: false,
                bytes: if n == 99 { bytes } else { 1 },
                told: true,
                plain: plain || n != 99,
                barred: Vec::new(),
                full: Vec::new(),
            };
            let items = (0..100).map(item).collect();
            let (all, _) = candidates(&items, None, Some(9), 2);
            assert_eq!(
                candidates(&items, largest_plain(&items), Some(9), 2),
                (all, passed)
            );
        }
    }
}
