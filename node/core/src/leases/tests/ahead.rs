//! What a worker gets beyond its slots.

use super::*;

const HWM: Offset = Offset(5_000);
const NOW: MonoMs = MonoMs(10_000);

fn reserve(t: &mut LeaseTable, slots: usize, ahead: usize) -> Vec<OffsetRange> {
    let mut runs = t.reserve_for_delivery(NOW, HWM, slots, true);
    t.reserve_ahead(&mut runs, ReserveRequest::new(NOW, HWM, ahead));
    runs
}

/// Delivers a record for each verdict, and settles them a ms apart, so that they are due in order.
fn settle_first(t: &mut LeaseTable, verdicts: &[Settle]) {
    let got = deliver(t, 0, HWM.0, verdicts.len());
    for ((offset, grant), how) in got.into_iter().zip(verdicts) {
        t.settle(offset, grant.nonce, *how, MonoMs(offset.0))
            .unwrap();
    }
}

#[test]
fn windows_take_half_of_the_leases_and_slots_the_rest() {
    let mut t = table();
    assert_eq!(reserve(&mut t, 10, 256), [run(0, 266)]);
    assert_eq!(reserve(&mut t, 10, 256), [run(266, 512)]);
    assert_eq!(reserve(&mut t, 10, 256), [run(512, 522)]);
}

#[test]
fn a_window_has_unread_records_but_ends_at_a_retry() {
    let mut t = table();
    let unread = Settle::Undeliver;
    settle_first(&mut t, &[nack(0), unread, unread, nack(0), unread]);

    assert_eq!(reserve(&mut t, 1, 10), [run(0, 3)]);
    assert_eq!(reserve(&mut t, 1, 10), [run(3, 14)]);
}

#[test]
fn a_retry_comes_first_in_the_answer_whatever_its_offset() {
    let mut t = table();
    settle_first(&mut t, &[Settle::Postpone { delay_ms: 50 }, nack(0)]);

    assert_eq!(reserve(&mut t, 1, 1), [run(1, 2), run(0, 1)]);
}

#[test]
fn nothing_comes_with_a_record_that_runs_alone() {
    let mut t = table_with(LEASES_MAX, Some(9));
    for now in [0, 1_000] {
        deliver(&mut t, now, HWM.0, 1);
    }

    assert_eq!(reserve(&mut t, 1, 10), [run(0, 1)]);
}

#[test]
fn few_deliveries_and_few_leases_allow_no_window() {
    for (max_leases, max_deliveries, records) in [
        (LEASES_MAX, Some(1), 2),
        (LEASES_MAX, Some(2), 2),
        (LEASES_MAX, Some(3), 12),
        (LEASES_MAX - 1, None, 2),
    ] {
        let mut t = table_with(max_leases, max_deliveries);
        assert_eq!(reserve(&mut t, 2, 10), [run(0, records)]);
    }
}
