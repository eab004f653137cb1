//! Altered histories, which the checker must find out.

use super::*;
use crate::extras::Extras;
use crate::history::{ANSWERED, Ack, Delivered, Excuse, ORDERLY, Sent};
use crate::setup::RETENTION_MS;
use narad_wire::client::{Record, WallMs};

mod bounds;
mod once;
mod queues;

const KEY: Key = (1, 0);

/// The kinds of violations in a changed history of two records that were sent, delivered and acked.
fn kinds(change: impl FnOnce(&mut History)) -> String {
    let mut history = History::default();
    for (id, place) in [(0, (KEY, 0)), (1, (KEY, 1))] {
        history.sent.push(Sent {
            topic: KEY.0,
            bytes: 20,
            at: 10,
            attempts: 1,
            acknowledged: Some(11),
            committed: Some(place),
            ..Sent::default()
        });
        history.deliveries.push(Delivered {
            id,
            place,
            call: Span(20, 21),
            free: (1_000_000, "its lease ran out"),
        });
        history.acks.push(Ack {
            id,
            place,
            call: Span(30, 31),
            confirmed: true,
            sqs_receive: None,
        });
        history.stored.insert(place, id);
    }
    history.frontiers.push((40, (KEY, 1)));

    change(&mut history);
    check(&mut history);

    history
        .violations
        .iter()
        .filter_map(|violation| violation.split(':').next())
        .collect::<Vec<_>>()
        .join(", ")
}

#[test]
fn each_broken_promise_is_named() {
    assert_eq!(kinds(|_| {}), "");
    assert_eq!(kinds(|h| h.acks.truncate(1)), "lost");
    assert_eq!(
        kinds(|h| {
            h.stored.pop_last();
            h.destroyed.insert(0);
        }),
        "lost from the log"
    );
    assert_eq!(kinds(|h| h.frontiers[0].0 = 29), "frontier ahead of acks");
    assert_eq!(
        kinds(|h| {
            h.stored.insert((KEY, 2), 0);
            h.outages.push(("a crash", Span(0, 9)));
        }),
        "stored twice"
    );
    assert_eq!(
        kinds(|h| {
            h.sent[1].attempts = 2;
            h.sent[1].committed = Some((KEY, 0));
        }),
        "offset used twice"
    );
    assert_eq!(
        kinds(|h| {
            h.identify(((2, 0), 0), &h.record(0));
        }),
        "invented"
    );
    assert_eq!(
        kinds(|h| {
            let mut record = h.record(0);
            record.value[20] ^= 1;
            h.identify((KEY, 0), &record);
        }),
        "altered"
    );
}

#[test]
fn answered_handovers_and_orderly_restarts_excuse_nothing() {
    let again = |reason, acked: bool, at, unanswered: Option<Time>| {
        kinds(|h| {
            h.acks[0].confirmed = acked;
            h.deliveries.push(Delivered {
                id: 0,
                place: (KEY, 0),
                call: Span(at, at + 1),
                free: (Time::MAX, "its lease ran out"),
            });
            h.excuses.push(Excuse {
                reason,
                key: KEY,
                node: "source".into(),
                acks: Span(25, 35),
                event: 35,
            });
            unanswered.inspect(|at| h.unanswered(KEY, "source", *at));
        })
    };

    for (acked, kind) in [
        (true, "delivered after its ack"),
        (false, "delivered before its time"),
    ] {
        assert_eq!(again(ORDERLY, acked, 50, None), kind);
        assert_eq!(again(ANSWERED, acked, 50, None), kind);
        assert_eq!(again(ANSWERED, acked, 50, Some(34)), kind);
        assert_eq!(again(ANSWERED, acked, 50, Some(40)), "");
    }
    assert_eq!(again(ANSWERED, false, 1_000_000, None), "");
}

#[test]
fn an_excuse_covers_only_its_partition_and_its_time() {
    let again = |key, acks, event| {
        kinds(|h| {
            h.deliveries.push(Delivered {
                id: 0,
                place: (KEY, 0),
                call: Span(50, 51),
                free: (1_000_000, "its lease ran out"),
            });
            h.excuses.push(Excuse {
                reason: "crash",
                key,
                node: String::new(),
                acks,
                event,
            });
        })
    };
    assert_eq!(again(KEY, Span(25, 35), 35), "");
    for (key, acks, event) in [
        ((1, 1), Span(25, 35), 35),
        (KEY, Span(32, 35), 35),
        (KEY, Span(25, 60), 60),
    ] {
        assert_eq!(again(key, acks, event), "delivered after its ack");
    }
}

