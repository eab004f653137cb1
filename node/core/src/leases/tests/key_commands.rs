//! Listing the largest keys, and purging one.

use super::keyed_log::{KeyedLog, NO_KEY};
use super::*;
use crate::budget::{MEMORY_PER_GAP_BYTES, TableMemory};
use crate::testing::Rng;

const A: u64 = 0;
const B: u64 = 1;

fn fair() -> DeliveryPolicy {
    DeliveryPolicy {
        fair: true,
        ..DeliveryPolicy::default()
    }
}

fn ordered(replaces: bool) -> DeliveryPolicy {
    DeliveryPolicy {
        ordered: true,
        replaces,
        ..DeliveryPolicy::default()
    }
}

/// Indexes every record, which an ordered topic does only as far as consumers need it.
fn index_all(log: &mut KeyedLog) {
    for record in log.records.clone() {
        log.table.index_record(record, log.clock());
    }
}

/// The ready, leased and delayed jobs of each listed key.
fn listing(log: &KeyedLog, max: usize) -> Vec<(Option<KeyHash>, [u64; 3])> {
    let row = |(of, _)| {
        let jobs = log.table.job_counts_of_key(of, MonoMs(log.now_ms)).unwrap();
        assert_eq!(log.records[jobs.sample.0 as usize].key, of);
        (of, [jobs.ready, jobs.in_flight, jobs.delayed])
    };
    log.table.largest_keys(max).into_iter().map(row).collect()
}

/// Takes one step, and returns where the next goes on.
fn purge_step(log: &mut KeyedLog, of: u64, end: Offset, max_records: u64) -> Option<Offset> {
    let mut step = log.table.next_key_purge_step(key(of)?, end, max_records)?;
    let has_key = |offset: &&Offset| log.records[offset.0 as usize].key == key(of);
    step.found.extend(step.unknown.iter().filter(has_key));

    let gap_count = log.table.jobs.gap_count() as u64;
    let added_count = log.table.gaps_added_by(&step);
    log.table.purge_found(&step).unwrap();

    // In an ordered topic, the key's next record may be delayed, and then leaves a gap too.
    let grown_count = (log.table.jobs.gap_count() as u64).saturating_sub(gap_count);
    assert!(grown_count.abs_diff(added_count) <= u64::from(log.table.policy().ordered));
    Some(step.offsets.from)
}

fn purge(log: &mut KeyedLog, of: u64) {
    let mut cursor = Some(log.hwm());
    while let Some(end) = cursor {
        cursor = purge_step(log, of, end, KEY_PURGE_STEP_RECORDS);
    }
}

#[test]
fn the_largest_key_is_found_among_more_than_are_examined() {
    for policy in [fair(), ordered(false)] {
        let mut log = KeyedLog::new(policy);
        (0..20_000).for_each(|number| _ = log.append(10 + number / 2, None, false));
        (0..9).for_each(|_| _ = log.append(A, None, false));
        index_all(&mut log);

        assert_eq!(listing(&log, 1), [(key(A), [9, 0, 0])]);
    }
}

#[test]
fn a_fair_topic_lists_leases_and_keyless_records_and_leaves_out_delayed_jobs() {
    let mut log = KeyedLog::new(fair());
    for of in [A, NO_KEY, NO_KEY] {
        log.add(of);
    }
    log.add_due(B, 50);
    assert_eq!(log.take(1), [0]);

    assert_eq!(listing(&log, 9), [(None, [2, 0, 0]), (key(A), [0, 1, 0])]);
    assert_eq!(log.table.unindexed_count(log.hwm()), 1);
}

#[test]
fn an_ordered_topic_lists_all_three_states_and_no_finished_job() {
    let mut log = KeyedLog::new(ordered(false));
    for due_ms in [None, Some(50), None, None] {
        log.append(A, due_ms, false);
    }
    index_all(&mut log);
    assert_eq!(log.take(1), [0]);
    log.table.mark_done(run(3, 4));

    assert_eq!(listing(&log, 9), [(key(A), [1, 1, 1])]);
}

