//! The holds on a node's removal, one by one.

use super::*;
use crate::meta::Refusal;
use alloc::collections::BTreeSet;
use alloc::string::ToString;

fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().map(|n| node(*n)).collect()
}

struct Group {
    leader: u64,
    voters: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
}

impl Group {
    fn view<'a>(&'a self, leader: &'a NodeId) -> RaftMembershipView<'a> {
        RaftMembershipView {
            leader,
            voters: &self.voters,
            learners: &self.learners,
            min_voters: 3,
        }
    }
}

fn holds(
    world: &World,
    number: u64,
    reports: Option<(u64, u64)>,
    group: &Group,
) -> Vec<NodeRemovalObstacle> {
    let leader = node(group.leader);
    let raft = group.view(&leader);
    let reports = reports.map(|(undispatched, held_copies)| RemainingDataReport {
        undispatched,
        held_copies,
        ..RemainingDataReport::default()
    });
    list_node_removal_obstacles(&world.state, &node(number), reports.as_ref(), None, raft)
}

#[test]
fn a_free_drained_node_with_enough_voters_may_leave() {
    let mut world = World::new(4);
    let group = Group {
        leader: 1,
        voters: ids(&[1, 2, 3, 4]),
        learners: ids(&[]),
    };
    assert_eq!(
        holds(&world, 4, Some((0, 0)), &group),
        [NodeRemovalObstacle::NotDraining]
    );
    world.done(drain(4, true));
    assert!(holds(&world, 4, Some((0, 0)), &group).is_empty());
    world.done(remove(&world, 4));
    assert_eq!(
        holds(&world, 4, Some((0, 0)), &group),
        [NodeRemovalObstacle::NotMember]
    );
}

#[test]
fn each_reason_is_named() {
    let mut world = owned_by(4, &[4, 1, 2]);
    world.done(drain(4, true));
    let mut group = Group {
        leader: 4,
        voters: ids(&[1, 2, 4]),
        learners: ids(&[]),
    };

    assert_eq!(
        holds(&world, 4, Some((7, 2)), &group),
        [
            NodeRemovalObstacle::Owned(1),
            NodeRemovalObstacle::Undispatched(7),
            NodeRemovalObstacle::HeldCopies(2),
            NodeRemovalObstacle::Leader,
            NodeRemovalObstacle::MinVoters { voters: 3, min: 3 }
        ]
    );

    group.learners = ids(&[3]);
    group.leader = 1;
    assert_eq!(
        holds(&world, 4, None, &group),
        [
            NodeRemovalObstacle::Owned(1),
            NodeRemovalObstacle::Unreported,
            NodeRemovalObstacle::LearnerFirst(node(3))
        ]
    );

    world.kill(4);
    assert_eq!(
        holds(&world, 4, None, &group)[..2],
        [NodeRemovalObstacle::Dead, NodeRemovalObstacle::Owned(1)]
    );

    world.revive(4);
    for number in 1..=3 {
        world.kill(number);
    }
    assert_eq!(
        holds(&world, 4, Some((0, 0)), &group)[..2],
        [
            NodeRemovalObstacle::NoReceiver,
            NodeRemovalObstacle::Owned(1)
        ]
    );
}

#[test]
fn inbound_and_ended_copies_hold() {
    let mut world = owned_by(4, &[1, 2]);
    let keys: Vec<PartitionKey> = world.state.assignments().map(|(k, _)| k).collect();
    let group = Group {
        leader: 2,
        voters: ids(&[2, 3, 4]),
        learners: ids(&[1]),
    };

    let command = world.set_target(keys[0], 3);
    world.done(command);
    world.done(drain(3, true));
    assert!(holds(&world, 3, Some((0, 0)), &group).contains(&NodeRemovalObstacle::Inbound(1)));
    let command = world.begin(keys[0]);
    assert_eq!(world.refused(&command), Refusal::CannotReceive);

    world.done(drain(3, false));
    let command = world.begin(keys[0]);
    world.done(command);
    let command = world.complete(keys[0], 0);
    world.done(command);
    world.done(drain(1, true));
    assert_eq!(
        holds(&world, 1, Some((0, 0)), &group),
        [NodeRemovalObstacle::EndedCopies(1)]
    );
}

