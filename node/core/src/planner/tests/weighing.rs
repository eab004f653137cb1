//! What counts as load: written bytes, past jobs and overloaded disks do, and chance does not.

use super::fleet::{DISK_BYTES, Fleet, assert_medians, limits};
use super::*;
use crate::ids::{MonoMs, Offset};
use crate::load::{LoadKind, LoadMeter};
use crate::meta::TopicSettings;

const MIB: u64 = 1 << 20;
const PER_SECOND: u64 = 3_600;

fn deleting() -> TopicSettings {
    TopicSettings {
        delete_acked: true,
        ..TopicSettings::default()
    }
}

fn even_out(fleet: &Fleet) -> EvenOutPlan {
    let disks = fleet.reports.disks().unwrap();
    plan_even_out(&fleet.world.state, disks, limits(), false).unwrap()
}

/// An archive has the bytes and events have the jobs, but four other queues cause all writes.
fn with_large_jobs(seed: u64) -> Fleet {
    let mut fleet = Fleet::new(3, seed);
    fleet.add_topic("archive", &[(100 * MIB, 0); 6]);

    for number in 0..4 {
        let mut queue = |name: &str, rate: u64| {
            let bytes = fleet.rng.below(60) as u64 * MIB;
            fleet.add_topic(&format!("{name}{number}-dead"), &[(0, 0); 3]);
            fleet.add_topic_with(&format!("{name}{number}"), &[(bytes, rate); 3], deleting())
        };
        queue("events", 33 * PER_SECOND);
        let render = queue("render", 2 * PER_SECOND);

        let writes = (0..3).map(|index| (key(render, index), 100_000));
        fleet.reports.writes.extend(writes);
    }
    fleet
}

/// Queues whose rates are not known, and the rates that they had for a day.
fn restarted(seed: u64) -> (Fleet, BTreeMap<PartitionKey, u64>) {
    let mut fleet = Fleet::with_queues(3, seed);
    let rates = core::mem::take(&mut fleet.reports.rates);

    fleet.reports.ends = rates.iter().map(|(key, rate)| (*key, rate * 24)).collect();
    (fleet, rates)
}

#[test]
fn new_nodes_take_their_part_of_the_written_bytes() {
    for seed in 0..5 {
        let mut fleet = with_large_jobs(seed);
        fleet.add_nodes(3, DISK_BYTES);
        fleet.settle();

        let part = fleet.part_from(4, &fleet.reports.writes);
        assert!(part >= 0.4, "seed {seed}: {part}");
    }
}

#[test]
fn written_bytes_leave_the_other_kinds_as_even_as_before() {
    assert_medians(3, 1.3, |fleet| {
        let rates = fleet.reports.rates.iter();
        fleet.reports.writes = rates.map(|(key, rate)| (*key, rate / 4)).collect();
        fleet.add_nodes(9, DISK_BYTES);
    });
}

#[test]
fn ends_that_one_member_has_not_reported_count_for_none() {
    let plan_after = |change: fn(&mut DiskReports)| {
        let (mut fleet, _) = restarted(0);
        fleet.add_nodes(3, DISK_BYTES);
        for (key, _) in fleet.world.state.partitions_owned_by(&node(1)) {
            fleet.reports.ends.remove(&key);
        }

        change(&mut fleet.reports);
        whole_on(&fleet.world.state, &fleet.reports).steps
    };

    assert_eq!(
        plan_after(|_| {}),
        plan_after(|reports| reports.ends.clear())
    );
}

#[test]
fn new_nodes_take_their_part_of_the_busy_partitions_after_all_nodes_have_restarted() {
    for seed in 0..5 {
        let (mut fleet, rates) = restarted(seed);
        fleet.add_nodes(3, DISK_BYTES);
        fleet.settle();

        let part = fleet.part_from(4, &rates);
        assert!(part >= 0.4, "seed {seed}: {part}");
    }
}

#[test]
fn past_jobs_do_not_count_while_the_cluster_is_busy() {
    let plan = |has_ends: bool| {
        let mut fleet = Fleet::with_queues(3, 0);
        fleet.add_nodes(3, DISK_BYTES);
        if has_ends {
            let keys = fleet.reports.sizes.keys();
            fleet.reports.ends = keys.map(|key| (*key, key.topic.0.pow(4))).collect();
        }
        whole_on(&fleet.world.state, &fleet.reports).steps
    };

    assert_eq!(plan(true), plan(false));
}

#[test]
fn past_jobs_are_no_reason_to_even_out() {
    let mut fleet = Fleet::new(3, 0);
    for name in ["a", "b", "c"] {
        let topic = fleet.add_topic(name, &[(0, 0); 3]);
        let ends = (0..).map(|index| key(topic, index)).zip([1 << 30, 0, 0]);
        fleet.reports.ends.extend(ends);
    }

    let disks = fleet.reports.disks().unwrap();
    let plan = plan_even_out(&fleet.world.state, disks, limits(), true).unwrap();
    assert_eq!((plan.steps, plan.skews), (vec![], vec![]));
}

/// The new leader has inherited no rates, and the meters of the former one are new.
#[test]
fn a_join_seconds_after_the_leaders_restart_spreads_the_jobs() {
    const UPTIME_S: u64 = 3;

    assert_medians(3, 1.35, |fleet| {
        let true_rates = fleet.reports.rates.clone();
        for (key, _) in fleet.world.state.partitions_owned_by(&node(1)) {
            let end = Offset(1 + true_rates[&key] * UPTIME_S / PER_SECOND);
            let rates = LoadMeter::new(MonoMs(0), Offset(1)).sample(MonoMs(UPTIME_S * 1_000), end);
            fleet.reports.rates.insert(key, rates.records_per_hour);
        }

        fleet.add_nodes(3, DISK_BYTES);
        fleet.settle();
        fleet.reports.rates = true_rates;
    });
}

