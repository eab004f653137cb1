//! The count of deliveries, and the last one of a queue's message.

use super::*;

/// What may befall a lease, and its table.
#[derive(Clone, Copy, Debug)]
enum Event {
    Word(Settle),
    Expiry,
    Order,
    Restart,
}

const EVENTS: [Event; 7] = [
    Event::Word(Settle::Abandon),
    Event::Word(Settle::Undeliver),
    Event::Word(Settle::Nack { delay_ms: 0 }),
    Event::Word(Settle::Extend { visibility_ms: 9 }),
    Event::Expiry,
    Event::Order,
    Event::Restart,
];

/// The table that a restart or a move makes of this one.
pub(super) fn restored(t: &mut LeaseTable, now: u64) -> LeaseTable {
    let mut next = LeaseTable::new(Offset(0), Nonce(t.next_nonce));
    next.set_policy(t.policy());
    t.start_full_sync(LeaseUpdateReceiver::Journal);
    while t.has_unsent_changes(LeaseUpdateReceiver::Journal) {
        let update = t.next_sync_update(LeaseUpdateReceiver::Journal, MonoMs(now));
        next.apply_sync_update(&update, END, MonoMs(now), 0);
    }
    next
}

#[test]
fn a_delivery_is_taken_off_at_most_once_in_every_order() {
    const LENGTH: u32 = 5;
    for number in 0..EVENTS.len().pow(LENGTH) {
        let digit = |place| EVENTS[number / EVENTS.len().pow(place) % EVENTS.len()];
        let events: Vec<_> = (0..LENGTH).map(digit).collect();

        let mut t = table();
        let mut now = 0;
        let at = Offset(0);
        for _ in 0..2 {
            let nonce = deliver(&mut t, 0, 1, 1)[0].1.nonce;
            t.settle(at, nonce, nack(0), MonoMs(0)).unwrap();
        }

        let nonce = deliver(&mut t, 0, 1, 1)[0].1.nonce;
        let mut has_failed = false;
        for event in &events {
            match *event {
                Event::Word(how) => {
                    has_failed |= t.settle(at, nonce, how, MonoMs(now)).is_ok() && how == nack(0);
                }
                Event::Expiry => {
                    now += VISIBLE;
                    t.expire(MonoMs(now));
                }
                Event::Order => {
                    let _ = t.give_back_by_operator(at, MonoMs(now));
                }
                Event::Restart => t = restored(&mut t, now),
            }
        }

        let next = deliver(&mut t, now + VISIBLE, 1, 1)[0].1.deliveries;
        let least = 3 + u32::from(has_failed);
        assert!((least..=4).contains(&next), "{next} after {events:?}");
    }
}

#[test]
fn a_record_whose_answer_was_unconfirmed_takes_its_ack() {
    let mut t = table();
    let (at, grant) = deliver(&mut t, 0, 1, 1)[0];
    t.settle(at, grant.nonce, Settle::Abandon, MonoMs(0))
        .unwrap();
    let mut t = restored(&mut t, 0);
    t.settle(at, grant.nonce, Settle::Ack, MonoMs(0)).unwrap();
    assert_eq!(t.ack_frontier(), Offset(1));
}

#[test]
fn a_queue_spends_a_message_when_a_consumer_would_get_it_and_a_nack_spends_it_at_once() {
    let mut t = table();
    let now = MonoMs(VISIBLE);
    t.set_policy(DeliveryPolicy {
        max_deliveries: Some(1),
        exhausted_on_receive: true,
        ..DeliveryPolicy::default()
    });
    let got = deliver(&mut t, 0, 4, 4);
    let settles =
        |t: &mut LeaseTable, at: usize, how| t.settle(got[at].0, got[at].1.nonce, how, now).is_ok();
    assert_eq!(t.reserve_for_dead_letter(now, 9), []);
    let mut t = restored(&mut t, now.0);
    assert!(settles(&mut t, 0, Settle::Ack) && settles(&mut t, 1, extend(9)));
    assert!(settles(&mut t, 2, nack(0)));
    assert_eq!(t.reserve_for_dead_letter(now, 9), [run(2, 3)]);
    assert_eq!(t.reserve_for_delivery(now, Offset(5), 1, true), [run(4, 5)]);
    let mut t = restored(&mut t, now.0);
    assert!(!settles(&mut t, 3, Settle::Ack));
    assert_eq!(t.reserve_for_dead_letter(now, 9), [run(2, 4)]);
}
