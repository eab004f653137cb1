//! Compares plans with brute force over all placements: the number of moves and, under limits of
//! room and barred targets, the partitions left on a draining node.

use super::*;

/// Fewest moves that bring all receivers within one of each other and empty the draining nodes,
/// found by trying every placement of every partition that may move.
fn fewest(state: &MetaState) -> Option<usize> {
    let receivers: Vec<&NodeId> = state
        .members
        .keys()
        .filter(|id| state.can_receive_partitions(id))
        .collect();
    if receivers.is_empty() {
        return None;
    }

    let mut fixed = vec![0_usize; receivers.len()];
    let mut owners = Vec::new();
    for (_, a) in state.assignments() {
        if let Some(target) = &a.target {
            if let Some(slot) = receivers.iter().position(|id| **id == target.node) {
                fixed[slot] += 1;
            }
        } else if state.is_alive(&a.owner) {
            owners.push(receivers.iter().position(|id| **id == a.owner));
        }
    }

    let mut least = None;
    let mut choice = vec![0_usize; owners.len()];
    loop {
        let mut load = fixed.clone();
        choice.iter().for_each(|slot| load[*slot] += 1);
        let moves = choice
            .iter()
            .zip(&owners)
            .filter(|(to, from)| Some(**to) != **from)
            .count();
        let even = load.iter().max().unwrap() - load.iter().min().unwrap() <= 1;
        if even && least.is_none_or(|l| moves < l) {
            least = Some(moves);
        }

        let Some(digit) = choice.iter().position(|d| d + 1 < receivers.len()) else {
            return least;
        };
        choice[..digit].fill(0);
        choice[digit] += 1;
    }
}

#[test]
fn a_plan_has_the_fewest_moves_and_balances() {
    let mut compared = 0;
    let mut with_moves_running = 0;
    for seed in 0..3_000 {
        let mut rng = Rng::new(seed);
        let nodes = 1 + rng.below(4) as u64;
        let skew = 1 + rng.below(nodes as usize);
        let owners: Vec<u64> = (0..rng.below(7))
            .map(|_| 1 + rng.below(skew) as u64)
            .collect();
        let mut world = owned_by(nodes, &owners);

        for number in 1..=nodes {
            if rng.chance(12) {
                world.kill(number);
            } else if rng.chance(15) {
                world.done(drain(number, true));
            }
        }
        for (key, a) in world.state.clone().assignments() {
            let target = 1 + rng.below(nodes as usize) as u64;
            if rng.chance(15) && a.owner != node(target) {
                let command = world.set_target(key, target);
                world.apply(&command);
            }
        }

        let plan = whole(&world.state);
        assert_eq!(whole(&world.state), plan, "the same state, the same plan");
        let Some(fewest) = fewest(&world.state) else {
            continue;
        };
        assert_eq!(plan.steps.len(), fewest, "seed {seed}: {:?}", world.state);
        compared += 1;
        with_moves_running += usize::from(!moving(&world.state).is_empty());

        carry_out(&mut world, &plan);
        assert!(spread(&world.state) <= 1, "seed {seed}");
        assert!(whole(&world.state).is_balanced(), "seed {seed}");
    }

    assert!(compared > 2_000 && with_moves_running > 300);
}

#[test]
fn a_child_meets_its_parent_only_where_no_balanced_plan_of_that_length_avoids_it() {
    // A node drains some children whose parents are on the nodes that are left: compare with
    // every way to place them.
    for seed in 0..600 {
        let mut rng = Rng::new(seed);
        let rest = 2 + rng.below(2);
        let count = 1 + rng.below(5);
        let mut world = World::new(rest as u64 + 1);
        let leaving = rest as u64 + 1;
        let p = world.topic("p", count as u32, None);
        let c = world.topic("c", count as u32, Some("p"));

        let mut parents = Vec::new();
        for index in 0..count {
            let owner = 1 + (index % rest) as u64;
            parents.push(owner as usize - 1);
            place(&mut world, key(p, index as u32), owner);
            place(&mut world, key(c, index as u32), leaving);
        }
        world.done(drain(leaving, true));

        let mut fewest = usize::MAX;
        for code in 0..rest.pow(count as u32) {
            let choice: Vec<usize> = (0..count)
                .map(|i| code / rest.pow(i as u32) % rest)
                .collect();
            let mut load = vec![0_usize; rest];
            parents.iter().chain(&choice).for_each(|n| load[*n] += 1);
            if load.iter().max().unwrap() - load.iter().min().unwrap() <= 1 {
                let meet = choice.iter().zip(&parents).filter(|(a, b)| a == b).count();
                fewest = fewest.min(meet);
            }
        }

        let plan = whole(&world.state);
        carry_out(&mut world, &plan);
        let home = |topic, index| {
            let a = world.at(key(topic, index));
            a.target
                .as_ref()
                .map_or(a.owner.clone(), |t| t.node.clone())
        };

        let meet = (0..count as u32)
            .filter(|i| home(p, *i) == home(c, *i))
            .count();
        assert_eq!(meet, fewest, "seed {seed}");
    }
}

/// The quality of a placement; smaller is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Outcome {
    /// Partitions that stay on draining nodes.
    stay: usize,
    /// The receivers' loads differ by more than one.
    uneven: bool,
    moves: usize,
}

