//! The disk queue, on single disks and on arrays.

use super::*;

#[test]
fn a_single_disk_keeps_half_with_one_request_that_is_about_as_short_as_can_be() {
    for overhead_kib in (16..2_048).step_by(24) {
        let mut cluster = one_busy_source(Disk::single(800, overhead_kib));
        cluster.run(20);
        let outcome = cluster.run(3 * MINUTE);
        assert_at_floor(&outcome);

        let efficiency = 0.55 * 1_024.0 / (1_024 + overhead_kib) as f64;
        let needed_kib = (overhead_kib as f64 * efficiency / (1.0 - efficiency)) as u64;
        let most_kib = (needed_kib * 4 / 3 + 64).max(128);
        assert!(
            outcome.longest_queue_bytes <= most_kib * KIB,
            "{needed_kib} KiB suffice: {outcome:?}"
        );
    }
}

#[test]
fn arrays_keep_half_at_either_end_and_at_both() {
    let single = Disk::single(4_000, 0);
    for members in [2, 4, 8, 16] {
        let array = Disk::array(members, 1_600);
        for disks in [[array, single], [single, array], [array, array]] {
            let mut cluster = Cluster::new(&disks);
            cluster.run(5);
            cluster.begin(0, 1);

            let at_first = cluster.run(8);
            assert!(at_first.share() >= 0.5, "{members}: {at_first:?}");

            cluster.run(MINUTE);
            assert_at_floor(&cluster.run(10 * MINUTE));
        }
    }
}

#[test]
fn unlimited_copies_get_more_requests_only_while_that_pays() {
    let in_flight_bytes = |disk, move_mib_per_s: u64| {
        let mut cluster = one_busy_source(disk);
        cluster.move_bytes_per_s = (move_mib_per_s * MIB) as f64;
        cluster.set(ThrottleSetting::Unlimited);
        cluster.run(3);

        assert!(cluster.run(10).share() > 0.97);
        cluster.nodes[0].limits().in_flight_max_bytes
    };

    let array = Disk::array(16, 1_600);
    assert_eq!(in_flight_bytes(array, 9_000), COPY_IN_FLIGHT_MAX_BYTES);
    assert_eq!(in_flight_bytes(array, 100), IDLE_COPY_IN_FLIGHT_BYTES);
    assert!(in_flight_bytes(Disk::array(2, 1_600), 9_000) <= 8 * MIB);

    let single = Disk::single(1_600, 256);
    assert_eq!(in_flight_bytes(single, 9_000), IDLE_COPY_IN_FLIGHT_BYTES);
}

#[test]
fn a_queue_that_brings_nothing_is_not_made_longer() {
    // The shortest queue gives nearly all of the speed to copies without a rate limit.
    let mut cluster = one_busy_source(Disk::single(400, 8));
    cluster.nodes[0].p99_us = |_| 1_000;
    assert_eq!(cluster.run(2 * MINUTE).longer_queue_steps, 0);

    // The link holds copies below the floor.
    let mut cluster = one_busy_source(Disk::single(400, 8));
    cluster.run(MINUTE);
    cluster.move_bytes_per_s = (150 * MIB) as f64;
    let outcome = cluster.run(100);
    assert!(
        outcome.longer_queue_steps * 20 < outcome.steps,
        "{outcome:?}"
    );
}

#[test]
fn a_queue_that_is_seldom_full_still_grows_if_that_helps() {
    let mut cluster = one_busy_source(Disk::single(800, 512));
    cluster.nodes[0].unseen_share = 0.5;
    cluster.run(20);
    assert_at_floor(&cluster.run(10 * MINUTE));
}

#[test]
fn the_queue_shrinks_again_after_the_disk_has_lagged() {
    let mut cluster = one_busy_source(Disk::single(400, 32));
    cluster.run(MINUTE);

    cluster.nodes[0].disk.member_bytes_per_s /= 3.0;
    assert!(cluster.run(4).longer_queue_steps > 0);

    cluster.nodes[0].disk.member_bytes_per_s *= 3.0;
    cluster.run(20);
    assert_eq!(cluster.run(MINUTE).longer_queue_steps, 0);
}

#[test]
fn a_queue_grows_while_clients_do_not_mind_and_is_short_as_soon_as_they_do() {
    let mut cluster = one_busy_source(Disk::single(800, 96));
    cluster.run(MINUTE);

    cluster.nodes[0].p99_us = |_| 1_000;
    cluster.run(30);
    let calm = cluster.run(30);
    assert!(calm.share() > 0.85, "{calm:?}");
    assert!(calm.longest_queue_bytes <= DISK_REQUEST_MAX_BYTES);

    cluster.nodes[0].p99_us = |_| 9_000;
    cluster.run(2);
    let suffering = cluster.run(30);
    assert_at_floor(&suffering);
    assert_eq!(suffering.longer_queue_steps, 0);
}

#[test]
fn the_queue_outlasts_pauses_of_copies_and_clients_and_other_settings() {
    let mut cluster = one_busy_source(Disk::single(800, 1_024));
    cluster.run(100);
    let limits = cluster.nodes[0].limits();
    assert!(limits.in_flight_max_bytes > COPY_IN_FLIGHT_MIN_BYTES);

    let fixed = ThrottleSetting::Fixed {
        bytes_per_s: 20 * MIB,
    };
    for setting in [fixed, ThrottleSetting::Unlimited] {
        cluster.set(setting);
        cluster.run(20);
    }
    cluster.set(ThrottleSetting::Adaptive);
    assert_eq!(cluster.nodes[0].limits(), limits);

    cluster.nodes[0].has_clients = false;
    cluster.run(20);
    cluster.moves.clear();
    cluster.nodes[0].has_clients = true;
    cluster.run(HOUR);
    assert_eq!(cluster.nodes[0].limits(), limits);
}
