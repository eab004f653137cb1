//! How the throttle learns while an operator has set a fixed limit, or none.

use super::*;

#[test]
fn a_fixed_limit_says_nothing_about_the_queue() {
    for half in [64 << 10, 1 << 20] {
        let mut machine = with_baseline();
        let (_, sufficient_bytes) = run_under_pressure(&mut machine, half, 60);
        let too_short_bytes = machine.queue.too_short_bytes;

        // In order: no limit and a high p99; a fixed limit far below the adaptive one; a harmless
        // limit; no foreground.
        for (p99_us, speed) in [(9_000, 700), (9_000, 20), (1_000, 300), (0, 300)] {
            let samples = if p99_us == 0 { 0 } else { 200 };
            for _ in 0..40 {
                let window = ThrottleWindowStats {
                    samples,
                    ..window(p99_us, speed * MB)
                };
                machine.record_overridden_window(window, speed == 700);
            }

            let limits = machine.compute_next_limits(window(9_000, 0));
            assert_eq!(
                limits.in_flight_max_bytes, sufficient_bytes,
                "what was found out stays"
            );
            assert!(machine.queue.too_short_bytes <= too_short_bytes);
        }
    }
}

#[test]
fn the_peak_is_the_median_of_mid_copy_windows() {
    let mut machine = with_baseline();
    // Four unthrottled copies that begin and end within a window. One window is an outlier.
    for lucky in [300, 300, 390, 300] {
        for mbs in [120, 300, lucky, 290, 40] {
            machine.record_overridden_window(window(9_000, mbs * MB), true);
        }
        machine.record_overridden_window(window(1_000, 0), true);
    }
    assert_eq!(machine.peak.bytes_per_s(), 300 * MB);
    // Windows under a fixed or an adaptive limit leave the peak unchanged.
    for _ in 0..20 {
        machine.record_overridden_window(window(1_000, 20 * MB), false);
        machine.compute_next_limits(window(9_000, 150 * MB));
    }
    assert_eq!(machine.peak.bytes_per_s(), 300 * MB);
}

#[test]
fn a_fixed_limit_is_not_taken_for_the_peak() {
    let mut machine = with_baseline();
    for _ in 0..2 * PROBE_EVERY_WINDOWS {
        machine.record_overridden_window(window(1_000, 20 * MB), false);
    }
    // The fixed limit is removed, and the throttle measures the real peak.
    machine.compute_next_limits(window(1_000, 0));
    let (speed, _) = play(&mut machine, 400 * MB, 80, 50);
    assert!((200 * MB..=220 * MB).contains(&speed), "{}", speed / MB);
    // A throttled source, or small copies, do not lower the peak.
    let idle = ThrottleWindowStats {
        samples: 0,
        ..window(0, 30 * MB)
    };
    for _ in 0..60 {
        machine.compute_next_limits(idle);
    }
    assert_eq!(machine.peak.bytes_per_s(), 400 * MB);
}

#[test]
fn the_last_limits_return_when_a_fixed_limit_is_lifted() {
    let mut machine = with_baseline();
    let (_, sufficient_bytes) = run_under_pressure(&mut machine, 64 << 10, 40);
    let last_limit = machine.limit;
    assert!(last_limit.is_some());

    // While a copy runs under a fixed limit, the adaptive limits are those for a copy after a
    // pause.
    for n in 0..FORGET_WINDOWS {
        let limits = machine.record_overridden_window(window(2_000, 20 * MB), false);
        let rate = limits.bytes_per_s;
        let queue = limits.in_flight_max_bytes;
        assert_eq!(
            (rate, queue, limits.low_priority),
            (last_limit, sufficient_bytes, true),
            "{n}"
        );
    }

    machine.record_overridden_window(window(2_000, 20 * MB), false);
    let long_ago = machine.record_overridden_window(window(2_000, 20 * MB), false);
    assert_eq!(long_ago.bytes_per_s, Some(machine.floor()));

    let idle = ThrottleWindowStats {
        samples: 0,
        ..window(0, 20 * MB)
    };
    let unloaded = machine.record_overridden_window(idle, false);
    assert_eq!(unloaded.in_flight_max_bytes, IDLE_COPY_IN_FLIGHT_BYTES);
    assert!(!unloaded.low_priority);
}

#[test]
fn a_limit_that_changes_within_a_window_does_not_lower_the_peak() {
    let mut known = with_baseline();
    for _ in 0..4 {
        known.compute_next_limits(window(1_000, 400 * MB));
    }
    assert_eq!(known.peak.bytes_per_s(), 400 * MB);

    // The fixed limit is lifted in the last fifth of a window, and the copy ends soon after.
    for windows in 1..4 {
        let mut machine = known.clone();
        for _ in 0..4 {
            machine.record_overridden_window(window(1_000, 20 * MB), false);
        }
        machine.record_overridden_window(window(1_000, 96 * MB), true);
        for _ in 1..windows {
            machine.record_overridden_window(window(1_000, 400 * MB), true);
        }
        machine.record_overridden_window(window(1_000, 50 * MB), true);
        machine.record_overridden_window(window(1_000, 0), true);
        assert_eq!(machine.peak.bytes_per_s(), 400 * MB, "{windows}");
    }

    // From the adaptive limit to none.
    let mut machine = known.clone();
    play(&mut machine, 400 * MB, 40, 50);
    assert!(machine.limit.is_some());
    for mbs in [250, 400, 400, 390, 0] {
        machine.record_overridden_window(window(9_000, mbs * MB), true);
    }
    assert!(machine.peak.bytes_per_s() >= 390 * MB);

    // And back, in the middle of a window without foreground load.
    let idle = |mbs: u64| ThrottleWindowStats {
        samples: 0,
        ..window(0, mbs * MB)
    };
    for mbs in [400, 400] {
        machine.record_overridden_window(idle(mbs), true);
    }
    for mbs in [120, 130, 0] {
        machine.compute_next_limits(idle(mbs));
    }
    machine.record_overridden_window(window(9_000, 0), true);
    assert!(machine.peak.bytes_per_s() >= 390 * MB);
}

#[test]
fn small_unthrottled_copies_do_not_prevent_a_higher_peak() {
    let mut machine = AdaptiveCopyThrottle::default();
    for mbs in [30, 30, 30, 0] {
        machine.record_overridden_window(window(1_000, mbs * MB), true);
    }
    let (speed, _) = play(&mut machine, 400 * MB, 80, 50);
    assert!((200 * MB..=220 * MB).contains(&speed), "{}", speed / MB);
}
