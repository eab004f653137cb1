//! Forecasts of drains of every shape.

use super::*;
use narad_wire::build_view;
use narad_wire::client::{MoveView, PlanStepView, PlanView};
use narad_wire::view::{Fact, FactKind};

const MIB: u64 = 1 << 20;

/// A node whose partitions have one size. The first of them is moving.
struct Draining {
    member: MemberView,
    plan: PlanView,
    moves: MovesView,
}

fn draining(partitions: u32, size: u64, done: u64) -> Draining {
    let step = |partition| PlanStepView {
        partition,
        from: "n1".into(),
        bytes: size,
        ..PlanStepView::default()
    };
    let running = build_view!(MoveView {
        source: "n1".into(),
        bytes_done: done,
        bytes_left: size - done,
    });

    Draining {
        member: build_view!(MemberView {
            id: "n1".into(),
            owned: partitions,
        }),
        plan: build_view!(PlanView {
            later: (1..partitions).take(1_000).map(step).collect(),
            total_steps: partitions.into(),
            total_bytes: u64::from(partitions) * size,
        }),
        moves: MovesView::new(vec![running], Vec::new()),
    }
}

/// The forecasts in seconds, at every other second from 0 to `until_s`, of a drain with its limit
/// at each second.
fn forecasts(until_s: u64, at: impl Fn(u64) -> (Draining, u64)) -> Vec<Option<u64>> {
    let start = Instant::now();
    let mut pace = DrainPace::default();
    let forecast = |second| {
        let now = start + Duration::from_secs(second);
        let (drain, limit) = at(second);
        let left = pace.observe(&drain.member, &drain.plan, &drain.moves, limit, now);
        left.eta_ms.map(|ms| ms / 1_000)
    };
    (0..=until_s).step_by(2).map(forecast).collect()
}

/// Ten partitions of 1,000 MiB, of which `mib` have been copied.
fn large(mib: u64) -> Draining {
    draining(10 - (mib / 1_000) as u32, 1_000 * MIB, mib % 1_000 * MIB)
}

#[test]
fn the_bytes_are_those_of_all_partitions_of_this_node_alone() {
    let left = |drain: &Draining| bytes_left(&drain.member, &drain.plan, &drain.moves);
    assert_eq!(left(&draining(3, 100, 40)), Some(260));
    assert_eq!(left(&draining(5_000, 100, 40)), Some(499_960));
    let mut drain = draining(3, 100, 40);
    drain.plan.steps.push(PlanStepView {
        from: "n2".into(),
        bytes: 7_000,
        ..PlanStepView::default()
    });
    drain.plan.total_steps = 4;
    drain.plan.total_bytes = 7_300;
    assert_eq!(left(&drain), Some(260));
    // The target does not know the size yet.
    drain.moves.moves[0] = build_view!(MoveView {
        source: "n1".into(),
        phase: "open".into(),
    });
    assert_eq!(left(&drain), Some(300));
    drain.plan.facts = vec![Fact::new(FactKind::SizesUnreported, String::new())];
    assert_eq!(left(&drain), None);
}

#[test]
fn large_partitions_go_by_bytes_and_small_ones_by_their_number() {
    let large = forecasts(90, |second| (large(second * 100), 0));
    let small = |limit| {
        forecasts(90, |second| {
            (draining(10_000 - second as u32 * 100, 4_096, 0), limit)
        })
    };
    for seen in [large, small(0), small(100 * MIB)] {
        assert_eq!(seen[0], None, "no pace is known at the start");
        for (second, seen) in (0..).step_by(2).zip(seen).skip(1) {
            assert!(
                seen.unwrap().abs_diff(100 - second) <= 1,
                "{second}: {seen:?}"
            );
        }
    }
    let empty = forecasts(2, |second| (draining(300 - second as u32 * 100, 0, 0), 0));
    assert_eq!(empty, [None, Some(1)]);
}

#[test]
fn a_throttle_gives_a_time_at_once_and_a_changed_one_ends_the_old_pace() {
    let seen = forecasts(24, |second| match second {
        ..20 => (large(second * 10), 10 * MIB),
        _ => (large(200 + (second - 20) * 100), 0),
    });
    assert_eq!((seen[0], seen[9]), (Some(1_000), Some(982)));
    assert_eq!(seen[10..], [None, Some(96), Some(94)]);
    // A burst does not promise more than the limit, and a limit that is not reached promises
    // nothing.
    let at_pace = |mib, limit| forecasts(4, |second| (large(second * mib), limit * MIB))[2];
    assert_eq!(at_pace(100, 10), Some(960));
    assert!(at_pace(10, 100).unwrap().abs_diff(996) < 30);
}

#[test]
fn the_pauses_between_the_chunks_of_a_low_throttle_are_no_standstill() {
    let seen = forecasts(900, |second| {
        (draining(1, 64 * MIB, second / 256 * 4 * MIB), 16 << 10)
    });
    for (second, seen) in (0..).step_by(2).zip(seen) {
        let truth = 4_096 - second;
        assert!(seen.unwrap().abs_diff(truth) <= 256, "{second}: {seen:?}");
    }
}

#[test]
fn a_drain_that_does_not_advance_has_no_time_left() {
    for limit in [0, 100 * MIB] {
        let stops = forecasts(60, |second| (large(second.min(20) * 100), limit));
        assert!(stops[10].is_some() && stops[16..].iter().all(Option::is_none));
        let outrun = forecasts(60, |second| (draining(1, (1_000 + second) * MIB, 0), limit));
        assert!(outrun[6..].iter().all(Option::is_none), "{outrun:?}");
    }

    let after = |fault: fn(&mut Draining)| {
        forecasts(6, |second| {
            let mut drain = large(second.min(4) * 100);
            if second == 6 {
                fault(&mut drain);
            }
            (drain, 0)
        })[3]
    };

    assert!(after(|_| ()).is_some());
    let is_blocked = |drain: &mut Draining| {
        let mut blocker = Fact::new(FactKind::Other, "n1 is paused".into());
        blocker.blocks = true;
        blocker.node = drain.member.id.clone();
        drain.plan.add(blocker);
    };
    assert_eq!(after(is_blocked), None);
    let fails = |drain: &mut Draining| drain.moves.moves[0].last_error = "dead".into();
    assert_eq!(after(fails), None);
}

#[test]
fn the_pace_after_a_stall_leaves_the_stall_out() {
    let copied_mib = |second: u64| 100 * (second.min(10) + second.saturating_sub(50));
    let left = forecasts(60, |second| (large(copied_mib(second)), 0));

    // 8,000 MiB are left at 100 MiB/s. With the weight of the partitions, that is 79.98 s.
    assert_eq!([left[20], left[30]], [None, Some(79)]);
}
