//! Records that fail: their waits, their limits, and those that kill their consumers.

use super::*;
use crate::defaults::WAITING_RECORDS_MAX;

const NOW: MonoMs = MonoMs(0);

/// Delivers every record below `hwm` that it can get once, and settles each as `how` says.
fn work(t: &mut LeaseTable, hwm: u64, how: impl Fn(u64) -> Settle) {
    loop {
        let got = deliver(t, 0, hwm, usize::MAX);
        if got.is_empty() {
            return;
        }
        for (offset, grant) in got {
            t.settle(offset, grant.nonce, how(offset.0), NOW).unwrap();
        }
    }
}

#[test]
fn waiting_records_block_nothing_unless_the_topic_asks_for_order() {
    for (max_leases, delayed) in [(1, 1), (LEASES_MAX - 1, 1_023), (LEASES_MAX, 5_000)] {
        let mut t = table_with(max_leases, None);
        work(&mut t, 5_000, |_| nack(60));
        let backlog = t.backlog_breakdown(NOW, Offset(5_000));
        assert_eq!(
            (backlog.delayed, backlog.blocked),
            (delayed, 5_000 - delayed)
        );
        // Retries that are due together are leased within the bound.
        assert_eq!(deliver(&mut t, 60, 5_000, usize::MAX).len(), max_leases);
    }
}

#[test]
fn the_most_waiting_records_fit_64_bytes_each_and_further_ones_are_kept() {
    let mut t = table();
    let most = WAITING_RECORDS_MAX as u64;
    let hwm = 2 * most + 10;
    work(&mut t, hwm, |at| {
        if at % 2 == 0 {
            Settle::Ack
        } else {
            nack(1 + at % 7_919)
        }
    });

    let backlog = t.backlog_breakdown(NOW, Offset(hwm));
    assert_eq!(
        (backlog.delayed, backlog.acked_ahead, backlog.blocked),
        (most, most - 1, 10)
    );
    assert!(
        t.is_at_waiting_limit()
            && t.jobs[Queue::Waiting].memory_bytes() <= 48 * WAITING_RECORDS_MAX
    );

    let (offset, grant) = deliver(&mut t, 1, hwm, 1)[0];
    t.settle(offset, grant.nonce, Settle::Ack, NOW).unwrap();
    assert_eq!(deliver(&mut t, 0, hwm, 5)[0].0, Offset(2 * most));

    // Memory goes back as the jobs do, however they are scattered.
    (0..most / 20).for_each(|n| t.mark_done(run(40 * n, 40 * n + 38)));
    assert!(t.jobs[Queue::Waiting].memory_bytes() <= 56 * t.jobs[Queue::Waiting].len());
}

#[test]
fn a_backoff_doubles_within_its_bounds_and_spreads_records() {
    let backoff = Backoff {
        min_ms: 1_000,
        max_ms: 600_000,
    };
    for (deliveries, low, high) in [
        (1, 1_000, 1_250),
        (2, 1_500, 2_500),
        (5, 12_000, 20_000),
        (u32::MAX, 450_000, 600_000),
    ] {
        let delays: BTreeSet<u64> = (0..100)
            .map(|seed| backoff.delay_ms(deliveries, seed))
            .collect();
        assert!(delays.len() > 90 && delays.iter().all(|ms| (low..=high).contains(ms)));
    }
}

#[test]
fn a_backoff_is_for_expiries_and_nacks_without_a_delay_but_not_for_the_last() {
    let mut t = table();
    t.set_policy(DeliveryPolicy {
        max_deliveries: Some(4),
        backoff: Some(Backoff {
            min_ms: 1_000,
            max_ms: 1_000,
        }),
        ..DeliveryPolicy::default()
    });

    let mut now = 0;
    for (how, wait_ms) in [
        (Some(Settle::Undeliver), 0),
        (Some(nack(0)), 1_000),
        (None, VISIBLE + 1_000),
        (Some(nack(7)), 7),
    ] {
        let (offset, grant) = deliver(&mut t, now, 1, 1)[0];
        match how {
            Some(how) => t.settle(offset, grant.nonce, how, MonoMs(now)).unwrap(),
            None => assert_eq!(t.expire(MonoMs(now + 500)).lease_count, 1),
        }
        now += wait_ms;
        assert_eq!(t.next_due_time(), Some(MonoMs(now)), "{how:?}");
    }

    deliver(&mut t, now, 1, 1);
    assert_eq!(
        t.reserve_for_dead_letter(MonoMs(now + VISIBLE), 9),
        [run(0, 1)]
    );
}

