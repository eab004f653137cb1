//! The recorder: what clients sent and were told, and the events after which the contract allows a duplicate or a loss.

use narad_wire::client::Record;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Instant;

/// Topic incarnation and partition.
pub(crate) type Key = (u64, u32);
/// A partition and an offset.
pub(crate) type Place = (Key, u64);
/// A record's index in [`History::sent`].
pub(crate) type Id = usize;
/// Microseconds since the test began.
pub(crate) type Time = u64;
pub(crate) type Counts = BTreeMap<String, u64>;

pub(crate) fn now() -> Time {
    static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
    BEGAN.elapsed().as_micros() as u64
}

/// Something happened between these.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span(pub(crate) Time, pub(crate) Time);

impl Span {
    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.0 <= other.1 && other.0 <= self.1
    }
}

#[derive(Debug, Default)]
pub(crate) struct Sent {
    pub(crate) topic: u64,
    pub(crate) bytes: usize,
    pub(crate) at: Time,
    pub(crate) attempts: usize,
    pub(crate) acknowledged: Option<Time>,
    pub(crate) committed: Option<Place>,
}

#[derive(Debug)]
pub(crate) struct Delivered {
    pub(crate) id: Id,
    pub(crate) place: Place,
    pub(crate) call: Span,
    /// The earliest time at which the record may go to another consumer, and why.
    pub(crate) free: (Time, &'static str),
}

#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) id: Id,
    pub(crate) place: Place,
    pub(crate) call: Span,
    pub(crate) confirmed: bool,
}

/// What was acked in a partition within `acks` may be delivered again after `event`, unless the reason is one of [`NO_EXCUSE`].
#[derive(Debug)]
pub(crate) struct Excuse {
    pub(crate) reason: &'static str,
    pub(crate) key: Key,
    pub(crate) node: String,
    pub(crate) acks: Span,
    pub(crate) event: Time,
}

pub(crate) const PROMOTION: &str = "forced promotion";
pub(crate) const UNANSWERED: &str = "move with an unanswered handover";
pub(crate) const ANSWERED: &str = "move with an answered handover";
pub(crate) const ORDERLY: &str = "orderly restart";
/// Events that are noted only to name the cause of a violation.
pub(crate) const NO_EXCUSE: [&str; 2] = [ANSWERED, ORDERLY];

#[derive(Default)]
pub(crate) struct History {
    pub(crate) sent: Vec<Sent>,
    pub(crate) deliveries: Vec<Delivered>,
    pub(crate) acks: Vec<Ack>,
    pub(crate) frontiers: Vec<(Time, Place)>,
    /// What the logs hold in the end.
    pub(crate) stored: BTreeMap<Place, Id>,
    pub(crate) excuses: Vec<Excuse>,
    /// When some node could not be reached, or could not write.
    pub(crate) outages: Vec<Span>,
    /// Outages in which connections may have broken.
    pub(crate) breaks: Vec<Span>,
    /// Outages in which a wall clock was wrong.
    pub(crate) leaps: Vec<Span>,
    /// Records of the frames in which the test flipped a bit, and their places.
    pub(crate) destroyed: BTreeSet<Id>,
    pub(crate) holes: BTreeSet<Place>,
    /// Nodes that were told to leave.
    pub(crate) dismissed: BTreeSet<String>,
    pub(crate) counts: Counts,
    pub(crate) violations: Vec<String>,
}

const TAG: &[u8] = b"record#";
const ID_DIGITS: usize = 9;

/// The id of the record whose value begins here.
pub(crate) fn id_at(bytes: &[u8]) -> Option<Id> {
    str::from_utf8(bytes.strip_prefix(TAG)?.get(..ID_DIGITS)?)
        .ok()?
        .parse()
        .ok()
}

impl History {
    pub(crate) fn new_record(&mut self, topic: u64, bytes: usize) -> Id {
        self.sent.push(Sent {
            topic,
            bytes,
            at: now(),
            ..Sent::default()
        });
        self.sent.len() - 1
    }

    /// Every byte follows from the id.
    pub(crate) fn record(&self, id: Id) -> Record {
        let digits = format!("{id:0ID_DIGITS$}").repeat(1 + self.sent[id].bytes / ID_DIGITS);
        Record {
            key: id.is_multiple_of(3).then(|| id.to_le_bytes().to_vec()),
            ..Record::new([TAG, digits.as_bytes()].concat())
        }
    }

    /// Which record a node has shown; a violation if nobody sent it like that.
    pub(crate) fn identify(&mut self, place: Place, got: &Record) -> Option<Id> {
        let ((topic, _), _) = place;
        let Some(id) = id_at(&got.value)
            .filter(|id| self.sent.get(*id).is_some_and(|sent| sent.topic == topic))
        else {
            self.violations.push(format!("invented: at {place:?}"));
            return None;
        };
        if *got
            != (Record {
                time: got.time,
                ..self.record(id)
            })
        {
            self.violations.push(format!("altered: {id} at {place:?}"));
        }
        Some(id)
    }

    /// The new owner `node` had given up the handover of a partition at that time.
    pub(crate) fn unanswered(&mut self, key: Key, node: &str, at: Time) {
        let flip = self.excuses.iter_mut().rfind(|one| {
            [ANSWERED, UNANSWERED].contains(&one.reason)
                && one.key == key
                && one.node != node
                && one.event <= at
        });
        if let Some(flip) = flip {
            flip.reason = UNANSWERED;
        }
    }

    pub(crate) fn count(&mut self, what: impl Into<String>, times: u64) {
        *self.counts.entry(what.into()).or_default() += times;
    }
}

#[derive(Clone, Default)]
pub(crate) struct Recorder(Arc<Mutex<History>>);

impl Recorder {
    pub(crate) fn get(&self) -> MutexGuard<'_, History> {
        self.0.lock().unwrap()
    }
}

/// A line of the test's own log, with both the history's time and that of the nodes' logs.
pub(crate) fn say(what: impl std::fmt::Display) {
    eprintln!(
        "{} {:>10} {what}",
        humantime::format_rfc3339_millis(std::time::SystemTime::now()),
        now()
    );
}
