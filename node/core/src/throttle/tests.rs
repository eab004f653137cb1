//! The adaptive throttle against modelled disks and foreground loads.

use super::*;
use alloc::vec::Vec;

mod overridden;
mod queues;

const MB: u64 = 1 << 20;

fn window(p99_us: u64, copied_per_s: u64) -> ThrottleWindowStats {
    ThrottleWindowStats {
        elapsed_ms: THROTTLE_WINDOW_MS,
        samples: 200,
        p99_us,
        copied_bytes: copied_per_s * THROTTLE_WINDOW_MS / 1_000,
        longest_range_bytes: 0,
        removing: false,
    }
}

/// Models a foreground whose p99 is 1 ms plus `slower_us` for each MB/s copied. Returns the mean
/// rate and the worst p99 of the second half of the run.
fn play(
    machine: &mut AdaptiveCopyThrottle,
    wire: u64,
    windows: usize,
    slower_us: u64,
) -> (u64, u64) {
    let mut limit = machine.limit;
    let mut copied = 0;
    let mut worst = 0;
    for n in 0..windows {
        let speed = limit.unwrap_or(wire).min(wire);
        let p99_us = 1_000 + speed / MB * slower_us;
        limit = machine
            .compute_next_limits(window(p99_us, speed))
            .bytes_per_s;
        if n >= windows / 2 {
            copied += speed;
            worst = worst.max(p99_us);
        }
    }
    (copied / (windows - windows / 2) as u64, worst)
}

fn with_baseline() -> AdaptiveCopyThrottle {
    let mut machine = AdaptiveCopyThrottle::default();
    for _ in 0..8 {
        assert_eq!(machine.rate(window(1_000, 0)), None);
    }
    machine
}

#[test]
fn copies_are_unlimited_while_the_foreground_is_absent_or_unharmed() {
    let mut machine = AdaptiveCopyThrottle::default();
    for _ in 0..50 {
        let idle = ThrottleWindowStats {
            samples: 0,
            ..window(0, 500 * MB)
        };
        assert_eq!(machine.rate(idle), None);
    }
    let mut machine = with_baseline();
    let (speed, _) = play(&mut machine, 400 * MB, 50, 0);
    assert_eq!(speed, 400 * MB, "a foreground that does not suffer");
}

#[test]
fn copies_yield_within_the_promise_where_half_of_the_speed_allows_it() {
    let mut machine = with_baseline();
    // At the full 400 MB/s p99 would be 1.8 ms; at half of that, 1.4 ms.
    let (speed, worst) = play(&mut machine, 400 * MB, 80, 2);
    assert!((200 * MB..390 * MB).contains(&speed), "{}", speed / MB);
    assert!(worst <= 1_500, "{worst}");
}

#[test]
fn a_move_keeps_half_of_the_speed_however_much_the_foreground_suffers() {
    let mut machine = with_baseline();
    let (speed, _) = play(&mut machine, 400 * MB, 80, 50);
    assert!((200 * MB..=220 * MB).contains(&speed), "{}", speed / MB);
    // The limit is lifted when the foreground stops.
    let mut limit = machine.limit;
    for _ in 0..20 {
        let speed = limit.unwrap_or(400 * MB);
        limit = machine.rate(ThrottleWindowStats {
            samples: 0,
            ..window(0, speed)
        });
    }
    assert_eq!(limit, None);
}

#[test]
fn the_peak_is_probed_before_copies_are_throttled() {
    let mut machine = with_baseline();
    for _ in 1..PROBE_WINDOWS {
        assert_eq!(machine.rate(window(4_000, 100 * MB)), None);
    }
    let limit = machine.rate(window(4_000, 400 * MB));
    assert_eq!(
        (limit, machine.peak.bytes_per_s()),
        (Some(machine.floor()), 400 * MB)
    );
}

