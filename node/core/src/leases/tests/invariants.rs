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

fn plain() -> LeaseTable {
    sound_table(DeliveryPolicy::default())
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
#[should_panic = "a job is missing"]
fn a_job_that_drops_out_is_never_saved_as_done() {
    let mut table = plain();
    table.take_job(Offset(0));
    table.next_sync_update(LeaseUpdateReceiver::Journal, MonoMs(0));
}

#[test]
#[should_panic = "in two collections"]
fn a_job_that_comes_back_under_another_offset() {
    let mut table = plain();
    table.take_job(Offset(0));
    table.waiting.insert(Job::fresh(Offset(1), MonoMs(0)));
    table.check_invariants();
}

#[test]
#[should_panic = "would never expire"]
fn a_lease_without_an_expiry() {
    let mut table = plain();
    table.expiry.clear();
    table.check_invariants();
}

#[test]
#[should_panic = "stranded a record"]
fn a_keys_first_record_that_is_not_free() {
    let mut table = ordered();
    table.keys.remove_from_deliverable(run(2, 3));
    table.check_invariants();
}

#[test]
#[should_panic = "could overtake"]
fn a_record_that_is_free_behind_its_head() {
    let mut table = ordered();
    table.keys.mark_undelivered(Offset(1));
    table.check_invariants();
}

#[test]
#[should_panic = "has no line"]
fn a_fresh_record_that_leaves_its_line() {
    let mut table = fair();
    table.leave_line(Offset(3));
    table.check_invariants();
}

#[test]
#[should_panic = "of offset 0"]
fn a_lease_that_its_line_does_not_count() {
    let mut table = fair();
    table.note_stage(Offset(0), Stage::Returned);
    table.check_invariants();
}
