//! One plan serves many moves, until something unexpected happens.

use super::*;
use crate::defaults::MAX_MOVES_OUT;

fn begin(world: &mut World) -> Option<PendingMoveQueue> {
    let state = Arc::new(world.state.clone());
    let plan = compute_rebalance_plan(&state, None, ConcurrentMoveLimits::default());
    carry_out(world, &plan);
    PendingMoveQueue::new(state, &plan)
}

fn next(queue: &mut Option<PendingMoveQueue>, world: &World) -> Option<Vec<PlannedMove>> {
    queue
        .as_mut()?
        .take_startable_moves(Arc::new(world.state.clone()))
}

#[test]
fn a_long_rebalance_takes_few_plans_and_keeps_its_slots_full() {
    let mut world = owned_by(4, &[1; 200]);
    let mut queue = None;
    let mut plans = 0;
    let mut moves = 0;

    loop {
        match next(&mut queue, &world) {
            Some(steps) => carry_out(
                &mut world,
                &RebalancePlan {
                    steps,
                    ..RebalancePlan::default()
                },
            ),
            None => {
                queue = begin(&mut world);
                plans += 1;
            }
        }

        let running = moving(&world.state);
        assert_eq!(running.len(), MAX_MOVES_OUT.min(150 - moves));
        let Some(key) = running.first() else { break };
        finish(&mut world, *key);
        moves += 1;
    }

    assert_eq!(spread(&world.state), 0);
    assert!(plans <= 3 + MAX_MOVES_OUT, "{plans}");
}

#[test]
fn an_unexpected_change_ends_the_queue() {
    let surprises: [fn(&mut World); 4] = [
        |world| {
            world.topic("more", 1, None);
        },
        |world| {
            world.done(Command::SetRebalancePaused { paused: true });
        },
        |world| Arc::make_mut(world.state.members.get_mut(&node(2)).unwrap()).draining = true,
        |world| {
            let key = moving(&world.state)[0];
            let move_id = world.at(key).target.as_ref().unwrap().move_id;
            world.done(Command::ClearTarget {
                key,
                move_id,
                no_room: true,
            });
        },
    ];

    for surprise in surprises {
        let mut world = owned_by(3, &[1; 12]);
        let mut queue = begin(&mut world);
        assert_eq!(next(&mut queue, &world), Some(vec![]));
        surprise(&mut world);
        assert_eq!(next(&mut queue, &world), None);
    }
}

#[test]
fn small_partitions_share_slots_and_one_that_stalls_keeps_only_its_part() {
    use crate::defaults::SMALL_PARTITION_BYTES as LARGE;
    for (bytes, small_per_slot, at_once) in [(LARGE - 1, 8, 32), (LARGE, 8, 4), (0, 1, 4)] {
        let mut world = owned_by(4, &[1; 200]);
        let state = Arc::new(world.state.clone());
        let sizes = state.assignments().map(|(key, _)| (key, bytes)).collect();
        let free = (1..=4).map(|n| (node(n), 1 << 40)).collect();
        let stuck = StuckMoves::default();
        let disks = ReportedDiskUsage::of_space(&sizes, &free, &stuck);
        for (key, now) in state.assignments() {
            world.done(Command::MarkOpened {
                key,
                owner: now.owner.clone(),
                epoch: now.epoch,
            });
        }

        let state = Arc::new(world.state.clone());
        let limits = ConcurrentMoveLimits {
            small_per_slot,
            ..ConcurrentMoveLimits::default()
        };
        let first = compute_rebalance_plan(&state, Some(disks), limits);
        assert_eq!(first.steps.len(), at_once);

        carry_out(&mut world, &first);
        assert_eq!(
            compute_rebalance_plan(&world.state, Some(disks), limits).steps,
            []
        );

        for step in &first.steps[1..] {
            finish(&mut world, step.key);
        }
        assert_eq!(
            next(&mut PendingMoveQueue::new(state, &first), &world)
                .unwrap()
                .len(),
            at_once - 1
        );
    }
}
