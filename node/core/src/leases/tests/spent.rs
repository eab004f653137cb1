//! Spent records whose dead-letter topic is missing.

use super::*;
use crate::leases::spent::PARKED_RANGES_MAX;

const NOW: MonoMs = MonoMs(0);

/// Delivers every record below `hwm` once, without a dead-letter topic. Returns how many were
/// acked.
fn work(t: &mut LeaseTable, hwm: u64, fails: impl Fn(u64) -> bool) -> u64 {
    let mut acked = 0;
    loop {
        t.park_spent(NOW, 1);
        let taken = offsets(&t.take(NOW, Offset(hwm), usize::MAX, Some(1)));
        if taken.is_empty() {
            return acked;
        }
        for offset in taken {
            let nonce = t.grant(offset, NOW, VISIBLE).unwrap().nonce;
            if fails(offset.0) {
                t.nack(offset, nonce, NOW, 0).unwrap();
            } else {
                t.ack(offset, nonce, NOW).unwrap();
                acked += 1;
            }
        }
    }
}

#[test]
fn parked_records_count_against_neither_bound_and_hold_the_frontier() {
    let mut t = table();
    t.set_bounds(4, 2);
    assert_eq!(work(&mut t, 100, |at| at % 2 == 0), 50);
    let backlog = t.backlog(NOW, Offset(100), Some(1));
    assert_eq!((backlog.spent, backlog.blocked), (50, 0));
    assert_eq!((t.frontier(), t.next_due()), (Offset(0), None));
    let spent = t.take_spent(NOW, 100, 1);
    assert_eq!(spent.len(), 50);
    spent.into_iter().for_each(|offset| t.retire(offset));
    assert_eq!(t.frontier(), Offset(100));
}

#[test]
fn a_higher_limit_delivers_parked_records_within_the_bound_and_with_their_count() {
    let mut t = table();
    t.set_bounds(4, 2);
    work(&mut t, 10, |_| true);
    assert_eq!(t.parked.ranges(), 1);
    assert!(!t.has_work(NOW, Offset(10), Some(1)) && t.has_work(NOW, Offset(10), Some(2)));
    assert_eq!(t.backlog(NOW, Offset(10), Some(2)).spent, 0);
    assert!(t.take_spent(NOW, 10, 2).is_empty());
    assert_eq!(t.take(NOW, Offset(11), 10, Some(2)), [run(0, 4)]);
    assert_eq!(t.grant(Offset(0), NOW, VISIBLE).unwrap().deliveries, 2);
}

#[test]
fn failed_moves_take_one_batch_beyond_the_bound_at_most() {
    let mut t = table();
    t.set_bounds(4, 2);
    work(&mut t, 100, |_| true);
    for _ in 0..10 {
        for offset in t.take_spent(NOW, 3, 1) {
            t.give_back(offset, MonoMs(1));
        }
    }
    assert_eq!(t.outstanding(), 4 + 3);
}

#[test]
fn retention_and_damage_take_parked_records_along() {
    let mut t = table();
    work(&mut t, 10, |at| at != 8);
    assert_eq!(t.retained_from(Offset(2)), 2);
    t.skip(run(4, 6));
    assert_eq!(t.take_spent(NOW, 10, 1), [2, 3, 6, 7, 9].map(Offset));
}

#[test]
fn beyond_the_most_ranges_the_rest_is_blocked_and_none_is_dropped() {
    let (mut t, hwm) = (table(), 3 * PARKED_RANGES_MAX as u64);
    let acked = work(&mut t, hwm, |at| at % 2 == 0);
    assert_eq!(t.parked.ranges(), PARKED_RANGES_MAX);
    let backlog = t.backlog(NOW, Offset(hwm), Some(1));
    assert!(backlog.blocked > 0);
    assert_eq!(acked + backlog.spent + backlog.blocked, hwm);
}
