//! Headers, due times and dedup ids: what a record of the load carries, and the checks that it is
//! whole and never early.

use crate::check::Finding;
use crate::history::{History, Id, Sent, Span, Time};
use narad_wire::client::{Record, WallMs};
use rand::prelude::*;
use std::time::{Duration, UNIX_EPOCH};

/// Longer than a move or a restart, and less than the shortest retention.
pub(crate) const DELAY_MAX_MS: u64 = 6_000;

/// What a record carries beside its key and value. The default is a plain record.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Extras {
    pub(crate) headers: usize,
    /// From when the record was made.
    pub(crate) delay_ms: u64,
    /// The end of the delay, if it is sent as a time.
    pub(crate) at: Option<WallMs>,
    pub(crate) has_id: bool,
}

impl Extras {
    /// A quarter have headers and a fifth wait. Call it after the record's time is noted.
    pub(crate) fn draw(has_id: bool, delay_max_ms: u64, rng: &mut StdRng) -> Self {
        let headers = match rng.random_range(0..200) {
            0 => 64,
            1..50 => rng.random_range(1..=4),
            _ => 0,
        };
        let delay_ms = rng.random_range(1..=delay_max_ms);
        let wall_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 + 1;
        let (delay_ms, at) = match rng.random_range(0..10) {
            0 => (delay_ms, None),
            1 => (delay_ms, Some(WallMs(wall_ms + delay_ms))),
            _ => (0, None),
        };
        Self {
            headers,
            delay_ms,
            at,
            has_id,
        }
    }

    /// The values are no text. The second is empty, and 64 of them are near the limit.
    pub(crate) fn put_on(self, mut record: Record, id: Id) -> Record {
        for nth in 0..self.headers {
            let repeats = if nth == 1 { 0 } else { 1 + 3 * nth };
            let value = (id + nth).to_le_bytes().repeat(repeats);
            record = record.header(&format!("h{nth}-ü"), value);
        }
        match (self.at, self.delay_ms) {
            (Some(at), _) => record.at(at),
            (None, 0) => record,
            (None, delay_ms) => record.delay(Duration::from_millis(delay_ms)),
        }
    }
}

impl Sent {
    /// No node with a right clock can have given it an earlier time.
    pub(crate) fn due(&self) -> Time {
        self.at + self.extras.delay_ms * 1_000
    }
}

/// By how much the clocks that nodes may have believed differed then: 0, unless the test had set
/// one.
///
/// A node believes a step of up to a minute, and a leap only if others have made it too.
pub(crate) fn skew_us(history: &History, then: Span) -> Time {
    let set = || {
        history
            .clocks
            .iter()
            .filter(|(span, _)| span.overlaps(then))
    };
    let shared = |span: Span, ms| {
        let same = set().filter(|other| other.0.overlaps(span) && other.1 == ms);
        same.count() > 1
    };
    let (behind_ms, ahead_ms) = set()
        .filter(|&&(span, ms)| ms.abs() <= 60_000 || shared(span, ms))
        .fold((0, 0), |(min, max), &(_, ms)| (ms.min(min), ms.max(max)));
    ahead_ms.abs_diff(behind_ms) * 1_000
}

/// No consumer receives a record before it is due.
pub(crate) fn due_times(history: &History) -> Vec<Finding> {
    let mut found = Vec::new();
    for delivery in &history.deliveries {
        let sent = &history.sent[delivery.id];
        if sent.extras.headers > 0 {
            found.push(Ok("records: deliveries with headers".into()));
        }
        if sent.extras.has_id {
            found.push(Ok("records: deliveries with a dedup id".into()));
        }
        if sent.extras.delay_ms > 0 {
            found.push(match sent.due().saturating_sub(delivery.call.1) {
                0 => Ok("records: deliveries after a delay".into()),
                early_us if early_us <= skew_us(history, Span(sent.at, delivery.call.1)) => {
                    Ok("records: early by no more than a clock was wrong".into())
                }
                early_us => Err(format!("early: by {early_us} us: {delivery:?} {sent:?}")),
            });
        }
    }
    found
}
