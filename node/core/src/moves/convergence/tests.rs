//! Catch-ups against writers of every speed.

use super::*;

const MIB: u64 = 1 << 20;
const B: u64 = 100 * MIB;
const NOT_SHRINKING: CatchUpDecision = CatchUpDecision::NotConverged {
    why: CatchUpStallReason::TailNotShrinking,
};

/// Runs a catch-up in which `percent` gives each pass's W/B. Returns the final decision and tail.
fn catch_up(
    mut tail: u64,
    steers: bool,
    percent: impl Fn(&CatchUpTracker) -> u64,
) -> (CatchUpDecision, u64, CatchUpTracker) {
    let mut c = CatchUpTracker::default();
    loop {
        match c.decide_copy_or_freeze(tail) {
            CatchUpDecision::Continue => {
                let bytes = tail.min(c.pass_max_bytes().unwrap_or(tail));
                tail = tail - bytes + bytes * percent(&c) / 100;
                c.record_copy_pass(bytes, bytes * 1_000_000 / B);
                assert!(c.copy_pass_count() < 500);
            }
            CatchUpDecision::Steer { .. } if steers => {}
            CatchUpDecision::Steer { .. } => c.record_steering_declined(),
            end => return (end, tail, c),
        }
    }
}

#[test]
fn an_idle_partition_takes_one_pass_and_an_empty_one_none() {
    for (bytes, passes) in [(1 << 30, 1), (0, 0)] {
        let (end, tail, c) = catch_up(bytes, false, |_| 0);
        assert_eq!(
            (end, tail, c.copy_pass_count()),
            (CatchUpDecision::Converged, 0, passes)
        );
    }
}

#[test]
fn a_slower_writer_is_caught_up_with_whichever_pass_is_noisy() {
    for (total, percent) in [
        (8 * MIB, 90),
        (64 * MIB, 90),
        (1 << 38, 90),
        (1 << 30, 50),
        (1 << 30, 1),
    ] {
        for (noisy, noise) in (0..150).flat_map(|pass| [(pass, 100), (pass, 300), (pass, 2_000)]) {
            let (end, tail, _) = catch_up(total, false, |c| {
                if c.copy_pass_count() == noisy {
                    noise
                } else {
                    percent
                }
            });
            assert_eq!(
                end,
                CatchUpDecision::Converged,
                "{total} {percent} {noisy} {noise}"
            );
            assert!(tail <= B * MOVE_FREEZE_GOAL_MS / 999);
        }
    }
}

#[test]
fn a_burst_is_not_left_to_the_freeze_where_round_trips_keep_the_tail_above_the_bound() {
    // Writes between passes keep the tail at 1 MiB. Then a delayed writer sends a burst.
    for (held_up, percent) in (10..80).flat_map(|pass| [(pass, 160), (pass, 200)]) {
        let (end, tail, _) = catch_up(8 * MIB, false, |c| {
            if (held_up..held_up + 3).contains(&c.copy_pass_count())
                && c.previous_tail < Some(7 * MIB)
            {
                return percent;
            }
            90 + 10 * MIB / c.previous_tail.unwrap_or(MIB)
        });
        assert_eq!(
            end,
            CatchUpDecision::NotConverged {
                why: CatchUpStallReason::Passes
            }
        );
        assert!(tail <= 3 * MIB, "{held_up} {percent}: {tail}");
    }
}

#[test]
fn a_writer_that_is_faster_after_a_lull_is_not_taken_for_a_burst() {
    for (total, lull, percent, passes) in [(2 * MIB, 37, 200, 3), (100 * MIB, 1, 110, 21)] {
        let (_, _, c) = catch_up(total, false, |c| match c.copy_pass_count() {
            0 => lull,
            _ => percent,
        });
        assert_eq!(c.copy_pass_count(), passes, "{percent}");
    }
}

#[test]
fn bursts_that_come_again_and_again_do_not_put_the_end_off_for_ever() {
    let (end, _, c) = catch_up(100 * MIB, false, |c| match c.copy_pass_count() {
        0 => 1,
        pass if pass < STALLED_COPY_PASSES_MAX => 100,
        _ if c.probe_next && c.previous_tail > Some(MIB) => 25,
        _ => 400,
    });
    let capped = CatchUpDecision::NotConverged {
        why: CatchUpStallReason::Passes,
    };
    assert_eq!(
        (end, c.copy_pass_count()),
        (capped, 2 * STALLED_COPY_PASSES_MAX + 1)
    );
}

#[test]
fn a_faster_writer_ends_the_catch_up_as_soon_as_it_is_a_trend() {
    for (from, percent, passes) in [(0, 100, 3), (0, 120, 2), (2, 120, 4)] {
        let (end, _, c) = catch_up(1 << 30, false, |c| {
            if c.copy_pass_count() < from {
                25
            } else {
                percent
            }
        });
        assert_eq!((end, c.copy_pass_count()), (NOT_SHRINKING, passes));
    }
}

