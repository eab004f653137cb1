//! Says why a record is stored at several places of a topic.
//!
//! Each attempt of its producer may have stored it, and a child gets each copy of its parent. Every
//! such job may be stored once more for each fault that has met it on its way.

use crate::check::{Finding, grouped, journeys, topic_of};
use crate::dedup::stored_again;
use crate::history::{History, Id, Key, PROMOTION, Place, Span, UNANSWERED};

/// A record's places in one topic, each with its journey.
type Places = [(Place, Span)];

pub(crate) fn copies(history: &History) -> Vec<Finding> {
    let mut records = grouped(
        journeys(history)
            .into_iter()
            .map(|((place, id), journey)| ((topic_of(place), id), (place, journey))),
    );
    for places in records.values_mut() {
        places.sort_by_key(|(_, journey)| journey.1);
    }

    let mut findings = Vec::new();
    for (&(topic, id), places) in records.iter().filter(|(_, places)| places.len() > 1) {
        let sent = &history.sent[id];
        let by_producer = if sent.extras.has_id { 1 } else { sent.attempts };

        findings.push(if topic != sent.topic {
            let in_parent = records.get(&(sent.topic, id)).map_or(0, Vec::len);
            judge(history, id, places, by_producer.max(in_parent))
        } else if sent.extras.has_id {
            stored_again(history, id, places)
        } else {
            judge(history, id, places, by_producer)
        });
    }
    findings
}

/// `sent_count` of the places need no fault. They come in the order in which they were seen, so
/// that a fault excuses no copy that was there before it.
fn judge(history: &History, id: Id, places: &Places, sent_count: usize) -> Finding {
    let mut reason = "sent again by its producer or its parent";

    for (count, (_, journey)) in (1..).zip(places).skip(sent_count) {
        let faults = faults_on(*journey, history, id, places);
        if count > sent_count * (1 + faults.len()) {
            return Err(format!("stored twice: {id} at {places:?} after {faults:?}"));
        }
        reason = faults[0];
    }
    Ok(format!("stored twice: {reason}"))
}

/// The faults that can each have made one more copy during a journey.
fn faults_on(journey: Span, history: &History, id: Id, places: &Places) -> Vec<&'static str> {
    let sent_to = history.sent[id].topic;

    let handovers = history.excuses.iter().filter(|excuse| {
        [PROMOTION, UNANSWERED].contains(&excuse.reason)
            && Span(excuse.event, excuse.acks.1).overlaps(journey)
            && is_on_the_way(excuse.key, sent_to, places)
    });
    let flips = history
        .damaged_moves()
        .filter(|(key, damaged)| damaged.overlaps(journey) && is_on_the_way(*key, sent_to, places));
    let outages = history
        .outages
        .iter()
        .filter(|(_, outage)| outage.overlaps(journey));

    handovers
        .map(|excuse| excuse.reason)
        .chain(flips.map(|_| "a flipped bit"))
        .chain(outages.map(|(reason, _)| *reason))
        .collect()
}

/// Whether a partition holds one of the places, or feeds the child that does.
fn is_on_the_way(key: Key, sent_to: u64, places: &Places) -> bool {
    places.iter().any(|(place, _)| {
        let is_in_child = topic_of(*place) != sent_to;
        key == place.0 || is_in_child && key.0 == sent_to
    })
}
