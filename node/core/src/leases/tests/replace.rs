//! Replacing the waiting jobs of a key.

use super::keyed_log::{KeyedLog, NO_KEY};
use super::*;
use crate::testing::Rng;

const MINUTE_MS: u64 = 60_000;
const NOTHING: [u64; 0] = [];

fn replacing(max_deliveries: Option<u32>) -> KeyedLog {
    KeyedLog::new(DeliveryPolicy {
        ordered: true,
        replaces: true,
        max_deliveries,
        ..DeliveryPolicy::default()
    })
}

#[test]
fn only_the_newest_of_three_waiting_versions_runs() {
    let mut log = replacing(None);
    (0..3).for_each(|_| _ = log.add(7));

    assert_eq!(log.work_off(), [2]);
    assert_eq!(log.table.replaced_count(), 2);
}

#[test]
fn a_running_job_keeps_its_lease_and_only_the_newest_change_runs_after_it() {
    let mut log = replacing(None);
    log.add(7);
    assert_eq!(log.take(8), [0]);

    log.add(7);
    log.add(7);
    assert_eq!(log.take(8), NOTHING);

    log.settle(0, Settle::Ack);
    assert_eq!(log.work_off(), [2]);
}

#[test]
fn a_burst_of_delayed_records_runs_once_when_the_last_is_due() {
    let mut log = replacing(None);
    for minute in [0, 4, 9] {
        log.now_ms = 1 + minute * MINUTE_MS;
        log.add_due(7, log.now_ms + 10 * MINUTE_MS);
    }

    log.now_ms = 19 * MINUTE_MS;
    assert_eq!(log.work_off(), NOTHING);
    log.now_ms += 1;
    assert_eq!(log.work_off(), [2]);
}

#[test]
fn records_that_are_due_at_the_next_full_minute_run_once_a_minute() {
    let mut log = replacing(None);
    let mut ran = Vec::new();

    for second in 0..=180 {
        log.now_ms = 1 + second * 1_000;
        log.add_due(7, (second / 60 + 1) * MINUTE_MS);
        ran.extend(log.work_off());
    }

    assert_eq!(ran, [59, 119, 179]);
}

#[test]
fn a_job_that_waits_for_a_retry_gives_way_at_once() {
    let mut log = replacing(None);
    log.add(7);
    log.take(1);
    log.settle(0, nack(10 * MINUTE_MS));

    log.add(7);
    assert_eq!(log.work_off(), [1]);

    log.now_ms += 11 * MINUTE_MS;
    assert_eq!(log.work_off(), NOTHING);
}

#[test]
fn a_lease_that_ends_without_an_ack_is_replaced_and_not_retried() {
    let postpone = Settle::Postpone { delay_ms: 5 };
    for how in [Some(nack(0)), Some(postpone), Some(Settle::Abandon), None] {
        let mut log = replacing(None);
        log.add(7);
        log.take(1);
        log.add(7);

        match how {
            Some(how) => log.settle(0, how),
            None => _ = log.table.expire(MonoMs(log.now_ms + VISIBLE)),
        }

        assert!(log.table.is_done(Offset(0)), "{how:?}");
    }
}

#[test]
fn an_expiry_that_only_replaces_a_job_reports_a_change() {
    let mut log = replacing(None);
    for _ in 0..2 {
        let offset = log.append(7, None, false);
        log.table
            .index_record(log.records[offset as usize], log.clock());
    }

    let expiry = log.table.expire(MonoMs(log.now_ms));

    assert!(log.table.is_done(Offset(0)));
    assert!(expiry.has_changed && expiry.lease_count == 0);
}

#[test]
fn a_rejected_or_spent_job_still_becomes_a_dead_letter() {
    for (max_deliveries, how) in [(5, Settle::Reject), (1, nack(0))] {
        let mut log = replacing(Some(max_deliveries));
        log.add(7);
        log.take(1);
        log.add(7);
        log.settle(0, how);
        log.add(7);

        let letters = log.table.reserve_for_dead_letter(MonoMs(log.now_ms), 9);
        assert_eq!(letters, [run(0, 1)]);
        log.table.mark_done(run(0, 1));
        assert_eq!(log.work_off(), [2]);
    }
}

#[test]
fn a_new_job_takes_the_place_of_the_one_that_it_replaces() {
    let mut log = replacing(None);
    for of in [1, 7, 2, 3, 7, 7] {
        log.add(of);
    }

    assert_eq!(log.work_off(), [0, 5, 2, 3]);
}

