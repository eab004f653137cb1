//! Records with a due time of their own, and the reasons of spent ones.

use super::*;
use crate::defaults::NACK_REASON_MAX_BYTES;
use crate::ids::WallMs;

/// What the wall clock is ahead of the monotonic one.
const BOOT: u64 = 1_000_000;

fn clock(now: u64) -> ClockSnapshot {
    ClockSnapshot {
        mono: MonoMs(now),
        wall: WallMs(BOOT + now),
        is_trusted: true,
    }
}

/// The offsets that a consumer gets from a log with these due times; 0 is none.
fn consume(t: &mut LeaseTable, dues: &[u64], clock: ClockSnapshot) -> Vec<u64> {
    t.set_clock(clock);
    let mut taken =
        offsets(&t.reserve_for_delivery(clock.mono, Offset(dues.len() as u64), 99, true));
    taken.retain(|at| match dues[at.0 as usize] {
        0 => true,
        due => !t.defer_if_not_due(*at, WallMs(BOOT + due), clock),
    });
    let granted = taken
        .iter()
        .filter(|at| t.grant(**at, clock.mono, u64::MAX / 2).is_some());
    granted.map(|at| at.0).collect()
}

fn scheduled(mut t: LeaseTable, dues: &[u64]) -> LeaseTable {
    for (offset, due) in (0..).zip(dues) {
        t.schedule_delayed_record(Offset(offset), WallMs(BOOT + due), clock(0));
    }
    t
}

fn copy(t: &mut LeaseTable, mut into: LeaseTable) -> LeaseTable {
    t.start_full_sync(LeaseUpdateReceiver::Journal);
    while t.has_unsent_changes(LeaseUpdateReceiver::Journal) {
        let update = t.next_sync_update_limited(LeaseUpdateReceiver::Journal, MonoMs(0), 2);
        into.apply_sync_update(&update, Offset(99), MonoMs(0), 0);
    }
    into
}

#[test]
fn records_come_at_their_times_whatever_the_table_remembers() {
    let dues = [300, 0, 100, 200];
    let known = scheduled(table(), &dues);
    let moved = copy(&mut known.clone(), table());
    let lost = table();
    let wrong = scheduled(table(), &[1, 1, 1, 1]);

    for mut t in [known, moved, lost, wrong] {
        assert_eq!(consume(&mut t, &dues, clock(99)), [1]);
        assert_eq!(t.next_due_time(), Some(MonoMs(100)));
        let backlog = t.backlog_breakdown(MonoMs(99), Offset(4));
        assert_eq!(
            (backlog.delayed, backlog.retries(), backlog.blocked),
            (3, 0, 0)
        );
        assert_eq!(
            (
                t.ack_frontier(),
                t.not_due_count_below(Offset(3), MonoMs(100))
            ),
            (Offset(0), 1)
        );

        for (now, expected) in [(100, &[2][..]), (199, &[]), (300, &[0, 3])] {
            assert_eq!(consume(&mut t, &dues, clock(now)), expected);
        }
    }
}

#[test]
fn a_record_that_is_not_due_takes_no_place_of_a_lease_and_overtakes_no_retry() {
    let dues = [500, 0];
    let known = scheduled(table_with(1, None), &dues);
    for mut t in [copy(&mut known.clone(), table_with(1, None)), known] {
        let (offset, grant) = deliver(&mut t, 0, 2, 9)[0];
        assert_eq!(offset, Offset(1));
        t.settle(offset, grant.nonce, nack(600), MonoMs(0)).unwrap();
        assert_eq!(t.next_due_time(), Some(MonoMs(600)));
        assert_eq!(consume(&mut t, &dues, clock(500)), [0; 0]);
        assert_eq!(consume(&mut t, &dues, clock(600)), [1]);
    }
}

#[test]
fn a_doubted_clock_releases_nothing_and_a_confirmed_one_counts_at_once() {
    let dues = [100, 5_000, 0];
    for mut t in [scheduled(table(), &dues), table()] {
        let doubted = ClockSnapshot {
            is_trusted: false,
            ..clock(200)
        };
        assert_eq!(consume(&mut t, &dues, doubted), [2]);
        assert!(!t.has_deliverable_record(MonoMs(200), Offset(3)));
        let confirmed = ClockSnapshot {
            wall: WallMs(BOOT + 5_000),
            ..clock(201)
        };
        assert_eq!(consume(&mut t, &dues, confirmed), [0, 1]);
    }
}

#[test]
fn only_the_last_failure_has_a_reason_and_it_moves_with_the_table() {
    let mut t = table_with(LEASES_MAX, Some(2));
    let long = "é".repeat(NACK_REASON_MAX_BYTES);
    for reasons in [["early"; 3], ["last", &long, ""]] {
        for ((offset, grant), reason) in deliver(&mut t, 0, 3, 3).into_iter().zip(reasons) {
            if !reason.is_empty() {
                t.settle(offset, grant.nonce, nack(0), MonoMs(0)).unwrap();
                t.record_failure_reason(offset, reason);
            }
        }
    }
    t.expire(MonoMs(VISIBLE));

    let mut restored = copy(&mut t, table());
    restored.set_policy(t.policy());
    for mut t in [t, restored] {
        assert_eq!(t.last_failure(Offset(0)), Some((2, Some("last"))));
        assert_eq!(
            t.last_failure(Offset(1)),
            Some((2, Some(&long[..NACK_REASON_MAX_BYTES])))
        );
        assert!(
            t.last_failure(Offset(2))
                .unwrap()
                .1
                .unwrap()
                .contains("lease ended")
        );

        t.mark_done(run(0, 3));
        assert_eq!(t.memory_bytes(), 0);
    }
}