#[test]
fn the_next_copy_starts_at_the_last_limit_until_that_is_stale() {
    let mut machine = with_baseline();
    play(&mut machine, 400 * MB, 40, 50);
    let last_limit = machine.limit;
    assert!(last_limit.is_some());
    // The limit holds between two moves and in the first window of the next.
    for _ in 0..10 {
        assert_eq!(machine.rate(window(1_000, 0)), last_limit);
    }
    assert_eq!(machine.rate(window(4_000, 220 * MB)), last_limit);
    for n in 0..=FORGET_WINDOWS {
        assert_eq!(machine.rate(window(1_000, 0)), last_limit, "{n}");
    }
    // Much later, a copy starts at the floor under load, and unlimited on an idle node.
    assert_eq!(machine.rate(window(1_000, 0)), Some(machine.floor()));
    let idle = ThrottleWindowStats {
        samples: 0,
        ..window(0, 0)
    };
    assert_eq!(machine.rate(idle), None);
    let (speed, _) = play(&mut machine, 400 * MB, 20, 0);
    assert_eq!(speed, 400 * MB);
}

#[test]
fn a_foreground_that_starts_after_the_copy_gets_a_baseline_first() {
    let mut machine = AdaptiveCopyThrottle::default();
    machine.rate(ThrottleWindowStats {
        samples: 0,
        ..window(0, 400 * MB)
    });
    let minimum = machine.rate(window(5_000, 400 * MB));
    assert_eq!(minimum, Some(FLOOR_BYTES_PER_S));
    assert_eq!(machine.rate(window(2_000, MB)), minimum);
    assert_eq!(machine.rate(window(1_000, MB)), None);
    assert_eq!(machine.baseline_p99_us(), Some(1_000));
}

#[test]
fn windows_with_removals_stay_out_of_the_baseline() {
    let mut machine = with_baseline();
    for _ in 0..2 * BASELINE_WINDOWS {
        machine.compute_next_limits(ThrottleWindowStats {
            removing: true,
            ..window(7_000, 0)
        });
    }
    assert_eq!(machine.baseline_p99_us(), Some(1_000));
    // Such a window does not become the first baseline either.
    let mut machine = AdaptiveCopyThrottle::default();
    machine.compute_next_limits(ThrottleWindowStats {
        removing: true,
        ..window(7_000, 0)
    });
    assert_eq!(machine.baseline_p99_us(), None);
}

#[test]
fn one_disturbed_window_changes_nothing() {
    let mut machine = with_baseline();
    for n in 0..30 {
        let p99_us = if n % 10 == 5 { 50_000 } else { 1_000 };
        assert_eq!(machine.rate(window(p99_us, 300 * MB)), None, "{n}");
    }
}

#[test]
fn the_queue_is_short_under_foreground_load() {
    let short = COPY_IN_FLIGHT_MIN_BYTES;
    let mut machine = with_baseline();
    let first = machine.compute_next_limits(window(1_000, 0));
    assert_eq!(first.in_flight_max_bytes, short, "a copy begins with that");

    // The disk reaches 160 MB/s with 128 KiB and 533 MB/s with 1 MiB.
    let mut limits = first;
    for _ in 0..10 * CALM_WINDOWS {
        let queue = limits.in_flight_max_bytes;
        limits = machine.compute_next_limits(window(1_000, 800 * MB / (queue + MB / 2) * queue));
    }
    let everything = CopyThrottleLimits {
        bytes_per_s: None,
        low_priority: true,
        ..limits
    };
    assert_eq!(limits, everything);
    assert!(limits.in_flight_max_bytes > BUSY_COPY_IN_FLIGHT_MAX_BYTES / 4 * 3);
    assert!(
        CopyThrottleLimits::yields_to_client_io(limits.in_flight_max_bytes),
        "they are there"
    );

    // Before the rate is limited, the queue shrinks to the length that the floor needs.
    let short = machine.queue.sufficient_bytes;
    assert!(short < BUSY_COPY_IN_FLIGHT_MAX_BYTES, "{short}");
    while limits == everything {
        limits = machine.compute_next_limits(window(2_000, 400 * MB));
    }
    assert_eq!(
        (limits.bytes_per_s, limits.in_flight_max_bytes),
        (None, short)
    );

    while limits.bytes_per_s.is_none() {
        limits = machine.compute_next_limits(window(2_000, 400 * MB));
    }
    assert_eq!(limits.in_flight_max_bytes, short);

    // The queue is long again once the foreground stops.
    let gone = ThrottleWindowStats {
        samples: 0,
        ..window(0, 400 * MB)
    };
    assert_eq!(
        machine.compute_next_limits(gone).in_flight_max_bytes,
        IDLE_COPY_IN_FLIGHT_BYTES
    );
}

