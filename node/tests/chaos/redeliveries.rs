//! Says why each record was delivered again.
//!
//! A crash, a forced promotion or an unanswered handover makes a partition go back once. So each
//! excuses one forgotten ack or lease of a job, and only a delivery after the event. Broken
//! connections, wrong clocks and two owners at once excuse any number, but only of their own
//! time. An answered handover or an orderly restart is never a reason.

use crate::check::{Finding, grouped};
use crate::history::{
    Ack, CRASH, Delivered, Excuse, History, NO_EXCUSE, PROMOTION, Span, Time, UNANSWERED,
};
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

    let mut findings = Vec::new();
    for (job, deliveries) in &deliveries {
        let mut repeats = Repeats {
            history,
            acks: acks.get(job).map_or(&[], Vec::as_slice),
            used: BTreeSet::new(),
            forgotten_before: 0,
        };
        for pair in deliveries.windows(2) {
            findings.push(repeats.judge(pair[0], pair[1]));
        }
    }
    findings
}

/// The reason that excuses a delivery, or else the event to blame.
type Cause = Result<&'static str, &'static str>;

/// Judges the deliveries of one job, in their order.
struct Repeats<'a> {
    history: &'a History,
    /// The confirmed ones.
    acks: &'a [&'a Ack],
    /// The indexes of the excuses that this job has used up.
    used: BTreeSet<usize>,
    /// An excused delivery has shown that the owner knows no earlier ack or lease.
    forgotten_before: Time,
}

impl Repeats<'_> {
    fn judge(&mut self, first: &Delivered, again: &Delivered) -> Finding {
        let mut acks = self.acks.iter().copied();
        match acks.rfind(|ack| ack.call.1 < again.call.0 && !self.is_forgotten(ack)) {
            Some(ack) => self.after_ack(ack, again),
            None => self.before_ack(first, again),
        }
    }

    /// SQS also confirms a delete whose lease the owner no longer has.
    fn is_forgotten(&self, ack: &Ack) -> bool {
        ack.sqs_receive.unwrap_or(ack.call).1 < self.forgotten_before
    }

    fn after_ack(&mut self, ack: &Ack, again: &Delivered) -> Finding {
        let cause = match ack.sqs_receive {
            Some(receive) => self
                .lease_lost(receive, again)
                .or_else(|_| self.ack_lost(ack, again)),
            None => self.ack_lost(ack, again),
        };

        cause
            .inspect(|_| self.forgotten_before = again.call.1)
            .map(|reason| format!("delivered again: after its ack, {reason}"))
            .map_err(|blamed| format!("delivered after its ack: {blamed}: {again:?} {ack:?}"))
    }

    fn before_ack(&mut self, first: &Delivered, again: &Delivered) -> Finding {
        // Answers may overtake each other.
        let in_time = [(first, again), (again, first)]
            .into_iter()
            .find(|(earlier, next)| earlier.free.0 <= next.call.1 + ROUNDING_US);
        if let Some((earlier, _)) = in_time {
            return Ok(format!("delivered again: {}", earlier.free.1));
        }

        self.lease_lost(first.call, again)
            .inspect(|_| self.forgotten_before = again.call.1)
            .map(|reason| format!("delivered again: before its time, {reason}"))
            .map_err(|blamed| {
                format!("delivered before its time: {blamed}: {again:?} after {first:?}")
            })
    }

    fn ack_lost(&mut self, ack: &Ack, again: &Delivered) -> Cause {
        self.use_excuse(again, |excuse| excuse.acks.overlaps(ack.call))
    }

    /// Why the lease that a call has brought may have ended early.
    fn lease_lost(&mut self, call: Span, again: &Delivered) -> Cause {
        let between = Span(call.0, again.call.1);
        let receipt = Span(call.0, call.1 + RECEIPT_US);

        // The spans come first, since they use up nothing.
        if receipt.overlaps_any(&self.history.breaks) {
            Ok("leased while connections broke")
        } else if between.overlaps_any(&self.history.leaps) {
            Ok("a wrong clock")
        } else {
            self.use_excuse(again, |excuse| call.0 <= excuse.acks.1)
        }
    }

    /// Finds an event before a delivery that `covers` what was forgotten.
    fn use_excuse(&mut self, again: &Delivered, covers: impl Fn(&Excuse) -> bool) -> Cause {
        let history = self.history;
        let events = history.excuses.iter().enumerate().filter(|(_, excuse)| {
            excuse.key == again.place.0 && excuse.event <= again.call.1 && covers(excuse)
        });
        let (excuses, harmless): (Vec<_>, Vec<_>) =
            events.partition(|(_, excuse)| !NO_EXCUSE.contains(&excuse.reason));

        let lasting = excuses
            .iter()
            .find(|(_, excuse)| has_two_owners(history, excuse, again.call));
        if let Some((_, excuse)) = lasting {
            return Ok(excuse.reason);
        }

        // The excuse that ends first is of the least use to later deliveries.
        let unused = excuses
            .iter()
            .filter(|(index, _)| !self.used.contains(index));
        match unused.min_by_key(|(_, excuse)| excuse.acks.1) {
            Some((index, excuse)) => {
                self.used.insert(*index);
                Ok(excuse.reason)
            }
            None if !excuses.is_empty() => Err("more often than its events explain"),
            None => Err(harmless
                .last()
                .map_or("no event", |(_, event)| event.reason)),
        }
    }
}

/// Whether the source of a move may have served this call beside the new owner. A source that is
/// cut off goes on delivering until it learns of the change, or until its process ends.
pub(crate) fn has_two_owners(history: &History, change: &Excuse, call: Span) -> bool {
    let unaware = Span(change.event, change.acks.1.saturating_add(RECEIPT_US));
    if ![PROMOTION, UNANSWERED].contains(&change.reason) || !unaware.overlaps(call) {
        return false;
    }

    let has_ended = history.excuses.iter().any(|crash| {
        let down = Span(crash.event, crash.acks.1);
        crash.reason == CRASH
            && crash.node == change.node
            && down.overlaps(Span(change.event, call.0))
    });
    !has_ended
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
