//! The checker of a finished chaos run: did the cluster keep its promises to its clients?
//!
//! During a run, the clients note in a [`History`] what they sent, what they were told, and when.
//! The test adds the faults that it caused, and what the logs hold in the end. The checker reads
//! only that history. A record is *acknowledged* when its produce has succeeded, and *acked* when a
//! consumer has finished it. A *place* is a partition and an offset.
//!
//! Delivery is at least once, so some faults excuse what would otherwise be a violation. An excuse
//! must fit the case: a forced promotion, for example, counts only for its own partition, and only
//! for the time that the promoted copy may lack. Excused cases are counted by their reason.
//!
//! [`check`] runs all checks. These three are in this file:
//!
//! - [`losses`]: each acknowledged record was acked, and is still in a log, both in its topic and
//!   in that topic's child. Violations are "lost" and "lost from the log".
//! - [`places`]: a place holds one record. The violation is "offset used twice".
//! - [`only_past_acks`]: neither an ack frontier nor the deletion of acked records passes an offset
//!   before its ack was sent. Violations are "frontier ahead of acks" and "deleted before its ack".
//!
//! A violation begins with its kind and a colon, and goes on with the evidence, as in "offset used
//! twice: ((1, 0), 7) for [12, 15]": records 12 and 15 were both seen at offset 7 of partition 0 of
//! topic 1. `check/tests.rs` alters a correct history to show that the checks can fail.

use crate::copies::copies;
use crate::dedup::duplicates;
use crate::extras::due_times;
use crate::history::{Ack, History, Id, Key, Place, Span, Time};
use crate::order::{marks, one_at_a_time, order};
use crate::redeliveries::{held_across, redeliveries};
use crate::retention::{ages, deleted_by, expired};
use crate::upkeep::{ENDED, may_be_purged, pauses, purges};
use std::collections::{BTreeMap, BTreeSet};

/// The name of a counter to raise, such as that of an excuse, or else a violation.
pub(crate) type Finding = Result<String, String>;

pub(crate) const TRIMMED: &str = "records: deleted after their ack";

const CHECKS: &[fn(&History) -> Vec<Finding>] = &[
    losses,
    redeliveries,
    held_across,
    copies,
    places,
    frontiers_past_acks,
    trims_past_acks,
    purges,
    pauses,
    due_times,
    ages,
    duplicates,
    order,
    one_at_a_time,
    marks,
];

/// Runs every check, and adds the violations and the counts to the history.
pub(crate) fn check(history: &mut History) {
    let findings: Vec<Finding> = CHECKS.iter().flat_map(|check| check(history)).collect();
    for finding in findings {
        match finding {
            Ok(counter) => history.count(counter, 1),
            Err(violation) => history.violations.push(violation),
        }
    }

    count_totals(history);
}

fn count_totals(history: &mut History) {
    let lost = history
        .violations
        .iter()
        .filter(|violation| violation.starts_with("lost"))
        .count();
    let acknowledged = history
        .sent
        .iter()
        .filter(|sent| sent.acknowledged.is_some())
        .count();
    let deliveries = history.deliveries.len();
    let confirmed_acks = history.acks.iter().filter(|ack| ack.confirmed).count();

    history.count("records: lost", lost as u64);
    history.count("records: acknowledged", acknowledged as u64);
    history.count("records: deliveries", deliveries as u64);
    history.count("records: confirmed acks", confirmed_acks as u64);
}

pub(crate) fn grouped<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    pairs.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    groups
}

pub(crate) fn topic_of(((topic, _), _): Place) -> u64 {
    topic
}

/// Whether the partition may have gone on from a copy that lacks what happened then.
pub(crate) fn promoted(history: &History, key: Key, then: Span) -> bool {
    history
        .excuses
        .iter()
        .any(|excuse| excuse.is_promotion_of(key, then))
}

/// In its topic and in that one's child, every acknowledged record was delivered until a consumer
/// acked it, and is still in a log.
fn losses(history: &History) -> Vec<Finding> {
    let fates = Fates::of(history);

    let mut findings = Vec::new();
    for (id, sent) in history.sent.iter().enumerate() {
        if sent.acknowledged.is_some() {
            for topic in history.topics_of(sent) {
                findings.extend(fates.judge(RecordInTopic { topic, id }));
            }
        }
    }
    findings
}

/// A record in the topic that it was sent to, or in that topic's child.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RecordInTopic {
    topic: u64,
    id: Id,
}

impl RecordInTopic {
    fn at(place: Place, id: Id) -> Self {
        let topic = topic_of(place);
        Self { topic, id }
    }
}

/// What became of the records of a history.
struct Fates<'a> {
    history: &'a History,
    /// The acks that consumers sent, whether or not they were confirmed.
    acks: BTreeMap<RecordInTopic, Vec<&'a Ack>>,
    /// The records that are in a log in the end.
    stored: BTreeSet<RecordInTopic>,
    /// The records that retention has deleted.
    expired: BTreeSet<Id>,
    /// Where logs that delete their acked records were seen to begin.
    trims: BTreeSet<Place>,
}