/// Models a disk that reaches half of its speed with `half` bytes in flight, and a foreground whose
/// p99 is always high. Returns the final rate and in-flight limit, taken outside any retry of a
/// shorter queue.
fn run_under_pressure(machine: &mut AdaptiveCopyThrottle, half: u64, windows: usize) -> (u64, u64) {
    let mut limits = machine.compute_next_limits(window(9_000, 0));
    let mut speed = 0;
    for n in 0.. {
        let queue = limits.in_flight_max_bytes;
        let able = 800 * MB / (queue + half) * queue;
        speed = limits.bytes_per_s.unwrap_or(able).min(able);
        let tried = machine.queue.too_short_bytes > 0 && queue <= machine.queue.too_short_bytes;
        if n >= windows && !tried {
            break;
        }
        assert!(n < windows + 20, "a try ends");
        limits = machine.compute_next_limits(window(9_000, speed));
    }
    (speed, limits.in_flight_max_bytes)
}

#[test]
fn the_queue_gets_as_short_as_half_of_the_speed_allows() {
    // With 4 MiB the first disk gives 775 MB/s, and 400 with 128 KiB; the second 640 and 89.
    for (half, least, most) in [(128 << 10, 0, 192 << 10), (1 << 20, 640 << 10, 1 << 20)] {
        let mut machine = with_baseline();
        let (speed, in_flight) = run_under_pressure(&mut machine, half, 60);
        let reached = machine.floor() / 100 * MISSED_PERCENT;
        assert!(speed >= reached, "{} of {} MB/s", speed / MB, reached / MB);
        assert!(speed * 2 >= machine.peak.bytes_per_s(), "half of the most");
        assert!((least..=most).contains(&in_flight), "{in_flight}");
        // The length carries over to the next move and stays throughout it.
        for _ in 0..5 {
            let between = machine.compute_next_limits(window(1_000, 0));
            assert_eq!(between.in_flight_max_bytes, in_flight);
        }
        let (_, again) = run_under_pressure(&mut machine, half, 30);
        assert_eq!(again, in_flight);
    }
}