#[test]
fn spent_records_hold_the_frontier_and_no_other_record() {
    let mut t = table_with(4, Some(1));
    work(
        &mut t,
        100,
        |at| if at % 2 == 0 { nack(0) } else { Settle::Ack },
    );

    let backlog = t.backlog_breakdown(NOW, Offset(100));
    assert_eq!((backlog.spent, backlog.blocked), (50, 0));
    assert_eq!(
        (t.next_due_time(), t.next_dead_letter_time()),
        (None, Some(NOW))
    );

    assert_eq!(t.mark_done_below(Offset(3)), 2);
    let spent = t.reserve_for_dead_letter(NOW, 100);
    assert_eq!((spent.len(), t.ack_frontier()), (48, Offset(4)));
    assert_eq!(
        t.reserve_for_dead_letter(NOW, 100),
        spent,
        "until they are durable"
    );

    spent.into_iter().for_each(|run| t.mark_done(run));
    assert_eq!(t.ack_frontier(), Offset(100));
}

#[test]
fn a_changed_limit_applies_to_records_that_wait_already() {
    let mut t = table_with(4, Some(1));
    work(&mut t, 10, |_| nack(0));
    t.set_policy(table_with(4, Some(2)).policy());
    assert!(t.reserve_for_dead_letter(NOW, 10).is_empty());
    let got = deliver(&mut t, 0, 11, 10);
    assert_eq!((got.len(), got[0].1.deliveries), (4, 2));
    t.set_policy(table_with(4, Some(1)).policy());
    assert_eq!(t.reserve_for_dead_letter(NOW, 10), [run(4, 10)]);
}

#[test]
fn a_dead_letter_on_its_way_takes_no_late_ack() {
    let mut t = table_with(4, Some(1));
    let (offset, grant) = deliver(&mut t, 0, 1, 1)[0];
    let now = MonoMs(VISIBLE);
    assert_eq!(t.reserve_for_dead_letter(now, 1), [run(0, 1)]);
    assert!(t.settle(offset, grant.nonce, Settle::Ack, now).is_err());
}

#[test]
fn only_the_record_that_kills_its_consumers_is_spent() {
    for (max, poison, confirms) in
        (2..6).flat_map(|max| [(max, 0, true), (max, 5, true), (max, 3, false)])
    {
        let mut t = table_with(LEASES_MAX, Some(max));
        let mut now = 0;

        while t.next_due_time().is_some() || now == 0 {
            let got = deliver(&mut t, now, 8, 8);
            assert!(got.len() == 1 || got.iter().all(|(_, grant)| !grant.alone));
            let dies = got.iter().any(|(offset, _)| offset.0 == poison);
            for (offset, grant) in got.into_iter().filter(|_| !dies || !confirms) {
                let how = if dies { Settle::Abandon } else { Settle::Ack };
                t.settle(offset, grant.nonce, how, MonoMs(now)).unwrap();
            }
            now += VISIBLE;
            assert!(now < 100 * VISIBLE);
        }

        assert_eq!(
            t.reserve_for_dead_letter(MonoMs(now), 8),
            [run(poison, poison + 1)],
            "{max}"
        );
    }
}

#[test]
fn the_neighbours_of_a_poison_record_finish_without_a_limit_on_deliveries() {
    const POISON: Offset = Offset(3);
    let mut t = table();
    let mut finished_count = 0;

    for round in 0..20 {
        let now = round * VISIBLE;
        let got = deliver(&mut t, now, 8, 8);
        if got.iter().any(|(offset, _)| *offset == POISON) {
            continue;
        }
        for (offset, grant) in got {
            t.settle(offset, grant.nonce, Settle::Ack, MonoMs(now))
                .unwrap();
            finished_count += 1;
        }
    }

    assert_eq!(finished_count, 7);
}

#[test]
fn a_record_that_runs_alone_joins_no_other_and_holds_none_back() {
    let mut t = table_with(LEASES_MAX, Some(2));
    deliver(&mut t, 0, 2, 2);
    let now = MonoMs(VISIBLE);
    assert_eq!(
        t.reserve_for_delivery(now, Offset(4), 9, false),
        [run(2, 4)]
    );
    assert_eq!(t.reserve_for_delivery(now, Offset(6), 9, true), [run(0, 1)]);
}

#[test]
fn a_postponed_job_runs_beside_others_again() {
    let mut t = table_with(LEASES_MAX, Some(10));
    for now in [0, VISIBLE] {
        assert!(!deliver(&mut t, now, 1, 1)[0].1.alone);
    }
    let (offset, suspect) = deliver(&mut t, 2 * VISIBLE, 1, 1)[0];
    assert!(suspect.alone);
    let postpone = Settle::Postpone { delay_ms: 0 };
    t.settle(offset, suspect.nonce, postpone, MonoMs(2 * VISIBLE))
        .unwrap();
    let next = deliver(&mut t, 2 * VISIBLE, 2, 2);
    assert_eq!((next.len(), next[0].1.alone), (2, false));
}

#[test]
fn a_postponed_job_ages_from_the_end_of_its_delay() {
    let mut t = table();
    work(&mut t, 1, |_| Settle::Postpone { delay_ms: 60 });
    assert_eq!(t.first_undelivered(Offset(1)), None);
    assert_eq!(t.first_undelivered(Offset(2)), Some(Offset(1)));
    let age_ms = |now| t.backlog_breakdown(MonoMs(now), Offset(1)).oldest_ready_ms;
    assert_eq!([age_ms(59), age_ms(70)], [0, 10]);
}
