//! The moves that even out a skewed cluster, and the advice where none would.

use super::fleet::{DISK_BYTES, Fleet, assert_medians, limits};
use super::*;
use crate::ids::{PartitionIndex, TopicName};

const HEAVY: (u64, u64) = (1 << 30, 1 << 20);

fn plan(fleet: &Fleet, has_begun: bool) -> Result<EvenOutPlan, EvenOutObstacle> {
    let disks = fleet.reports.disks().unwrap();
    plan_even_out(&fleet.world.state, disks, limits(), has_begun)
}

/// Runs the rounds of the command. The controller sees each move at once, or only later.
fn even_out(fleet: &mut Fleet) {
    for round in 0..100 {
        let steps = plan(fleet, round > 0).unwrap().steps;
        assert!(steps.len() <= 4);
        if steps.is_empty() {
            return;
        }

        for step in steps {
            if fleet.world.at(step.key).target.is_none() {
                fleet.move_by_hand(step.key, &step.target);
            }
            if fleet.rng.chance(50) {
                fleet.tick();
            }
        }
        fleet.settle();
    }
    panic!("the rounds do not end");
}

/// Adds nodes that get only the lightest partitions.
fn grow_skewed(fleet: &mut Fleet, nodes: u64) {
    let rates = core::mem::take(&mut fleet.reports.rates);
    let sizes = fleet.reports.sizes.clone();
    for (key, bytes) in &mut fleet.reports.sizes {
        *bytes = (*bytes >> 20) + (rates[key] >> 10);
    }

    fleet.add_nodes(nodes, DISK_BYTES);
    fleet.settle();
    (fleet.reports.sizes, fleet.reports.rates) = (sizes, rates);
    (fleet.moves, fleet.copied_bytes) = (0, 0);
}

#[test]
fn twelve_skewed_nodes_are_evened_out_as_foreseen_and_a_second_run_moves_nothing() {
    assert_medians(3, 1.3, |fleet| {
        grow_skewed(fleet, 9);
        assert!(fleet.worst().iter().all(|worst| *worst > 3.9));

        let dry_run = plan(fleet, false).unwrap();
        let cures = Vec::from_iter(dry_run.skews.iter().map(|skew| &skew.cure));
        assert_eq!(cures, [&Cure::EvenOut; 3]);

        even_out(fleet);
        let steps = dry_run.steps.iter().chain(&dry_run.later);
        let foreseen_bytes: u64 = steps.map(|step| step.bytes).sum();
        assert!(fleet.copied_bytes.abs_diff(foreseen_bytes) < foreseen_bytes / 10);

        for rate in fleet.reports.rates.values_mut() {
            *rate = *rate * (97 + fleet.rng.below(7) as u64) / 100;
        }
        assert_eq!(plan(fleet, false).unwrap().steps, []);
    });
}

#[test]
fn hot_partitions_trade_places_within_their_topics() {
    let mut fleet = Fleet::new(3, 0);
    let topics = ["a", "b", "c"].map(|name| fleet.add_topic(name, &[HEAVY, (0, 0), (0, 0)]));
    assert_eq!(fleet.worst(), [3.0, 3.0]);

    even_out(&mut fleet);
    assert_eq!((fleet.worst(), fleet.moves), ([1.0, 1.0], 4));
    for topic in topics {
        assert_eq!(BTreeSet::from_iter(fleet.world.owners(topic)).len(), 3);
    }
}

#[test]
fn where_moves_cannot_help_the_topic_is_named() {
    let topic = TopicName("t".into());
    let more_partitions = Cure::MorePartitions {
        topic: topic.clone(),
        partitions: 6,
        can_grow: true,
    };
    let cases = [
        ([HEAVY; 3], Some(more_partitions)),
        (
            [(0, 0), HEAVY, (0, 0)],
            Some(Cure::SpreadRecords(
                topic,
                PartitionIndex(1),
                Remedy::FindProducer,
            )),
        ),
        ([(1_000, 100); 3], None),
    ];

    for (loads, expected) in cases {
        let mut fleet = Fleet::new(6, 0);
        fleet.add_topic("t", &loads);
        fleet.add_topic("small", &[(50_000, 10); 9]);

        let mut plan = plan(&fleet, false).unwrap();
        assert_eq!(plan.steps, []);
        assert_eq!(plan.skews.pop().map(|skew| skew.cure), expected);
    }
}

#[test]
fn only_a_healthy_cluster_at_rest_gets_a_plan() {
    let mut fleet = Fleet::new(1, 0);
    fleet.add_topic("t", &[HEAVY; 2]);
    fleet.add_nodes(1, DISK_BYTES);
    assert_eq!(plan(&fleet, true), Err(EvenOutObstacle::Moving));

    fleet.reports.sizes.pop_first();
    assert_eq!(
        plan(&fleet, true),
        Err(EvenOutObstacle::Unreported(node(1)))
    );

    fleet.world.done(drain(2, true));
    assert_eq!(plan(&fleet, true), Err(EvenOutObstacle::Draining(node(2))));

    fleet
        .world
        .done(Command::SetRebalancePaused { paused: true });
    assert_eq!(plan(&fleet, true), Err(EvenOutObstacle::Paused));
}

#[test]
fn thousands_of_small_partitions_get_a_bounded_plan() {
    let mut fleet = Fleet::new(2, 0);
    let loads = [(1 << 20, 0), (0, 0)].repeat(5_000);
    fleet.add_topic("t", &loads);

    let plan = plan(&fleet, false).unwrap();
    assert!(plan.is_partial && !plan.steps.is_empty() && plan.later.len() < 1_000);
}
