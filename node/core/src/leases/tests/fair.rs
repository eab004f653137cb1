//! The turns of keys, and the bound on each key's leases.

use super::keyed_log::{KeyedLog, NO_KEY};
use super::*;
use crate::budget::FEW_KEYS;
use crate::defaults::RETRIES_IN_ROW_MAX;
use crate::testing::Rng;
use crate::turns::Offer;

const A: u64 = 0;
const B: u64 = 1;
const NOTHING: [u64; 0] = [];

fn policy(key_max_leases: Option<u32>) -> DeliveryPolicy {
    DeliveryPolicy {
        fair: true,
        key_max_leases,
        ..DeliveryPolicy::default()
    }
}

/// A fair topic with blocks of records: a key, and how many.
fn fair(bound: Option<u32>, blocks: &[(u64, usize)]) -> KeyedLog {
    let mut log = KeyedLog::new(policy(bound));
    for (of, count) in blocks {
        (0..*count).for_each(|_| _ = log.append(*of, None, false));
    }
    log
}

#[test]
fn a_quiet_key_gets_one_of_the_next_two_deliveries() {
    let mut log = fair(None, &[(A, 100_000)]);
    log.index();
    let quiet = log.add(B);

    assert_eq!(log.take(1), [0]);
    log.settle(0, Settle::Ack);
    assert_eq!(log.take(1), [quiet]);
}

#[test]
fn a_key_with_slow_jobs_does_not_collect_the_workers() {
    let mut log = fair(None, &[(A, 5), (B, 5)]);
    assert_eq!(log.take(2), [0, 5]);

    for quick in 5..9 {
        log.settle(quick, Settle::Ack);
        assert_eq!(log.take(1), [quick + 1]);
    }
}

#[test]
fn a_response_begins_with_the_first_turn() {
    let mut log = fair(None, &[(A, 9), (B, 1)]);
    assert_eq!(log.take(1), [0]);

    assert_eq!(log.take(3), [9, 1, 2]);
}

#[test]
fn an_answer_keeps_the_order_of_each_keys_jobs() {
    for seed in 0..50 {
        let mut rng = Rng::new(seed);
        let mut log = fair(None, &[]);
        (0..200).for_each(|_| _ = log.append(rng.below(20) as u64, None, false));

        let mut last_of_key = BTreeMap::new();
        for offset in log.take(200) {
            let last = last_of_key.insert(log.records[offset as usize].key, offset);
            assert!(last < Some(offset), "seed {seed}");
        }
    }
}

#[test]
fn jobs_that_an_answer_had_no_room_for_stay_ahead_of_their_key() {
    let mut log = fair(None, &[(A, 60)]);
    log.index();
    let now = MonoMs(log.now_ms);
    for offset in offsets(&log.table.reserve_for_delivery(now, log.hwm(), 40, true)) {
        log.table.release_reservation(offset, now);
    }

    assert_eq!(log.take(60), Vec::from_iter(0..60));
}

fn offer(log: &KeyedLog) -> Option<Offer> {
    log.table
        .offer(log.readiness(), MonoMs(log.now_ms), log.hwm())
}

#[test]
fn the_offer_has_the_leases_of_the_next_key_and_the_waiting_keys() {
    let mut log = fair(None, &[(A, 9), (B, 9)]);
    log.take(5);

    assert_eq!(offer(&log), Some(Offer { level: 2, keys: 2 }));
}

#[test]
fn a_job_that_falls_due_lowers_the_offer_at_its_time() {
    let mut log = fair(None, &[(A, 9)]);
    log.add_due(B, 50);
    log.take(5);
    let (_, changes_at) = log.table.readiness(log.hwm(), || MonoMs(1));
    assert_eq!(changes_at, Some(MonoMs(50)));

    log.now_ms = 50;

    assert_eq!(offer(&log).unwrap().level, 0);
}

