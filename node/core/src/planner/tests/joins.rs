//! Nodes that join seconds apart, and the hold that spreads the load over them all.

use super::fleet::{DISK_BYTES, Fleet, assert_medians, limits};
use super::*;
use crate::ids::MonoMs;

const HEARTBEAT_MS: u64 = 1_000;

/// Lets the leader look at the members at this second, and returns the newcomers.
fn look(watch: &mut JoinWatch, fleet: &Fleet, second: u64) -> BTreeSet<NodeId> {
    let now = MonoMs(second * 1_000);

    watch.observe(&fleet.world.state, HEARTBEAT_MS, now);
    watch.newcomers(now)
}

fn plan(fleet: &Fleet) -> RebalancePlan {
    compute_rebalance_plan(&fleet.world.state, fleet.reports.disks(), limits())
}

/// A cluster of three with load, which a fourth node has just joined.
fn with_newcomer(seed: u64) -> Fleet {
    let mut fleet = Fleet::with_queues(3, seed);
    fleet.add_nodes(1, DISK_BYTES);
    fleet.reports.newcomers.insert(node(4));
    fleet
}

/// Starts nodes two seconds apart. Each move ends before the next node comes, which is the worst.
fn boot(fleet: &mut Fleet, nodes: u64) {
    let mut watch = JoinWatch::default();
    look(&mut watch, fleet, 0);

    for number in 1..=nodes {
        fleet.add_nodes(1, DISK_BYTES);
        fleet.reports.newcomers = look(&mut watch, fleet, 2 * number);
        fleet.run_moves();
    }
    fleet.reports.newcomers = look(&mut watch, fleet, 2 * nodes + 10);
}

#[test]
fn nine_nodes_that_boot_seconds_apart_share_the_load() {
    assert_medians(3, 1.5, |fleet| boot(fleet, 9));
}

#[test]
fn a_single_node_ends_as_well_off_as_without_a_hold() {
    assert_medians(3, 1.15, |fleet| boot(fleet, 1));
}

#[test]
fn a_newcomers_moves_begin_at_once_and_the_plan_names_the_held_ones() {
    let plan = plan(&with_newcomer(0));
    let steps = plan.held.len();

    assert!(!plan.steps.is_empty() && steps > 0);
    assert!(plan.notes.contains(&PlanNote::AwaitsJoins { steps }));
}

#[test]
fn a_cluster_with_held_moves_is_not_balanced() {
    let mut fleet = with_newcomer(0);
    fleet.run_moves();

    assert!(!plan(&fleet).is_balanced());
}

#[test]
fn the_queue_starts_no_held_move() {
    let mut fleet = with_newcomer(0);
    let one_at_a_time = ConcurrentMoveLimits {
        max_in_flight: 1,
        small_per_slot: 1,
        ..limits()
    };
    let state = Arc::new(fleet.world.state.clone());
    let mut plan = compute_rebalance_plan(&state, fleet.reports.disks(), one_at_a_time);
    let mut queue = PendingMoveQueue::new(state, &plan).unwrap();
    let expected = plan.steps.len() + plan.later.len();

    let mut started = 0;
    while let [step] = &plan.steps[..] {
        started += 1;
        carry_out(&mut fleet.world, &plan);
        finish(&mut fleet.world, step.key);

        let state = Arc::new(fleet.world.state.clone());
        plan.steps = queue.take_startable_moves(state).unwrap_or_default();
    }
    assert!(started == expected && !plan.held.is_empty());
}

#[test]
fn a_drain_onto_a_newcomer_is_not_held() {
    let mut fleet = with_newcomer(0);
    fleet.world.done(drain(1, true));
    fleet.run_moves();

    assert_eq!(fleet.world.state.partition_counts(&node(1)).owned, 0);
}

#[test]
fn a_cluster_with_next_to_no_load_holds_nothing() {
    let mut fleet = Fleet::new(1, 0);
    fleet.add_topic("t", &[(100_000, 100); 12]);
    fleet.add_nodes(1, DISK_BYTES);
    fleet.reports.newcomers.insert(node(2));

    assert_eq!(plan(&fleet).held, []);
}

#[test]
fn a_hold_ends_ten_seconds_after_the_last_join_and_a_minute_after_the_first() {
    for (last_join, expected_end) in [(1, 11), (21, 31), (56, 61)] {
        let mut fleet = Fleet::with_queues(3, 0);
        let mut watch = JoinWatch::default();
        assert_eq!(look(&mut watch, &fleet, 0), BTreeSet::new());

        let end = (1..100).find(|second| {
            if second % 5 == 1 && *second <= last_join {
                fleet.add_nodes(1, DISK_BYTES);
            }
            !look(&mut watch, &fleet, *second).contains(&node(4))
        });
        assert_eq!(end, Some(expected_end));
    }
}

#[test]
fn the_operator_can_end_a_hold() {
    let mut fleet = Fleet::with_queues(3, 0);
    let mut watch = JoinWatch::default();
    look(&mut watch, &fleet, 0);

    fleet.add_nodes(1, DISK_BYTES);
    assert_eq!(look(&mut watch, &fleet, 1), [node(4)].into());

    watch.release();
    assert_eq!(look(&mut watch, &fleet, 1), BTreeSet::new());
}