#[test]
fn bursts_and_sawteeth_end_at_the_cap_on_passes() {
    let capped = CatchUpDecision::NotConverged {
        why: CatchUpStallReason::Passes,
    };
    let (end, _, c) = catch_up(100 * MIB, false, |c| {
        if c.copy_pass_count() == 0 { 4 } else { 100 }
    });
    assert_eq!(
        (end, c.copy_pass_count()),
        (capped, STALLED_COPY_PASSES_MAX + 1)
    );
    assert_eq!(
        catch_up(20 * MIB, false, |c| if c.copy_pass_count() % 2 == 0 {
            200
        } else {
            50
        })
        .0,
        capped
    );
}

#[test]
fn steering_converges_and_takes_keyed_records_only_at_the_end() {
    let (end, _, c) = catch_up(64 * MIB, true, |c| match c.write_steering_to_request() {
        None => 200,
        Some(Steer::Unkeyed) => 80,
        Some(Steer::All) => {
            assert!(c.previous_tail <= Some(B * KEYED_WRITE_STEERING_MAX_MS / 1_000));
            0
        }
    });
    assert_eq!(
        (
            end,
            c.write_steering_to_request(),
            c.is_exempt_from_throttle()
        ),
        (CatchUpDecision::Converged, Some(Steer::All), false)
    );
}

#[test]
fn steering_that_does_not_help_adds_little_to_the_tail() {
    let (_, unsteered, _) = catch_up(1 << 30, false, |_| 200);
    let (end, tail, c) = catch_up(1 << 30, true, |_| 200);
    assert_eq!((end, c.is_exempt_from_throttle()), (NOT_SHRINKING, true));
    assert!(tail <= unsteered + B);
}

#[test]
fn the_lag_bound_is_what_bandwidth_moves_in_the_budget_and_is_capped() {
    let mut c = CatchUpTracker::default();
    c.record_copy_pass(100 * MIB, 1_000_000);
    assert_eq!(
        c.max_lag_for_freeze(),
        100 * MIB * MOVE_FREEZE_GOAL_MS / 1_000
    );
    c.record_copy_pass(4_000 * MIB, 1_000_000);
    assert_eq!(c.max_lag_for_freeze(), LAG_AT_FREEZE_MAX_BYTES);
    // A small pass measures round trips, not bandwidth.
    c.record_copy_pass(4_096, 1_000_000);
    assert_eq!(c.max_lag_for_freeze(), LAG_AT_FREEZE_MAX_BYTES);
}

#[test]
fn confirming_a_trend_adds_little_to_the_tail_and_a_lull_does_not_hide_it() {
    let (end, tail, _) = catch_up(1_000 * MIB, false, |_| 200);
    assert!(end == NOT_SHRINKING && tail <= 2_250 * MIB, "{tail}");
    let (end, _, c) = catch_up(1_000 * MIB, false, |c| if c.probe_next { 0 } else { 200 });
    assert_eq!((end, c.copy_pass_count()), (NOT_SHRINKING, 3));
}

#[test]
fn a_first_pass_shows_a_trend_only_if_it_outlasts_slow_start() {
    // Every pass doubles the tail, and a round trip takes 20 ms.
    for (total, passes) in [(10 * MIB, 3), (1_000 * MIB, 2)] {
        let mut c = CatchUpTracker::default();
        c.record_round_trip(20_000);
        let mut tail = total;
        while c.decide_copy_or_freeze(tail) == CatchUpDecision::Continue {
            let bytes = tail.min(c.pass_max_bytes().unwrap_or(tail));
            c.record_copy_pass(bytes, bytes * 1_000_000 / B);
            tail += bytes;
        }
        assert_eq!(c.copy_pass_count(), passes, "{total}");
    }
}

#[test]
fn the_lag_bound_allows_for_half_of_the_shortest_round_trip() {
    let mut c = CatchUpTracker::default();
    c.record_copy_pass(B, 1_000_000);
    for (us, budget_ms) in [(40_000, 20), (900_000, 20), (2_000, MOVE_FREEZE_GOAL_MS)] {
        c.record_round_trip(us);
        assert_eq!(c.max_lag_for_freeze(), B * budget_ms / 1_000);
    }
}

/// The decision after two passes of `pass_ms`, each of which leaves `tail` again.
fn after_flat_passes(tail: u64, pass_ms: u64) -> CatchUpDecision {
    let mut c = CatchUpTracker::default();
    for _ in 0..2 {
        assert_eq!(c.decide_copy_or_freeze(tail), CatchUpDecision::Continue);
        c.record_copy_pass(tail, pass_ms * 1_000);
    }
    c.decide_copy_or_freeze(tail)
}

#[test]
fn a_short_tail_that_hovers_behind_a_disks_queue_has_converged() {
    assert_eq!(after_flat_passes(MIB, 300), CatchUpDecision::Converged);
}

#[test]
fn quick_passes_very_slow_ones_and_long_tails_do_not_hover() {
    for (tail, pass_ms) in [(MIB, 20), (MIB, 3_000), (5 * MIB, 300)] {
        assert_eq!(after_flat_passes(tail, pass_ms), CatchUpDecision::Continue);
    }
}
