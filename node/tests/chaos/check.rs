//! The checker of a finished history. A violation begins with its kind and a colon.

use crate::dedup::{duplicates, stored_again};
use crate::extras::{due_times, refusals};
use crate::history::{History, Id, Key, PROMOTION, Place, Span, Time};
use crate::order::{marks, one_at_a_time, order};
use crate::redeliveries::{held_across, redeliveries};
use crate::retention::{ages, deleted_by, expired};
use crate::upkeep::{ENDED, may_be_purged, pauses, purges};
use std::collections::{BTreeMap, BTreeSet};

/// A thing to count, or a violation.
pub(crate) type Finding = Result<String, String>;

pub(crate) const TRIMMED: &str = "records: deleted after their ack";

pub(crate) fn check(history: &mut History) {
    for finding in [
        losses,
        redeliveries,
        held_across,
        copies,
        places,
        |history: &History| only_past_acks(history, &history.frontiers, "frontier ahead of acks"),
        |history: &History| only_past_acks(history, &history.trims, "deleted before its ack"),
        purges,
        pauses,
        due_times,
        refusals,
        ages,
        duplicates,
        order,
        one_at_a_time,
        marks,
    ]
    .map(|check| check(history))
    .concat()
    {
        match finding {
            Ok(counter) => history.count(counter, 1),
            Err(violation) => history.violations.push(violation),
        }
    }

    let lost = history
        .violations
        .iter()
        .filter(|violation| violation.starts_with("lost"))
        .count();
    for (counter, count) in [
        ("records: lost", lost),
        (
            "records: acknowledged",
            history
                .sent
                .iter()
                .filter(|sent| sent.acknowledged.is_some())
                .count(),
        ),
        ("records: deliveries", history.deliveries.len()),
        (
            "records: confirmed acks",
            history.acks.iter().filter(|ack| ack.confirmed).count(),
        ),
    ] {
        history.count(counter, count as u64);
    }
}

pub(crate) fn grouped<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    pairs.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    groups
}

fn topic_of(((topic, _), _): Place) -> u64 {
    topic
}

/// Whether the partition may have gone on from a copy that lacks what happened then.
pub(crate) fn promoted(history: &History, key: Key, then: Span) -> bool {
    history
        .excuses
        .iter()
        .any(|excuse| excuse.reason == PROMOTION && excuse.key == key && excuse.acks.overlaps(then))
}

/// In its topic and in that one's child, every acknowledged record was delivered until a consumer
/// acked it, and is still in a log.
fn losses(history: &History) -> Vec<Finding> {
    let acks = grouped(
        history
            .acks
            .iter()
            .map(|ack| ((topic_of(ack.place), ack.id), ack)),
    );
    let stored = history.stored.iter();
    let stored: BTreeSet<_> = stored.map(|(place, id)| (topic_of(*place), *id)).collect();
    let expired = expired(history);
    let trims: BTreeSet<_> = history.trims.iter().map(|(_, start)| *start).collect();
    let is_trimmed = |(key, offset): Place| {
        trims
            .range((key, offset + 1)..=(key, u64::MAX))
            .next()
            .is_some()
    };

    let acknowledged = history
        .sent
        .iter()
        .enumerate()
        .filter(|(_, sent)| sent.acknowledged.is_some());
    acknowledged
        .flat_map(|(id, sent)| history.topics_of(sent).map(move |topic| (topic, id, sent)))
        .filter_map(|(topic, id, sent)| {
            let whose = if topic == sent.topic {
                ""
            } else {
                " by the child"
            };
            Some(
                match (acks.get(&(topic, id)), stored.contains(&(topic, id))) {
                    (Some(_), true) if topic == sent.topic => return None,
                    (Some(_), true) => Ok("records: consumed at the child".into()),
                    (Some(_), false) if history.is_destroyed(topic, id) => {
                        Ok("records: destroyed by a flipped bit, after their ack".into())
                    }
                    (None, false) if history.is_destroyed(topic, id) => {
                        Ok("records: destroyed by a flipped bit, before their ack".into())
                    }
                    (Some(_), false) if expired.contains(&id) => {
                        Ok("records: expired after their ack".into())
                    }
                    (None, false) if expired.contains(&id) => {
                        Ok("records: expired before their ack".into())
                    }
                    (Some(acks), false) if acks.iter().any(|ack| is_trimmed(ack.place)) => {
                        Ok(TRIMMED.into())
                    }
                    (None, _) if may_be_purged(history, topic, Some(id), Time::MAX) => {
                        Ok(ENDED.into())
                    }
                    // An old owner hands over only what nobody has acked.
                    (Some(acks), false)
                        if acks
                            .iter()
                            .any(|ack| promoted(history, ack.place.0, ack.call)) =>
                    {
                        Ok("records: consumed at a replaced owner".into())
                    }
                    (Some(acks), false) => {
                        Err(format!("lost from the log{whose}: {id} {sent:?} {acks:?}"))
                    }
                    (None, stored) => {
                        Err(format!("lost{whose}: {id} {sent:?}, in a log: {stored}"))
                    }
                },
            )
        })
        .collect()
}

