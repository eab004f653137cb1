//! Altered histories with purges, pauses, deleted records and SQS.

use super::*;
use crate::history::UNANSWERED;
use crate::upkeep::Action::{self, *};
use crate::upkeep::Order;

/// After the leases of the usual history, and after every allowance.
const LATER: Time = 2_000_000;

fn order(history: &mut History, action: Action, call: Span) {
    history.orders.push(Order {
        action,
        topic: KEY.0,
        call,
        is_whole: true,
    });
}

fn event(history: &mut History, reason: &'static str) {
    history.excuses.push(Excuse {
        reason,
        key: KEY,
        node: String::new(),
        acks: Span(0, 25),
        event: 25,
    });
}

/// The second record is delivered long after an order.
fn after(action: Action, change: fn(&mut History)) -> String {
    kinds(|h| {
        order(h, action, Span(22, 23));
        h.deliveries[1].call = Span(LATER, LATER + 1);
        change(h);
    })
}

#[test]
fn a_purge_ends_what_was_acknowledged_before_it() {
    let kind = "delivered after a purge";
    assert_eq!(after(Purge, |_| {}), kind);
    assert_eq!(after(Purge, |h| event(h, "crash")), kind);
    assert_eq!(after(Purge, |h| event(h, ANSWERED)), kind);
    assert_eq!(after(Purge, |h| h.sent[1].attempts = 2), kind);
    assert_eq!(after(Purge, |h| h.sent[1].committed = None), kind);
    assert_eq!(after(Purge, |h| event(h, UNANSWERED)), "");
    let before_the_handover = |h: &mut History| {
        event(h, UNANSWERED);
        h.excuses[0].event = 2 * LATER;
    };
    assert_eq!(after(Purge, before_the_handover), kind);
    assert_eq!(after(Purge, |h| h.orders[0].is_whole = false), "");
    assert_eq!(after(Purge, |h| h.sent[1].acknowledged = Some(22)), "");
}

#[test]
fn a_purge_ends_nothing_that_is_sent_after_it() {
    let unacked = |topic, call| {
        kinds(|h| {
            h.acks.remove(0);
            order(h, Purge, call);
            h.orders[0].topic = topic;
        })
    };
    assert_eq!(unacked(1, Span(5, 10)), "");
    assert_eq!(unacked(1, Span(5, 9)), "lost, frontier ahead of acks");
    assert_eq!(unacked(2, Span(5, 10)), "lost, frontier ahead of acks");
    assert_eq!(unacked(1, Span(41, 42)), "frontier ahead of acks");
}

#[test]
fn a_pause_holds_until_a_resume_may_have_come() {
    let kind = "delivered in a pause";
    assert_eq!(after(Pause, |_| {}), kind);
    assert_eq!(after(Pause, |h| event(h, "crash")), kind);
    assert_eq!(after(Pause, |h| order(h, Resume, Span(1, 21))), kind);
    assert_eq!(after(Pause, |h| order(h, Resume, Span(1, 22))), "");
    assert_eq!(after(Pause, |h| order(h, Resume, Span(LATER, LATER))), "");
    assert_eq!(after(Pause, |h| h.orders[0].is_whole = false), "");
    assert_eq!(after(Pause, |h| h.breaks.push(Span(0, LATER))), "");
    let sent_in_it = |h: &mut History| {
        h.breaks.push(Span(0, LATER));
        h.sent[1].at = 24;
    };
    assert_eq!(after(Pause, sent_in_it), kind);
}

#[test]
fn only_acked_records_are_deleted_and_only_from_the_front() {
    let deleted = |start, at| {
        kinds(|h| {
            h.stored.pop_first();
            h.trims.push((at, (KEY, start)));
        })
    };
    assert_eq!(deleted(1, 30), "");
    assert_eq!(deleted(1, 29), "deleted before its ack");
    assert_eq!(deleted(0, 30), "lost from the log");
}

#[test]
fn a_deleted_message_comes_again_only_if_its_lease_was_forgotten() {
    let again = |sqs_receive, reason| {
        kinds(|h| {
            h.acks[0].sqs_receive = sqs_receive;
            let call = Span(LATER, LATER);
            h.deliveries.push(Delivered {
                call,
                ..h.deliveries[0]
            });
            event(h, reason);
        })
    };
    let kind = "delivered after its ack";
    assert_eq!(again(Some(Span(20, 21)), "crash"), "");
    assert_eq!(again(Some(Span(20, 21)), ANSWERED), kind);
    assert_eq!(again(Some(Span(26, 27)), "crash"), kind);
    assert_eq!(again(None, "crash"), kind);
}
