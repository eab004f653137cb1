//! Stuck moves, and drains that are cancelled or begin together. The simulator has their histories.

use super::*;
use crate::ids::MonoMs;
use crate::moves::target::{StuckMoveReport, StuckReason};
use alloc::string::ToString;

fn roomy(world: &World) -> DiskReports {
    let nodes = 1..=world.state.members.len() as u64;
    DiskReports::new([], nodes.map(|number| (number, 1 << 50)))
}

/// The plan after every running move has been stuck for so long.
fn plan_after(
    world: &World,
    seconds: u64,
    reason: StuckReason,
    staged_bytes: u64,
) -> RebalancePlan {
    let stuck = Vec::from_iter(moving(&world.state).into_iter().map(|key| StuckMoveReport {
        move_id: world.at(key).target.as_ref().unwrap().move_id,
        reason,
        staged_bytes,
        error: "no route".into(),
    }));
    let heard = HeardFromNode {
        applied: world.state.applied,
        is_fresh: true,
        is_disk_failing: false,
        stuck: &stuck,
        damaged: &[],
    };

    let mut watch = StuckMoveWatch::default();
    let mut reports = roomy(world);
    for now in [0, seconds * 1_000] {
        reports.stuck = watch.observe(&world.state, &|_| Some(heard), 15_000, MonoMs(now));
    }
    whole_on(&world.state, &reports)
}

/// n1 drains, and the first of its partitions moves to n2.
fn draining(nodes: u64, partitions: usize, is_manual: bool) -> World {
    let mut world = owned_by(nodes, &vec![1; partitions]);
    world.done(drain(1, true));

    let mut command = world.set_target(keys(&world)[0], 2);
    if let Command::SetTarget { manual, .. } = &mut command {
        *manual = is_manual;
    }
    world.done(command);
    world
}

#[test]
fn only_a_planned_move_that_another_target_could_help_gets_one_and_a_large_copy_later() {
    use StuckReason::{Leader, TargetDisk, Transfer};

    for (is_manual, reason, staged_gib, seconds, is_retargeted, outlook) in [
        (
            false,
            Transfer,
            0,
            29,
            false,
            "another target if this lasts",
        ),
        (false, Transfer, 0, 30, true, "another target if this lasts"),
        (
            false,
            TargetDisk,
            0,
            30,
            true,
            "another target if this lasts",
        ),
        (
            false,
            Transfer,
            10,
            120,
            false,
            "another target if this lasts",
        ),
        (
            false,
            Transfer,
            10,
            140,
            true,
            "another target if this lasts",
        ),
        (false, Leader, 0, 3_600, false, "it keeps trying"),
        (true, Transfer, 0, 3_600, false, "cancel-move t0/0 ends it"),
    ] {
        let plan = plan_after(
            &draining(3, 1, is_manual),
            seconds,
            reason,
            staged_gib << 30,
        );
        assert_eq!(plan.steps.len(), usize::from(is_retargeted), "{plan:?}");
        assert_eq!(plan.cancels, []);

        let note = plan.notes[0].to_string();
        assert!(
            note.starts_with("the move of t0/0 from n1 to n2 is stuck"),
            "{note}"
        );
        assert!(
            note.contains("(no route)") && note.ends_with(outlook),
            "{note}"
        );
    }
}

#[test]
fn a_source_that_recovers_gets_time_and_a_route_that_recovers_is_used_again() {
    let world = draining(3, 1, false);
    let move_id = MoveId(world.state.applied.0);
    let reports = [StuckMoveReport {
        move_id,
        reason: StuckReason::Transfer,
        staged_bytes: 0,
        error: "".into(),
    }];

    let mut watch = StuckMoveWatch::default();
    let mut observe = |seconds: u64, is_disk_failing, stuck| {
        let heard = HeardFromNode {
            applied: world.state.applied,
            is_fresh: true,
            is_disk_failing,
            stuck,
            damaged: &[],
        };
        watch.observe(
            &world.state,
            &|_| Some(heard),
            15_000,
            MonoMs(seconds * 1_000),
        )
    };

    observe(0, true, &reports[..]);
    assert_eq!(observe(600, true, &reports).avoided_routes.len(), 1);
    assert!(!observe(629, false, &reports).moves[&move_id].is_hopeless);
    assert!(observe(630, false, &reports).moves[&move_id].is_hopeless);
    assert_eq!(observe(631, false, &[]), StuckMoves::default());
}