#[test]
fn a_ceiling_bounds_prefetching_and_records_without_a_key_too() {
    let mut log = fair(None, &[(A, 9), (NO_KEY, 9)]);
    log.index();
    let now = MonoMs(1);
    let hwm = log.hwm();

    let request = ReserveRequest {
        turn_ceiling: Some(1),
        ..ReserveRequest::new(now, hwm, 1)
    };
    let mut reserved = log.table.reserve(request);
    let ahead = ReserveRequest { max: 9, ..request };
    log.table.reserve_ahead(&mut reserved, ahead);

    assert_eq!(offsets(&reserved), [0, 9, 1, 10].map(Offset));
}

#[test]
fn only_the_next_jobs_of_each_key_are_needed_soon() {
    let mut log = fair(None, &[(A, 50)]);
    (0..50).for_each(|number| _ = log.append(B + number % 2, None, false));
    assert_eq!(log.take(1), [0]);

    let two_turns = log.table.horizon(2 * 3, MonoMs(log.now_ms));
    let needed = log.table.offsets_needed_soon(run(0, 100), two_turns);

    assert_eq!(needed, [1, 2, 50, 51, 52, 53].map(Offset));
}

#[test]
fn a_key_at_its_bound_blocks_no_other_and_borrows_no_slot() {
    let mut log = fair(Some(2), &[(A, 5_002)]);
    assert_eq!(log.take(100), [0, 1]);
    assert_eq!(log.readiness(), Readiness::Blocked);

    let quiet = log.add(B);
    assert_eq!(log.take(100), [quiet]);

    let backlog = log.backlog();
    assert_eq!(backlog.behind_key, 5_000);
    assert_eq!(backlog.blocked_by, Some(Block::Key));
}

#[test]
fn a_due_retry_waits_for_its_bound_and_hides_no_other_retry() {
    let mut log = fair(Some(2), &[(A, 3), (B, 1)]);
    assert_eq!(log.take(3), [0, 3, 1]);
    log.settle(0, nack(5));
    log.settle(3, nack(9));
    assert_eq!(log.take(9), [2]);

    log.now_ms += 10;
    assert_eq!(log.take(9), [3]);
    log.settle(1, Settle::Ack);
    assert_eq!(log.take(9), [0]);
}

#[test]
fn an_expiry_or_a_removal_frees_a_slot() {
    let mut log = fair(Some(1), &[(A, 3)]);
    assert_eq!(log.take(9), [0]);

    log.now_ms += VISIBLE;
    assert_eq!(log.take(9), [0]);

    log.table.mark_done(run(0, 1));
    assert_eq!(log.readiness(), Readiness::Ready);
    assert_eq!(log.take(9), [1]);
}

#[test]
fn records_without_a_key_share_a_line_without_a_bound() {
    let mut log = fair(Some(1), &[(NO_KEY, 3), (A, 3)]);

    assert_eq!(log.take(9), [0, 3, 1, 2]);
}

#[test]
fn after_a_restart_a_lease_far_ahead_is_read_first_and_counts() {
    let mut log = fair(Some(1), &[(A, 500), (B, 2)]);
    assert_eq!(log.take(9), [0, 500]);

    log.restart();
    for lease in [0, 500] {
        let unindexed = log.table.jobs_to_index(MonoMs(1), 1);
        assert_eq!(unindexed, Some(run(lease, lease + 1)));
        let record = log.records[lease as usize];
        log.table.index_record(record, log.clock());
    }
    assert_eq!(log.table.jobs_to_index(MonoMs(1), 1), None);
    assert_eq!(log.take(9), NOTHING);
}

#[test]
fn retries_give_way_to_the_new_jobs_of_their_key() {
    let mut log = fair(None, &[(A, 2)]);

    for _ in 0..=RETRIES_IN_ROW_MAX {
        assert_eq!(log.take(1), [0]);
        log.settle(0, nack(0));
    }
    assert_eq!(log.take(1), [1]);
}

#[test]
fn under_a_low_max_leases_retries_hold_up_no_other_key() {
    let mut log = fair(None, &[(A, 1), (B, 1)]);
    log.table.set_policy(DeliveryPolicy {
        max_leases: 1,
        ..policy(None)
    });

    assert_eq!(log.take(9), [0]);
    log.settle(0, nack(1_000));
    assert_eq!(log.take(9), [1]);
}

