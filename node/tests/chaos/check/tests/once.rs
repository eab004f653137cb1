//! Altered histories of records with dedup ids, and of an ordered topic.

use super::*;
use crate::history::{ANSWERED, Answer, PROMOTION};
use narad_core::defaults::DEDUP_WINDOW_MS;

fn promote(h: &mut History, key: Key, acks: Span) {
    h.excuses.push(Excuse {
        reason: PROMOTION,
        key,
        node: String::new(),
        acks,
        event: acks.1,
    });
}

fn answer(h: &mut History, offset: u64, is_duplicate: bool) {
    h.answers.push(Answer {
        id: 0,
        place: Some((KEY, offset)),
        is_duplicate,
        at: 15,
    });
}

/// The first record has an id, and was sent twice during an outage.
fn repeated(change: impl FnOnce(&mut History)) -> String {
    kinds(|h| {
        h.sent[0].extras.has_id = true;
        h.sent[0].attempts = 2;
        h.sent[0].last_call = 15;
        h.outages.push(("a crash", Span(0, 100)));
        answer(h, 0, false);
        change(h);
    })
}

#[test]
fn neither_a_retry_nor_an_outage_excuses_a_second_copy_of_an_id() {
    const TWICE: &str = "stored twice despite its id";
    const WINDOW_US: Time = DEDUP_WINDOW_MS * 1_000;
    let twice = |change: fn(&mut History)| {
        repeated(|h| {
            h.stored.insert((KEY, 2), 0);
            change(h);
        })
    };

    assert_eq!(repeated(|_| {}), "");
    assert_eq!(repeated(|h| answer(h, 2, false)), TWICE);
    assert_eq!(twice(|_| {}), TWICE);
    assert_eq!(twice(|h| h.sent[0].extras.has_id = false), "");
    assert_eq!(twice(|h| promote(h, KEY, Span(5, 12))), "");
    assert_eq!(twice(|h| promote(h, KEY, Span(5, 9))), TWICE);
    assert_eq!(twice(|h| promote(h, (1, 1), Span(5, 12))), TWICE);
    assert_eq!(twice(|h| h.sent[0].last_call = 10 + WINDOW_US), "");
    assert_eq!(twice(|h| h.sent[0].last_call = 9 + WINDOW_US), TWICE);
    assert_eq!(twice(|h| h.clocks.push((Span(0, 20), 3_600_000))), TWICE);
    assert_eq!(twice(|h| h.destroyed.extend([0])), TWICE);

    for (promotions, kind) in [(1, TWICE), (2, "")] {
        let thrice = repeated(|h| {
            h.stored.extend([((KEY, 2), 0), ((KEY, 3), 0)]);
            (0..promotions).for_each(|_| promote(h, KEY, Span(5, 12)));
        });
        assert_eq!(thrice, kind);
    }

    let flipped = |h: &mut History| {
        h.destroyed.insert(0);
        h.holes.insert((KEY, 0));
    };
    assert_eq!(twice(flipped), "");

    let flipped_in_child = |h: &mut History| {
        h.children.insert(9, KEY.0);
        h.destroyed_in_child.insert(0);
        h.holes.insert((KEY, 0));
    };
    assert_eq!(twice(flipped_in_child), "");
}

#[test]
fn a_duplicate_names_its_first_copy() {
    assert_eq!(repeated(|h| answer(h, 0, true)), "");
    assert_eq!(repeated(|h| answer(h, 1, true)), "duplicate of nothing");
    assert_eq!(repeated(|h| answer(h, 0, false)), "repeat not marked");
    assert_eq!(kinds(|h| answer(h, 0, true)), "duplicate without an id");
    let zero_times = repeated(|h| {
        answer(h, 0, true);
        h.stored.pop_first();
    });
    assert_eq!(zero_times, "lost from the log, duplicate of nothing");
}

#[test]
fn a_topic_shows_an_id_and_its_child_does_not() {
    let shown = |topic, change: fn(Record) -> Record| {
        let mut history = History::default();
        history.children.insert(1, 2);
        let id = history.new_record(1, 0);
        history.sent[id].extras.has_id = true;
        history.identify(((topic, 0), 0), &change(history.record(id)));
        history.violations.len()
    };
    assert_eq!([1, 2].map(|topic| shown(topic, |record| record)), [0, 1]);
    assert_eq!(
        [1, 2].map(|topic| shown(topic, Record::without_delivery_metadata)),
        [1, 0]
    );
}

