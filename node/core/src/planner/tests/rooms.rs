//! Disk room: a partition that fits is placed, and one that does not gets a note with the reason.

use super::*;
use crate::defaults::MOVE_MIN_FREE_DISK_BYTES;
use alloc::string::ToString;

/// A cluster as [`owned_by`] makes it, whose partitions have logs of these sizes.
fn sized(nodes: u64, parts: &[(u64, u64)], room: &[(u64, u64)]) -> (World, DiskReports) {
    let owners: Vec<u64> = parts.iter().map(|(owner, _)| *owner).collect();
    let mut world = owned_by(nodes, &owners);
    open_all(&mut world);
    let sizes = parts.iter().map(|(_, size)| *size);
    let reports = DiskReports::new(keys(&world).into_iter().zip(sizes), room.iter().copied());
    (world, reports)
}

fn lacks_room(of: u64, partitions: usize, largest: u64, most: u64, at: u64) -> PlanNote {
    PlanNote::NoRoom {
        node: node(of),
        partitions,
        largest,
        roomiest: Some((node(at), most)),
    }
}

fn target_of(plan: &RebalancePlan, key: PartitionKey) -> Option<&NodeId> {
    let step = plan.steps.iter().find(|step| step.key == key)?;
    Some(&step.target)
}

#[test]
fn room_excludes_the_reserve_and_inbound_partitions() {
    let (mut world, mut reports) = sized(2, &[(1, 100)], &[(1, 0), (2, 100)]);
    world.done(drain(1, true));
    assert_eq!(whole_on(&world.state, &reports).steps.len(), 1);
    // n2 has enough free bytes only if the staging reserve is counted.
    reports.free.insert(node(2), MOVE_MIN_FREE_DISK_BYTES + 99);
    let plan = whole_on(&world.state, &reports);
    assert_eq!((plan.steps.len(), plan.later.len()), (0, 0));
    assert_eq!(plan.notes, [lacks_room(1, 1, 100, 99, 2)]);
    let said = plan.notes[0].to_string();
    let all = "no node has room for 1 partition of n1: the largest needs 100 B, the most room is 99 B on n2";
    assert_eq!(said, all);
    // There is room for one of two partitions, and the first takes it.
    let (mut world, reports) = sized(2, &[(1, 100), (1, 100)], &[(1, 0), (2, 150)]);
    world.done(drain(1, true));
    let plan = whole_on(&world.state, &reports);
    assert_eq!(plan.steps.len(), 1);
    assert_eq!(plan.notes, [lacks_room(1, 1, 100, 50, 2)]);
    carry_out(&mut world, &plan);
    let plan = whole_on(&world.state, &reports);
    assert!(plan.is_balanced());
    assert_eq!(plan.notes, [lacks_room(1, 1, 100, 50, 2)]);
}

#[test]
fn nothing_is_placed_without_reports() {
    // A new leader has no reports.
    let (world, reports) = sized(3, &[(1, 9), (1, 9), (1, 9)], &[(1, 50), (2, 50), (3, 50)]);
    let untold = PlanNote::Unreported {
        node: node(1),
        partitions: 2,
    };
    let plan = whole_on(&world.state, &DiskReports::default());
    assert!(plan.is_balanced());
    assert_eq!(plan.notes[..], [untold]);

    // Free space is reported, sizes are not.
    let rooms = DiskReports {
        free: reports.free.clone(),
        ..DiskReports::default()
    };
    assert_eq!(whole_on(&world.state, &rooms).notes, plan.notes);

    // Only n2 has not reported, so n3 gets its share.
    let mut some = DiskReports {
        free: reports.free.clone(),
        sizes: reports.sizes.clone(),
        ..DiskReports::default()
    };
    some.free.remove(&node(2));
    let plan = whole_on(&world.state, &some);
    assert_eq!(plan.steps.len(), 1);
    assert_eq!(plan.steps[0].target, node(3));
    assert_eq!(whole_on(&world.state, &reports).steps.len(), 2);

    // A partition that never had a log is empty without a report.
    let fresh = owned_by(3, &[1, 1, 1]);
    assert_eq!(whole_on(&fresh.state, &rooms).steps.len(), 2);
}

