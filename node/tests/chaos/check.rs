//! The checker of a finished history. A violation begins with its kind and a colon.

use crate::history::{History, Id, Key, PROMOTION, Place, Span, Time};
use crate::redeliveries::{held_across, redeliveries};
use std::collections::{BTreeMap, BTreeSet};

/// A thing to count, or a violation.
pub(crate) type Finding = Result<String, String>;

pub(crate) fn check(history: &mut History) {
    for finding in [losses, redeliveries, held_across, copies, places, frontiers]
        .map(|check| check(history))
        .concat()
    {
        match finding {
            Ok(what) => history.count(what, 1),
            Err(what) => history.violations.push(what),
        }
    }
    let lost = history
        .violations
        .iter()
        .filter(|one| one.starts_with("lost"))
        .count();
    for (what, count) in [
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
        history.count(what, count as u64);
    }
}

pub(crate) fn grouped<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    pairs.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    groups
}

/// Whether the partition may have gone on from a copy that lacks what happened then.
fn promoted(history: &History, key: Key, then: Span) -> bool {
    history
        .excuses
        .iter()
        .any(|one| one.reason == PROMOTION && one.key == key && one.acks.overlaps(then))
}

/// Every acknowledged record was delivered until a consumer acked it, and is still in a log.
fn losses(history: &History) -> Vec<Finding> {
    let acks = grouped(history.acks.iter().map(|ack| (ack.id, ack)));
    let stored: BTreeSet<_> = history.stored.values().collect();
    let acknowledged = history
        .sent
        .iter()
        .enumerate()
        .filter(|(_, sent)| sent.acknowledged.is_some());
    acknowledged
        .filter_map(|(id, sent)| {
            Some(match (acks.get(&id), stored.contains(&id)) {
                (Some(_), true) => return None,
                (Some(_), false) if history.destroyed.contains(&id) => {
                    Ok("records: destroyed by a flipped bit, after their ack".into())
                }
                (None, false) if history.destroyed.contains(&id) => {
                    Ok("records: destroyed by a flipped bit, before their ack".into())
                }
                // An old owner hands over only what nobody has acked.
                (Some(acks), false)
                    if acks
                        .iter()
                        .any(|ack| promoted(history, ack.place.0, ack.call)) =>
                {
                    Ok("records: consumed at a replaced owner".into())
                }
                (Some(acks), false) => Err(format!("lost from the log: {id} {sent:?} {acks:?}")),
                (None, stored) => Err(format!("lost: {id} {sent:?}, in a log: {stored}")),
            })
        })
        .collect()
}

/// From a record's sending until it was first seen at each of its places.
fn journeys(history: &History) -> BTreeMap<(Place, Id), Span> {
    let committed = history
        .sent
        .iter()
        .enumerate()
        .filter_map(|(id, sent)| Some((sent.committed?, id, sent.acknowledged?)));
    let delivered = history
        .deliveries
        .iter()
        .map(|one| (one.place, one.id, one.call.1));
    let stored = history
        .stored
        .iter()
        .map(|(place, id)| (*place, *id, Time::MAX));
    let mut journeys = BTreeMap::new();
    for (place, id, seen) in committed.chain(delivered).chain(stored) {
        journeys
            .entry((place, id))
            .or_insert(Span(history.sent[id].at, seen));
    }
    journeys
}

/// A record is at several places only for a reason.
fn copies(history: &History) -> Vec<Finding> {
    let places = grouped(
        journeys(history)
            .into_iter()
            .map(|((place, id), journey)| (id, (place, journey))),
    );
    places
        .iter()
        .filter(|(_, places)| places.len() > 1)
        .map(|(id, places)| {
            let reason = if places.len() <= history.sent[*id].attempts {
                "sent again by its producer"
            } else if places
                .iter()
                .any(|(place, journey)| promoted(history, place.0, *journey))
            {
                PROMOTION
            } else if places.iter().any(|(_, journey)| {
                history
                    .outages
                    .iter()
                    .any(|outage| outage.overlaps(*journey))
            }) {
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
                || !(history.destroyed.contains(id) || promoted(history, place.0, *journey))
        });
    let records = grouped(lasting.map(|(pair, _)| pair));
    records
        .iter()
        .filter(|(_, ids)| ids.len() > 1)
        .map(|(place, ids)| Err(format!("offset used twice: {place:?} for {ids:?}")))
        .collect()
}

/// Below every frontier that was shown, an ack had been sent for each offset.
fn frontiers(history: &History) -> Vec<Finding> {
    let acks = grouped(history.acks.iter().map(|ack| (ack.place, ack.call.0)));
    let mut checked = BTreeMap::new();
    let mut found = Vec::new();
    for &(at, (key, frontier)) in &history.frontiers {
        let from = checked.entry(key).or_insert(0);
        for place in (*from..frontier).map(|offset| (key, offset)) {
            if !history.holes.contains(&place)
                && !acks
                    .get(&place)
                    .is_some_and(|sent| sent.iter().any(|sent| *sent <= at))
            {
                found.push(Err(format!(
                    "frontier ahead of acks: past {place:?} at {at}"
                )));
            }
        }
        *from = frontier.max(*from);
    }
    found
}

mod tests {
    use super::*;
    use crate::history::{ANSWERED, Ack, Delivered, Excuse, ORDERLY, Sent};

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
            });
            history.stored.insert(place, id);
        }
        history.frontiers.push((40, (KEY, 1)));
        change(&mut history);
        check(&mut history);
        history
            .violations
            .iter()
            .filter_map(|one| one.split(':').next())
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
                h.outages.push(Span(0, 9));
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
                unanswered.inspect(|at| h.unanswered(KEY, "target", *at));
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
}