#[test]
fn a_removal_never_leaves_a_group_without_quorum() {
    let mut world = World::new(5);
    world.done(drain(5, true));
    world.kill(1);
    world.kill(2);
    let group = Group {
        leader: 3,
        voters: ids(&[1, 2, 3, 4, 5]),
        learners: ids(&[]),
    };
    assert_eq!(
        holds(&world, 5, Some((0, 0)), &group),
        [NodeRemovalObstacle::Quorum {
            alive: 2,
            needed: 3
        }]
    );
}

#[test]
fn only_holds_that_need_an_operator_block_a_drain() {
    let mut world = owned_by(4, &[4, 4, 1, 2]);
    world.done(drain(4, true));
    let group = Group {
        leader: 4,
        voters: ids(&[1, 2, 3, 4]),
        learners: ids(&[]),
    };
    open_all(&mut world);

    let blocks = |world: &World, room: &[(u64, u64)], group: &Group| {
        let sizes = keys(world).into_iter().map(|key| (key, 100));
        let reports = DiskReports::new(sizes, room.iter().copied());
        let plan = preview_drain(&with_draining(&world.state, &[node(4)]), reports.disks());
        let leader = node(group.leader);
        let raft = group.view(&leader);
        let reports = RemainingDataReport {
            undispatched: 3,
            held_copies: 1,
            ..RemainingDataReport::default()
        };
        let listed =
            list_node_removal_obstacles(&world.state, &node(4), Some(&reports), Some(&plan), raft);
        blockers_needing_operator(&world.state, &node(4), &listed, raft)
    };
    let no_room = |partitions, most, at| {
        BlockerNeedingOperator::Hold(NodeRemovalObstacle::NoRoom {
            partitions,
            largest: 100,
            roomiest: Some((node(at), most)),
        })
    };
    let roomy = [(1, 200), (2, 200), (3, 200)];

    // Owned partitions, leadership and undelivered records all clear by themselves.
    assert_eq!(blocks(&world, &roomy, &group), []);
    // So do missing reports.
    assert_eq!(blocks(&world, &[], &group), []);

    // No disk has room for both.
    let full = [(1, 0), (2, 0), (3, 150)];
    assert_eq!(blocks(&world, &full, &group), [no_room(1, 50, 3)]);
    let full = [(1, 0), (2, 70), (3, 0)];
    assert_eq!(blocks(&world, &full, &group), [no_room(2, 70, 2)]);

    let three = Group {
        leader: 1,
        voters: ids(&[1, 2, 4]),
        learners: ids(&[]),
    };
    assert_eq!(
        blocks(&world, &roomy, &three),
        [BlockerNeedingOperator::Hold(
            NodeRemovalObstacle::MinVoters { voters: 3, min: 3 }
        )]
    );

    // A learner will be a voter in time.
    let learner = Group {
        learners: ids(&[3]),
        ..three
    };
    assert_eq!(blocks(&world, &roomy, &learner), []);

    world.done(Command::SetRebalancePaused { paused: true });
    assert_eq!(
        blocks(&world, &roomy, &learner),
        [BlockerNeedingOperator::Hold(NodeRemovalObstacle::Paused)]
    );
    world.done(Command::SetRebalancePaused { paused: false });

    for other in [1, 2, 3] {
        world.done(drain(other, true));
    }
    let now = blocks(&world, &roomy, &group);
    assert_eq!(
        now[0],
        BlockerNeedingOperator::Hold(NodeRemovalObstacle::NoReceiver)
    );
    assert!(matches!(
        now[1..],
        [BlockerNeedingOperator::OtherDrains { left: 0, .. }]
    ));

    world.kill(4);
    assert!(
        blocks(&world, &roomy, &group)
            .contains(&BlockerNeedingOperator::Hold(NodeRemovalObstacle::Dead))
    );
}