#[test]
fn an_inbound_partition_of_unknown_size_makes_the_room_unknown() {
    let parts = [(1, 9), (1, 9), (1, 9), (1, 9)];
    let (mut world, mut reports) = sized(2, &parts, &[(1, 50), (2, 50)]);
    let moving = keys(&world)[0];
    let command = world.set_target(moving, 2);
    world.done(command);
    let free = reports.free.remove(&node(1));
    reports.sizes.remove(&moving);
    assert!(whole_on(&world.state, &reports).steps.is_empty());
    // The owner has reported other sizes, so this log does not open and blocks no other move.
    reports.free.extend(free.map(|free| (node(1), free)));
    assert_eq!(whole_on(&world.state, &reports).steps.len(), 1);
    reports.sizes.insert(moving, 9);
    assert_eq!(whole_on(&world.state, &reports).steps.len(), 1);
}

#[test]
fn a_target_that_had_no_room_is_not_chosen_again() {
    let (mut world, mut reports) = sized(3, &[(1, 100)], &[(1, 0), (2, 500), (3, 200)]);
    world.done(drain(1, true));
    let key = keys(&world)[0];

    let first = whole_on(&world.state, &reports).steps[0].target.clone();
    reports.full.insert((key, first.clone()));
    let second = whole_on(&world.state, &reports).steps[0].target.clone();
    assert_ne!(first, second);

    reports.full.insert((key, second));
    let plan = whole_on(&world.state, &reports);
    assert!(plan.is_balanced());
    // The reported room proved insufficient, so the note shows less than the partition needs.
    assert!(matches!(
        plan.notes[..],
        [PlanNote::NoRoom {
            partitions: 1,
            largest: 100,
            roomiest: Some((_, 99)),
            ..
        }]
    ));

    // The exclusion applies to one partition only.
    let (mut other, sizes) = sized(3, &[(1, 1), (1, 1)], &[(1, 0), (2, 500), (3, 200)]);
    other.done(drain(1, true));
    reports.sizes = sizes.sizes;
    reports.full = [(keys(&other)[1], node(2)), (keys(&other)[1], node(3))].into();
    assert_eq!(whole_on(&other.state, &reports).steps.len(), 1);
}

#[test]
fn an_operators_move_to_a_node_without_room_is_refused_before_it_begins() {
    let (mut world, reports) = sized(2, &[(1, 100), (1, 60)], &[(1, 0), (2, 150)]);
    let keys = keys(&world);
    let asked = |world: &World, reports: &DiskReports, key| {
        verdict::refuse_unfit_target(
            &world.state,
            reports.disks().expect("reports"),
            key,
            &node(2),
        )
    };
    assert_eq!(asked(&world, &reports, keys[0]), None);

    let command = world.set_target(keys[1], 2);
    world.done(command);
    let refused = crate::meta::Refusal::NoRoom {
        needed: 100,
        room: 90,
    };
    assert_eq!(asked(&world, &reports, keys[0]), Some(refused));

    // Repeating a running move does not count its bytes twice.
    assert_eq!(asked(&world, &reports, keys[1]), None);
    // Without reports, the target checks its own disk.
    assert_eq!(asked(&world, &DiskReports::default(), keys[0]), None);
}

#[test]
fn the_least_flexible_is_placed_first() {
    // n2 has room for both, n3 for the small one only; each may take one.
    let (mut world, reports) = sized(3, &[(1, 90), (1, 10)], &[(1, 0), (2, 100), (3, 20)]);
    world.done(drain(1, true));
    let keys = keys(&world);
    let plan = whole_on(&world.state, &reports);
    assert_eq!(target_of(&plan, keys[0]), Some(&node(2)));
    assert_eq!(target_of(&plan, keys[1]), Some(&node(3)));
    assert_eq!(plan.notes, []);
}

#[test]
fn a_draining_node_is_emptied_above_a_ceiling_and_balance_follows() {
    // Both fit on n2 alone, which then holds two more than n3.
    let (mut world, mut reports) = sized(3, &[(1, 90), (1, 80)], &[(1, 0), (2, 200), (3, 20)]);
    world.done(drain(1, true));
    let plan = whole_on(&world.state, &reports);
    assert!(plan.steps.iter().all(|step| step.target == node(2)));
    assert_eq!((plan.steps.len(), plan.notes.len()), (2, 0));
    carry_out(&mut world, &plan);
    for key in moving(&world.state) {
        finish(&mut world, key);
    }
    // n3 can take neither: a note says so, and the plan does not oscillate.
    let plan = whole_on(&world.state, &reports);
    assert!(plan.is_balanced());
    assert_eq!(plan.notes, [lacks_room(2, 1, 80, 20, 3)]);
    reports.free.insert(node(3), MOVE_MIN_FREE_DISK_BYTES + 80);
    let plan = whole_on(&world.state, &reports);
    assert_eq!(plan.steps.len(), 1);
    carry_out(&mut world, &plan);
    assert_eq!(spread(&world.state), 0);
}