#[test]
fn a_job_that_turns_out_to_be_exhausted_at_its_turn_leaves_its_line() {
    let mut log = fair(None, &[(A, 2)]);
    log.table.set_policy(DeliveryPolicy {
        max_deliveries: Some(1),
        exhausted_on_receive: true,
        ..policy(None)
    });
    assert_eq!(log.take(1), [0]);

    log.now_ms += VISIBLE;

    assert_eq!(log.take(9), [1]);
    assert_eq!(log.backlog().spent, 1);
}

#[test]
fn a_redrive_ignores_the_bound() {
    let mut log = fair(Some(1), &[(A, 4)]);
    log.index();

    let reserved = reserve_for(Purpose::Redrive, &mut log.table, 1, 3, 9);
    assert_eq!(reserved, [run(0, 3)]);
}

#[test]
fn a_redrive_takes_the_records_in_the_order_of_the_log() {
    let mut log = fair(None, &[(A, 3), (B, 1), (A, 1)]);
    log.index();

    let reserved = reserve_for(Purpose::Redrive, &mut log.table, 1, 5, 3);
    assert_eq!(reserved, [run(0, 3)]);
}

#[test]
fn a_retry_beyond_a_redrives_end_hides_no_earlier_one() {
    let mut log = fair(None, &[(A, 3)]);
    assert_eq!(log.take(3), [0, 1, 2]);
    for offset in [2, 0] {
        log.settle(offset, nack(0));
        log.index();
    }

    let reserved = reserve_for(Purpose::Redrive, &mut log.table, 1, 2, 9);

    assert!(reserved.contains(&run(0, 1)), "{reserved:?}");
}

#[test]
fn a_full_index_delivers_what_it_has_and_names_the_memory() {
    let mut log = fair(Some(1), &[(A, FEW_KEYS)]);
    log.index();
    log.table.set_allowance(with_room(IndexRoom::Exhausted));
    log.add(B);

    assert_eq!(log.take(9), [0]);
    assert_eq!(log.backlog().blocked_by, Some(Block::Memory));
    log.settle(0, Settle::Ack);
    assert_eq!(log.work_off().len(), FEW_KEYS);
}

#[test]
fn a_backlog_of_one_key_costs_ten_bytes_a_job_and_a_purge_frees_it() {
    let mut log = fair(None, &[(A, 100_000)]);
    log.index();
    assert!(log.table.memory_bytes() < 1_001_000);

    assert_eq!(log.table.purge(log.hwm()), Some(100_000));
    assert_eq!(log.table.memory_bytes(), 0);
}

/// The leases of each key, as the table has them.
fn lease_counts(log: &KeyedLog) -> BTreeMap<KeyHash, u32> {
    let mut counts = BTreeMap::new();
    for offset in log.table.jobs.held().keys() {
        if let Some(of) = log.records[offset.0 as usize].key {
            *counts.entry(of).or_default() += 1;
        }
    }
    counts
}

/// Leases all that the table gives. Every job that is left must then wait for its bound.
fn take_all_and_check(log: &mut KeyedLog, seed: u64) -> Vec<u64> {
    log.table.expire(MonoMs(log.now_ms));
    let before = lease_counts(log);
    let taken = ask_until_empty(|_| log.take(usize::MAX));
    let after = lease_counts(log);

    let bound = log.table.policy().key_max_leases.unwrap_or(u32::MAX);
    for (of, count) in &after {
        assert!(*count <= bound || before.get(of) == Some(count), "{seed}");
    }

    let all = run(0, log.hwm().0);
    let waiting = Vec::from_iter(log.table.list_waiting_jobs(all, MonoMs(log.now_ms)));
    for job in &waiting {
        let of = log.records[job.offset.0 as usize].key.unwrap();
        assert!(after[&of] >= bound, "{seed}: {job:?}");
    }
    assert_eq!(log.backlog().behind_key, waiting.len() as u64, "{seed}");
    taken
}