#[test]
fn copies_keep_half_of_the_speed_on_every_disk_however_p99_goes_with_the_queue() {
    // p99 as a function of in-flight KiB: always high, or falling into the band in which the
    // throttle holds still.
    let patterns: [fn(u64) -> u64; 4] = [
        |_| 9_000,
        |kib| if kib > 192 { 1_400 } else { 1_250 },
        |kib| if kib > 256 { 1_400 } else { 1_200 },
        |kib| 1_000 + 2 * kib,
    ];

    for half in (16..2_048).step_by(24) {
        for (number, p99_us) in patterns.iter().enumerate() {
            let mut machine = with_baseline();
            let mut limits = machine.compute_next_limits(window(9_000, 0));
            let mut all = 0;
            let mut windows = 0;
            let mut below = 0;
            let mut worst = u64::MAX;

            for n in 0..400 {
                let kib = limits.in_flight_max_bytes >> 10;
                let able = 800 * MB / (kib + half) * kib;
                let speed = limits.bytes_per_s.unwrap_or(able).min(able);
                limits = machine.compute_next_limits(window(p99_us(kib), speed));
                if n >= 100 {
                    all += speed;
                    windows += 1;
                    let half = machine.peak.bytes_per_s() / 1_000 * 499;
                    below += u64::from(speed < half);
                    worst = worst.min(speed);
                }
                if n == 199 {
                    // Check before the next probe of the peak resets the queue's trials.
                    let peak = machine.peak.bytes_per_s();
                    assert!(
                        all * 10 >= peak * 495 && worst * 100 >= peak * 35,
                        "at {half} KiB, pattern {number}: {} and {} of {} MB/s",
                        all / 100 / MB,
                        worst / MB,
                        peak / MB
                    );
                }
            }

            let peak = machine.peak.bytes_per_s();
            let mean = all / windows;
            // A queue of half the length is tried occasionally, and gives at least half of the
            // rate.
            assert!(
                mean * 2 >= peak && below * 20 <= windows && worst * 4 >= peak,
                "at {half} KiB, pattern {number}: {} MB/s, {below} windows below half of {}, the worst {}",
                mean / MB,
                peak / MB,
                worst / MB
            );
        }
    }
}

#[test]
fn the_sufficient_queue_length_survives_an_idle_period() {
    let mut machine = with_baseline();
    let (_, sufficient_bytes) = run_under_pressure(&mut machine, 64 << 10, 40);
    assert_eq!(sufficient_bytes, COPY_IN_FLIGHT_MIN_BYTES);
    let idle = ThrottleWindowStats {
        samples: 0,
        ..window(0, 400 * MB)
    };
    assert_eq!(
        machine.compute_next_limits(idle).in_flight_max_bytes,
        IDLE_COPY_IN_FLIGHT_BYTES
    );
    // The foreground returns during the copy, with a high p99.
    let mut windows = 0;
    while machine
        .compute_next_limits(window(9_000, 400 * MB))
        .in_flight_max_bytes
        != sufficient_bytes
    {
        windows += 1;
        assert!(windows < 2 * RECENT_WINDOWS, "at once, not step by step");
    }
}

#[test]
fn a_queue_that_has_become_too_short_is_made_longer() {
    let mut machine = with_baseline();
    let (_, in_flight) = run_under_pressure(&mut machine, 64 << 10, 40);
    assert_eq!(in_flight, COPY_IN_FLIGHT_MIN_BYTES);
    let before = machine.peak.bytes_per_s();
    let (speed, in_flight) = run_under_pressure(&mut machine, 256 << 10, 40);
    assert!(in_flight > COPY_IN_FLIGHT_MIN_BYTES, "{in_flight}");
    assert!(
        speed >= before / 100 * 49,
        "{} of {}",
        speed / MB,
        before / MB
    );
    // Once p99 is low again, the queue grows first, then the rate.
    for _ in 0..8 * CALM_WINDOWS {
        machine.compute_next_limits(window(1_000, machine.limit.unwrap_or(600 * MB)));
    }
    assert_eq!(machine.limit, None);
}

#[test]
fn the_peak_is_probed_with_the_longest_queue() {
    let mut machine = with_baseline();
    run_under_pressure(&mut machine, 64 << 10, 40);
    let mut probed = 0;
    for _ in 0..2 * PROBE_EVERY_WINDOWS {
        let limits = machine.compute_next_limits(window(9_000, machine.floor()));
        if machine.probing.is_some() {
            probed += 1;
            assert_eq!(limits.in_flight_max_bytes, IDLE_COPY_IN_FLIGHT_BYTES);
        }
    }
    assert!(probed > 0);
}