/// The best outcome of any placement in which every move fits and avoids barred targets.
fn best(state: &MetaState, reports: &DiskReports) -> Outcome {
    let nodes: Vec<&NodeId> = state.members.keys().collect();
    let owners: Vec<(PartitionKey, usize)> = state
        .assignments()
        .map(|(key, a)| {
            let owner = nodes.binary_search(&&a.owner).expect("a member");
            (key, owner)
        })
        .collect();

    let mut least = None;
    for code in 0..nodes.len().pow(owners.len() as u32) {
        let place = |at: usize| code / nodes.len().pow(at as u32) % nodes.len();
        let mut room: Vec<u64> = nodes
            .iter()
            .map(|id| reports.free[*id] - crate::defaults::MOVE_MIN_FREE_DISK_BYTES)
            .collect();
        let mut load = vec![0_usize; nodes.len()];
        let mut moves = 0;

        let fits = owners.iter().enumerate().all(|(at, (key, owner))| {
            let to = place(at);
            load[to] += 1;
            if to == *owner {
                return true;
            }
            moves += 1;
            let id = nodes[to].clone();
            let size = reports.sizes[key];
            let fits = room[to] >= size && state.can_receive_partitions(&id);
            room[to] = room[to].saturating_sub(size);
            fits && !reports.full.contains(&(*key, id))
        });
        if !fits {
            continue;
        }

        let loads = load.iter().zip(&nodes);
        let (taking, leaving): (Vec<_>, Vec<_>) =
            loads.partition(|(_, id)| state.can_receive_partitions(id));
        let counts = || taking.iter().map(|(load, _)| **load);
        let reached = Outcome {
            stay: leaving.iter().map(|(load, _)| **load).sum(),
            uneven: counts().max() > counts().min().map(|least| least + 1),
            moves,
        };
        if least.is_none_or(|l| reached < l) {
            least = Some(reached);
        }
    }

    least.expect("everything may stay")
}

/// A cluster of three or four nodes with one draining, few partitions and little room.
fn tight(seed: u64, alike: bool) -> (World, DiskReports) {
    let mut rng = Rng::new(seed);
    let nodes = 3 + rng.below(2) as u64;
    let owners: Vec<u64> = (0..1 + rng.below(5))
        .map(|_| match rng.chance(60) {
            true => nodes,
            false => 1 + rng.below(nodes as usize) as u64,
        })
        .collect();
    let mut world = owned_by(nodes, &owners);
    open_all(&mut world);
    world.done(drain(nodes, true));

    let mut reports = DiskReports::default();
    for key in keys(&world) {
        let size = if alike { 1 } else { 1 + rng.below(9) as u64 };
        reports.sizes.insert(key, size);
        for number in 1..nodes {
            if rng.chance(20) {
                reports.full.insert((key, node(number)));
            }
        }
    }

    let most = if alike { 4 } else { 20 };
    for number in 1..=nodes {
        let room = crate::defaults::MOVE_MIN_FREE_DISK_BYTES + rng.below(most) as u64;
        reports.free.insert(node(number), room);
    }
    (world, reports)
}

/// Carries the plan out and returns its outcome.
fn reached(world: &mut World, reports: &DiskReports) -> Outcome {
    let plan = whole_on(&world.state, reports);
    carry_out(world, &plan);
    let homes = world.state.assignments().map(|(_, a)| match &a.target {
        Some(target) => target.node.clone(),
        None => a.owner.clone(),
    });
    let stay = homes
        .filter(|id| !world.state.can_receive_partitions(id))
        .count();
    Outcome {
        stay,
        uneven: spread(&world.state) > 1,
        moves: plan.steps.len(),
    }
}

#[test]
fn with_little_room_a_draining_node_is_emptied_as_far_as_any_plan_could() {
    let mut emptied = 0;
    let mut partly = 0;
    for seed in 0..3_000 {
        let (mut world, reports) = tight(seed, true);
        let best = best(&world.state, &reports);
        let reached = reached(&mut world, &reports);
        assert_eq!(reached.stay, best.stay, "seed {seed}");
        emptied += usize::from(best.stay == 0 && reached.moves > 0);
        partly += usize::from(best.stay > 0);
    }
    assert!(emptied > 1_000 && partly > 500, "{emptied} {partly}");
}

#[test]
fn with_unequal_sizes_it_is_seldom_worse_than_the_best_plan() {
    // Optimal bin packing needs an unbounded search. The partitions left over must at least fit
    // nowhere.
    let mut missed = 0;
    let mut longer = 0;
    let mut compared = 0;

    for seed in 0..3_000 {
        let (mut world, reports) = tight(seed, false);
        let best = best(&world.state, &reports);
        let reached = reached(&mut world, &reports);
        compared += 1;
        missed += usize::from(reached.stay > best.stay);
        longer += usize::from(reached.stay == best.stay && reached != best);

        // Once a partition fits nowhere, it no longer counts toward the receivers' shares.
        let mut again = whole_on(&world.state, &reports);
        if !again.is_balanced() {
            assert!(again.steps.iter().all(|s| s.reason == MoveReason::Balance));
            carry_out(&mut world, &again);
            again = whole_on(&world.state, &reports);
        }
        assert!(again.is_balanced(), "seed {seed}: {again:?}");

        let noted = |note: &PlanNote| match note {
            PlanNote::NoRoom {
                node: of,
                partitions,
                ..
            } => usize::from(!world.state.can_receive_partitions(of)) * partitions,
            _ => 0,
        };
        let noted: usize = again.notes.iter().map(noted).sum();
        assert_eq!(noted, reached.stay, "seed {seed}: {again:?}");
    }

    assert!(
        missed * 50 < compared && longer * 50 < compared,
        "{missed} {longer}"
    );
}
