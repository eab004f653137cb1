//! Purge and pause: the operator who orders them, and the checks of what they promise.

use crate::check::Finding;
use crate::history::{Delivered, History, Id, PROMOTION, Span, Time, UNANSWERED, now, say};
use crate::load::{Load, note_frontiers, pause};
use crate::redeliveries::{RECEIPT_US, ROUNDING_US};
use crate::setup::{self, Client, PURGED};
use rand::prelude::*;

/// An order without an answer may wait in a stopped node or on a cut link. No episode keeps it
/// there for longer.
pub(crate) const LATE_US: Time = 60_000_000;

pub(crate) const ENDED: &str = "records: ended by a purge";
pub(crate) const WAITED: &str = "records: sent in a pause, and delivered after it";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Purge,
    Pause,
    Resume,
}

#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) action: Action,
    pub(crate) topic: u64,
    /// When it may have been carried out.
    pub(crate) call: Span,
    /// Its answer named no unreached node, so its promises hold.
    pub(crate) is_whole: bool,
}

impl Load {
    /// One attempt, which fails unless every node has done its part.
    pub(crate) async fn order(&self, client: &Client, action: Action) -> Result<(), String> {
        let topic = self
            .topics
            .iter()
            .find(|topic| topic.name == PURGED)
            .unwrap()
            .id;
        // What a frontier has passed by now, this order cannot excuse.
        if let Ok(view) = client.describe_topic(PURGED).await {
            note_frontiers(&self.recorder, &view);
        }

        let client = setup::with_deadline(client, setup::ORDER_DEADLINE);
        let began = now();
        let unreached = if action == Action::Purge {
            let answer = client.purge_topic(PURGED, false).await;
            answer.map(|view| view.unreached)
        } else {
            let answer = client.pause_topic(PURGED, action == Action::Pause).await;
            answer.map(|view| view.unreached)
        };

        let is_open = unreached
            .as_ref()
            .is_err_and(|error| error.outcome_unknown());
        let is_whole = unreached.as_ref().is_ok_and(Vec::is_empty);

        let mut history = self.recorder.get();
        history.orders.push(Order {
            action,
            topic,
            call: Span(began, now() + if is_open { LATE_US } else { 0 }),
            is_whole,
        });
        history.count(format!("orders: {action:?}"), is_whole.into());

        let said = format!("{action:?}, unreached: {unreached:?}");
        say(format_args!("  order: {said}"));
        is_whole.then_some(()).ok_or(said)
    }

    /// A purge, a pause of some seconds, or a purge at the end of such a pause.
    pub(crate) async fn purge_or_pause(&self, client: &Client, rng: &mut StdRng) -> bool {
        let (pauses, purges) = *[(true, false), (false, true), (true, true)]
            .choose(rng)
            .unwrap();
        if pauses && self.order(client, Action::Pause).await.is_ok() {
            pause(rng.random_range(500..5_000)).await;
        }
        if purges {
            let _ = self.order(client, Action::Purge).await;
        }
        self.order(client, Action::Resume).await.is_ok()
    }
}

fn orders(history: &History, action: Action, topic: u64) -> impl Iterator<Item = &Order> {
    let all = history.orders.iter();
    all.filter(move |command| command.action == action && command.topic == topic)
}

/// Whether a purge may have ended a record by `at`. `None` is a record whose place nobody has
/// learnt.
pub(crate) fn may_be_purged(history: &History, topic: u64, id: Option<Id>, at: Time) -> bool {
    let there = Span(id.map_or(0, |id| history.sent[id].at), at);
    orders(history, Action::Purge, topic).any(|purge| purge.call.overlaps(there))
}

/// What was acknowledged before a purge is not delivered after it. A crash is no excuse: a purge is
/// saved first.
pub(crate) fn purges(history: &History) -> Vec<Finding> {
    let judge = |delivery: &Delivered| {
        let sent = &history.sent[delivery.id];
        let taken = Span(sent.at, sent.acknowledged?);
        let purge = orders(history, Action::Purge, sent.topic)
            .filter(|purge| purge.is_whole && taken.1 < purge.call.0)
            .filter(|purge| purge.call.1 + ROUNDING_US < delivery.call.0)
            .last()?;
        let forgotten = history.excuses.iter().find(|excuse| {
            [UNANSWERED, PROMOTION].contains(&excuse.reason)
                && excuse.key == delivery.place.0
                && excuse.event <= delivery.call.1
                && excuse.acks.overlaps(purge.call)
        });
        // A call that its producer or a node has given up may still store a copy.
        let has_stray_copy = sent.attempts > 1 || taken.overlaps_any(&history.breaks);
        let is_stray = has_stray_copy && sent.committed != Some(delivery.place);
        let reason = forgotten
            .map(|excuse| excuse.reason)
            .or(is_stray.then_some("a copy that came late"));
        Some(
            reason
                .map(|reason| format!("records: delivered after a purge, {reason}"))
                .ok_or_else(|| format!("delivered after a purge: {delivery:?} {purge:?} {sent:?}")),
        )
    };
    history.deliveries.iter().filter_map(judge).collect()
}

/// The pause that was in force for all of this time.
fn pause_over(history: &History, topic: u64, then: Span) -> Option<&Order> {
    orders(history, Action::Pause, topic).find(|pause| {
        let since = Span(pause.call.0, then.1);
        pause.is_whole
            && pause.call.1 < then.0
            && !orders(history, Action::Resume, topic).any(|resume| resume.call.overlaps(since))
    })
}

/// Nothing is leased from the answer to a pause until a resume is sent.
pub(crate) fn pauses(history: &History) -> Vec<Finding> {
    let judge = |delivery: &Delivered| {
        let sent = &history.sent[delivery.id];
        // A node may relay a lease that it got for an earlier call, but none that is older than its
        // record.
        let relayed = Span(delivery.call.0.saturating_sub(RECEIPT_US), delivery.call.1);
        let leased = match relayed.overlaps_any(&history.breaks) {
            true => Span(sent.at, relayed.1),
            false => Span(sent.at.max(relayed.0), relayed.1),
        };
        match pause_over(history, sent.topic, leased) {
            Some(pause) => Some(Err(format!("delivered in a pause: {delivery:?} {pause:?}"))),
            None => pause_over(history, sent.topic, Span(sent.at, sent.acknowledged?))
                .map(|_| Ok(WAITED.into())),
        }
    };
    history.deliveries.iter().filter_map(judge).collect()
}
