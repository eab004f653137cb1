//! One plan serves many moves, until something unexpected happens.

use super::*;

fn begin(world: &mut World) -> Option<Queue> {
    let state = Arc::new(world.state.clone());
    let plan = plan(&state, None, PlanLimits::default());
    carry_out(world, &plan);
    Queue::new(state, &plan)
}

fn next(queue: &mut Option<Queue>, world: &World) -> Option<Vec<PlannedMove>> {
    queue
        .as_mut()?
        .next(Arc::new(world.state.clone()), PlanLimits::default())
}

#[test]
fn a_long_rebalance_takes_few_plans_and_keeps_its_slots_full() {
    let mut world = owned_by(4, &[1; 200]);
    let (mut queue, mut plans, mut moves) = (None, 0, 0);
    loop {
        match next(&mut queue, &world) {
            Some(steps) => carry_out(
                &mut world,
                &Plan {
                    steps,
                    ..Plan::default()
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
