//! Updates of a table: their cost, their bytes, and their way to the next owner.

use super::*;
use crate::defaults::{LEASE_UPDATE_CHANGES_MAX, RESTORED_LEASE_GRACE_MS};

const NOW: MonoMs = MonoMs(0);

#[test]
fn an_update_costs_what_has_changed() {
    let mut t = table();
    t.track_changes_for(LeaseUpdateReceiver::Journal);
    for (offset, grant) in deliver(&mut t, 0, 100, 100) {
        t.settle(offset, grant.nonce, Settle::Ack, NOW).unwrap();
    }
    assert_eq!(
        t.next_sync_update(LeaseUpdateReceiver::Journal, NOW)
            .changes,
        []
    );

    for _ in 0..20 {
        for (offset, grant) in deliver(&mut t, 0, u64::MAX, 1_000) {
            t.settle(offset, grant.nonce, nack(9), NOW).unwrap();
        }
    }
    let sizes = [(); 4].map(|()| {
        t.next_sync_update(LeaseUpdateReceiver::Journal, NOW)
            .changes
            .len()
    });
    assert_eq!(
        sizes,
        [
            LEASE_UPDATE_CHANGES_MAX,
            LEASE_UPDATE_CHANGES_MAX,
            20_000 - 2 * LEASE_UPDATE_CHANGES_MAX,
            0
        ]
    );

    deliver(&mut t, 9, u64::MAX, 1);
    assert_eq!(
        t.next_sync_update(LeaseUpdateReceiver::Journal, NOW)
            .changes
            .len(),
        1
    );
    assert!(!t.has_unsent_changes(LeaseUpdateReceiver::Journal));
}

#[test]
fn a_follower_that_stalls_costs_bounded_memory_and_misses_nothing() {
    let mut t = table();
    let mut copy = table();
    t.track_changes_for(LeaseUpdateReceiver::Target);
    (0..300_000).for_each(|n| t.mark_done(run(2 * n + 1, 2 * n + 2)));
    assert!(
        t.jobs.trackers[LeaseUpdateReceiver::Target as usize]
            .as_ref()
            .unwrap()
            .dirty
            .len()
            < 150_000
    );
    while t.has_unsent_changes(LeaseUpdateReceiver::Target) {
        copy.apply_sync_update(
            &t.next_sync_update(LeaseUpdateReceiver::Target, NOW),
            END,
            NOW,
            0,
        );
    }
    assert!(copy.done_ranges().eq(t.done_ranges()));
}

#[test]
fn time_passes_while_a_table_is_saved_and_leases_get_a_grace() {
    let mut t = table();
    t.track_changes_for(LeaseUpdateReceiver::Journal);
    let got = deliver(&mut t, 0, 2, 2);
    t.settle(got[1].0, got[1].1.nonce, nack(60_000), NOW)
        .unwrap();
    let mut later = table();
    let now = MonoMs(50_000);
    later.apply_sync_update(
        &t.next_sync_update(LeaseUpdateReceiver::Journal, NOW),
        Offset(2),
        now,
        20_000,
    );
    later.extend_leases_by_grace(now);
    let backlog = later.backlog_breakdown(now, Offset(2));
    assert_eq!(
        (backlog.in_flight_for_ms, backlog.oldest_lease_ms),
        (RESTORED_LEASE_GRACE_MS, 20_000)
    );
    assert_eq!(backlog.delayed_for_ms, 40_000);
}

#[test]
fn a_new_owner_delivers_only_new_records_until_the_handover() {
    let mut source = table();
    let mut target = table();
    let mut stream = LeaseSyncCursor::new(9);
    let (offset, grant) = deliver(&mut source, 0, 3, 1)[0];

    target.suspend_until_handover(Offset(3));
    assert_eq!(deliver(&mut target, 0, 4, 9)[0].0, Offset(3));
    assert!(
        !target.is_authoritative_for_offset(offset)
            && target.is_authoritative_for_offset(Offset(3))
    );

    source.reserve_for_delivery(NOW, Offset(3), 1, true);
    let lost = stream.next_request(true);
    let call = stream.next_request(true);
    assert!(source.accept_sync_request(lost));
    source.next_sync_update(LeaseUpdateReceiver::Target, NOW);
    assert_eq!(source.grant(Offset(1), NOW, VISIBLE), None);

    assert!(
        source.accept_sync_request(call)
            && !source.accept_sync_request(lost)
            && !source.is_authoritative_for_offset(offset)
    );
    assert!(!stream.accept_response(lost) && stream.accept_response(call));

    target.apply_handover_update(
        &source.next_sync_update(LeaseUpdateReceiver::Target, NOW),
        NOW,
    );
    assert_eq!(
        target.reserve_for_delivery(NOW, Offset(4), 9, true),
        [run(1, 3)]
    );
    target
        .settle(offset, grant.nonce, Settle::Ack, NOW)
        .unwrap();
}

#[test]
fn an_update_revives_no_done_record_and_changes_nothing_beyond_the_log() {
    let mut source = table();
    source.track_changes_for(LeaseUpdateReceiver::Target);
    deliver(&mut source, 0, 4, 4);
    source.mark_done(run(3, 4));
    let update = source.next_sync_update(LeaseUpdateReceiver::Target, NOW);

    let mut target = table();
    target.mark_done(run(1, 2));
    target.apply_sync_update(&update, Offset(2), NOW, 0);

    // Record 0 is leased, record 1 stays done, and the other two count as never delivered.
    assert!(target.is_done(Offset(1)));
    assert_eq!(
        target.reserve_for_delivery(NOW, Offset(4), 9, true),
        [run(2, 4)]
    );
}