#[test]
fn a_drain_gives_an_overloaded_node_its_count_of_the_quietest_partitions() {
    for seed in 0..5 {
        let mut fleet = Fleet::with_queues(4, seed);
        let drained = node(4);
        let owned = fleet.world.state.partitions_owned_by(&drained);
        let leaving = Vec::from_iter(owned.map(|(key, _)| key));

        fleet.reports.overloaded.insert(node(1));
        fleet.world.done(drain(4, true));
        fleet.settle();

        let rate = |key: &PartitionKey| fleet.reports.rates[key];
        let (taken, others): (Vec<_>, Vec<_>) = leaving
            .into_iter()
            .partition(|key| fleet.world.at(*key).owner == node(1));
        let busiest_taken = taken.iter().map(rate).max().unwrap();
        let quieter = others
            .iter()
            .filter(|key| rate(key) + 1_000 < busiest_taken);
        assert_eq!(quieter.count(), 0, "seed {seed}");
    }
}

#[test]
fn even_out_starts_no_move_to_an_overloaded_node() {
    let mut fleet = Fleet::new(3, 0);
    for name in ["a", "b", "c"] {
        fleet.add_topic(name, &[(1 << 30, 1 << 20), (0, 0), (0, 0)]);
    }
    fleet.reports.overloaded.insert(node(2));

    let plan = even_out(&fleet);
    let steps = plan.steps.iter().chain(&plan.later);
    let targets = steps.filter(|step| step.is_manual).map(|step| &step.target);
    assert_eq!(BTreeSet::from_iter(targets), [&node(3)].into());
}

#[test]
fn flags_and_rates_that_change_start_and_cancel_no_move() {
    for seed in 0..3 {
        let mut fleet = Fleet::with_queues(3, seed);
        fleet.add_nodes(2, DISK_BYTES);
        let needed = whole_on(&fleet.world.state, &fleet.reports).steps.len();

        for round in 0..120 {
            let mut some_nodes = || (1..=5).filter(|_| fleet.rng.chance(40)).map(node).collect();
            fleet.reports.overloaded = some_nodes();
            fleet.reports.newcomers = if round < 40 {
                some_nodes()
            } else {
                BTreeSet::new()
            };
            for key in keys(&fleet.world) {
                fleet
                    .reports
                    .writes
                    .insert(key, fleet.rng.below(1 << 20) as u64);
            }

            let plan = compute_rebalance_plan(&fleet.world.state, fleet.reports.disks(), limits());
            assert_eq!(plan.cancels, []);
            carry_out(&mut fleet.world, &plan);
            for key in moving(&fleet.world.state) {
                if fleet.rng.chance(70) {
                    finish(&mut fleet.world, key);
                    fleet.moves += 1;
                }
            }
        }
        assert_eq!(
            (fleet.moves, spread(&fleet.world.state)),
            (needed, 0),
            "seed {seed}"
        );
    }
}

#[test]
fn equal_slow_queues_are_not_called_skewed() {
    for seed in 0..20 {
        let mut fleet = Fleet::new(6, seed);
        for number in 0..8 {
            // The producer has been with some of the owners for longer than with the others.
            let mut draw = |most: usize| fleet.rng.below(most) as u64;
            let loads = [(); 3].map(|()| (draw(64) * MIB, draw(10) * PER_SECOND));
            let topic = fleet.add_topic_with(&format!("q{number}"), &loads, deleting());

            for (index, (_, rate)) in (0..).zip(loads) {
                fleet
                    .reports
                    .writes
                    .insert(key(topic, index), rate * 4_096 / PER_SECOND);
            }
        }

        let plan = even_out(&fleet);
        assert_eq!((plan.steps, plan.skews), (vec![], vec![]), "seed {seed}");
    }
}

#[test]
fn discounted_bytes_still_need_room() {
    let mut fleet = Fleet::new(1, 0);
    fleet.add_topic_with("t", &[(60 * MIB, 0); 2], deleting());
    fleet.add_nodes(1, crate::defaults::MOVE_MIN_FREE_DISK_BYTES + 50 * MIB);

    assert_eq!(whole_on(&fleet.world.state, &fleet.reports).steps, []);
}

#[test]
fn the_advice_about_a_hot_partition_fits_its_topic() {
    let ordered = TopicSettings {
        ordered: true,
        ..TopicSettings::default()
    };
    let cases = [
        (TopicSettings::default(), (1 << 30, 0), Remedy::Trim),
        (deleting(), (1 << 30, 0), Remedy::Consume),
        (ordered, (0, 1 << 20), Remedy::FindKey),
        (deleting(), (0, 1 << 20), Remedy::FindProducer),
    ];

    for (settings, hot, expected) in cases {
        let mut fleet = Fleet::new(3, 0);
        fleet.add_topic_with("t", &[(0, 0), hot, (0, 0)], settings);

        let cure = even_out(&fleet).skews.remove(0).cure;
        assert!(
            matches!(cure, Cure::SpreadRecords(.., remedy) if remedy == expected),
            "{cure:?}"
        );
    }
}

#[test]
fn a_node_that_writes_far_more_than_the_others_is_named() {
    let mut fleet = Fleet::new(3, 0);
    let topic = fleet.add_topic("t", &[(0, 0); 3]);
    fleet.reports.writes.insert(key(topic, 0), 30 * MIB);

    assert_eq!(even_out(&fleet).skews[0].kind, LoadKind::Writes);
}