#[test]
fn a_debounced_key_keeps_its_place_in_a_backlog_of_due_jobs() {
    let mut log = replacing(None);
    log.add_due(7, 10);
    log.add_due(1, 15);
    log.now_ms = 12;
    log.add_due(7, 20);
    log.now_ms = 22;
    log.add_due(7, 30);

    assert_eq!(log.work_off(), [2, 1]);
}

#[test]
fn a_late_record_replaces_nothing_and_runs_last() {
    let mut log = replacing(None);
    log.add(7);
    log.append(7, None, true);

    assert_eq!(log.take(8), [0]);
    log.settle(0, nack(0));
    assert_eq!(log.work_off(), [0, 1]);
}

#[test]
fn a_job_is_retried_if_an_operator_has_discarded_its_successor() {
    let mut log = replacing(None);
    log.add(7);
    log.take(1);
    log.add(7);

    log.table.mark_done(run(1, 2));
    log.settle(0, nack(0));

    assert_eq!(log.work_off(), [0]);
}

#[test]
fn keys_whose_hashes_share_64_bits_both_run() {
    let mut log = replacing(None);
    log.append(7, None, false);
    log.append(7, None, false);
    log.records[1].key = Some(KeyHash([7, 1]));

    assert_eq!(log.work_off(), [0, 1]);
}

#[test]
fn nothing_is_delivered_before_the_index_has_reached_the_end() {
    let mut log = replacing(None);
    log.add(7);
    log.append(7, None, false);

    assert_eq!(log.readiness(), Readiness::Unindexed);
    assert_eq!(log.lease(8), NOTHING);
}

#[test]
fn a_full_index_delivers_in_order() {
    let mut log = replacing(None);
    log.table.set_allowance(with_room(IndexRoom::Scarce));
    (0..2).for_each(|_| _ = log.append(7, None, false));

    assert!(log.table.is_index_full(log.hwm()));
    assert_eq!(log.work_off(), [0, 1]);
}

#[test]
fn records_without_a_key_fill_the_index_too() {
    let mut log = replacing(None);
    for _ in 0..=crate::defaults::WAITING_RECORDS_MAX {
        log.append(NO_KEY, None, false);
    }

    log.index();

    assert!(log.table.is_index_full(log.hwm()));
}

#[test]
fn replacing_behind_a_running_job_leaves_no_memory_behind() {
    let mut log = replacing(None);
    log.add(7);
    log.take(1);
    log.add(7);
    let before = log.table.memory_bytes();

    (0..100_000).for_each(|_| _ = log.add(7));

    assert_eq!(log.table.memory_bytes(), before);
}

#[test]
fn random_histories_run_the_last_record_of_each_key_and_leave_nothing() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut log = replacing(None);
        let mut leased = Vec::new();
        let mut ended = BTreeSet::new();

        for _ in 0..150 {
            match rng.below(12) {
                0..=4 => {
                    let due_ms = rng.chance(40).then(|| log.now_ms + rng.below(90) as u64);
                    log.append(rng.below(4) as u64, due_ms, rng.chance(15));
                }
                5 | 6 => leased.extend(log.take(1 + rng.below(3))),
                7 | 8 if !leased.is_empty() => {
                    let offset = leased.swap_remove(rng.below(leased.len()));
                    let how = *rng.pick(&[Settle::Ack, nack(20), Settle::Undeliver, extend(50)]);
                    if log.try_settle(offset, how) && how == Settle::Ack {
                        ended.insert(offset);
                    }
                }
                9 if rng.chance(30) && !log.records.is_empty() => {
                    let offset = rng.below(log.records.len()) as u64;
                    log.table.mark_done(run(offset, offset + 1));
                    ended.insert(offset);
                }
                10 if rng.chance(20) => log.restart(),
                _ => log.now_ms += rng.below(40) as u64,
            }
            log.table.check_invariants();
            log.backlog();
        }

        log.now_ms += MINUTE_MS;
        ended.extend(log.work_off());
        for of in 0..4u64 {
            let last = log.records.iter().rfind(|record| record.key == key(of));
            assert!(
                last.is_none_or(|last| ended.contains(&last.offset.0)),
                "{seed}"
            );
        }
        assert_eq!(log.table.ack_frontier(), log.hwm(), "{seed}");
        assert_eq!(log.table.memory_bytes(), 0, "{seed}");
    }
}
