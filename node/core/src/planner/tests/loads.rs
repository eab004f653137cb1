//! Joins, drains and new topics spread the bytes and the rate.

use super::fleet::{DISK_BYTES, Fleet, assert_medians};
use super::*;

const GIB: u64 = 1 << 30;

#[test]
fn three_nodes_grow_to_four() {
    assert_medians(3, 1.15, |fleet| fleet.add_nodes(1, DISK_BYTES));
}

#[test]
fn three_nodes_grow_to_twelve_at_once() {
    assert_medians(3, 1.3, |fleet| {
        fleet.add_nodes(9, DISK_BYTES);
        fleet.settle();
        assert_eq!(fleet.moves, 180);
    });
}

#[test]
fn three_nodes_grow_to_twelve_one_by_one() {
    assert_medians(3, 1.6, |fleet| {
        for _ in 0..9 {
            fleet.add_nodes(1, DISK_BYTES);
            fleet.settle();
        }
    });
}

#[test]
fn three_nodes_with_fourfold_disks_join_three() {
    assert_medians(3, 1.2, |fleet| fleet.add_nodes(3, 4 * DISK_BYTES));
}

#[test]
fn six_nodes_replace_six() {
    assert_medians(6, 1.2, |fleet| {
        fleet.add_nodes(6, DISK_BYTES);
        for number in 1..=6 {
            fleet.world.done(drain(number, true));
        }
        fleet.settle();
        assert_eq!(fleet.moves, 240);
    });
}

#[test]
fn load_alone_starts_no_move() {
    let mut fleet = Fleet::new(2, 0);
    for name in ["a", "b"] {
        fleet.add_topic(name, &[(GIB, 1 << 20), (0, 0)]);
    }

    fleet.settle();
    assert_eq!((fleet.worst(), fleet.moves), ([2.0, 2.0], 0));
}

#[test]
fn the_heavy_partitions_of_one_topic_are_found() {
    for (heavy, kind) in [((GIB, 0), 0), ((1, 1 << 20), 1)] {
        let mut fleet = Fleet::new(1, 0);
        fleet.add_topic("t", &[(0, 0), (0, 0), (0, 0), (2, 0), heavy, heavy]);
        fleet.add_nodes(1, DISK_BYTES);

        fleet.settle();
        assert!((fleet.worst()[kind] - 1.0).abs() < 0.01, "{heavy:?}");
    }
}

#[test]
fn a_partition_that_is_too_large_for_any_node_is_not_copied_for_nothing() {
    let mut fleet = Fleet::new(1, 0);
    fleet.add_topic("t", &[(100 * GIB, 0), (GIB, 0), (GIB, 0), (GIB, 0)]);
    fleet.add_nodes(1, DISK_BYTES);

    fleet.settle();
    assert_eq!(fleet.copied_bytes, 2 * GIB);
}

#[test]
fn a_manual_move_is_not_undone_even_if_it_ends_at_once() {
    for (ends_at_once, bytes) in [(false, GIB), (true, GIB), (true, 0)] {
        let mut fleet = Fleet::new(2, 0);
        let moved = key(fleet.add_topic("t", &[(bytes, 0), (bytes + 1, 0)]), 0);

        fleet.move_by_hand(moved, &node(2));
        if ends_at_once {
            finish(&mut fleet.world, moved);
        }

        fleet.settle();
        assert_eq!(fleet.world.at(moved).owner, node(2));
    }
}

#[test]
fn a_truncated_plan_expects_the_large_partitions_to_move() {
    let mut fleet = Fleet::with_queues(3, 0);
    fleet.add_nodes(3, DISK_BYTES);
    let limits = ConcurrentMoveLimits::default();
    let plan = plan_with_step_limit(&fleet.world.state, fleet.reports.disks(), limits, 0);

    fleet.settle();
    assert!(plan.more_bytes.abs_diff(fleet.copied_bytes) < fleet.copied_bytes / 4);
}

#[test]
fn new_partitions_are_spread() {
    let mut fleet = Fleet::new(6, 0);

    let queues = Vec::from_iter((0..16).map(|number| {
        fleet.add_topic(&format!("q{number}-dead"), &[(0, 0); 3]);
        fleet.add_topic(&format!("q{number}"), &[(0, 0); 3])
    }));
    let owners = queues.iter().flat_map(|queue| fleet.world.owners(*queue));
    assert_eq!(BTreeSet::from_iter(owners).len(), 6);

    let topic = *fleet.world.state.names.get("q0-dead").unwrap();
    let unmarked = format!(
        r#"{{"command":"grow_topic","topic":{},"partitions":6,"full":[]}}"#,
        topic.0
    );
    fleet.propose(serde_json::from_str(&unmarked).unwrap());
    assert_eq!(BTreeSet::from_iter(fleet.world.owners(topic)).len(), 6);
    assert!(spread(&fleet.world.state) <= 1);
}

#[test]
fn a_command_of_an_old_log_gives_the_old_owners_whatever_the_members_versions() {
    let mut world = Fleet::new(6, 0).world;

    for number in 0..8 {
        let topic = world.topic(&format!("t{number}"), 3, None);
        assert_eq!(
            world.owners(topic),
            [1, 2, 3].map(|n| node(n + number % 2 * 3))
        );
    }
}
