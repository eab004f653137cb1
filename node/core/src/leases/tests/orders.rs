//! An operator's orders to a table.

use super::*;
use crate::consumers::LeaseHolderHash;

fn pause(t: &mut LeaseTable, paused: bool) {
    t.set_policy(DeliveryPolicy {
        paused,
        ..t.policy()
    });
}

#[test]
fn a_paused_table_delivers_neither_fresh_records_nor_retries_and_takes_acks() {
    for ordered in [false, true] {
        let mut t = table();
        t.set_policy(DeliveryPolicy {
            ordered,
            ..DeliveryPolicy::default()
        });
        (0..4).for_each(|at| t.index_key(Offset(at), key(at)));
        let got = deliver(&mut t, 0, 4, 2);
        pause(&mut t, true);
        t.settle(got[0].0, got[0].1.nonce, Settle::Ack, MonoMs(1))
            .unwrap();
        assert!(deliver(&mut t, 2 * VISIBLE, 4, 10).is_empty());
        assert_eq!(t.next_due_time(), None);
        assert_eq!(
            t.backlog_breakdown(MonoMs(2 * VISIBLE), Offset(4)).blocked,
            3
        );
        pause(&mut t, false);
        assert_eq!(deliver(&mut t, 2 * VISIBLE, 4, 10).len(), 3);
    }
}

#[test]
fn a_purge_ends_records_in_every_state_but_only_in_a_table_that_is_in_charge() {
    let mut t = table();
    let got = deliver(&mut t, 0, 6, 3);
    t.settle(got[0].0, got[0].1.nonce, nack(500), MonoMs(1))
        .unwrap();
    t.settle(got[1].0, got[1].1.nonce, Settle::Ack, MonoMs(1))
        .unwrap();
    let reserved = t.reserve_for_delivery(MonoMs(1), Offset(6), 1, true)[0].from;

    let mut closed = t.clone();
    let mut arriving = t.clone();
    closed.close();
    arriving.suspend_until_handover(Offset(6));
    assert_eq!(
        [
            closed.purge(Offset(5)),
            arriving.purge(Offset(5)),
            t.purge(Offset(5))
        ],
        [None, None, Some(4)]
    );

    assert_eq!(t.grant(reserved, MonoMs(2), VISIBLE), None);
    assert_eq!(
        offsets(&t.reserve_for_delivery(MonoMs(1_000), Offset(6), 10, true)),
        [Offset(5)]
    );
}

#[test]
fn a_lease_names_its_holder_also_in_a_follower_and_nonces_still_differ() {
    let mut t = table();
    t.start_full_sync(LeaseUpdateReceiver::Target);
    let taken = offsets(&t.reserve_for_delivery(MonoMs(0), Offset(3), 2, true));
    let nonces = taken.iter().map(|at| {
        t.grant_to_holder(LeaseHolderHash(7), *at, MonoMs(0), VISIBLE, false)
            .unwrap()
            .nonce
    });
    assert_eq!(nonces.collect::<BTreeSet<_>>().len(), 2);

    let mut next = table();
    next.apply_sync_update(
        &t.next_sync_update(LeaseUpdateReceiver::Target, MonoMs(30)),
        Offset(3),
        MonoMs(500),
        0,
    );

    let listed = next.list_unfinished_jobs(run(1, 3), true, MonoMs(500));
    let listed: Vec<_> = listed
        .map(|job| (job.state, job.holder, job.held_ms, job.due_in_ms))
        .collect();
    assert_eq!(
        listed,
        [
            (JobState::InFlight, Some(LeaseHolderHash(7)), 30, 70),
            (JobState::Waiting, None, 0, 0)
        ]
    );
}

#[test]
fn a_last_delivery_that_an_operator_gives_back_makes_no_dead_letter() {
    let mut t = table_with(LEASES_MAX, Some(1));
    let (offset, grant) = deliver(&mut t, 0, 1, 1)[0];
    assert_eq!(t.give_back_by_operator(offset, MonoMs(1)), Ok(()));
    assert!(
        t.settle(offset, grant.nonce, Settle::Ack, MonoMs(1))
            .is_err()
    );
    assert_eq!(deliver(&mut t, 1, 1, 1)[0].1.deliveries, 1);
    t.expire(MonoMs(2 * VISIBLE));
    assert_eq!(
        t.give_back_by_operator(offset, MonoMs(2 * VISIBLE)),
        Err(GiveBackError::Exhausted)
    );
}
