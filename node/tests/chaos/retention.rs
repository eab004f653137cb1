//! Says which records retention by age has deleted, and whether they were old enough.

use crate::check::{Finding, journeys, promoted};
use crate::extras::skew_us;
use crate::history::{History, Id, Place, Span, Time};
use crate::setup::RETENTION_MS;
use std::collections::BTreeSet;

/// Nodes count in ms.
const ROUNDING_US: Time = 1_000;

/// When a log with a retention was first seen to begin behind this place.
pub(crate) fn deleted_by(history: &History, (key, offset): Place) -> Option<Time> {
    let later = history.starts.range((key, offset + 1)..=(key, u64::MAX));
    later.map(|(_, seen)| *seen).min()
}

/// A record gets the whole retention after it is due.
fn is_old(history: &History, id: Id, at: Time) -> bool {
    let sent = &history.sent[id];
    sent.due() + RETENTION_MS * 1_000 <= at + ROUNDING_US + skew_us(history, Span(sent.at, at))
}

/// The records that retention has deleted. One that nobody ever saw needs a deleted place that
/// nothing else explains.
pub(crate) fn expired(history: &History) -> BTreeSet<Id> {
    let journeys = journeys(history);
    let (places, seen): (BTreeSet<_>, BTreeSet<_>) = journeys.keys().copied().unzip();
    let mut ids: BTreeSet<_> = journeys
        .into_keys()
        .filter_map(|(place, id)| deleted_by(history, place).map(|_| id))
        .collect();
    let starts = history.starts.keys();
    let deleted: BTreeSet<_> = starts
        .flat_map(|&(key, start)| (0..start).map(move |offset| (key, offset)))
        .collect();
    // The earliest deletions come first, since only the oldest records can explain them.
    let unexplained: BTreeSet<_> = deleted
        .difference(&places)
        .map(|&place| (deleted_by(history, place).unwrap(), place))
        .collect();
    for (at, ((topic, _), _)) in unexplained {
        let unseen = history.sent.iter().enumerate().find(|&(id, sent)| {
            sent.topic == topic
                && sent.acknowledged.is_some()
                && !seen.contains(&id)
                && !ids.contains(&id)
                && is_old(history, id, at)
        });
        ids.extend(unseen.map(|(id, _)| id));
    }
    ids
}

/// Nothing is deleted that is not due, or younger than the retention.
pub(crate) fn ages(history: &History) -> Vec<Finding> {
    journeys(history)
        .into_iter()
        .filter_map(|((place, id), journey)| {
            let at = deleted_by(history, place)?;
            let sent = &history.sent[id];
            // The place may have gone to another record.
            let replaced = history.destroyed.contains(&id) || promoted(history, place.0, journey);
            (!replaced && !is_old(history, id, at)).then(|| {
                Err(format!(
                    "expired too soon: {id} at {place:?} by {at}: {sent:?}"
                ))
            })
        })
        .collect()
}
