//! A partition's share of a rate.

use super::*;
use crate::meta::Rate;
use crate::testing::Rng;

const HWM: u64 = 1 << 40;

fn share(rate: &str, partitions: u32) -> Option<RateShare> {
    let rate = Rate::parse(rate).unwrap();
    rate.map(|rate| RateShare {
        rate,
        partitions,
        index: 0,
    })
}

fn limited(rate: &str, partitions: u32) -> LeaseTable {
    let mut t = table();
    t.set_rate(share(rate, partitions), MonoMs(0));
    t
}

/// Delivers and acks all that the table gives, and returns how many records that were.
fn drain(t: &mut LeaseTable, now: u64) -> usize {
    let got = deliver(t, now, HWM, usize::MAX);
    for (offset, grant) in &got {
        t.settle(*offset, grant.nonce, Settle::Ack, MonoMs(now))
            .unwrap();
    }
    got.len()
}

#[test]
fn a_consumer_that_follows_the_timer_gets_the_share_and_after_a_pause_the_burst() {
    for (rate, partitions, for_ms, records, burst) in [
        ("5/s", 1, 10_000, 50, 1),
        ("5/s", 4, 8_000, 10, 1),
        ("2000/s", 1, 1_000, 2_000, 200),
        ("2000/s", 3, 3_000, 2_000, 66),
        ("90/min", 1, 60_030, 90, 1),
        ("1/h", 1_024, 2 * 1_024 * 3_600_000, 2, 1),
    ] {
        let mut t = limited(rate, partitions);
        let mut now = MonoMs(0);
        let mut got = 0;
        while now.0 <= for_ms {
            got += drain(&mut t, now.0);
            let (readiness, next) = t.readiness(Offset(HWM), || now);
            assert_eq!(readiness, Readiness::Blocked);
            now = next.unwrap();
            assert!(!t.has_deliverable_record(MonoMs(now.0 - 1), Offset(HWM)));
            assert_eq!(t.readiness(Offset(HWM), || now).0, Readiness::Ready);
        }
        assert_eq!((got, drain(&mut t, 1 << 50)), (records, burst), "{rate}");
    }
}

#[test]
fn records_beyond_the_tokens_are_blocked_by_the_rate() {
    let mut t = limited("100/s", 1);
    let blocked = |t: &LeaseTable, now| {
        let backlog = t.backlog_breakdown(MonoMs(now), Offset(8));
        (backlog.blocked, backlog.blocked_by)
    };
    assert_eq!(blocked(&t, 0), (8, Some(Block::Rate)));
    assert_eq!(blocked(&t, 30), (5, Some(Block::Rate)));
    assert_eq!(blocked(&t, 80), (0, None));
    assert_eq!(
        t.readiness(Offset(0), || MonoMs(0)),
        (Readiness::Empty, None)
    );
    t.suspend_until_handover(Offset(2));
    assert_eq!(blocked(&t, 80), (8, Some(Block::Handover)));
}

#[test]
fn another_share_keeps_the_tokens_that_fit_and_adds_none() {
    let mut t = limited("100/s", 1);
    t.set_rate(share("1000/s", 1), MonoMs(50));
    assert_eq!(drain(&mut t, 50), 5);
    t.set_rate(share("1000/s", 50), MonoMs(999));
    assert_eq!(drain(&mut t, 999), 2);
    // A rate that arrives during a read holds for the records that are being read.
    t.set_rate(None, MonoMs(999));
    let reserved = t.reserve_for_delivery(MonoMs(999), Offset(HWM), 1, true)[0].from;
    t.set_rate(share("1/s", 1), MonoMs(999));
    assert_eq!(t.grant(reserved, MonoMs(999), VISIBLE), None);
    assert_eq!(deliver(&mut t, 1_999, HWM, 9)[0].0, reserved);
}

#[test]
fn a_batch_that_is_given_back_unread_costs_nothing_in_any_order() {
    let mut t = limited("100/s", 1);
    let mut rng = Rng::new(1);
    for _ in 0..20 {
        let mut got = deliver(&mut t, 500, HWM, usize::MAX);
        assert_eq!(got.len(), 10);
        while !got.is_empty() {
            let (offset, grant) = got.swap_remove(rng.below(got.len()));
            t.settle(offset, grant.nonce, Settle::Undeliver, MonoMs(500))
                .unwrap();
        }
    }
}

