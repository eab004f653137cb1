//! The recorder: what clients sent and were told, and the events after which the contract allows a
//! duplicate or a loss.

use crate::breaches::Breach;
use crate::extras::Extras;
use crate::upkeep::Order;
use narad_core::record::header::SALVAGED;
use narad_wire::client::{Lease, Record};
use narad_wire::credentials::Secret;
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

/// When a node wrote this line of its log.
pub(crate) fn logged_at(line: &str) -> Option<Time> {
    let at = humantime::parse_rfc3339(line.split(' ').next()?).ok()?;
    now().checked_sub(at.elapsed().ok()?.as_micros() as Time)
}

/// Something happened between these.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span(pub(crate) Time, pub(crate) Time);

impl Span {
    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.0 <= other.1 && other.0 <= self.1
    }

    pub(crate) fn overlaps_any(self, others: &[Self]) -> bool {
        others.iter().any(|other| self.overlaps(*other))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Sent {
    pub(crate) topic: u64,
    pub(crate) bytes: usize,
    pub(crate) extras: Extras,
    /// Its key, if the topic is ordered.
    pub(crate) order_key: Option<u64>,
    /// Before its first produce call.
    pub(crate) at: Time,
    pub(crate) attempts: usize,
    /// When its latest call ended.
    pub(crate) last_call: Time,
    /// For the first time.
    pub(crate) acknowledged: Option<Time>,
    /// Its first call was acknowledged.
    pub(crate) is_taken_at_once: bool,
    pub(crate) committed: Option<Place>,
}

/// An acknowledgement of a record, or of a repeat of it.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) id: Id,
    /// `None`: it is in an ingress WAL.
    pub(crate) place: Option<Place>,
    pub(crate) is_duplicate: bool,
    pub(crate) at: Time,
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
    /// For a delete through SQS, the call that brought its handle.
    pub(crate) sqs_receive: Option<Span>,
}

/// A job that stays delayed or leased through the faults.
#[derive(Clone, Default)]
pub(crate) struct WaitingJob {
    /// `None`: it is delayed.
    pub(crate) lease: Option<Lease>,
    pub(crate) is_cancel_sent: bool,
    /// The latest call that cancelled it.
    pub(crate) cancelled: Option<Span>,
    /// When the test first flipped a bit in a frame with this job or its dead letter.
    pub(crate) destroyed: Option<Time>,
    /// Each with the time at which it was seen.
    pub(crate) breaches: Vec<(Breach, Time)>,
}

/// What was acked in a partition within `acks` may be delivered again after `event`, unless the
/// reason is one of [`NO_EXCUSE`]. `redeliveries.rs` says how often.
#[derive(Debug)]
pub(crate) struct Excuse {
    pub(crate) reason: &'static str,
    pub(crate) key: Key,
    pub(crate) node: String,
    pub(crate) acks: Span,
    pub(crate) event: Time,
}

impl Excuse {
    /// Whether this made the partition go on from a copy that may lack what happened then.
    pub(crate) fn is_promotion_of(&self, key: Key, then: Span) -> bool {
        self.reason == PROMOTION && self.key == key && self.acks.overlaps(then)
    }
}

/// Also any other end of a process whose disk refuses writes.
pub(crate) const CRASH: &str = "not yet durable at a crash";
pub(crate) const PROMOTION: &str = "forced promotion";
pub(crate) const UNANSWERED: &str = "move with an unanswered handover";
pub(crate) const ANSWERED: &str = "move with an answered handover";
pub(crate) const ORDERLY: &str = "orderly restart";
/// Events that are noted only to name the cause of a violation.
pub(crate) const NO_EXCUSE: [&str; 2] = [ANSWERED, ORDERLY];
const OWNER_CHANGES: [&str; 3] = [ANSWERED, UNANSWERED, PROMOTION];

#[derive(Default)]
pub(crate) struct History {
    pub(crate) sent: Vec<Sent>,
    pub(crate) answers: Vec<Answer>,
    pub(crate) deliveries: Vec<Delivered>,
    pub(crate) acks: Vec<Ack>,
    pub(crate) frontiers: Vec<(Time, Place)>,
    /// Where logs with a retention began, and when that was first seen.
    pub(crate) starts: BTreeMap<Place, Time>,
    /// Where logs with `delete_acked` were seen to begin.
    pub(crate) trims: Vec<(Time, Place)>,
    pub(crate) waiting: Vec<WaitingJob>,
    pub(crate) has_schedule: bool,
    pub(crate) keyed: Option<crate::keys::KeyedJobs>,
    pub(crate) key_purges: Option<crate::key_purges::KeyPurges>,
    pub(crate) orders: Vec<Order>,
    /// The topic of the SQS queue. Only the values of its records are compared.
    pub(crate) sqs_topic: Option<u64>,
    /// The child of a topic.
    pub(crate) children: BTreeMap<u64, u64>,
    /// What the logs hold in the end.
    pub(crate) stored: BTreeMap<Place, Id>,
    /// Records that were shown with the mark of a salvage, and where.
    pub(crate) salvaged: BTreeMap<Id, Place>,
    pub(crate) excuses: Vec<Excuse>,
    /// Each crash, and each time that a node counted as dead. Either can store a record once more,
    /// in whichever partition.
    pub(crate) outages: Vec<(&'static str, Span)>,
    /// Each time that all nodes were ready again.
    pub(crate) healed: Vec<Time>,
    /// When connections may have broken.
    pub(crate) breaks: Vec<Span>,
    /// When a wall clock was wrong.
    pub(crate) leaps: Vec<Span>,
    /// Each setting of a wall clock: how long it lasted, and by how many ms it was ahead.
    pub(crate) clocks: Vec<(Span, i64)>,
    /// Tokens that were replaced, or whose user was deleted.
    pub(crate) ended_logins: Vec<Secret>,
    /// Records of the frames in which the test flipped a bit, and their places.
    pub(crate) destroyed: BTreeSet<Id>,
    pub(crate) destroyed_in_child: BTreeSet<Id>,
    pub(crate) holes: BTreeSet<Place>,
    /// When a bit was flipped in a partition.
    pub(crate) flips: Vec<(Key, Time)>,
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
        let sent = &self.sent[id];
        let digits = format!("{id:0ID_DIGITS$}").repeat(1 + sent.bytes / ID_DIGITS);
        let key = sent.order_key.or(id.is_multiple_of(3).then_some(id as u64));
        let key = key.filter(|_| self.sqs_topic != Some(sent.topic));
        let plain = Record {
            key: key.map(|key| key.to_le_bytes().to_vec()),
            ..Record::new([TAG, digits.as_bytes()].concat())
        };
        let record = sent.extras.put_on(plain, id);
        match (sent.extras.has_id, key, sent.order_key) {
            (false, ..) => record,
            // An id counts only together with its key.
            (true, Some(_), None) => record.dedup_id("shared"),
            (true, ..) => record.dedup_id(id.to_string()),
        }
    }

