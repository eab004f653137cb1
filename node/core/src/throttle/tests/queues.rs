//! When the queue may grow, and how it reacts to new foreground load.

use super::*;

#[test]
fn a_queue_that_brings_nothing_is_not_made_longer() {
    // p99 is low, and a short queue already gives the disk's full speed.
    let mut machine = with_baseline();
    let mut longer = 0;
    for _ in 0..200 {
        let limits = machine.compute_next_limits(window(1_000, 400 * MB));
        longer += u32::from(limits.in_flight_max_bytes > COPY_IN_FLIGHT_MIN_BYTES);
    }
    assert!(longer > 0 && longer * 7 < 200, "{longer}");

    // p99 is high, and copies miss the floor with any queue.
    let mut machine = with_baseline();
    for _ in 0..6 {
        machine.record_overridden_window(window(9_000, 400 * MB), true);
    }

    let mut longer = 0;
    let mut limit = None;
    for n in 0..200 {
        let speed = limit.unwrap_or(400 * MB);
        let speed = if n < 20 { speed } else { speed.min(150 * MB) };
        let limits = machine.compute_next_limits(window(9_000, speed));
        limit = limits.bytes_per_s;
        longer += u32::from(n > 20 && limits.in_flight_max_bytes > COPY_IN_FLIGHT_MIN_BYTES);
    }
    assert!(longer > 0 && longer * 7 < 200, "{longer}");
}

#[test]
fn unlimited_copies_are_throttled_as_soon_as_a_foreground_starts() {
    let mut machine = with_baseline();
    let idle = ThrottleWindowStats {
        samples: 0,
        ..window(0, 400 * MB)
    };
    for _ in 0..20 {
        assert_eq!(machine.compute_next_limits(idle).bytes_per_s, None);
    }

    // The window ends early.
    assert!(
        !machine.should_end_window_early(LATENCY_SAMPLES_MIN - 1, 400 * MB)
            && !machine.should_end_window_early(LATENCY_SAMPLES_MIN, 0)
    );
    assert!(machine.should_end_window_early(LATENCY_SAMPLES_MIN, 1));

    let limits = machine.compute_next_limits(ThrottleWindowStats {
        elapsed_ms: 100,
        samples: LATENCY_SAMPLES_MIN,
        p99_us: 90_000,
        copied_bytes: 40 * MB,
        longest_range_bytes: 0,
        removing: false,
    });
    assert!(
        !machine.should_end_window_early(LATENCY_SAMPLES_MIN, 1),
        "once"
    );
    assert_eq!(limits.bytes_per_s, Some(machine.floor()));
    assert_eq!(limits.in_flight_max_bytes, COPY_IN_FLIGHT_MIN_BYTES);
}

/// Runs copies on a disk that reaches `able(queue)` MB/s. Returns the last window's rate and
/// limits.
fn copies(
    machine: &mut AdaptiveCopyThrottle,
    p99_us: u64,
    windows: u32,
    able: impl Fn(u64) -> u64,
) -> (u64, CopyThrottleLimits) {
    let mut speed = 0;
    let mut limit = machine.limit;
    let mut limits = CopyThrottleLimits::UNTHROTTLED;
    for _ in 0..windows {
        speed = (able(machine.queue.bytes) * MB).min(limit.unwrap_or(u64::MAX));
        limits = machine.compute_next_limits(window(p99_us, speed));
        limit = limits.bytes_per_s;
    }
    (speed / MB, limits)
}

#[test]
fn a_queue_that_was_short_grows_when_the_foreground_does_not_suffer_any_more() {
    let mut machine = with_baseline();
    run_under_pressure(&mut machine, 64 << 10, 40);
    assert_eq!(machine.queue.sufficient_bytes, COPY_IN_FLIGHT_MIN_BYTES);
    let (speed, limits) = copies(&mut machine, 1_000, 60, |queue| {
        800 * queue / (queue + (128 << 10))
    });
    assert_eq!(limits.bytes_per_s, None);
    assert!(speed >= 700, "{speed}");
}

