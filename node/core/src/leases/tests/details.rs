//! The stack traces of failed deliveries.

use super::*;
use crate::defaults::{NACK_DETAIL_MAX_BYTES, RETRY_DETAILS_MAX_BYTES};
use alloc::format;

const NOW: MonoMs = MonoMs(0);

/// Fails the next record with this detail.
fn fail(t: &mut LeaseTable, how: Settle, detail: &str) -> Offset {
    let (offset, grant) = deliver(t, 0, 1 << 20, 1)[0];
    t.settle(offset, grant.nonce, how, NOW).unwrap();
    t.record_failure_detail(offset, detail);
    offset
}

#[test]
fn a_detail_lasts_until_the_next_delivery_that_was_read() {
    let postpone = Settle::Postpone { delay_ms: 0 };
    for (how, is_kept) in [
        (Some(Settle::Undeliver), true),
        (Some(Settle::Ack), false),
        (Some(nack(0)), false),
        (Some(postpone), false),
        (None, false),
    ] {
        let mut t = table();
        let offset = fail(&mut t, nack(5), "at line 1\nat line 2");
        assert_eq!(t.failure_detail(offset), Some("at line 1\nat line 2"));

        let (_, grant) = deliver(&mut t, 5, 1, 1)[0];
        assert_eq!(t.failure_detail(offset), None);
        match how {
            Some(how) => t.settle(offset, grant.nonce, how, MonoMs(5)).unwrap(),
            None => assert_eq!(t.expire(MonoMs(5 + VISIBLE)).lease_count, 1),
        }
        assert_eq!(t.failure_detail(offset).is_some(), is_kept, "{how:?}");

        t.mark_done_below(Offset(1));
        assert_eq!(t.memory_bytes(), 0);
    }
}

#[test]
fn details_are_shared_cut_and_bounded_and_retries_leave_room_for_dead_letters() {
    let mut t = table_with(LEASES_MAX, Some(5));
    let long = "€".repeat(2_000);
    for _ in 0..5_000 {
        let offset = fail(&mut t, nack(9), &long);
        assert_eq!(t.failure_detail(offset).unwrap().len(), 4_095);
    }

    let mut last = Offset(0);
    for number in 0..RETRY_DETAILS_MAX_BYTES / NACK_DETAIL_MAX_BYTES as u64 {
        last = fail(&mut t, nack(9), &format!("{number}{long}"));
    }
    assert_eq!(t.failure_detail(last), None);
    assert!(t.jobs.notes.details.memory_bytes() <= RETRY_DETAILS_MAX_BYTES);

    let rejected = fail(&mut t, Settle::Reject, &format!("last{long}"));
    assert!(t.failure_detail(rejected).is_some());
}