#[test]
fn the_dead_that_a_drain_waits_for_are_named() {
    let mut world = owned_by(5, &[1, 2]);
    let keys = keys(&world);
    let command = world.set_target(keys[0], 5);
    world.done(command);
    world.done(drain(5, true));
    world.kill(1);

    let reports = RemainingDataReport {
        undispatched: 9,
        waiting_for: [(node(1), 4), (node(2), 3)].into(),
        held_copies: 0,
    };
    let group = Group {
        leader: 2,
        voters: ids(&[2, 3, 4, 5]),
        learners: ids(&[]),
    };
    let leader = node(2);
    let raft = group.view(&leader);

    let listed = list_node_removal_obstacles(&world.state, &node(5), Some(&reports), None, raft);
    let from = NodeRemovalObstacle::InboundFromDead {
        node: node(1),
        moves: 1,
    };
    let waiting = NodeRemovalObstacle::WaitingFor {
        node: node(1),
        records: 4,
    };
    // Records for n2, which is alive, will be delivered.
    let all = [
        from.clone(),
        NodeRemovalObstacle::Undispatched(5),
        waiting.clone(),
    ];
    assert_eq!(listed, all);

    assert!(
        listed
            .iter()
            .all(|hold| !hold.needs_operator() || hold.to_string().contains("start n1"))
    );
    assert_eq!(
        blockers_needing_operator(&world.state, &node(5), &listed, raft),
        [
            BlockerNeedingOperator::Hold(from),
            BlockerNeedingOperator::Hold(waiting)
        ]
    );

    world.revive(1);
    let listed = list_node_removal_obstacles(&world.state, &node(5), Some(&reports), None, raft);
    assert_eq!(
        listed,
        [
            NodeRemovalObstacle::Inbound(1),
            NodeRemovalObstacle::Undispatched(9)
        ]
    );
}

#[test]
fn two_drains_that_could_each_end_alone_name_each_other() {
    let mut world = World::new(4);
    let mut group = Group {
        leader: 1,
        voters: ids(&[1, 2, 3, 4]),
        learners: ids(&[]),
    };
    let blocks = |world: &World, number: u64, group: &Group| {
        let leader = node(group.leader);
        let listed = holds(world, number, Some((0, 0)), group);
        blockers_needing_operator(&world.state, &node(number), &listed, group.view(&leader))
    };

    world.done(drain(3, true));
    assert_eq!(blocks(&world, 3, &group), []);

    world.done(drain(4, true));
    let both = |other| BlockerNeedingOperator::OtherDrains {
        others: [node(other)].into(),
        left: 2,
        min: 3,
    };
    assert_eq!(blocks(&world, 4, &group), [both(3)]);
    assert!(both(3).to_string().contains("without it and n3"));

    // The node that finishes first may still leave.
    assert!(holds(&world, 3, Some((0, 0)), &group).is_empty());
    assert!(holds(&world, 4, Some((0, 0)), &group).is_empty());

    // A fifth voter, or a learner that becomes one, makes room for both.
    world.done(register(5, 500, 5));
    group.learners = ids(&[5]);
    assert_eq!(blocks(&world, 4, &group), []);
}

#[test]
fn a_drains_totals_count_what_cannot_move_yet() {
    let mut world = owned_by(2, &[1, 2, 2]);
    open_all(&mut world);
    let sizes: Vec<_> = keys(&world).into_iter().map(|key| (key, 100)).collect();
    let preview = |world: &World, sized: usize, room: &[(u64, u64)]| {
        let reports = DiskReports::new(sizes[..sized].to_vec(), room.iter().copied());
        let state = with_draining(&world.state, &[node(2)]);
        let plan = preview_drain(&state, reports.disks());
        let all = DrainTotals::new(&state, &plan, &reports.sizes);
        ((all.partitions, all.bytes, all.unknown_sizes), plan)
    };

    // The target has room, has too little, or has not reported.
    for room in [&[(1, 1_000)][..], &[(1, 10)], &[]] {
        assert_eq!(preview(&world, 3, room).0, (2, 200, 0));
        assert_eq!(preview(&world, 2, room).0, (2, 100, 1));
    }

    world.done(Command::SetRebalancePaused { paused: true });
    let (totals, plan) = preview(&world, 3, &[(1, 1_000)]);
    assert_eq!(
        (totals, plan.steps.len(), plan.later.len()),
        ((2, 200, 0), 0, 2)
    );
    assert_eq!(plan.notes, [PlanNote::Paused]);

    world.kill(2);
    assert_eq!(preview(&world, 1, &[(1, 1_000)]).0, (2, 0, 2));
}