#[test]
fn a_trial_at_low_p99_does_not_hold_copies_below_half_afterwards() {
    let disk = |queue| 800 * queue / (queue + (256 << 10));
    let mut machine = with_baseline();
    let (calm, _) = copies(&mut machine, 1_000, 60, disk);
    assert!(calm >= 600, "{calm}");
    let mut below = 0;
    for _ in 0..60 {
        let (speed, _) = copies(&mut machine, 3_000, 1, disk);
        below += u32::from(speed * 2 * MB < machine.peak.bytes_per_s() / 100 * 99);
    }
    assert!(below <= 10, "{below}");
}

#[test]
fn a_queue_that_brings_more_in_steps_is_long_enough_for_half_of_the_speed() {
    // The disk serves reads of 100 KiB, so its speed rises in steps.
    let disk = |queue: u64| (queue / (100 << 10) * 40).min(125);
    let mut machine = with_baseline();
    copies(&mut machine, 1_000, 10, disk);
    copies(&mut machine, 9_000, 60, disk);
    let mut all = 0;
    for _ in 0..100 {
        all += copies(&mut machine, 9_000, 1, disk).0;
    }
    let peak = machine.peak.bytes_per_s() / MB;
    assert!(all >= 49 * peak, "{all} of {peak}");
}

#[test]
fn an_occasional_caller_is_not_a_new_foreground() {
    let mut machine = with_baseline();
    copies(&mut machine, 1_000, 10, |_| 400);
    let mut limit = None;
    for _ in 0..20 {
        let speed = limit.unwrap_or(400 * MB);
        let idle = ThrottleWindowStats {
            samples: 0,
            ..window(0, speed)
        };
        machine.compute_next_limits(idle);
        limit = machine
            .compute_next_limits(window(1_000, speed))
            .bytes_per_s;
    }
    assert_eq!(limit, None);
}

#[test]
fn a_probe_that_lost_its_foreground_is_repeated() {
    let mut machine = with_baseline();
    let idle = ThrottleWindowStats {
        samples: 0,
        ..window(0, 400 * MB)
    };
    machine.compute_next_limits(window(9_000, 40 * MB));
    assert!(machine.probing.is_some());
    for _ in 0..10 {
        machine.compute_next_limits(idle);
    }
    copies(&mut machine, 9_000, 20, |_| 400);
    assert_eq!(machine.peak.bytes_per_s(), 400 * MB);
}

#[test]
fn the_queue_shrinks_again_after_a_disk_lagged() {
    let mut machine = with_baseline();
    for _ in 0..6 {
        machine.record_overridden_window(window(9_000, 400 * MB), true);
    }
    copies(&mut machine, 9_000, 20, |_| 400);
    assert_eq!(machine.queue.bytes, COPY_IN_FLIGHT_MIN_BYTES);
    // No length helps until the lag passes, which makes the long queue look like the cure.
    copies(&mut machine, 3_000, 9, |_| 140);
    assert!(machine.queue.bytes >= 512 << 10, "{}", machine.queue.bytes);
    // p99 is slightly raised, between the two thresholds.
    copies(&mut machine, 1_200, 40, |_| 400);
    assert_eq!(machine.queue.bytes, COPY_IN_FLIGHT_MIN_BYTES);
}

#[test]
fn some_calm_windows_are_no_reason_to_take_more() {
    let mut machine = with_baseline();
    for _ in 0..6 {
        machine.record_overridden_window(window(9_000, 400 * MB), true);
    }
    copies(&mut machine, 9_000, 20, |_| 400);
    let floor = machine.floor();
    for _ in 0..10 {
        let (_, limits) = copies(&mut machine, 1_000, CALM_WINDOWS - 1, |_| 400);
        assert_eq!(limits.bytes_per_s, Some(floor));
        copies(&mut machine, 1_250, 2, |_| 400);
    }
    let (_, limits) = copies(&mut machine, 1_000, 2 * CALM_WINDOWS, |_| 400);
    assert!(limits.bytes_per_s.is_none_or(|limit| limit > floor));
}
