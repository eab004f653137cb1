//! What the worlds are built from: torn writes, hashes and shared values.

use narad_core::ids::{PartitionIndex, PartitionKey, TopicId};
use narad_sim::bytes::recovered;
use narad_sim::disk::{Copy, Record, Segments};
use narad_sim::hash::Hash128;
use narad_sim::shared::Shared;
use std::collections::BTreeSet;

#[test]
fn whatever_of_a_group_reached_the_disk_a_prefix_of_it_survives_and_all_that_was_synced() {
    let key = PartitionKey {
        topic: TopicId(7),
        partition: PartitionIndex(0),
    };
    let mut partly = 0;
    for synced in 0..4_u32 {
        for more in 0..7_u32 {
            let all: Vec<Record> = (1..=synced + more).collect();
            let (old, new) = all.split_at(synced as usize);
            let segments = if old.is_empty() {
                Segments::default()
            } else {
                Segments(vec![(5, old.to_vec())])
            };
            let copy = Copy {
                start: 5,
                segments,
                ..Copy::default()
            };

            for blocks in 0..=u8::MAX {
                let found = recovered(key, &copy, new, blocks);
                assert!(
                    found.len() >= old.len(),
                    "{blocks:#b} of {all:?}: {found:?}"
                );
                assert_eq!(found, all[..found.len()], "{blocks:#b} of {all:?}");
                partly += u32::from(found.len() > old.len() && found.len() < all.len());
            }

            assert_eq!(recovered(key, &copy, new, u8::MAX), all);
            assert_eq!(recovered(key, &copy, new, 0), old);
        }
    }

    assert!(
        partly > 100,
        "groups were torn in their middle {partly} times"
    );
}

#[test]
fn small_differences_give_other_numbers() {
    let mut seen = BTreeSet::new();
    for a in 0_u64..64 {
        for b in 0_u32..64 {
            for c in [false, true] {
                assert!(seen.insert(Hash128::of(&(a, b, c, "x"))));
            }
        }
    }
    assert_eq!(Hash128::of(&(1_u64, "y")), Hash128::of(&(1_u64, "y")));
}

#[test]
fn a_change_of_a_shared_value_changes_its_hash_and_no_other_copy() {
    let first = Shared::from(1_u8);
    let hash = Hash128::of(&first);
    let mut second = first.clone();
    *second = 2;
    assert_ne!(Hash128::of(&second), hash);
    assert_eq!((*first, Hash128::of(&first)), (1, hash));
    *second = 1;
    assert_eq!(Hash128::of(&second), hash);
}
