//! Says why each record was delivered again. An answered handover or an orderly restart is never a
//! reason.

use crate::check::{Finding, grouped};
use crate::history::{Ack, Delivered, Excuse, History, NO_EXCUSE, Span, Time};
use std::collections::BTreeSet;

/// Nodes count in ms, and a lease crosses a restart by the wall clock.
pub(crate) const ROUNDING_US: Time = 50_000;
/// A node learns that its answer has arrived within a round trip; a busy machine gets a second.
pub(crate) const RECEIPT_US: Time = 1_000_000;

pub(crate) fn redeliveries(history: &History) -> Vec<Finding> {
    let acks = history.acks.iter().filter(|ack| ack.confirmed);
    let acks = grouped(acks.map(|ack| ((ack.id, ack.place), ack)));
    let deliveries = grouped(
        history
            .deliveries
            .iter()
            .map(|delivery| ((delivery.id, delivery.place), delivery)),
    );
    let pairs = deliveries.values().flat_map(|all| all.windows(2));
    pairs
        .map(|pair| {
            let first = pair[0];
            let again = pair[1];
            let acks = acks.get(&(again.id, again.place));
            match acks.and_then(|acks| acks.iter().rfind(|ack| ack.call.1 < again.call.0)) {
                Some(ack) => after_ack(history, ack, again),
                None => before_ack(history, first, again),
            }
        })
        .collect()
}

/// The latest event that excuses a delivery; else the one to blame, if any.
fn cause(
    history: &History,
    again: &Delivered,
    covers: impl Fn(&Excuse) -> bool,
) -> Result<&'static str, &'static str> {
    let events = history.excuses.iter().filter(|excuse| {
        excuse.key == again.place.0 && excuse.event <= again.call.1 && covers(excuse)
    });
    let mut reasons = events.map(|excuse| excuse.reason);
    let excuse = reasons.clone().rfind(|reason| !NO_EXCUSE.contains(reason));
    excuse.ok_or_else(|| reasons.next_back().unwrap_or("no event"))
}

fn after_ack(history: &History, ack: &Ack, again: &Delivered) -> Finding {
    cause(history, again, |excuse| excuse.acks.overlaps(ack.call))
        // SQS also confirms a delete whose lease the owner no longer has.
        .or_else(|blamed| lease_lost(history, ack.sqs_receive.ok_or(blamed)?, again))
        .map(|reason| format!("delivered again: after its ack, {reason}"))
        .map_err(|blamed| format!("delivered after its ack: {blamed}: {again:?} {ack:?}"))
}

fn before_ack(history: &History, first: &Delivered, again: &Delivered) -> Finding {
    // Answers may overtake each other.
    let in_time = [(first, again), (again, first)]
        .into_iter()
        .find(|(earlier, next)| earlier.free.0 <= next.call.1 + ROUNDING_US);
    if let Some((earlier, _)) = in_time {
        return Ok(format!("delivered again: {}", earlier.free.1));
    }
    lease_lost(history, first.call, again)
        .map(|reason| format!("delivered again: before its time, {reason}"))
        .map_err(|blamed| format!("delivered before its time: {blamed}: {again:?} after {first:?}"))
}

/// Why the lease that a call has brought may have ended early; else the event to blame.
fn lease_lost(
    history: &History,
    call: Span,
    again: &Delivered,
) -> Result<&'static str, &'static str> {
    let between = Span(call.0, again.call.1);
    let receipt = Span(call.0, call.1 + RECEIPT_US);
    match cause(history, again, |excuse| {
        excuse.event >= call.0 || excuse.acks.overlaps(call)
    }) {
        Err(_) if receipt.overlaps_any(&history.breaks) => Ok("leased while connections broke"),
        Err(_) if between.overlaps_any(&history.leaps) => Ok("a wrong clock"),
        found => found,
    }
}

/// Counts the jobs whose lease was given before an event and acked after it.
pub(crate) fn held_across(history: &History) -> Vec<Finding> {
    let deliveries = grouped(
        history
            .deliveries
            .iter()
            .map(|delivery| ((delivery.id, delivery.place), delivery)),
    );
    let mut found = Vec::new();
    for ack in history.acks.iter().filter(|ack| ack.confirmed) {
        let Some([only]) = deliveries.get(&(ack.id, ack.place)).map(Vec::as_slice) else {
            continue;
        };
        let held = only.call.1..ack.call.0;
        let events = history
            .excuses
            .iter()
            .filter(|excuse| excuse.key == ack.place.0 && held.contains(&excuse.event));
        let reasons: BTreeSet<_> = events.map(|excuse| excuse.reason).collect();
        found.extend(
            reasons
                .iter()
                .map(|reason| Ok(format!("held across: {reason}"))),
        );
    }
    found
}