/// From a record's sending until it was first seen at each of its places.
pub(crate) fn journeys(history: &History) -> BTreeMap<(Place, Id), Span> {
    let committed = history
        .sent
        .iter()
        .enumerate()
        .filter_map(|(id, sent)| Some((sent.committed?, id, sent.acknowledged?)));
    let answered = history.answers.iter().filter(|answer| !answer.is_duplicate);
    let answered = answered.filter_map(|answer| Some((answer.place?, answer.id, answer.at)));
    let delivered = history
        .deliveries
        .iter()
        .map(|delivery| (delivery.place, delivery.id, delivery.call.1));
    let stored = history
        .stored
        .iter()
        .map(|(place, id)| (*place, *id, Time::MAX));
    let mut journeys = BTreeMap::new();
    for (place, id, seen) in committed.chain(answered).chain(delivered).chain(stored) {
        journeys
            .entry((place, id))
            .or_insert(Span(history.sent[id].at, seen));
    }
    journeys
}

/// A record is at several places of a topic only for a reason.
fn copies(history: &History) -> Vec<Finding> {
    let places = grouped(
        journeys(history)
            .into_iter()
            .map(|((place, id), journey)| ((topic_of(place), id), (place, journey))),
    );

    places
        .iter()
        .filter(|(_, places)| places.len() > 1)
        .map(|((topic, id), places)| {
            let sent = &history.sent[*id];
            if sent.extras.has_id && *topic == sent.topic {
                return stored_again(history, *id, places);
            }

            let reason = if !sent.extras.has_id && places.len() <= sent.attempts {
                "sent again by its producer"
            } else if places
                .iter()
                .any(|(place, journey)| promoted(history, place.0, *journey))
            {
                PROMOTION
            } else if places
                .iter()
                .any(|(_, journey)| journey.overlaps_any(&history.outages))
            {
                "on its way during an outage"
            } else {
                return Err(format!("stored twice: {id} at {places:?}"));
            };
            Ok(format!("stored twice: {reason}"))
        })
        .collect()
}

/// A place holds one record: two would be the work of two owners, or of a log that forgot.
fn places(history: &History) -> Vec<Finding> {
    let lasting = journeys(history)
        .into_iter()
        .filter(|((place, id), journey)| {
            history.stored.get(place) == Some(id)
                || !(history.is_destroyed(topic_of(*place), *id)
                    || promoted(history, place.0, *journey))
        });
    let records = grouped(lasting.map(|(pair, _)| pair));
    records
        .iter()
        .filter(|(_, ids)| ids.len() > 1)
        .map(|(place, ids)| Err(format!("offset used twice: {place:?} for {ids:?}")))
        .collect()
}

/// Below each of these places, an ack had been sent for each offset that neither retention nor a
/// purge has ended.
fn only_past_acks(history: &History, shown: &[(Time, Place)], kind: &str) -> Vec<Finding> {
    // Of the records that have had one place, the oldest counts.
    let records: BTreeMap<_, _> = journeys(history).into_keys().rev().collect();
    let acks = grouped(history.acks.iter().map(|ack| (ack.place, ack.call.0)));
    let mut checked = BTreeMap::new();
    let mut found = Vec::new();
    for &(at, (key, frontier)) in shown {
        let from = checked.entry(key).or_insert(0);
        for place in (*from..frontier).map(|offset| (key, offset)) {
            if !history.holes.contains(&place)
                && deleted_by(history, place).is_none()
                && !may_be_purged(history, key.0, records.get(&place).copied(), at)
                && !acks
                    .get(&place)
                    .is_some_and(|sent| sent.iter().any(|sent| *sent <= at))
            {
                found.push(Err(format!("{kind}: past {place:?} at {at}")));
            }
        }
        *from = frontier.max(*from);
    }
    found
}

mod tests;