/// Both records have one key. The second was made after the first's acknowledgement, and came after
/// its ack.
fn ordered(change: impl FnOnce(&mut History)) -> String {
    kinds(|h| {
        h.sent.iter_mut().for_each(|sent| sent.order_key = Some(7));
        h.sent[1].at = 12;
        h.sent[1].acknowledged = Some(13);
        h.deliveries[1].call = Span(20, 30);
        h.acks[1].call = Span(35, 36);
        change(h);
    })
}

/// The log has the second record first, and they are consumed in that order.
fn swap(h: &mut History) {
    for (id, offset) in [(0, 1), (1, 0)] {
        h.sent[id].committed = Some((KEY, offset));
        h.stored.insert((KEY, offset), id);
        h.deliveries[offset as usize].id = id;
        h.acks[offset as usize].id = id;
    }
}

#[test]
fn a_key_goes_on_only_after_an_ack_was_sent() {
    const EARLY: &str = "key not done, two of a key at once";
    let early = |change: fn(&mut History)| {
        ordered(|h| {
            h.deliveries[1].call.1 = 29;
            change(h);
        })
    };
    assert_eq!(ordered(|_| {}), "");
    assert_eq!(ordered(|h| h.acks[0].confirmed = false), "");
    assert_eq!(early(|_| {}), EARLY);
    assert_eq!(early(|h| promote(h, KEY, Span(0, 50))), EARLY);
    assert_eq!(early(|h| h.sent[1].order_key = Some(8)), "");
    assert_eq!(
        early(|h| h.sent[0].acknowledged = None),
        "two of a key at once"
    );
}

#[test]
fn only_an_unknown_outcome_or_a_marked_salvage_comes_late() {
    let swapped = |change: fn(&mut History)| {
        ordered(|h| {
            swap(h);
            change(h);
        })
    };
    fn mark(h: &mut History) {
        h.identify((KEY, 1), &h.record(0).salvaged(true));
    }
    assert_eq!(swapped(|_| {}), "out of order");
    assert_eq!(swapped(|h| h.sent[0].acknowledged = None), "");
    // One batch, which was sent again or not.
    assert_eq!(swapped(|h| h.sent[1].at = 10), "");
    let at_once = |h: &mut History| (h.sent[1].at, h.sent[0].is_taken_at_once) = (10, true);
    assert_eq!(swapped(at_once), "out of order");
    assert_eq!(swapped(|h| promote(h, KEY, Span(0, 15))), "out of order");
    assert_eq!(swapped(mark), "marked without a promotion");
    let salvaged = |h: &mut History| {
        mark(h);
        promote(h, KEY, Span(0, 15));
    };
    assert_eq!(swapped(salvaged), "");

    fn mark_beside_hole(h: &mut History, hole: Place) {
        mark(h);
        h.holes.insert(hole);
        h.flips.push((hole.0, 5));
    }
    assert_eq!(swapped(|h| mark_beside_hole(h, (KEY, 0))), "");
    assert_eq!(
        swapped(|h| mark_beside_hole(h, ((1, 1), 0))),
        "marked without a promotion"
    );

    let sent_after_the_move = |h: &mut History| {
        mark_beside_hole(h, (KEY, 0));
        promote(h, KEY, Span(0, 6));
        h.excuses[0].reason = ANSWERED;
    };
    assert_eq!(swapped(sent_after_the_move), "marked without a promotion");
}

#[test]
fn a_key_takes_neither_a_wal_nor_a_sibling() {
    let accepted = |h: &mut History| {
        answer(h, 0, false);
        h.answers[0].place = None;
    };
    assert_eq!(kinds(accepted), "");
    assert_eq!(ordered(accepted), "ordered through a WAL");
    let strayed = ordered(|h| {
        h.sent[1].attempts = 2;
        h.stored.insert(((1, 1), 0), 1);
    });
    assert_eq!(strayed, "key in two partitions");
}