#[test]
fn a_small_copy_does_not_hold_the_next_one_down() {
    let mut machine = with_baseline();
    machine.compute_next_limits(window(9_000, 2 * MB));
    let mut limits = machine.compute_next_limits(window(1_000, 0));
    let mut copied = 0;
    for _ in 0..10 {
        let speed = limits.bytes_per_s.unwrap_or(400 * MB).min(400 * MB);
        copied += speed;
        limits = machine.compute_next_limits(window(9_000, speed));
    }
    assert!(copied >= 10 * 200 * MB, "{} MB/s", copied / 10 / MB);
}

#[test]
fn the_peak_is_probed_again_periodically() {
    let mut machine = with_baseline();
    let mut free = 0;
    let mut limit = None;
    for n in 0..4 * PROBE_EVERY_WINDOWS {
        // After a while the disk slows to a quarter.
        let wire = if n < 50 { 400 * MB } else { 100 * MB };
        free += u32::from(limit.is_none());
        limit = machine.rate(window(9_000, limit.unwrap_or(wire).min(wire)));
    }
    assert_eq!(machine.peak.bytes_per_s(), 100 * MB);
    assert_eq!(limit, Some(machine.floor()));
    assert!(
        free * 100 <= 4 * PROBE_EVERY_WINDOWS + 100 * PROBE_WINDOWS,
        "{free}"
    );
}

#[test]
fn copies_have_low_priority_only_under_foreground_load() {
    let mut machine = AdaptiveCopyThrottle::default();
    assert!(
        !machine
            .compute_next_limits(ThrottleWindowStats::default())
            .low_priority
    );

    let mut machine = with_baseline();
    assert!(
        machine.compute_next_limits(window(1_000, 0)).low_priority,
        "the next one begins so"
    );

    // The peak is probed at normal priority.
    let steps: Vec<bool> = (0..4)
        .map(|_| {
            machine
                .compute_next_limits(window(1_000, 400 * MB))
                .low_priority
        })
        .collect();
    assert_eq!(steps, [false, true, true, true]);

    let idle = ThrottleWindowStats {
        samples: LATENCY_SAMPLES_MIN - 1,
        ..window(1_000, 400 * MB)
    };
    assert!(!machine.compute_next_limits(idle).low_priority);
    assert!(
        machine
            .compute_next_limits(window(1_000, 400 * MB))
            .low_priority
    );
}

#[test]
fn starved_copies_run_at_normal_priority_most_of_the_time() {
    let mut machine = with_baseline();
    for _ in 0..4 {
        machine.compute_next_limits(window(1_000, 400 * MB));
    }

    let mut starving = Vec::new();
    for _ in 0..3 * (STARVED_WINDOWS + BOOST_WINDOWS) {
        starving.push(machine.compute_next_limits(window(1_000, MB)).low_priority);
    }
    let inside = starving.iter().filter(|gives_way| **gives_way).count();
    assert!(inside > 0, "it tries again");
    assert!(inside * 10 <= starving.len(), "{inside}");

    // Windows in which moves begin or end are no sign of starvation.
    let mut machine = with_baseline();
    for _ in 0..4 {
        machine.compute_next_limits(window(1_000, 400 * MB));
    }
    for n in 0..40 {
        let speed = if n % 4 == 0 { 400 * MB } else { MB };
        assert!(
            machine
                .compute_next_limits(window(1_000, speed))
                .low_priority,
            "{n}"
        );
    }
}

#[test]
fn windows_in_which_copies_begin_or_end_do_not_make_the_queue_longer() {
    let mut machine = with_baseline();
    for _ in 0..4 {
        machine.record_overridden_window(window(9_000, 400 * MB), true);
    }
    let mut shortest = u64::MAX;
    for round in 0..20 {
        machine.compute_next_limits(window(1_000, 0));
        // Each copy fills its first and last windows only partly.
        for percent in [20, 100, 98, 99, 70, 40] {
            let limit = machine.limit.unwrap_or(400 * MB);
            machine.compute_next_limits(window(9_000, limit / 100 * percent));
        }
        shortest = shortest.min(machine.queue.bytes);
        assert!(
            round < 3 || machine.queue.bytes == COPY_IN_FLIGHT_MIN_BYTES,
            "{round}: {}",
            machine.queue.bytes
        );
    }
    assert_eq!(shortest, COPY_IN_FLIGHT_MIN_BYTES);
}