    /// The topics that must get a record: its own, and that one's child.
    pub(crate) fn topics_of(&self, sent: &Sent) -> impl Iterator<Item = u64> + use<> {
        let child = self.children.get(&sent.topic).copied();
        [sent.topic].into_iter().chain(child)
    }

    pub(crate) fn is_child(&self, topic: u64) -> bool {
        self.children.values().any(|child| *child == topic)
    }

    /// A flipped bit in a parent may also cost the child its copy, but not the other way round.
    pub(crate) fn is_destroyed(&self, topic: u64, id: Id) -> bool {
        self.destroyed.contains(&id)
            || self.is_child(topic) && self.destroyed_in_child.contains(&id)
    }

    /// Which record a node has shown; a violation if nobody sent it like that.
    pub(crate) fn identify(&mut self, place: Place, got: &Record) -> Option<Id> {
        let ((topic, _), _) = place;
        let belongs = |sent| self.topics_of(sent).any(|name| name == topic);
        let Some(id) = id_at(&got.value).filter(|id| self.sent.get(*id).is_some_and(belongs))
        else {
            self.violations.push(format!("invented: at {place:?}"));
            return None;
        };

        let mut wanted = Record {
            time: got.time,
            ..self.record(id)
        };
        // The node that accepts a delay turns it into a time.
        if let (1.., Some(at)) = (wanted.extras.as_ref().fields().delay_ms, got.extras.at()) {
            wanted = wanted.at(at);
        }

        let sent = &self.sent[id];
        if sent.extras.has_id {
            // That node also notes when it accepted an id. A child gets no ids.
            wanted.extras = wanted
                .extras
                .as_ref()
                .with(|fields| match topic == sent.topic {
                    true => fields.accepted = got.extras.as_ref().fields().accepted,
                    false => fields.dedup_id = None,
                });
        }
        if sent.order_key.is_some() && got.extras.header(SALVAGED).is_some() {
            wanted = wanted.header(SALVAGED, "true");
            self.salvaged.insert(id, place);
        }

        if (&got.key, &got.value) != (&wanted.key, &wanted.value) {
            self.violations.push(format!("altered: {id} at {place:?}"));
        } else if *got != wanted && self.sqs_topic != Some(topic) {
            self.violations.push(format!(
                "extras not whole: {id} at {place:?} has {:?} for {:?}",
                got.extras, self.sent[id].extras
            ));
        }
        Some(id)
    }

    /// A new owner had given up the handover of a partition from `source` at that time.
    pub(crate) fn unanswered(&mut self, key: Key, source: &str, at: Time) {
        let flip = self.excuses.iter_mut().rfind(|excuse| {
            [ANSWERED, UNANSWERED].contains(&excuse.reason)
                && excuse.key == key
                && excuse.node == source
                && excuse.event <= at
        });
        if let Some(flip) = flip {
            flip.reason = UNANSWERED;
        }
    }

    /// The partitions that have moved away from a node since that time.
    pub(crate) fn moved_from(&self, node: &str, since: Time) -> impl Iterator<Item = Key> {
        self.excuses
            .iter()
            .filter(|excuse| OWNER_CHANGES.contains(&excuse.reason))
            .filter(move |excuse| excuse.node == node && since <= excuse.event)
            .map(|excuse| excuse.key)
    }

    /// From each flipped bit until its partition has moved. A target that had copied the segment
    /// may salvage it and all later ones, which stores their records once more.
    pub(crate) fn damaged_moves(&self) -> impl Iterator<Item = (Key, Span)> {
        self.flips.iter().map(|&(key, at)| {
            let moved = self.excuses.iter().find(|excuse| {
                OWNER_CHANGES.contains(&excuse.reason) && excuse.key == key && at <= excuse.event
            });
            (
                key,
                Span(at, moved.map_or(Time::MAX, |change| change.event)),
            )
        })
    }

    pub(crate) fn count(&mut self, counter: impl Into<String>, times: u64) {
        *self.counts.entry(counter.into()).or_default() += times;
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
pub(crate) fn say(message: impl std::fmt::Display) {
    eprintln!(
        "{} {:>10} {message}",
        humantime::format_rfc3339_millis(std::time::SystemTime::now()),
        now()
    );
}