#[test]
fn a_purge_frees_the_index_of_an_ordered_key_with_a_newer_job() {
    let mut log = KeyedLog::new(ordered(false));
    (0..5_001).for_each(|_| _ = log.append(A, None, false));
    index_all(&mut log);

    let cursor = purge_step(&mut log, A, Offset(5_000), 1_000).unwrap();

    // The head has two entries, since it is deliverable too.
    assert_eq!(log.table.index_size().entry_count - 2, 4_000);
    assert_eq!(cursor, Offset(4_000));
}

#[test]
fn the_gaps_of_a_scattered_purge_count_neither_as_index_nor_as_jobs() {
    let mut log = KeyedLog::new(ordered(false));
    (0..2_000).for_each(|number| _ = log.append(number % 2, None, false));

    purge(&mut log, B);

    let gaps_only = TableMemory {
        gap_bytes: 1_000 * MEMORY_PER_GAP_BYTES,
        ..TableMemory::default()
    };
    assert_eq!(log.table.memory(), gaps_only);
}

#[test]
fn a_table_that_is_changing_owners_purges_nothing() {
    let mut log = KeyedLog::new(fair());
    log.add(A);
    let step = log.table.next_key_purge_step(key(A).unwrap(), log.hwm(), 1);

    log.table.close();

    assert_eq!(log.table.purge_found(&step.unwrap()), None);
    assert!(!log.table.is_done(Offset(0)));
}

fn unfinished(log: &KeyedLog) -> BTreeSet<Offset> {
    let all = (0..log.hwm().0).map(Offset);
    all.filter(|offset| !log.table.is_done(*offset)).collect()
}

/// What producers, consumers and time do between two steps.
fn go_on(log: &mut KeyedLog, leased: &mut Vec<u64>, rng: &mut Rng) {
    match rng.below(8) {
        0..=3 => {
            let due_ms = rng.chance(25).then(|| log.now_ms + rng.below(90) as u64);
            log.append(*rng.pick(&[A, A, B, 2, 3]), due_ms, false);
        }
        4 => leased.extend(log.take(1 + rng.below(3))),
        5 if !leased.is_empty() => {
            let offset = leased.swap_remove(rng.below(leased.len()));
            log.try_settle(offset, *rng.pick(&[Settle::Ack, nack(0), nack(20)]));
        }
        6 if rng.chance(10) => log.restart(),
        _ => log.now_ms += rng.below(20) as u64,
    }
}

#[test]
fn in_random_histories_a_purge_ends_only_its_key_and_a_listing_misses_no_job() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut log = KeyedLog::new(*rng.pick(&[fair(), ordered(false), ordered(true)]));
        let mut leased = Vec::new();
        (0..150).for_each(|_| go_on(&mut log, &mut leased, &mut rng));

        let end = log.hwm();
        let mut cursor = Some(end);
        while let Some(below) = cursor {
            let before = unfinished(&log);
            cursor = purge_step(&mut log, A, below, 1 + rng.below(9) as u64);
            for ended in before.difference(&unfinished(&log)) {
                assert_eq!(log.records[ended.0 as usize].key, key(A), "seed {seed}");
                assert!(*ended < end, "seed {seed}");
            }

            let listed: u64 = listing(&log, 9).iter().flat_map(|(_, jobs)| jobs).sum();
            let total = listed + log.table.unindexed_count(log.hwm());
            assert_eq!(total, unfinished(&log).len() as u64, "seed {seed}");
            go_on(&mut log, &mut leased, &mut rng);
        }

        let is_left = |at: &Offset| *at < end && log.records[at.0 as usize].key == key(A);
        assert!(!unfinished(&log).iter().any(is_left), "seed {seed}");

        log.now_ms += 60_000;
        log.work_off();
        assert_eq!(log.table.ack_frontier(), log.hwm(), "seed {seed}");
        assert_eq!(log.table.memory_bytes(), 0, "seed {seed}");
    }
}
