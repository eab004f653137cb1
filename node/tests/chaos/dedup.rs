//! The checks of dedup ids: a record with one is stored once, and the answer to a repeat says
//! where.
//!
//! That it is stored at all is checked with every other acknowledged record.

use crate::check::{Finding, promoted};
use crate::extras::skew_us;
use crate::history::{History, Id, PROMOTION, Place, Span};
use narad_core::defaults::DEDUP_WINDOW_MS;
use std::collections::BTreeSet;

pub(crate) const DUPLICATE: &str = "repeats: answered with the first copy's place";

/// Why the owner may no longer have a copy that it had.
fn forgotten(history: &History, id: Id, place: Place, journey: Span) -> Option<&'static str> {
    if promoted(history, place.0, journey) {
        Some(PROMOTION)
    } else {
        is_damaged(history, id, place).then_some("a flipped bit")
    }
}

fn is_damaged(history: &History, id: Id, place: Place) -> bool {
    history.is_destroyed(place.0.0, id) && history.holes.contains(&place)
}

/// Judges a record with an id that is at several places of its topic. Neither a retry nor an outage
/// is a reason. The owner forgets the id once for each promotion, and for each damaged copy.
pub(crate) fn stored_again(history: &History, id: Id, places: &[(Place, Span)]) -> Finding {
    let sent = &history.sent[id];
    let calls = Span(sent.at, sent.last_call.max(sent.at));
    let is_late = calls.1 - calls.0 + skew_us(history, calls) >= DEDUP_WINDOW_MS * 1_000;
    let promotions = history.excuses.iter().filter(|excuse| {
        let mut places = places.iter();
        places.any(|(place, journey)| excuse.is_promotion_of(place.0, *journey))
    });
    let damaged = places
        .iter()
        .filter(|(place, _)| is_damaged(history, id, *place));
    let forgotten_count = promotions.count() + damaged.count();

    let mut reasons = places.iter();
    reasons
        .find_map(|&(place, journey)| forgotten(history, id, place, journey))
        .filter(|_| places.len() <= 1 + forgotten_count)
        .or(is_late.then_some("repeated after its window"))
        .map(|reason| format!("stored twice with an id: {reason}"))
        .ok_or_else(|| format!("stored twice despite its id: {id} at {places:?} {sent:?}"))
}

/// A `duplicate` answer names a place that holds the record, and no two answers say that they have
/// stored it there.
pub(crate) fn duplicates(history: &History) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut stored = BTreeSet::new();
    for answer in &history.answers {
        let sent = &history.sent[answer.id];
        let Some(place) = answer.place else {
            continue;
        };
        let kind = match answer.is_duplicate {
            false if stored.insert((answer.id, place)) => continue,
            false => "repeat not marked",
            true if !sent.extras.has_id => {
                found.push(Err(format!("duplicate without an id: {answer:?}")));
                continue;
            }
            true if history.stored.get(&place) == Some(&answer.id) => {
                found.push(Ok(DUPLICATE.into()));
                continue;
            }
            true => "duplicate of nothing",
        };
        found.push(
            forgotten(history, answer.id, place, Span(sent.at, answer.at))
                .map(|reason| format!("repeats: first copy gone, {reason}"))
                .ok_or_else(|| format!("{kind}: {answer:?} {sent:?}")),
        );
    }
    found
}