#[test]
fn a_balance_step_does_not_take_the_room_that_a_drain_needs() {
    // n3 has room for two partitions: those of the draining n4, not the surplus of n2.
    let parts = [(2, 1), (2, 1), (2, 1), (4, 1), (4, 1)];
    let (mut world, reports) = sized(4, &parts, &[(1, 0), (2, 0), (3, 2), (4, 0)]);
    world.done(drain(4, true));
    let plan = whole_on(&world.state, &reports);
    let reasons: Vec<_> = plan.steps.iter().map(|step| step.reason).collect();
    assert_eq!(reasons, [MoveReason::Drain; 2]);
}

#[test]
fn unplaceable_partitions_do_not_unbalance_the_receivers() {
    let parts = [(1, 900), (1, 900), (2, 1), (2, 1), (2, 1), (3, 1)];
    let (mut world, reports) = sized(3, &parts, &[(1, 0), (2, 20), (3, 20)]);
    world.done(drain(1, true));
    let plan = whole_on(&world.state, &reports);
    assert_eq!(plan.steps.len(), 1);
    assert_eq!(
        (&plan.steps[0].owner, &plan.steps[0].target),
        (&node(2), &node(3))
    );
    carry_out(&mut world, &plan);
    assert_eq!(spread(&world.state), 0);
}

#[test]
fn a_truncated_plan_counts_the_remaining_moves() {
    let parts = vec![(1, 10); 100];
    let (mut world, reports) = sized(3, &parts, &[(1, 0), (2, 5_000), (3, 5_000)]);
    world.done(drain(1, true));
    let plan = super::plan_with_step_limit(
        &world.state,
        reports.disks(),
        ConcurrentMoveLimits::default(),
        30,
    );
    assert_eq!(plan.steps.len() + plan.later.len(), 30);
    assert_eq!((plan.more, plan.more_bytes), (70, 700));
    assert!(plan.notes.contains(&PlanNote::More { partitions: 70 }));
    let plan = super::plan_with_step_limit(
        &world.state,
        reports.disks(),
        ConcurrentMoveLimits::default(),
        500,
    );
    assert_eq!(plan.steps.len() + plan.later.len(), 100);
    assert_eq!((plan.more, plan.more_bytes), (0, 0));
}

#[test]
fn twelve_topics_of_ten_on_three_nodes_and_one_that_joins() {
    let mut world = World::new(3);
    let topics: Vec<_> = (0..12)
        .map(|number| world.topic(&format!("t{number}"), 10, None))
        .collect();
    open_all(&mut world);
    world.done(register(4, 400, 4));

    let sizes = keys(&world).into_iter().zip(1..);
    let plan = whole_on(
        &world.state,
        &DiskReports::new(sizes, (1..=4).map(|n| (n, 1 << 40))),
    );
    assert_eq!(plan.steps.len(), 30, "120 over 4, and not one move more");
    assert!(plan.steps.iter().all(|step| step.target == node(4)));

    carry_out(&mut world, &plan);
    assert_eq!(spread(&world.state), 0);

    for topic in topics {
        let at = |n: u64| {
            let home = |index| {
                let a = world.at(key(topic, index));
                a.target.as_ref().map_or(&a.owner, |t| &t.node) == &node(n)
            };
            (0..10).filter(|index| home(*index)).count()
        };
        let most = (1..=4).map(at).max().expect("there are four");
        assert!(
            (2..=3).contains(&at(4)) && most <= 4,
            "a topic of ten has {} at the joiner and {most} at most",
            at(4)
        );
    }

    assert_eq!(
        whole(&world.state).notes,
        [PlanNote::Balanced { moving: 30 }]
    );
}

#[test]
fn sizes_are_shown_in_the_unit_that_fits() {
    let said: Vec<_> = [0, 1_023, 1_024, 1_536, (1 << 30) - 1, 5 << 30, u64::MAX]
        .into_iter()
        .map(|bytes| HumanReadableBytes(bytes).to_string())
        .collect();
    let all = [
        "0 B",
        "1023 B",
        "1.0 KiB",
        "1.5 KiB",
        "1023.9 MiB",
        "5.0 GiB",
        "15.9 EiB",
    ];
    assert_eq!(said, all);
}
