//! How one throttle's rate and priority follow its clients.

use super::*;

fn busy_source() -> Cluster {
    one_busy_source(Disk::single(400, 0))
}

#[test]
fn copies_are_unlimited_while_clients_are_absent_or_unharmed() {
    let mut cluster = busy_source();
    cluster.nodes[0].p99_us = |_| 1_000;
    assert!(cluster.run(MINUTE).share() > 0.999);

    // One disturbed window changes nothing.
    cluster.nodes[0].window.p99_us = 50_000;
    assert!(cluster.run(MINUTE).share() > 0.999);

    cluster.nodes[0].p99_us = |_| 9_000;
    assert_at_floor(&cluster.run(MINUTE));

    cluster.nodes[0].has_clients = false;
    cluster.run(2);
    assert_eq!(cluster.nodes[0].limits(), CopyThrottleLimits::UNTHROTTLED);
}

#[test]
fn copies_take_what_clients_tolerate_and_the_next_copy_begins_there() {
    let mut cluster = busy_source();
    cluster.nodes[0].p99_us = |mib_per_s| (4 * mib_per_s).max(1_000) + 100;
    cluster.run(MINUTE);
    let outcome = cluster.run(MINUTE);
    assert!((0.65..0.75).contains(&outcome.share()), "{outcome:?}");

    let limits = cluster.nodes[0].limits();
    cluster.moves.clear();
    cluster.run(50);
    assert_eq!(cluster.nodes[0].limits(), limits);

    // Much later, a copy begins at the floor.
    cluster.run(20);
    cluster.begin(0, 1);
    assert_at_floor(&cluster.run(2));
}

#[test]
fn some_calm_windows_are_no_reason_to_take_more() {
    let mut cluster = busy_source();
    cluster.run(MINUTE);

    for _ in 0..10 {
        cluster.nodes[0].p99_us = |_| 1_000;
        assert_at_floor(&cluster.run(3));
        cluster.nodes[0].p99_us = |_| 1_250;
        assert_at_floor(&cluster.run(1));
    }
}

#[test]
fn clients_that_come_during_a_copy_get_the_floor_at_once_unless_they_only_paused() {
    for (pause_s, is_limited) in [(10, true), (1, false)] {
        let mut cluster = busy_source();
        cluster.nodes[0].p99_us = |_| 1_000;
        cluster.run(MINUTE);
        cluster.nodes[0].has_clients = false;
        cluster.run(pause_s);

        cluster.nodes[0].has_clients = true;
        let outcome = cluster.run(1);
        assert_eq!(outcome.share() < 0.6, is_limited, "{outcome:?}");
        assert!(cluster.nodes[0].limits().yields_to_clients);
    }
}

#[test]
fn the_first_clients_get_a_baseline_even_during_a_copy() {
    let mut cluster = Cluster::new(&[Disk::single(400, 0); 2]);
    for node in &mut cluster.nodes {
        node.has_clients = false;
    }
    cluster.begin(0, 1);
    cluster.run(10);

    cluster.nodes[0].has_clients = true;
    cluster.run(2);
    assert_eq!(cluster.nodes[0].throttle.baseline_p99_us(), Some(1_000));
    assert_at_floor(&cluster.run(MINUTE));
}

#[test]
fn windows_with_removals_stay_out_of_the_baseline() {
    let mut cluster = busy_source();
    cluster.moves.clear();
    cluster.run_with(MINUTE, |cluster| {
        cluster.nodes[0].window.removing = true;
        cluster.nodes[0].window.p99_us = 7_000;
    });
    assert_eq!(cluster.nodes[0].throttle.baseline_p99_us(), Some(1_000));
}

#[test]
fn a_large_copy_does_not_inherit_the_rate_of_small_ones() {
    for small_bytes in [4 * KIB, 4 * MIB] {
        let mut cluster = busy_source();
        cluster.range_bytes = small_bytes;
        cluster.move_bytes_per_s = (20 * MIB) as f64;
        cluster.run(MINUTE);

        cluster.range_bytes = 256 * MIB;
        cluster.move_bytes_per_s = f64::MAX;
        assert_at_floor(&cluster.run(20));
    }
}

#[test]
fn a_fixed_limit_is_never_lifted_nor_taken_for_the_peak() {
    let mut cluster = busy_source();
    while cluster.nodes[0].limits().yields_to_clients {
        cluster.step(&mut Outcome::default());
    }

    cluster.set(ThrottleSetting::Fixed {
        bytes_per_s: 20 * MIB,
    });
    let fixed = cluster.run_with(10 * MINUTE, |cluster| {
        let moves = cluster.pattern(0);
        assert!(!cluster.nodes[0].throttle.join_probe(moves));
    });
    assert!((fixed.share() - 0.05).abs() < 1e-6, "{fixed:?}");

    cluster.set(ThrottleSetting::Adaptive);
    assert_at_floor(&cluster.run(MINUTE));
}

#[test]
fn copies_have_a_low_priority_beside_clients_unless_that_starves_them() {
    let mut cluster = busy_source();
    let fed = cluster.run(MINUTE);
    assert_eq!(fed.low_priority_steps, fed.steps - fed.lifted_steps);

    cluster.nodes[0].low_priority_factor = 0.01;
    let starved = cluster.run(10 * MINUTE);
    assert!(starved.low_priority_steps > 100, "{starved:?}");
    assert!(starved.low_priority_steps * 10 <= starved.steps);
}

#[test]
fn clients_that_a_probe_slows_down_are_not_taken_for_gone() {
    let mut cluster = busy_source();
    let outcome = cluster.run_with(MINUTE, |cluster| {
        let node = &mut cluster.nodes[0];
        node.has_clients = node.limits().yields_to_clients;
    });
    assert_at_floor(&outcome);
}

#[test]
fn a_burst_that_a_brief_probe_took_for_the_peak_counts_only_until_the_next_probe() {
    let mut cluster = busy_source();
    cluster.run(2);
    cluster.nodes[0].disk.member_bytes_per_s *= 0.7;

    cluster.run(33);
    assert_at_floor(&cluster.run(20));
}

/// A source after its first probe, in one window of which its disk had this speed.
fn after_odd_probe_window(odd_window: u32, mib_per_s: u64) -> Cluster {
    let mut cluster = busy_source();
    let mut windows = 0;

    cluster.run_with(3, |cluster| {
        let node = &mut cluster.nodes[0];
        let is_probing = !node.limits().yields_to_clients;
        windows += u32::from(is_probing);

        let is_odd = is_probing && windows == odd_window;
        node.disk = Disk::single(if is_odd { mib_per_s } else { 400 }, 0);
    });
    assert!(windows >= odd_window);
    cluster
}

#[test]
fn a_burst_in_one_window_of_a_brief_probe_is_not_taken_for_the_peak() {
    for window in [1, 2] {
        assert_at_floor(&after_odd_probe_window(window, 533).run(20));
    }
}

#[test]
fn a_stall_in_one_window_of_a_brief_probe_leaves_copies_their_half() {
    for window in [1, 2] {
        assert_at_floor(&after_odd_probe_window(window, 100).run(20));
    }
}

#[test]
fn a_peer_that_ends_its_brief_probe_first_leaves_copies_their_half() {
    for less_hurt in [0, 1] {
        let mut cluster = Cluster::new(&[Disk::single(400, 0); 2]);
        cluster.nodes[less_hurt].p99_us = |_| 2_000;
        cluster.run(5);

        cluster.begin(0, 1);
        cluster.run(3);
        assert_at_floor(&cluster.run(20));
    }
}