#[test]
fn random_histories_keep_the_bound_and_the_counts_and_leave_nothing() {
    let operations = [
        Settle::Ack,
        nack(20),
        nack(0),
        Settle::Undeliver,
        extend(50),
    ];
    let policies = [
        policy(None),
        policy(Some(1)),
        policy(Some(3)),
        DeliveryPolicy::default(),
    ];

    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut log = KeyedLog::new(policy(Some(1)));
        let mut leased = Vec::new();

        for _ in 0..300 {
            match rng.below(14) {
                0..=4 => {
                    let due_ms = rng.chance(25).then(|| log.now_ms + rng.below(90) as u64);
                    log.append(*rng.pick(&[A, A, A, B, 2, NO_KEY]), due_ms, false);
                }
                5 => leased.extend(log.lease(1 + rng.below(3))),
                6 => leased.extend(take_all_and_check(&mut log, seed)),
                7..=9 if !leased.is_empty() => {
                    let offset = leased.swap_remove(rng.below(leased.len()));
                    log.try_settle(offset, *rng.pick(&operations));
                }
                10 => {
                    let from = rng.below(log.records.len() + 1) as u64;
                    let to = from + *rng.pick(&[1, 1, 1, 3, 40]);
                    log.table.mark_done(run(from, to.min(log.hwm().0)));
                }
                11 if rng.chance(20) => log.restart(),
                12 if rng.chance(20) => log.table.set_policy(*rng.pick(&policies)),
                _ => log.now_ms += rng.below(40) as u64,
            }
            log.table.check_invariants();
        }

        log.now_ms += 60_000;
        log.work_off();
        assert_eq!(log.table.ack_frontier(), log.hwm(), "{seed}");
        assert_eq!(log.table.memory_bytes(), 0, "{seed}");
    }
}

#[test]
fn a_job_has_no_line_until_it_is_due() {
    let mut log = fair(None, &[(A, 1)]);
    let delayed = log.add_due(B, 50);
    assert_eq!(log.take(9), [0]);
    log.settle(0, nack(70));
    assert_eq!(log.table.key_index_bytes(), 0);

    log.now_ms = 50;
    assert_eq!(log.readiness(), Readiness::Unindexed);
    assert_eq!(log.work_off(), [delayed]);
}

#[test]
fn a_late_extension_of_a_lease_without_a_line_counts_towards_its_bound() {
    let mut log = fair(Some(1), &[(A, 2)]);
    log.table.set_policy(DeliveryPolicy {
        backoff: Some(Backoff {
            min_ms: 1_000,
            max_ms: 1_000,
        }),
        ..policy(Some(1))
    });
    assert_eq!(log.take(9), [0]);
    log.now_ms += VISIBLE;
    log.table.expire(MonoMs(log.now_ms));

    log.settle(0, extend(50));

    assert_eq!(log.take(9), NOTHING);
}

#[test]
fn without_room_due_jobs_and_fresh_records_do_not_keep_each_other_out() {
    let mut log = fair(None, &[]);
    log.table.set_allowance(with_room(IndexRoom::Scarce));
    (0..1_000).for_each(|_| _ = log.append(A, Some(5), false));
    (0..1_000).for_each(|_| _ = log.append(B, None, false));
    log.now_ms = 5;

    assert_eq!(log.take(2), [0, 1_000]);
    assert!(log.table.key_index_bytes() < 4_096);
}

#[test]
fn without_room_no_key_is_read_before_a_consumer_asks() {
    let mut log = fair(None, &[(A, 9)]);
    log.table.set_allowance(with_room(IndexRoom::Exhausted));

    assert_eq!(log.table.next_key_index_offset(log.hwm(), 0), None);
    assert_eq!(log.take(1), [0]);
}

#[test]
fn a_due_job_whose_key_cannot_be_read_hides_no_other() {
    let mut log = fair(None, &[]);
    (0..2).for_each(|of| _ = log.append(of, Some(5), false));
    log.now_ms = 5;

    log.table.retry_key_later(Offset(0), MonoMs(1_000));

    assert_eq!(log.work_off(), [1]);
}

#[test]
fn with_little_room_a_key_at_its_bound_still_blocks_no_other() {
    let mut log = fair(Some(1), &[(A, 500), (B, 1)]);
    log.table.set_allowance(with_room(IndexRoom::Scarce));

    assert_eq!(log.take(9), [0]);
    assert_eq!(log.take(9), [500]);
}
