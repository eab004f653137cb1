//! Tests of the lease table: its cases. `model` has random histories.

use super::*;
use crate::budget::{IndexRoom, TableAllowance};
use crate::defaults::{ACKED_AHEAD_MAX, LEASES_MAX};
use crate::ids::WallMs;
use alloc::collections::BTreeSet;
use alloc::string::String;

mod ahead;
mod counts;
mod deliveries;
mod details;
mod due_times;
mod fair;
mod following;
mod invariants;
mod key_commands;
mod keyed_log;
mod keys;
mod lookahead;
mod model;
mod orders;
mod prepared_keys;
mod purge_queue;
mod rate;
mod reasons;
mod reopening;
mod replace;
mod retries;
mod retry_priority;
mod runs;
mod shared_budget;

const VISIBLE: u64 = 100;
const OUT_OF_MEMORY: TableAllowance = TableAllowance {
    is_out_of_memory: true,
    ..with_room(IndexRoom::Ample)
};

const fn with_room(index_room: IndexRoom) -> TableAllowance {
    TableAllowance {
        is_out_of_memory: false,
        index_room,
        is_overdrawn: false,
    }
}

impl LeaseTable {
    /// The next time at which a record becomes deliverable, because its delay ends or its lease
    /// expires.
    fn next_due_time(&self) -> Option<MonoMs> {
        let queue = self.view().next_due_queue();
        let retry = queue.filter(|_| !self.has_unindexed_job());
        let retry = retry.and_then(WaitingJobs::first_due_time);
        retry.into_iter().chain(self.next_expiry()).min()
    }

    /// Marks the acked ranges of a manifest as done.
    #[must_use]
    fn with_acked_ranges(mut self, ranges: &[OffsetRange]) -> Self {
        ranges.iter().for_each(|run| self.mark_done(*run));
        self
    }

    /// Indexes a record that has no due time, if the topic is ordered.
    fn index_key(&mut self, offset: Offset, key: Option<KeyHash>) {
        let summary = KeySummary {
            offset,
            key,
            due: None,
            arrival: Arrival::Late,
        };
        if self.limits.is_authoritative()
            && let Some(index) = self.order.index_mut()
        {
            index.add_key(&mut self.jobs, &self.limits, summary);
        }
    }
}

fn table() -> LeaseTable {
    LeaseTable::new(Offset(0), Nonce(1_000))
}

fn run(from: u64, to: u64) -> OffsetRange {
    OffsetRange {
        from: Offset(from),
        to: Offset(to),
    }
}

fn offsets(runs: &[OffsetRange]) -> Vec<Offset> {
    runs.iter()
        .flat_map(|r| (r.from.0..r.to.0).map(Offset))
        .collect()
}

fn key(n: impl Into<u64>) -> Option<KeyHash> {
    Some(KeyHash([n.into(), 0]))
}

fn nack(delay_ms: u64) -> Settle {
    Settle::Nack { delay_ms }
}

fn extend(visibility_ms: u64) -> Settle {
    Settle::Extend { visibility_ms }
}

fn table_with(max_leases: usize, max_deliveries: Option<u32>) -> LeaseTable {
    let mut t = table();
    t.set_policy(DeliveryPolicy {
        max_leases: max_leases as u32,
        max_deliveries,
        ..DeliveryPolicy::default()
    });
    t
}

fn reserve_for(
    purpose: Purpose,
    t: &mut LeaseTable,
    now: u64,
    hwm: u64,
    max: usize,
) -> Vec<OffsetRange> {
    t.reserve(ReserveRequest {
        purpose,
        ..ReserveRequest::new(MonoMs(now), Offset(hwm), max)
    })
}

/// Takes and grants.
fn deliver(t: &mut LeaseTable, now: u64, hwm: u64, max: usize) -> Vec<(Offset, GrantedLease)> {
    let runs = t.reserve_for_delivery(MonoMs(now), Offset(hwm), max, true);
    offsets(&runs)
        .into_iter()
        .map(|offset| (offset, t.grant(offset, MonoMs(now), VISIBLE).unwrap()))
        .collect()
}

/// Joins responses until one is empty, since a suspected poison record comes in one of its own.
/// `ask` is told how many records have come.
fn ask_until_empty<T>(mut ask: impl FnMut(usize) -> Vec<T>) -> Vec<T> {
    let mut all = Vec::new();
    loop {
        let response = ask(all.len());
        if response.is_empty() {
            return all;
        }
        all.extend(response);
    }
}

