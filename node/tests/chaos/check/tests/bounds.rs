//! Altered histories in which a job repeats more often, or sooner, than its faults explain.

use super::*;
use crate::history::{CRASH, PROMOTION, UNANSWERED};

const SECOND: Time = 1_000_000;
const AFTER_ACK: &str = "delivered after its ack";
const TOO_SOON: &str = "delivered before its time";
const TWICE: &str = "stored twice";
const CHILD: Key = (2, 0);

/// An event of the node "n1" in `KEY` that forgets everything until the second `until`.
fn event(history: &mut History, reason: &'static str, at: Time, until: Time) {
    history.excuses.push(Excuse {
        reason,
        key: KEY,
        node: "n1".into(),
        acks: Span(0, until * SECOND),
        event: at * SECOND,
    });
}

/// The first record comes again in this second, with a lease that never ends.
fn deliver(history: &mut History, at: Time) {
    history.deliveries.push(Delivered {
        id: 0,
        place: (KEY, 0),
        call: Span(at * SECOND, at * SECOND + 1),
        free: (Time::MAX, "its lease ran out"),
    });
}

fn ack(history: &mut History, at: Time) {
    history.acks.push(Ack {
        call: Span(at * SECOND + 2, at * SECOND + 3),
        ..history.acks[0]
    });
}

/// The first record runs again in each of these seconds, and is acked each time.
fn reruns(seconds: &[Time], faults: impl FnOnce(&mut History)) -> String {
    kinds(|h| {
        for &at in seconds {
            deliver(h, at);
            ack(h, at);
        }
        faults(h);
    })
}

#[test]
fn a_crash_excuses_one_repeat_after_it() {
    assert_eq!(reruns(&[11], |h| event(h, CRASH, 10, 20)), "");
    assert_eq!(reruns(&[9], |h| event(h, CRASH, 10, 20)), AFTER_ACK);
    assert_eq!(reruns(&[11, 12], |h| event(h, CRASH, 10, 20)), AFTER_ACK);

    let leased_twice = kinds(|h| {
        deliver(h, 11);
        deliver(h, 12);
        event(h, CRASH, 10, 20);
    });
    assert_eq!(leased_twice, TOO_SOON);
}

#[test]
fn each_of_several_events_excuses_a_repeat() {
    // The first repeat must leave the excuse that alone covers the second.
    let two_crashes = |h: &mut History| {
        event(h, CRASH, 5, 20);
        event(h, CRASH, 6, 7);
    };

    assert_eq!(reruns(&[11, 12], two_crashes), "");
    assert_eq!(reruns(&[11, 12, 13], two_crashes), AFTER_ACK);
}

#[test]
fn a_forgotten_ack_leaves_an_unfinished_job() {
    for (given_back, kind) in [(12, ""), (14, TOO_SOON)] {
        let found = kinds(|h| {
            event(h, CRASH, 10, 10);
            deliver(h, 11);
            h.deliveries[2].free = (given_back * SECOND, "given back");
            deliver(h, 13);
        });
        assert_eq!(found, kind);
    }
}

#[test]
fn a_delete_with_a_forgotten_handle_needs_no_second_excuse() {
    let found = kinds(|h| {
        event(h, CRASH, 10, 10);
        h.deliveries[0].free.0 = Time::MAX;
        h.acks[0].sqs_receive = Some(h.deliveries[0].call);
        h.acks[0].call = Span(12 * SECOND, 12 * SECOND);
        h.frontiers.clear();

        deliver(h, 11);
        h.deliveries[2].free = (12 * SECOND, "given back");
        deliver(h, 13);
    });
    assert_eq!(found, "");
}

#[test]
fn a_new_owner_repeats_a_job_once_unless_the_old_one_serves_beside_it() {
    for reason in [PROMOTION, UNANSWERED] {
        let cut_off = |h: &mut History| event(h, reason, 10, 20);
        assert_eq!(reruns(&[11, 12, 13, 30], cut_off), "");
        assert_eq!(reruns(&[11, 30, 31], cut_off), AFTER_ACK);

        let dead = |h: &mut History| {
            event(h, CRASH, 5, 19);
            event(h, reason, 10, 20);
        };
        assert_eq!(reruns(&[11, 12], dead), "");
        assert_eq!(reruns(&[11, 12, 13], dead), AFTER_ACK);
    }
}

#[test]
fn only_partitions_that_left_this_node_since_then_count_as_moved() {
    let mut history = History::default();
    event(&mut history, ANSWERED, 10, 10);
    event(&mut history, CRASH, 20, 20);

    assert_eq!(Vec::from_iter(history.moved_from("n1", 10 * SECOND)), [KEY]);
    assert_eq!(history.moved_from("n1", 11 * SECOND).count(), 0);
    assert_eq!(history.moved_from("n2", 0).count(), 0);
}

/// The first record has so many more copies in a partition, and the nth is seen in the nth second.
fn store(history: &mut History, key: Key, count: u64) {
    for nth in 1..=count {
        let place = (key, 10 + nth);
        history.stored.insert(place, 0);
        history.deliveries.push(Delivered {
            place,
            call: Span(nth * SECOND, nth * SECOND),
            ..history.deliveries[0]
        });
    }
}

#[test]
fn an_outage_excuses_one_more_copy_of_each_attempt() {
    let stored = |attempts, more, outages: &[Span]| {
        kinds(|h| {
            h.sent[0].attempts = attempts;
            store(h, KEY, more);
            h.outages = outages.iter().map(|span| ("a crash", *span)).collect();
        })
    };
    let early = Span(0, 100);
    let late = Span(SECOND + 1, 9 * SECOND);

    assert_eq!(stored(1, 1, &[early]), "");
    assert_eq!(stored(1, 2, &[early]), TWICE);
    assert_eq!(stored(1, 2, &[early, late]), "");
    assert_eq!(stored(1, 2, &[late, late]), TWICE);
    assert_eq!(stored(2, 3, &[early]), "");
    assert_eq!(stored(2, 4, &[early]), TWICE);
}

#[test]
fn a_flipped_bit_excuses_one_more_copy_until_its_partition_has_moved() {
    let stored = |more, flip| {
        kinds(|h| {
            store(h, KEY, more);
            h.flips.push(flip);
            event(h, ANSWERED, 0, 0);
            h.excuses[0].event = 9;
        })
    };

    assert_eq!(stored(1, (KEY, 100)), "");
    assert_eq!(stored(2, (KEY, 100)), TWICE);
    assert_eq!(stored(1, (KEY, 5)), TWICE);
    assert_eq!(stored(1, ((1, 1), 100)), TWICE);

    let sent_after_the_flip = kinds(|h| {
        store(h, KEY, 1);
        h.flips.push((KEY, 5));
    });
    assert_eq!(sent_after_the_flip, "");
}

#[test]
fn a_child_gets_each_copy_of_its_parent_and_one_more_for_a_promotion() {
    let stored = |more_in_parent, in_child| {
        kinds(|h| {
            h.children.insert(KEY.0, CHILD.0);
            // Nobody has been told that they are stored, so the child need not consume them.
            h.sent.iter_mut().for_each(|sent| sent.acknowledged = None);
            event(h, PROMOTION, 0, 1);
            store(h, KEY, more_in_parent);
            store(h, CHILD, in_child);
        })
    };

    assert_eq!(stored(0, 2), "");
    assert_eq!(stored(0, 3), TWICE);
    assert_eq!(stored(1, 4), "");
    assert_eq!(stored(1, 5), TWICE);
    assert_eq!(stored(2, 1), TWICE);
}
