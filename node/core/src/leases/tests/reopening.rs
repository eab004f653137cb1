//! What a table keeps when its log is recovered, and what stays behind.

use super::keyed_log::KeyedLog;
use super::*;

const A: u64 = 0;
const B: u64 = 1;

/// Recovers the log with its first `len` records.
fn reopen(log: &mut KeyedLog, len: usize) {
    log.records.truncate(len);
    log.table = log.table.take_for_recovered_log(Offset(len as u64));
}

fn bounded_to_one_lease() -> KeyedLog {
    let mut log = KeyedLog::new(DeliveryPolicy {
        key_max_leases: Some(1),
        ..DeliveryPolicy::default()
    });
    for of in [A, A, B] {
        log.add(of);
    }
    log
}

#[test]
fn a_log_that_lost_nothing_keeps_its_index_of_keys() {
    let mut log = bounded_to_one_lease();

    reopen(&mut log, 3);

    assert_eq!(log.table.indexed_end(), Offset(3));
}

#[test]
fn a_shorter_log_keeps_the_bound_of_a_key_and_frees_the_key_of_a_lost_lease() {
    let mut log = bounded_to_one_lease();
    assert_eq!(log.take(3), [0, 2]);

    reopen(&mut log, 2);
    let successor = log.add(B);

    assert_eq!(log.take(3), [successor]);
}

#[test]
fn a_replaced_job_stays_replaced_and_counted() {
    let mut log = KeyedLog::new(DeliveryPolicy {
        ordered: true,
        replaces: true,
        ..DeliveryPolicy::default()
    });
    for of in [A, A, B] {
        log.add(of);
    }

    reopen(&mut log, 2);

    assert_eq!(log.work_off(), [1]);
    assert_eq!(log.table.replaced_count(), 1);
}

#[test]
fn a_new_record_does_not_wait_for_the_due_time_of_a_lost_one() {
    let mut log = KeyedLog::new(DeliveryPolicy {
        ordered: true,
        ..DeliveryPolicy::default()
    });
    for _ in 0..5_000 {
        log.append(A, None, false);
    }
    // So far ahead of the index, only the due time is noted.
    let lost = log.append(B, Some(60_000), false);

    reopen(&mut log, lost as usize);
    let successor = log.add(B);

    assert_eq!(log.take(1), [0]);
    assert_eq!(log.take(1), [successor]);
}

#[test]
fn the_table_that_stays_behind_hands_nothing_over() {
    let mut stopped = table();
    deliver(&mut stopped, 0, 1, 1);
    let handover = LeaseSyncCursor::new(7).next_request(true);

    let mut recovered = stopped.take_for_recovered_log(Offset(1));

    assert!(!stopped.accept_sync_request(handover));
    assert!(recovered.accept_sync_request(handover));
}

#[test]
fn a_table_that_was_handed_over_stays_closed() {
    let mut stopped = table();
    assert!(stopped.accept_sync_request(LeaseSyncCursor::new(7).next_request(true)));

    let mut recovered = stopped.take_for_recovered_log(Offset(1));

    assert!(deliver(&mut recovered, 0, 1, 1).is_empty());
}

#[test]
fn a_handover_during_a_read_leaves_no_reservation() {
    let mut t = table();
    t.reserve_for_delivery(MonoMs(0), Offset(1), 1, true);
    assert!(t.accept_sync_request(LeaseSyncCursor::new(1).next_request(true)));
    assert_eq!(t.grant(Offset(0), MonoMs(0), VISIBLE), None);

    let recovered = t.take_for_recovered_log(Offset(1));

    assert!(!recovered.is_done(Offset(0)));
}