#[test]
fn a_disk_that_was_slow_for_a_moment_is_no_slow_disk() {
    let mut machine = with_baseline();
    for _ in 0..6 {
        machine.record_overridden_window(window(9_000, 400 * MB), true);
    }
    let slow = |machine: &mut AdaptiveCopyThrottle, percent: u64, windows: u32| {
        for _ in 0..windows {
            let limit = machine.limit.unwrap_or(400 * MB);
            machine.compute_next_limits(window(9_000, limit / 100 * percent));
        }
    };

    slow(&mut machine, 100, 20);
    assert_eq!(machine.queue.sufficient_bytes, COPY_IN_FLIGHT_MIN_BYTES);

    // The disk is slow only while the queue is short, so the queue looks like the cause.
    slow(&mut machine, 70, 3);
    slow(&mut machine, 100, 3);
    let longer = machine.queue.sufficient_bytes;
    assert!(longer > COPY_IN_FLIGHT_MIN_BYTES, "{longer}");

    let before = machine.queue.shorter_backoff.next_windows;
    slow(&mut machine, 100, 2 * before);
    assert_eq!(machine.queue.sufficient_bytes, COPY_IN_FLIGHT_MIN_BYTES);

    // On a disk that really needs the longer queue, the retries back off.
    let mut short = 0;
    for _ in 0..PROBE_EVERY_WINDOWS {
        let percent = if machine.queue.bytes == COPY_IN_FLIGHT_MIN_BYTES {
            80
        } else {
            100
        };
        short += u32::from(percent == 80);
        slow(&mut machine, percent, 1);
    }
    assert!(short * 8 <= PROBE_EVERY_WINDOWS, "{short}");
}

#[test]
fn a_short_queue_without_a_rate_limit_does_not_hold_copies_below_the_floor() {
    let mut machine = with_baseline();
    run_under_pressure(&mut machine, 64 << 10, 40);
    assert_eq!(machine.queue.sufficient_bytes, COPY_IN_FLIGHT_MIN_BYTES);
    // p99 is low until the rate limit is lifted. Then the disk needs a longer queue, while p99
    // stays between the thresholds.
    for _ in 0..30 {
        let speed = machine.limit.unwrap_or(600 * MB).min(600 * MB);
        machine.compute_next_limits(window(1_000, speed));
    }
    let mut limits = machine.compute_next_limits(window(9_000, 600 * MB));
    let mut speed = 0;
    for n in 0..40 {
        let queue = limits.in_flight_max_bytes;
        let able = 800 * MB / (queue + (512 << 10)) * queue;
        speed = limits.bytes_per_s.unwrap_or(able).min(able);
        limits = machine.compute_next_limits(window(if n < 3 { 9_000 } else { 1_200 }, speed));
    }
    let peak = machine.peak.bytes_per_s();
    assert!(speed * 2 >= peak, "{} of {} MB/s", speed / MB, peak / MB);
}

#[test]
fn a_large_copy_does_not_inherit_the_rate_of_small_ones() {
    for (before, probes) in [(2 * MB, PROBE_WINDOWS), (400 * MB, 0)] {
        let mut machine = with_baseline();
        play(&mut machine, before, 20, 5_000);
        let mut limit = machine.limit;
        let mut unlimited = 0;
        for _ in 0..20 {
            let long = ThrottleWindowStats {
                longest_range_bytes: 4 * MB,
                ..window(5_000, limit.unwrap_or(400 * MB))
            };
            limit = machine.compute_next_limits(long).bytes_per_s;
            unlimited += u32::from(limit.is_none());
        }
        assert!(limit >= Some(200 * MB), "{limit:?}");
        assert_eq!(unlimited, probes);
    }
}
