//! Which records the owner is told to keep from its reads.

use super::keyed_log::{KeyedLog, NO_KEY};
use super::*;

const HOUR_MS: u64 = 3_600_000;

fn needed_soon(log: &KeyedLog, job_count: usize) -> BTreeSet<u64> {
    let horizon = log.table.horizon(job_count, MonoMs(log.now_ms));
    let needed = log.table.offsets_needed_soon(run(0, log.hwm().0), horizon);
    needed.iter().map(|offset| offset.0).collect()
}

fn delayed(due_times_ms: impl IntoIterator<Item = u64>) -> KeyedLog {
    let mut log = KeyedLog::new(DeliveryPolicy::default());
    for due_ms in due_times_ms {
        log.append(NO_KEY, Some(due_ms), false);
    }
    log
}

#[test]
fn a_plain_backlog_is_not_scattered_but_its_retry_is() {
    let mut log = KeyedLog::new(DeliveryPolicy::default());
    (0..10).for_each(|_| _ = log.add(NO_KEY));
    log.take(1);
    log.settle(0, nack(0));

    let now = MonoMs(log.now_ms);
    let reserved = log.table.reserve_for_delivery(now, log.hwm(), 5, true);

    assert_eq!(reserved, [run(0, 5)]);
    assert_eq!(
        log.table.scattered_reservations(run(0, 10), now),
        [Offset(0)]
    );
    assert_eq!(needed_soon(&log, 100), BTreeSet::new());
}

#[test]
fn a_job_is_needed_shortly_before_it_is_due() {
    let mut log = delayed([HOUR_MS - 1, HOUR_MS + 1_000, 2 * HOUR_MS]);
    log.now_ms = HOUR_MS;

    assert_eq!(needed_soon(&log, 100), [0, 1].into());
}

#[test]
fn a_horizon_holds_about_the_next_deliveries_however_the_due_times_lie() {
    let shuffled = |number| 2 + number * 7_919 % 20_011;
    let ascending = |number| 2 + number;
    let layouts: [fn(u64) -> u64; 3] = [shuffled, ascending, |_| 2];

    for due_ms in layouts {
        let mut log = delayed((0..20_000).map(due_ms));
        log.table.set_policy(DeliveryPolicy {
            max_leases: 20_000,
            ..DeliveryPolicy::default()
        });
        log.now_ms = HOUR_MS;

        let needed = needed_soon(&log, 5_000);

        assert!((4_000..6_000).contains(&needed.len()), "{}", needed.len());
        assert_eq!(BTreeSet::from_iter(log.take(needed.len())), needed);
    }
}

#[test]
fn the_largest_key_of_an_ordered_topic_leaves_room_for_the_others() {
    let mut log = KeyedLog::new(DeliveryPolicy {
        ordered: true,
        ..DeliveryPolicy::default()
    });
    (0..100).for_each(|_| _ = log.append(1, None, false));
    (0..2).for_each(|_| _ = log.append(2, None, false));
    for summary in log.records.clone() {
        log.table.index_record(summary, log.clock());
    }

    assert_eq!(needed_soon(&log, 6), [0, 1, 2, 3, 100, 101].into());
}