impl<'a> Fates<'a> {
    fn of(history: &'a History) -> Self {
        let acks = history.acks.iter();
        let stored = history.stored.iter();
        Self {
            history,
            acks: grouped(acks.map(|ack| (RecordInTopic::at(ack.place, ack.id), ack))),
            stored: stored
                .map(|(place, id)| RecordInTopic::at(*place, *id))
                .collect(),
            expired: expired(history),
            trims: history.trims.iter().map(|(_, start)| *start).collect(),
        }
    }

    /// Returns `None` in the normal case: the record is acked and stored in its own topic.
    fn judge(&self, record: RecordInTopic) -> Option<Finding> {
        let id = record.id;
        let sent = &self.history.sent[id];
        let is_in_child = record.topic != sent.topic;
        let whose = if is_in_child { " by the child" } else { "" };
        let is_stored = self.stored.contains(&record);

        let finding = match self.acks.get(&record) {
            Some(_) if is_stored && !is_in_child => return None,
            Some(_) if is_stored => Ok("records: consumed at the child"),
            Some(acks) => self
                .excuse_for_missing_record(record, acks)
                .ok_or_else(|| format!("lost from the log{whose}: {id} {sent:?} {acks:?}")),
            None => self
                .excuse_for_missing_ack(record, is_stored)
                .ok_or_else(|| format!("lost{whose}: {id} {sent:?}, in a log: {is_stored}")),
        };
        Some(finding.map(String::from))
    }

    /// Why a record that a consumer has acked may be in no log.
    fn excuse_for_missing_record(
        &self,
        record: RecordInTopic,
        acks: &[&Ack],
    ) -> Option<&'static str> {
        if self.history.is_destroyed(record.topic, record.id) {
            Some("records: destroyed by a flipped bit, after their ack")
        } else if self.expired.contains(&record.id) {
            Some("records: expired after their ack")
        } else if acks.iter().any(|ack| self.is_trimmed(ack.place)) {
            Some(TRIMMED)
        } else if acks
            .iter()
            .any(|ack| promoted(self.history, ack.place.0, ack.call))
        {
            // An old owner hands over only what nobody has acked.
            Some("records: consumed at a replaced owner")
        } else {
            None
        }
    }

    /// Why no consumer may have acked a record. Only a purge excuses one that is still in a log.
    fn excuse_for_missing_ack(
        &self,
        record: RecordInTopic,
        is_stored: bool,
    ) -> Option<&'static str> {
        if !is_stored && self.history.is_destroyed(record.topic, record.id) {
            Some("records: destroyed by a flipped bit, before their ack")
        } else if !is_stored && self.expired.contains(&record.id) {
            Some("records: expired before their ack")
        } else if may_be_purged(self.history, record.topic, Some(record.id), Time::MAX) {
            Some(ENDED)
        } else {
            None
        }
    }

    /// Whether the partition's log was seen to begin after this place.
    fn is_trimmed(&self, (key, offset): Place) -> bool {
        let mut later_starts = self.trims.range((key, offset + 1)..=(key, u64::MAX));
        later_starts.next().is_some()
    }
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

fn frontiers_past_acks(history: &History) -> Vec<Finding> {
    only_past_acks(history, &history.frontiers, "frontier ahead of acks")
}

fn trims_past_acks(history: &History) -> Vec<Finding> {
    only_past_acks(history, &history.trims, "deleted before its ack")
}

/// Each entry of `shown` is a bound that a node showed at some time. By then, an ack had been sent
/// for each offset below it, unless a flipped bit, retention or a purge has ended that record.
fn only_past_acks(history: &History, shown: &[(Time, Place)], kind: &str) -> Vec<Finding> {
    // Of the records that have had one place, the oldest counts.
    let records: BTreeMap<_, _> = journeys(history).into_keys().rev().collect();
    let ack_times = grouped(history.acks.iter().map(|ack| (ack.place, ack.call.0)));

    let mut checked_below = BTreeMap::new();
    let mut findings = Vec::new();
    for &(at, (key, bound)) in shown {
        let from = checked_below.entry(key).or_insert(0);
        for offset in *from..bound {
            let place = (key, offset);
            let was_acked = ack_times
                .get(&place)
                .is_some_and(|times| times.iter().any(|sent| *sent <= at));
            let is_finished = was_acked
                || history.holes.contains(&place)
                || deleted_by(history, place).is_some()
                || may_be_purged(history, topic_of(place), records.get(&place).copied(), at);
            if !is_finished {
                findings.push(Err(format!("{kind}: past {place:?} at {at}")));
            }
        }
        *from = bound.max(*from);
    }
    findings
}

mod tests;