#[test]
fn random_histories_stay_within_the_rate_and_the_burst() {
    for seed in 0..100 {
        let (per_s, burst) = [(5, 1), (40, 4), (300, 30)][seed as usize % 3];
        let mut t = limited(&alloc::format!("{per_s}/s"), 1);
        let mut rng = Rng::new(seed);
        let mut now = 0;
        let mut reserved = Vec::new();
        let mut started = Vec::new();

        for _ in 0..400 {
            match rng.below(5) {
                0 => now += rng.below(120) as u64,
                1 => reserved.extend(offsets(&t.reserve_for_delivery(
                    MonoMs(now),
                    Offset(HWM),
                    9,
                    true,
                ))),
                2 | 3 => {
                    for offset in reserved.drain(..) {
                        let grant = t.grant(offset, MonoMs(now), 1 << 30).unwrap();
                        started.push((now, offset, grant.nonce));
                    }
                }
                _ if started.is_empty() => {}
                _ => {
                    let back = rng.below(started.len().min(12));
                    let (_, offset, nonce) = started.remove(started.len() - 1 - back);
                    t.settle(offset, nonce, Settle::Undeliver, MonoMs(now))
                        .unwrap();
                }
            }
        }

        for (first, (from, ..)) in started.iter().enumerate() {
            for (count, (to, ..)) in (1..).zip(&started[first..]) {
                assert!(count <= per_s * (to - from) / 1_000 + burst, "seed {seed}");
            }
        }
    }
}

/// The times at which a worker gets the records of a topic's partitions from `from_ms` on, if it
/// comes up to `late_ms` after each token. Each partition's owner has another monotonic clock.
fn delivery_times(
    rate: &str,
    partitions: u32,
    from_ms: u64,
    late_ms: usize,
    seed: u64,
) -> Vec<u64> {
    let mut rng = Rng::new(seed);
    let wall_ms = 1_800_000_000_000 + rng.below(1 << 30) as u64;
    let mut times = Vec::new();

    for index in 0..partitions {
        let boot_ms = rng.below(1 << 30) as u64;
        let share = share(rate, partitions).map(|share| RateShare { index, ..share });
        let mut t = table();
        t.set_rate(share, MonoMs(boot_ms));
        t.set_clock(ClockSnapshot {
            mono: MonoMs(boot_ms),
            wall: WallMs(wall_ms),
            is_trusted: true,
        });

        let mut now = boot_ms + from_ms;
        while now < boot_ms + from_ms + 600_000 {
            times.extend(core::iter::repeat_n(now - boot_ms, drain(&mut t, now)));
            let next = t.readiness(Offset(HWM), || MonoMs(now)).1.unwrap();
            assert!(!t.has_deliverable_record(MonoMs(next.0 - 1), Offset(HWM)));
            assert!(t.has_deliverable_record(next, Offset(HWM)));
            now = next.0 + rng.below(late_ms + 1) as u64;
        }
    }

    times.sort_unstable();
    times
}

#[test]
fn partitions_take_their_tokens_one_after_the_other_also_after_an_idle_time() {
    for seed in 0..20 {
        let partitions = 2 + seed as u32 % 6;
        let idle_ms = [0, 77_777][seed as usize % 2];
        let times = delivery_times("1/s", partitions, idle_ms, 20, seed);

        // Idle partitions have saved up one token each.
        let burst = if idle_ms > 0 { partitions as usize } else { 0 };
        let gaps = times[burst..].windows(2).map(|pair| pair[1] - pair[0]);
        assert!(gaps.min().unwrap() >= 480, "seed {seed}");
        assert!((570..=600 + burst).contains(&times.len()), "seed {seed}");
    }
}

#[test]
fn windows_cost_little_of_a_rate_with_many_partitions() {
    for (rate, partitions, whole) in [("20/s", 3, 12_000), ("100/s", 64, 60_000)] {
        let deliveries = delivery_times(rate, partitions, 0, 4, 1).len();
        assert!(
            (whole * 96 / 100..=whole).contains(&deliveries),
            "{rate}: {deliveries}"
        );
    }
}

#[test]
fn a_returned_token_and_a_doubted_clock_wait_for_no_window() {
    let clock = |is_trusted| ClockSnapshot {
        mono: MonoMs(0),
        wall: WallMs(1_000),
        is_trusted,
    };
    let mut t = limited("1/s", 3);
    t.set_clock(clock(false));
    assert!(t.has_deliverable_record(MonoMs(3_000), Offset(HWM)));
    t.set_clock(clock(true));
    assert_eq!(t.next_token_time(), Some(MonoMs(5_000)));

    let (offset, grant) = deliver(&mut t, 6_000, HWM, 1)[0];
    t.settle(offset, grant.nonce, Settle::Undeliver, MonoMs(6_001))
        .unwrap();
    assert_eq!(drain(&mut t, 6_001), 1);
    assert_eq!(t.next_token_time(), Some(MonoMs(11_000)));
}

#[test]
fn the_token_that_a_pause_has_saved_waits_for_its_window() {
    let mut t = limited("1/s", 3);
    t.set_clock(ClockSnapshot {
        mono: MonoMs(0),
        wall: WallMs(0),
        is_trusted: true,
    });
    assert!(t.has_deliverable_record(MonoMs(61_000), Offset(HWM)));

    t.await_rate_window(MonoMs(61_000));
    assert_eq!(
        [61_000, 62_999, 63_000].map(|now| drain(&mut t, now)),
        [0, 0, 1]
    );
}
