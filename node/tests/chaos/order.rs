//! The checks of an ordered topic: a key's records come as they were acknowledged, each when the
//! one before is done.
//!
//! A node can know that a record is done only after an ack was sent, so that time is compared with
//! a delivery's end.

use crate::check::{Finding, grouped, promoted};
use crate::history::{Ack, History, Id, Place, Span, Time};

pub(crate) const IN_ORDER: &str = "order: pairs delivered as acknowledged";
pub(crate) const IN_TURN: &str = "order: pairs of a log delivered one at a time";

/// Whether `first` was stored before any copy of `next`. A key has one producer, who makes its
/// records in order.
///
/// A call with an unknown outcome may have stored any of its records, so those of one batch that
/// was sent again have no order but the log's.
fn precedes(history: &History, first: Id, next: Id) -> bool {
    let earlier = &history.sent[first];
    let later = &history.sent[next];
    first < next
        && earlier
            .acknowledged
            .is_some_and(|at| earlier.is_taken_at_once || at <= later.at)
}

/// Why an acknowledged record may come after later ones of its key.
fn why_late(history: &History, id: Id, acks: &[&Ack]) -> Option<&'static str> {
    let sent = &history.sent[id];
    let place = sent.committed?;
    let taken = Span(sent.at, sent.acknowledged?);
    let is_replaced = history.stored.get(&place) != Some(&id) && promoted(history, place.0, taken);
    let is_repeated = sent.extras.has_id && sent.last_call > taken.1;
    let is_acked_there = acks.iter().any(|ack| ack.place == place);
    let is_stored = history.stored.values().any(|other| *other == id);
    [
        (history.salvaged.contains_key(&id), "salvaged"),
        (history.destroyed.contains(&id), "a flipped bit"),
        (is_replaced && is_repeated, "repeated before its salvage"),
        (
            is_replaced && is_acked_there && !is_stored,
            "consumed at a replaced owner",
        ),
    ]
    .into_iter()
    .find_map(|(holds, reason)| holds.then_some(reason))
}

/// When a record is first received, an ack was sent for each one of its key that was acknowledged
/// before it.
pub(crate) fn order(history: &History) -> Vec<Finding> {
    let received = grouped(
        history
            .deliveries
            .iter()
            .map(|delivery| (delivery.id, delivery.call.1)),
    );
    let first_received = |id| received.get(&id)?.iter().copied().min();
    let acks = grouped(history.acks.iter().map(|ack| (ack.id, ack)));

    let all = history.sent.iter().enumerate();
    let keys = grouped(all.filter_map(|(id, sent)| Some((sent.order_key?, id))));
    let pairs = keys
        .values()
        .flat_map(|ids| ids.iter().flat_map(|a| ids.iter().map(|b| (*a, *b))));

    pairs
        .filter(|&(first, next)| precedes(history, first, next))
        .filter_map(|(first, next)| {
            let at = first_received(next)?;
            let acks = acks.get(&first).map_or(&[][..], Vec::as_slice);
            if acks.iter().any(|ack| ack.call.0 <= at) {
                return Some(Ok(IN_ORDER.into()));
            }
            if let Some(reason) = why_late(history, first, acks) {
                return Some(Ok(format!("order: pairs with a late one, {reason}")));
            }

            let kind = match first_received(first).is_some_and(|before| before <= at) {
                true => "key not done",
                false => "out of order",
            };
            let earlier = &history.sent[first];
            let later = &history.sent[next];
            Some(Err(format!(
                "{kind}: {next} came at {at}, before an ack of {first}: {later:?} {earlier:?}"
            )))
        })
        .collect()
}

/// The same by the log's order, which also holds for salvaged records and for what calls with an
/// unknown outcome stored.
pub(crate) fn one_at_a_time(history: &History) -> Vec<Finding> {
    let received = history.deliveries.iter();
    let received =
        grouped(received.map(|delivery| ((delivery.place, delivery.id), delivery.call.1)));
    let acks = history.acks.iter();
    let acks = grouped(acks.map(|ack| ((ack.place, ack.id), ack.call.0)));
    let earliest = |times: Option<&Vec<Time>>| times?.iter().copied().min();
    let stored = history.stored.iter();
    let keys = grouped(
        stored.filter_map(|(&place, &id)| Some((history.sent[id].order_key?, (place, id)))),
    );
    keys.values()
        .flat_map(|copies| copies.windows(2))
        .filter_map(|pair| {
            let first = pair[0];
            let next = pair[1];
            if first.0.0 != next.0.0 {
                return Some(Err(format!("key in two partitions: {pair:?}")));
            }
            let at = earliest(received.get(&next))?;
            Some(match earliest(acks.get(&first)) {
                Some(sent) if sent <= at => Ok(IN_TURN.into()),
                sent => Err(format!(
                    "two of a key at once: {next:?} came at {at}, the ack of {first:?} at {sent:?}"
                )),
            })
        })
        .collect()
}

/// No record of an ordered topic takes an ingress WAL, and only a forced promotion or a flipped bit
/// makes one a salvaged one.
///
/// If a move's source restarts with a flipped bit in a segment that the target has copied, the
/// target cannot tell that from a disk that has gone back in time. It salvages the unfinished
/// records that it has copied from that segment on.
pub(crate) fn marks(history: &History) -> Vec<Finding> {
    let answers = history.answers.iter();
    let in_wal = answers
        .filter(|answer| answer.place.is_none() && history.sent[answer.id].order_key.is_some())
        .map(|answer| Err(format!("ordered through a WAL: {answer:?}")));
    let salvaged = history.salvaged.iter().map(|(id, place)| {
        let sent = &history.sent[*id];

        if promoted(history, place.0, Span(sent.at, Time::MAX)) {
            Ok("order: salvaged and marked".into())
        } else if was_copied_behind_damage(history, *id, *place) {
            Ok("order: salvaged after a flipped bit, and marked".into())
        } else {
            Err(format!("marked without a promotion: {id} at {place:?}"))
        }
    });
    in_wal.chain(salvaged).collect()
}

/// Whether a target can have copied a record behind a flipped bit: the record was sent before the
/// damaged partition had moved, and its salvaged copy lies behind the damage.
fn was_copied_behind_damage(history: &History, id: Id, salvaged_at: Place) -> bool {
    let (key, _) = salvaged_at;
    let mut earlier_holes = history.holes.range((key, 0)..salvaged_at);
    let mut moves = history.damaged_moves();

    earlier_holes.next().is_some()
        && moves.any(|(moved, until_moved)| moved == key && history.sent[id].at <= until_moved.1)
}
