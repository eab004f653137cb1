//! Retries and new jobs that wait at the same time.

use super::*;
use crate::defaults::RETRIES_IN_ROW_MAX;
use crate::meta::Rate;

/// The offsets that a worker with one slot gets each second. Those below `stubborn` postpone
/// themselves for ever.
fn served(t: &mut LeaseTable, stubborn: u64, deliveries: u64) -> Vec<u64> {
    let seconds = (1..=deliveries).map(|second| second * 1_000);
    let served = seconds.map(|now| {
        let (offset, grant) = deliver(t, now, 100, 1)[0];
        let how = match offset.0 < stubborn {
            true => Settle::Postpone { delay_ms: 500 },
            false => Settle::Ack,
        };
        t.settle(offset, grant.nonce, how, MonoMs(now)).unwrap();
        offset.0
    });

    served.collect()
}

fn limited() -> LeaseTable {
    let share = RateShare {
        rate: Rate::parse("1/s").unwrap().unwrap(),
        partitions: 1,
        index: 0,
    };
    let mut t = table();
    t.set_rate(Some(share), MonoMs(0));
    t
}

#[test]
fn retries_and_new_jobs_alternate_at_a_rate() {
    assert_eq!(served(&mut limited(), 1, 7), [0, 0, 1, 0, 2, 0, 3]);
    assert_eq!(served(&mut limited(), 2, 8), [0, 0, 1, 0, 2, 1, 3, 0]);
}

#[test]
fn without_a_rate_retries_go_first_but_not_for_ever() {
    let round = u64::from(RETRIES_IN_ROW_MAX) + 1;
    let served = served(&mut table(), 1, 1 + 3 * round);

    for (place, offset) in (0..).zip(served) {
        let expected = if place % round == 0 { place / round } else { 0 };
        assert_eq!(offset, expected, "delivery {place}");
    }
}

#[test]
fn a_job_whose_time_has_come_goes_before_older_retries() {
    let mut t = limited();
    for now in [1_000, 2_000] {
        let (offset, grant) = deliver(&mut t, now, 2, 1)[0];
        t.settle(offset, grant.nonce, nack(2_000), MonoMs(now))
            .unwrap();
    }
    let clock = ClockSnapshot {
        mono: MonoMs(2_000),
        wall: WallMs(2_000),
        is_trusted: true,
    };
    t.schedule_delayed_record(Offset(2), WallMs(4_500), clock);

    let next = |t: &mut LeaseTable, now| {
        let (offset, grant) = deliver(t, now, 3, 1)[0];
        t.settle(offset, grant.nonce, Settle::Ack, MonoMs(now))
            .unwrap();
        offset.0
    };
    assert_eq!(
        [5_000, 6_000, 7_000].map(|now| next(&mut t, now)),
        [0, 2, 1]
    );
}

#[test]
fn one_lease_at_a_time_keeps_the_order_however_often_a_job_fails() {
    assert_eq!(served(&mut table_with(1, None), 1, 50), [0; 50]);
}
