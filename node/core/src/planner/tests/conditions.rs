//! Disks that are full or hang: what the plan says, and what becomes of shares, drains and
//! commands.

use super::*;
use crate::defaults::{DISK_FULL_BYTES, PLACEMENT_MIN_FREE_DISK_BYTES};
use crate::meta::Refusal;
use alloc::boxed::Box;
use alloc::string::ToString;

/// Reports in which the disks of `full` have no free byte, and those of `hung` hang.
fn reports(world: &World, full: &[u64], hung: &[u64]) -> DiskReports {
    let sizes = keys(world).into_iter().map(|key| (key, 0));
    let nodes = 1..=world.state.members.len() as u64;
    let mut reports = DiskReports::new(sizes, nodes.map(|number| (number, 1 << 30)));

    reports
        .free
        .extend(full.iter().map(|number| (node(*number), 0)));
    reports.hung.extend(hung.iter().map(|number| node(*number)));
    reports
}

fn judge(world: &World, reports: &DiskReports, command: &Command) -> PlacementVerdict {
    judge_placement(&world.state, reports.disks().expect("reports"), command)
}

#[test]
fn the_others_share_what_a_bad_disk_cannot_take_and_only_a_full_one_gives() {
    for (owner, full, hung, expected) in [
        (1, &[3][..], &[][..], [6, 6, 0]),
        (1, &[], &[3], [6, 6, 0]),
        (1, &[1], &[], [4, 4, 4]),
        (1, &[1, 3], &[], [6, 6, 0]),
        (1, &[], &[1], [12, 0, 0]),
        (2, &[1, 2], &[3], [0, 12, 0]),
    ] {
        let mut world = owned_by(3, &[owner; 12]);
        let reports = reports(&world, full, hung);

        let plan = whole_on(&world.state, &reports);
        carry_out(&mut world, &plan);
        assert_eq!(loads(&world.state), expected, "{full:?} {hung:?}");

        for key in moving(&world.state) {
            finish(&mut world, key);
        }
        let plan = whole_on(&world.state, &reports);
        let is_about_disk = |note: &PlanNote| matches!(note, PlanNote::CannotStore { .. });
        assert!(plan.is_balanced(), "{plan:?}");
        assert!(plan.notes.iter().all(is_about_disk), "{plan:?}");
        assert_eq!(plan.notes.len(), full.len() + hung.len());
    }
}

#[test]
fn a_drain_says_whether_it_waits_for_room_or_for_a_disk_that_hangs() {
    let mut world = owned_by(2, &[1]);
    world.done(drain(1, true));

    for (full, hung, said) in [
        (&[2][..], &[][..], "no node has room for 1 partition of n1"),
        (
            &[],
            &[2],
            "1 partition of n1 must wait for n2, whose disk hangs",
        ),
    ] {
        let plan = whole_on(&world.state, &reports(&world, full, hung));
        let last = plan.notes.last().expect("a note").to_string();

        assert!(plan.is_balanced());
        assert!(last.starts_with(said), "{last}");
    }
}

#[test]
fn a_handoff_to_a_disk_that_hangs_is_cancelled_and_the_partition_goes_elsewhere() {
    let mut world = owned_by(3, &[1]);
    let key = keys(&world)[0];
    world.done(drain(1, true));
    world.done(world.set_target(key, 2));
    world.done(world.begin(key));
    let reports = reports(&world, &[], &[2]);

    let plan = whole_on(&world.state, &reports);
    assert_eq!(plan.cancels[0].reason, CancelReason::TargetHangs);
    carry_out(&mut world, &plan);

    let plan = whole_on(&world.state, &reports);
    assert_eq!(plan.steps[0].target, node(3));
}

#[test]
fn an_empty_partition_moves_only_to_a_disk_with_room_for_a_segment() {
    let world = owned_by(2, &[1]);
    let command = world.set_target(keys(&world)[0], 2);
    let mut reports = reports(&world, &[], &[]);

    reports
        .free
        .insert(node(2), PLACEMENT_MIN_FREE_DISK_BYTES + 1);
    assert_eq!(judge(&world, &reports, &command), PlacementVerdict::Propose);

    reports.free.insert(node(2), PLACEMENT_MIN_FREE_DISK_BYTES);
    let refusal = Refusal::NoRoom { needed: 0, room: 0 };
    assert_eq!(
        judge(&world, &reports, &command),
        PlacementVerdict::Refuse(refusal)
    );
}

#[test]
fn a_command_names_the_worse_disks() {
    let world = World::new(3);
    let mut reports = reports(&world, &[2], &[3]);
    reports.free.insert(node(1), DISK_FULL_BYTES);

    let forget = |full| Command::ForgetMember {
        id: node(4),
        deaths: crate::ids::DeathGeneration(1),
        full,
        keeps_points: true,
    };
    let within_quota = |full| Command::WithinQuota {
        user: "user".into(),
        at_ms: 1,
        change: Box::new(Command::GrowTopic {
            topic: crate::ids::TopicId(1),
            partitions: 2,
            full,
            spreads: true,
        }),
    };
    let commands: [&dyn Fn(Vec<NodeId>) -> Command; 2] = [&within_quota, &forget];

    for command in commands {
        let asked = command(Vec::new());
        assert!(places_partitions(&asked));

        let placed = Box::new(command(vec![node(2), node(3)]));
        assert_eq!(
            judge(&world, &reports, &asked),
            PlacementVerdict::ProposeInstead(placed)
        );
    }
}
