//! Several throttles on the same moves.

use super::model::Move;
use super::*;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

fn alike(count: usize) -> Cluster {
    let mut cluster = Cluster::new(&[Disk::single(400, 32)].repeat(count));
    cluster.run(5);
    cluster
}

#[test]
fn both_ends_keep_half_for_a_day_whatever_the_offset_between_them() {
    for offset_s in [0, 1, 3, 120, 239] {
        // An earlier move sets the source's probes ahead of the target's.
        let mut cluster = alike(3);
        cluster.begin(0, 2);
        cluster.run(offset_s);
        cluster.moves.clear();

        cluster.begin(0, 1);
        for _ in 0..24 {
            let hour = cluster.run(HOUR);
            assert_at_floor(&hour);
            assert!(hour.lifted_steps * 100 < hour.steps, "{hour:?}");
        }
    }
}

#[test]
fn the_last_move_gets_what_the_others_leave() {
    for is_drain in [true, false] {
        let mut cluster = alike(5);
        for peer in 1..5 {
            if is_drain {
                cluster.begin(0, peer);
            } else {
                cluster.begin(peer, 0);
            }
            cluster.run(6);
        }

        while !cluster.moves.is_empty() {
            let at_first = cluster.run(10);
            assert!(at_first.share() >= 0.5, "{at_first:?}");
            assert_at_floor(&cluster.run(MINUTE));
            cluster.moves.remove(0);
        }
    }
}

#[test]
fn moves_that_come_and_go_between_unlike_nodes_keep_half_for_hours() {
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let disks = [(); 6].map(|()| match rng.random_range(0..3) {
            0 => Disk::array(rng.random_range(2..=8), rng.random_range(400..2_000)),
            _ => Disk::single(rng.random_range(100..2_000), rng.random_range(0..256)),
        });
        let mut cluster = Cluster::new(&disks);
        cluster.move_bytes_per_s = (rng.random_range(200..3_000) * MIB) as f64;
        cluster.nodes[rng.random_range(1..6)].has_clients = false;
        cluster.run(5);

        let sources = rng.random_range(1..6);
        let largest_bytes = (1_000 * MIB) << rng.random_range(0..8);
        let mut refill = |cluster: &mut Cluster| {
            if cluster.moves.len() < 4 {
                cluster.moves.push(Move {
                    ends: [rng.random_range(0..sources), rng.random_range(sources..6)],
                    left_bytes: rng.random_range(256 * MIB..largest_bytes) as f64,
                });
            }
        };

        for _ in 0..4 {
            let outcome = cluster.run_with(30 * MINUTE, &mut refill);
            assert!(outcome.share() >= 0.5, "seed {seed}: {outcome:?}");
            assert!(
                outcome.lifted_steps * 50 < outcome.steps,
                "seed {seed}: {outcome:?}"
            );
        }
    }
}

#[test]
fn the_limits_follow_a_disk_that_slows_and_recovers_at_either_end() {
    for at in [0, 1] {
        let mut cluster = alike(2);
        cluster.begin(0, 1);
        cluster.run(10 * MINUTE);

        cluster.nodes[at].disk.member_bytes_per_s /= 4.0;
        cluster.run(MINUTE);
        let slow = cluster.run(HOUR);
        assert_at_floor(&slow);
        assert_eq!(slow.longer_queue_steps, 0);

        cluster.nodes[at].disk.member_bytes_per_s *= 4.0;
        cluster.run(4 * MINUTE);
        assert_at_floor(&cluster.run(HOUR));
    }
}

#[test]
fn a_hiccup_during_one_probe_lowers_no_limit() {
    let mut cluster = alike(2);
    cluster.begin(0, 1);
    cluster.run(MINUTE);
    while cluster.nodes[0].limits().yields_to_clients {
        cluster.step(&mut Outcome::default());
    }

    cluster.move_bytes_per_s = (10 * MIB) as f64;
    cluster.run(2);
    cluster.move_bytes_per_s = f64::MAX;
    assert_at_floor(&cluster.run(20));
}

#[test]
fn a_slow_peer_does_not_set_the_rate_for_a_fast_one() {
    let mut cluster = alike(3);
    cluster.nodes[1].disk = Disk::single(40, 32);
    cluster.begin(0, 1);
    cluster.run(MINUTE);

    cluster.moves.clear();
    cluster.begin(0, 2);
    assert_at_floor(&cluster.run(MINUTE));
}

#[test]
fn a_peer_that_takes_no_part_in_probes_is_not_halved_again() {
    for (source, target) in [(0, 1), (1, 0)] {
        let mut cluster = alike(3);
        cluster.nodes[1].is_deaf = true;
        cluster.begin(0, 2);
        cluster.run(MINUTE);
        cluster.moves.clear();

        cluster.begin(source, target);
        for _ in 0..6 {
            let hour = cluster.run(HOUR);
            assert_at_floor(&hour);
            assert!(hour.lifted_steps * 50 < hour.steps, "{hour:?}");
        }
    }
}

#[test]
fn no_peer_can_keep_the_limits_lifted() {
    let mut cluster = one_busy_source(Disk::single(400, 32));
    let invite = |cluster: &mut Cluster| {
        let moves = cluster.pattern(0);
        cluster.nodes[0].throttle.join_probe(moves);
    };

    cluster.run_with(MINUTE, invite);
    let hour = cluster.run_with(HOUR, invite);
    assert!(hour.lifted_steps * 100 < hour.steps, "{hour:?}");
}

#[test]
fn a_short_drain_beside_suffering_clients_has_one_short_probe() {
    let mut cluster = alike(4);
    for target in [1, 2, 3, 1] {
        cluster.begin(0, target);
    }

    // The targets' parts of the source change as moves end and begin.
    let mut steps = 0;
    let drain = cluster.run_with(20, |cluster| {
        steps += 1;
        cluster.moves[3].ends[1] = 1 + steps / 50 % 3;
    });
    assert_at_floor(&drain);
    assert!((1..=4).contains(&drain.lifted_steps), "{drain:?}");
}
