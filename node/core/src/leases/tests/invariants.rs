//! Each test plants a slip in a sound table, which a check has to catch.

use super::keyed_log::KeyedLog;
use super::*;

/// Two keys with two records each, of which the first is leased.
fn sound_table(policy: DeliveryPolicy) -> LeaseTable {
    let mut log = KeyedLog::new(policy);
    for key in [1, 1, 2, 2] {
        log.add(key);
    }

    for record in log.records.clone() {
        log.table.index_record(record, log.clock());
    }

    assert_eq!(log.lease(1), [0]);
    log.table.check_invariants();
    log.table
}

fn ordered() -> LeaseTable {
    sound_table(DeliveryPolicy {
        ordered: true,
        ..DeliveryPolicy::default()
    })
}

fn fair() -> LeaseTable {
    sound_table(DeliveryPolicy {
        fair: true,
        ..DeliveryPolicy::default()
    })
}

#[test]
#[should_panic = "stranded a record"]
fn a_keys_first_record_that_is_not_free() {
    let mut table = ordered();
    table.tell_order(Offset(2), Change::Deferred);
    table.check_invariants();
}

#[test]
#[should_panic = "could overtake"]
fn a_record_that_is_free_behind_its_head() {
    let mut table = ordered();
    table.tell_order(Offset(1), Change::Fresh);
    table.check_invariants();
}

#[test]
#[should_panic = "has no line"]
fn a_fresh_record_that_leaves_its_line() {
    let mut table = fair();
    table.tell_order(Offset(3), Change::Deferred);
    table.check_invariants();
}

#[test]
#[should_panic = "of offset 0"]
fn a_lease_that_its_line_does_not_count() {
    let mut table = fair();
    let job = Job::fresh(Offset(0), MonoMs(0));
    table.order.queue_for(&job, &table.limits);
    table.check_invariants();
}