#[test]
fn acks_out_of_order_move_the_frontier_only_over_what_is_done() {
    let mut t = table();
    let got = deliver(&mut t, 0, 5, 10);
    assert_eq!(got.len(), 5);
    for index in [1, 3, 2] {
        let (offset, grant) = got[index];
        t.settle(offset, grant.nonce, Settle::Ack, MonoMs(1))
            .unwrap();
        assert_eq!(t.ack_frontier(), Offset(0));
    }
    assert_eq!(t.done_count_above_frontier(), 3);
    t.settle(got[0].0, got[0].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();
    assert_eq!(
        (t.ack_frontier(), t.done_count_above_frontier()),
        (Offset(4), 0)
    );
    let again = t.settle(got[0].0, got[0].1.nonce, Settle::Ack, MonoMs(1));
    assert_eq!(again, Err(StaleLease { offset: Offset(0) }));
}

#[test]
fn a_lease_counts_past_its_end_until_its_record_is_given_to_another() {
    let mut t = table();
    let (offset, first) = deliver(&mut t, 0, 1, 1)[0];
    assert_eq!(t.next_due_time(), Some(MonoMs(VISIBLE)));
    assert_eq!(t.expire(MonoMs(120)).lease_count, 1);
    t.settle(offset, first.nonce, extend(30), MonoMs(120))
        .unwrap();
    assert!(deliver(&mut t, 149, 1, 1).is_empty());

    let now = MonoMs(150);
    t.expire(now);
    assert!(
        t.clone()
            .settle(offset, Nonce(7), Settle::Ack, now)
            .is_err()
    );

    let mut late = t.clone();
    late.settle(offset, first.nonce, Settle::Ack, now).unwrap();
    assert_eq!(late.ack_frontier(), Offset(1));

    let again = deliver(&mut t, 150, 9, 1);
    assert_eq!(again[0].0, offset, "before fresh ones");
    assert_eq!(again[0].1.deliveries, 2);
    for how in [Settle::Ack, nack(0), extend(9), Settle::Undeliver] {
        assert!(t.settle(offset, first.nonce, how, now).is_err(), "{how:?}");
    }

    t.settle(offset, again[0].1.nonce, nack(5), now).unwrap();
    assert!(
        t.settle(offset, again[0].1.nonce, Settle::Ack, now)
            .is_err()
    );
}

#[test]
fn a_nack_waits_for_its_delay() {
    let mut t = table();
    let (offset, grant) = deliver(&mut t, 0, 1, 1)[0];
    t.settle(offset, grant.nonce, nack(40), MonoMs(10)).unwrap();
    assert!(!t.has_deliverable_record(MonoMs(49), Offset(1)));
    assert!(t.has_deliverable_record(MonoMs(50), Offset(1)));
    assert_eq!(deliver(&mut t, 50, 1, 1)[0].1.deliveries, 2);
}

#[test]
fn nothing_at_or_above_the_high_watermark_goes_out() {
    let mut t = table();
    assert!(
        t.reserve_for_delivery(MonoMs(0), Offset(0), 10, true)
            .is_empty()
    );
    assert_eq!(
        t.reserve_for_delivery(MonoMs(0), Offset(3), 10, true),
        [run(0, 3)]
    );
    assert!(
        t.reserve_for_delivery(MonoMs(0), Offset(3), 10, true)
            .is_empty(),
        "reserved"
    );
}

#[test]
fn a_record_given_back_counts_no_delivery_and_is_not_lost() {
    let mut t = table();
    for offset in offsets(&t.reserve_for_delivery(MonoMs(0), Offset(2), 10, true)) {
        t.release_reservation(offset, MonoMs(0));
    }
    let got = deliver(&mut t, 0, 2, 10);
    assert_eq!(got.len(), 2);
    assert_eq!(got[0].1.deliveries, 1);
    let (offset, grant) = got[0];
    t.settle(offset, grant.nonce, Settle::Undeliver, MonoMs(1))
        .unwrap();
    assert!(
        t.settle(offset, grant.nonce, Settle::Undeliver, MonoMs(1))
            .is_err()
    );
    assert_eq!(deliver(&mut t, 1, 2, 10)[0].1.deliveries, 1);
}

#[test]
fn unreadable_records_are_passed_over() {
    let mut t = table();
    let taken = t.reserve_for_delivery(MonoMs(0), Offset(10), 5, true);
    assert_eq!(taken, [run(0, 5)]);
    t.mark_done(run(0, 3));
    assert_eq!(t.ack_frontier(), Offset(3));

    t.release_reservation(Offset(1), MonoMs(0));
    assert_eq!(
        t.tracked_job_count(),
        2,
        "a skipped record does not come back"
    );

    t.mark_done(run(6, 8));
    let rest = t.reserve_for_delivery(MonoMs(0), Offset(10), 10, true);
    assert_eq!(rest, [run(5, 6), run(8, 10)]);

    t.mark_done(run(0, 100));
    assert_eq!(
        (
            t.ack_frontier(),
            t.tracked_job_count(),
            t.done_count_above_frontier()
        ),
        (Offset(100), 0, 0)
    );
}

#[test]
fn a_run_of_unseen_records_ends_at_one_that_was_taken() {
    let mut t = table();
    deliver(&mut t, 0, 100, 2);
    t.mark_done(run(7, 9));
    for (from, to) in [(1, 1), (2, 7), (5, 7), (8, 8), (9, END.0)] {
        assert_eq!(t.undelivered_range_from(Offset(from)), run(from, to));
    }
}

#[test]
fn retention_takes_leases_along() {
    let mut t = table();
    let got = deliver(&mut t, 0, 10, 10);
    t.settle(got[1].0, got[1].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();

    assert_eq!(t.mark_done_below(Offset(4)), 3, "one of four was acked");
    assert_eq!(t.ack_frontier(), Offset(4));
    assert!(
        t.settle(got[3].0, got[3].1.nonce, Settle::Ack, MonoMs(1))
            .is_err()
    );
    t.settle(got[4].0, got[4].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();
    assert_eq!(t.ack_frontier(), Offset(5));

    assert_eq!(t.mark_done_below(Offset(2)), 0);
    assert_eq!(t.ack_frontier(), Offset(5));

    t.settle(got[6].0, got[6].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();
    t.settle(got[7].0, got[7].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();
    t.settle(got[8].0, got[8].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();

    // The new start cuts an acked range. Records that were never taken count as unacked.
    assert_eq!(t.mark_done_below(Offset(8)), 1);
    assert_eq!(t.mark_done_below(Offset(12)), 3);
}

#[test]
fn retention_may_pass_a_record_while_it_is_read() {
    let mut t = table();
    t.reserve_for_delivery(MonoMs(0), Offset(4), 4, true);
    assert_eq!(t.mark_done_below(Offset(2)), 2);
    assert_eq!(t.grant(Offset(1), MonoMs(0), VISIBLE), None);
    t.release_reservation(Offset(1), MonoMs(0));
    assert!(t.grant(Offset(2), MonoMs(0), VISIBLE).is_some());
    assert_eq!((t.ack_frontier(), t.tracked_job_count()), (Offset(2), 2));
}

#[test]
fn one_stuck_record_holds_no_other_back_and_costs_one_range() {
    let mut t = table();
    let got = deliver(&mut t, 0, u64::MAX, usize::MAX);
    assert_eq!(got.len(), LEASES_MAX);
    assert!(deliver(&mut t, 0, u64::MAX, usize::MAX).is_empty());

    // The first is never acked.
    for (offset, grant) in &got[1..] {
        t.settle(*offset, grant.nonce, Settle::Ack, MonoMs(1))
            .unwrap();
    }

    let more = deliver(&mut t, 1, u64::MAX, usize::MAX);
    assert_eq!(more.len(), LEASES_MAX - 1);
    for (offset, grant) in &more {
        t.settle(*offset, grant.nonce, Settle::Ack, MonoMs(1))
            .unwrap();
    }
    assert_eq!(
        deliver(&mut t, 1, u64::MAX, usize::MAX).len(),
        LEASES_MAX - 1
    );

    let backlog = t.backlog_breakdown(MonoMs(1), Offset(10_000));
    assert_eq!(
        (backlog.in_flight, backlog.in_flight_for_ms),
        (1_024, VISIBLE)
    );
    assert_eq!((backlog.acked_ahead, backlog.blocked), (2_046, 6_930));
    assert_eq!(t.acked_ranges(), [run(1, 2_047)]);

    t.settle(got[0].0, got[0].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();
    assert_eq!(t.ack_frontier(), Offset(2 * LEASES_MAX as u64 - 1));
    assert!(!deliver(&mut t, 1, u64::MAX, usize::MAX).is_empty());
}

#[test]
fn bounds_change_while_records_are_out() {
    let mut t = table_with(4, None);
    let got = deliver(&mut t, 0, u64::MAX, usize::MAX);
    assert_eq!(got.len(), 4);
    t.set_policy(table_with(2, None).policy());
    for (offset, grant) in [&got[1], &got[3]] {
        t.settle(*offset, grant.nonce, Settle::Ack, MonoMs(1))
            .unwrap();
        assert!(deliver(&mut t, 1, u64::MAX, usize::MAX).is_empty());
    }
    t.set_policy(table_with(100, None).policy());
    assert_eq!(deliver(&mut t, 1, u64::MAX, usize::MAX).len(), 98);
}

#[test]
#[should_panic(expected = "not reserved")]
fn a_record_never_has_two_leases() {
    let mut t = table();
    deliver(&mut t, 0, 1, 1);
    let _ = t.grant(Offset(0), MonoMs(0), VISIBLE);
}

#[test]
fn a_manifest_has_the_first_ranges_and_every_gap_between_them_is_delivered() {
    let mut t = table();
    (0..2_000).for_each(|n| t.mark_done(run(2 * n + 1, 2 * n + 2)));
    let saved = t.acked_ranges();
    assert!(
        are_valid_acked_ranges(&saved, Offset(2_048))
            && !are_valid_acked_ranges(&saved, Offset(2_047))
    );
    assert_eq!(
        (saved.len(), t.done_ranges().count()),
        (ACKED_AHEAD_MAX, 2_000)
    );

    let mut t = table().with_acked_ranges(&saved);
    let mut delivered = 0;
    while let [(offset, grant)] = deliver(&mut t, 0, 9_001, 1)[..] {
        t.settle(offset, grant.nonce, Settle::Ack, MonoMs(0))
            .unwrap();
        delivered += 1;
    }
    assert_eq!(
        (delivered, t.ack_frontier()),
        (9_001 - 1_024, Offset(9_001))
    );
}