#[test]
fn a_record_that_lacks_any_of_its_extras_is_named() {
    let shown = |at, change: fn(Record) -> Record| {
        kinds(|h| {
            h.sent[0].extras = Extras {
                headers: 3,
                delay_ms: 5,
                at,
                has_id: false,
            };
            h.deliveries[0].call.1 = 5_010;
            h.identify((KEY, 0), &change(h.record(0).at(WallMs(7))));
        })
    };
    fn without_extras(record: Record) -> Record {
        let extras = Default::default();
        Record { extras, ..record }
    }
    let changes: [fn(Record) -> Record; 4] = [
        without_extras,
        |record| without_extras(record).at(WallMs(7)),
        |record| record.header("h2-ü", "other"),
        Record::without_delivery_metadata,
    ];
    for at in [None, Some(WallMs(7))] {
        assert_eq!(shown(at, |record| record), "");
        for change in changes {
            assert_eq!(shown(at, change), "extras not whole");
        }
    }
    assert_eq!(shown(Some(WallMs(8)), |record| record), "extras not whole");
}

#[test]
fn a_record_is_early_by_a_microsecond_unless_a_believed_clock_was_wrong() {
    let received = |at, clocks: &[(Span, i64)]| {
        kinds(|h| {
            h.sent[0].extras.delay_ms = 5;
            h.deliveries[0].call.1 = at;
            h.clocks = clocks.to_vec();
        })
    };
    let then = Span(0, 15);
    let later = Span(6_000, 7_000);
    let hour_ms = 3_600_000;
    assert_eq!(received(5_010, &[]), "");
    assert_eq!(received(5_009, &[]), "early");
    assert_eq!(received(3_010, &[(then, 1), (then, -1)]), "");
    assert_eq!(received(3_009, &[(then, 1), (then, -1)]), "early");
    assert_eq!(received(5_009, &[(later, 1)]), "early");
    assert_eq!(received(5_009, &[(then, hour_ms)]), "early");
    assert_eq!(received(5_009, &[(then, hour_ms), (then, hour_ms)]), "");
}

#[test]
fn a_child_is_owed_every_record_of_its_parent() {
    const CHILD: Key = (2, 0);
    let fed = |change: fn(&mut History)| {
        kinds(|h| {
            h.children.insert(KEY.0, CHILD.0);
            for (id, place) in [(0, (CHILD, 0)), (1, (CHILD, 1))] {
                h.identify(place, &h.record(id));
                h.deliveries.push(Delivered {
                    place,
                    ..h.deliveries[id]
                });
                h.acks.push(Ack {
                    place,
                    ..h.acks[id]
                });
                h.stored.insert(place, id);
            }
            change(h);
        })
    };

    assert_eq!(fed(|_| {}), "");
    assert_eq!(fed(|h| h.acks.truncate(3)), "lost by the child");
    assert_eq!(
        fed(|h| h.stored.retain(|place, _| *place != (CHILD, 1))),
        "lost from the log by the child"
    );
    assert_eq!(
        fed(|h| {
            h.stored.remove(&(KEY, 1));
            h.destroyed_in_child.insert(1);
        }),
        "lost from the log"
    );
    assert_eq!(
        fed(|h| {
            h.sent[0].extras.delay_ms = 5;
            h.deliveries[0].call.1 = 5_010;
        }),
        "early"
    );
}

#[test]
fn retention_excuses_only_what_is_due_and_old_and_below_the_start() {
    const OLD: Time = 10 + RETENTION_MS * 1_000;
    let deleted = |start, at, change: fn(&mut History)| {
        kinds(|h| {
            h.stored.remove(&(KEY, 0));
            h.acks.remove(0);
            h.deliveries.remove(0);
            h.frontiers.clear();
            h.starts.insert((KEY, start), at);
            change(h);
        })
    };
    let delayed = |h: &mut History| h.sent[0].extras.delay_ms = 5;
    let unseen = |h: &mut History| h.sent[0].committed = None;
    assert_eq!(deleted(1, OLD, |_| {}), "");
    assert_eq!(deleted(1, OLD - 2_000, |_| {}), "expired too soon");
    assert_eq!(deleted(0, OLD, |_| {}), "lost");
    assert_eq!(deleted(1, OLD + 5_000, delayed), "");
    assert_eq!(deleted(1, OLD, delayed), "expired too soon");
    assert_eq!(deleted(1, OLD, unseen), "");
    assert_eq!(deleted(1, OLD - 2_000, unseen), "lost");
    assert_eq!(deleted(0, OLD, unseen), "lost");
}

#[test]
fn unseen_records_expire_in_whichever_partition_was_cut_first() {
    const OLD: Time = 10 + RETENTION_MS * 1_000;
    let deleted = |last| {
        kinds(|h| {
            (h.stored, h.acks, h.deliveries, h.frontiers) = Default::default();
            h.sent.iter_mut().for_each(|sent| sent.committed = None);
            h.sent[1].at += 9_000;
            h.starts.insert((KEY, 1), last);
            h.starts.insert(((KEY.0, 1), 1), OLD);
        })
    };
    assert_eq!(deleted(OLD + 9_000), "");
    assert_eq!(deleted(OLD), "lost");
}