#[test]
fn the_only_route_is_tried_again_beside_an_overdue_move_until_several_are_stuck() {
    let mut world = draining(2, 9, false);
    let started =
        |world: &World, seconds| plan_after(world, seconds, StuckReason::Transfer, 0).steps;
    assert_eq!(started(&world, 29), []);

    for step in &started(&world, 30)[..3] {
        world.done(step.to_raft_command());
    }
    assert_eq!(started(&world, 3_600), []);
}

#[test]
fn a_cancelled_drain_takes_back_its_own_moves_unless_they_hand_over_or_the_source_is_in_doubt() {
    for (is_manual, hands_over, is_in_doubt) in [
        (false, false, false),
        (true, false, false),
        (false, true, false),
        (false, false, true),
    ] {
        let mut world = draining(2, 1, is_manual);
        if hands_over {
            world.done(world.begin(keys(&world)[0]));
        }
        world.done(drain(1, false));

        let mut reports = roomy(&world);
        reports
            .stuck
            .sources_in_doubt
            .extend(is_in_doubt.then(|| node(1)));
        let plan = whole_on(&world.state, &reports);
        carry_out(&mut world, &plan);

        let goes_on = is_manual || hands_over || is_in_doubt;
        assert_eq!(moving(&world.state).len(), usize::from(goes_on));
    }
}

/// Reports in which n1 is well, and n2 names these moves as damaged unless it is unheard.
fn with_damage(world: &World, damaged: Option<&[MoveId]>) -> DiskReports {
    let heard = |id: &NodeId| {
        Some(HeardFromNode {
            applied: world.state.applied,
            is_fresh: true,
            is_disk_failing: false,
            stuck: &[],
            damaged: if *id == node(2) { damaged? } else { &[] },
        })
    };

    DiskReports {
        stuck: StuckMoveWatch::default().observe(&world.state, &heard, 15_000, MonoMs(0)),
        ..roomy(world)
    }
}

#[test]
fn a_cancelled_drain_keeps_a_progressing_copy_that_may_have_met_damage() {
    let mut world = draining(2, 1, false);
    let move_id = MoveId(world.state.applied.0);
    world.done(drain(1, false));

    for (damaged, cancels) in [(Some(&[move_id][..]), 0), (None, 0), (Some(&[]), 1)] {
        let plan = whole_on(&world.state, &with_damage(&world, damaged));
        assert_eq!(plan.cancels.len(), cancels, "{damaged:?}");
    }
}

#[test]
fn a_target_that_drains_dies_or_hangs_keeps_its_move_only_while_the_copy_may_be_the_best() {
    for cause in ["is being drained", "is dead", "disk does not take"] {
        let mut world = draining(3, 1, false);
        let move_id = MoveId(world.state.applied.0);
        match cause {
            "is being drained" => _ = world.done(drain(2, true)),
            "is dead" => world.kill(2),
            _ => {}
        }

        let plan = |damaged: &[MoveId], doubted: Option<NodeId>| {
            let mut reports = with_damage(&world, Some(damaged));
            reports.stuck.sources_in_doubt.extend(doubted);
            reports
                .hung
                .extend(cause.starts_with("disk").then(|| node(2)));
            whole_on(&world.state, &reports)
        };
        assert_eq!(plan(&[], None).steps[0].replaces, Some(move_id));

        for kept in [plan(&[move_id], None), plan(&[], Some(node(1)))] {
            assert!(kept.is_balanced(), "{kept:?}");

            // The drain of either end names the cause, and the way out.
            let raft = RaftMembershipView {
                leader: &node(3),
                voters: &[node(3)].into(),
                learners: &BTreeSet::new(),
                min_voters: 1,
            };
            for end in [node(1), node(2)] {
                let held = list_node_removal_obstacles(&world.state, &end, None, Some(&kept), raft);
                let mut said = held.iter().map(ToString::to_string);
                assert!(said.any(|text| text.contains(cause) && text.contains("cancel-move t0/0")));
            }
        }
    }
}

#[test]
fn several_nodes_drain_together_or_not_at_all() {
    let mut world = owned_by(4, &[1, 1, 1, 2, 3, 4]);
    let together = |numbers: [u64; 2]| Command::SetDrainingTogether {
        ids: numbers.map(node).into(),
        draining: true,
    };

    let mut refused = world.state.clone();
    let reply = refused.apply(RaftIndex(1_000), &together([1, 9]));
    assert!(matches!(reply, Reply::Refused { .. }));
    assert_eq!(refused.members, world.state.members);

    let preview = preview_drain(&with_draining(&world.state, &[node(1), node(2)]), None);
    world.done(together([1, 2]));
    for plan in [preview, whole(&world.state)] {
        assert_eq!(plan.steps.len(), 4);
        assert!(plan.steps.iter().all(|step| step.target > node(2)));
    }
}
