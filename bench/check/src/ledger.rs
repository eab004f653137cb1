//! The content ledger: what was sent, what was acknowledged, what came back, record by record.
//!
//! Invariants: a record counts as delivered only when its whole content (key and
//! value) is what was sent under its number; an acknowledged record that never came back is lost,
//! whatever the counters of the cluster say.

mod extras;
mod order;

pub use extras::{Carried, wall_ms};

use narad_wire::client::{Lease, WallMs};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Where a record stands on its way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    /// Handed to the client; no answer yet, or the answer was lost: it may turn up or not.
    Unknown,
    /// The cluster said that it is durable.
    Acked,
    /// The cluster said that it did not take it.
    Refused,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    content: u64,
    /// It may not be delivered before this time; 0 if it is not delayed.
    due: WallMs,
    sent: Sent,
    delivered: u16,
    /// Its copies in the logs.
    logged: u16,
}

/// What a delivery turned out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The first of its record.
    First,
    /// One more of a record that was delivered before.
    Again,
    /// Its content is not what was sent under its number.
    Wrong,
    /// Not of this run.
    Foreign,
}

/// The totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Totals {
    /// Records handed to the client.
    pub sent: u64,
    /// Records that the cluster acknowledged.
    pub acked: u64,
    /// Records whose answer was lost; they may have been taken.
    pub unknown: u64,
    /// Records that the cluster refused.
    pub refused: u64,
    /// Different records that were delivered.
    pub delivered: u64,
    /// Deliveries beyond the first of a record.
    pub duplicates: u64,
    /// Duplicates from an offset that had been delivered before.
    pub redelivered: u64,
    /// Duplicates from another offset: the logs hold the record more than once. With dedup ids,
    /// copies that only the replay has found count too.
    pub stored_twice: u64,
    /// With dedup ids: repeats that were sent on purpose, and acknowledged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeated: Option<u64>,
    /// In an ordered topic: records that came before the previous one of their key was done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub out_of_order: Option<u64>,
    /// Deliveries whose content or headers were not what was sent.
    pub wrong: u64,
    /// Records that were sent with a delay or a time.
    pub delayed: u64,
    /// Deliveries before their record's time.
    pub early: u64,
    /// Deliveries that belong to no record of this run.
    pub foreign: u64,
    /// Acknowledged records that were never delivered.
    pub lost: u64,
    /// Acknowledged records that a replay of all partitions did not find.
    pub lost_in_log: u64,
}

/// The ledger of one run. Records are numbered from 0.
#[derive(Debug)]
pub struct Ledger {
    /// What its records carry. Set it before the first one.
    pub carried: Carried,
    run: String,
    entries: Vec<Entry>,
    acked: u64,
    acked_delivered: u64,
    wrong: u64,
    early: u64,
    foreign: u64,
    /// One bit for each offset that was delivered, by partition and offset / 64.
    places: HashMap<(u32, u64), u64>,
    stored_twice: u64,
    repeated: u64,
    order: order::Order,
}

fn content(key: Option<&[u8]>, value: &[u8]) -> u64 {
    // Fixed keys: the sum of a record is the same wherever it is computed.
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    value.hash(&mut hasher);
    hasher.finish()
}

impl Ledger {
    /// An empty ledger; `run` tells its records from those of other runs in the same topic.
    ///
    /// # Panics
    /// When `run` holds a blank, which would make records ambiguous.
    pub fn new(run: String) -> Self {
        assert!(
            !run.contains(char::is_whitespace),
            "a run's name has no blanks"
        );
        Self {
            carried: Carried::default(),
            run,
            entries: Vec::new(),
            acked: 0,
            acked_delivered: 0,
            wrong: 0,
            early: 0,
            foreign: 0,
            places: HashMap::new(),
            stored_twice: 0,
            repeated: 0,
            order: order::Order::default(),
        }
    }

    /// Makes the next record out of a payload: its number and its value, `RUN NUMBER PAYLOAD`.
    pub fn next(&mut self, key: Option<&[u8]>, payload: &[u8]) -> (usize, Vec<u8>) {
        let number = self.entries.len();
        let mut value = format!("{} {number} ", self.run).into_bytes();
        value.extend_from_slice(payload);
        self.entries.push(Entry {
            content: content(key, &value),
            due: WallMs(0),
            sent: Sent::Unknown,
            delivered: 0,
            logged: 0,
        });
        if self.carried.ordered {
            self.order.add(key.unwrap_or_default());
        }
        (number, value)
    }

    /// The cluster acknowledged a record; false if that was a repeat.
    pub fn acked(&mut self, number: usize) -> bool {
        let entry = &mut self.entries[number];
        if entry.sent == Sent::Acked {
            self.repeated += 1;
            return false;
        }
        entry.sent = Sent::Acked;
        self.acked += 1;
        self.acked_delivered += u64::from(entry.delivered > 0);
        true
    }

    /// The cluster certainly did not take a record.
    pub fn refused(&mut self, number: usize) {
        let entry = &mut self.entries[number];
        if entry.sent == Sent::Unknown {
            entry.sent = Sent::Refused;
        }
    }

    pub(crate) fn number_of(&self, value: &[u8]) -> Option<usize> {
        let rest = value
            .strip_prefix(self.run.as_bytes())?
            .strip_prefix(b" ")?;
        let end = rest.iter().position(|byte| *byte == b' ')?;
        let number = std::str::from_utf8(&rest[..end]).ok()?.parse().ok()?;
        (number < self.entries.len()).then_some(number)
    }

    /// A record came to a consumer.
    pub fn delivered(&mut self, key: Option<&[u8]>, value: &[u8]) -> Delivery {
        let Some(number) = self.number_of(value) else {
            self.foreign += 1;
            return Delivery::Foreign;
        };
        let entry = &mut self.entries[number];
        if entry.content != content(key, value) {
            self.wrong += 1;
            return Delivery::Wrong;
        }
        entry.delivered = entry.delivered.saturating_add(1);
        if entry.delivered > 1 {
            return Delivery::Again;
        }
        self.acked_delivered += u64::from(entry.sent == Sent::Acked);
        Delivery::First
    }

    /// As [`Ledger::delivered`]. The lease tells a second copy from a second delivery of the same
    /// one.
    pub fn leased(&mut self, lease: Lease, key: Option<&[u8]>, value: &[u8]) -> Delivery {
        let seen = self.delivered(key, value);
        let word = (lease.partition.0, lease.offset.0 / 64);
        let bits = self.places.entry(word).or_default();
        let bit = 1 << (lease.offset.0 % 64);
        self.stored_twice += u64::from(seen == Delivery::Again && *bits & bit == 0);
        *bits |= bit;
        seen
    }

    /// A replay found a record in a log; false when it is not what was sent.
    pub fn logged(&mut self, key: Option<&[u8]>, value: &[u8]) -> bool {
        let Some(number) = self.number_of(value) else {
            return true; // of another run: not ours to judge
        };
        let entry = &mut self.entries[number];
        let right = entry.content == content(key, value);
        entry.logged = entry.logged.saturating_add(right.into());
        self.wrong += u64::from(!right);
        right
    }

    /// Before another topic is replayed.
    pub(crate) fn forget_logged(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.logged = 0);
    }

    /// Whether every acknowledged record has been delivered.
    pub fn complete(&self) -> bool {
        self.acked == self.acked_delivered
    }

    /// Acknowledged so far, and how many of them were delivered.
    pub fn progress(&self) -> (u64, u64) {
        (self.acked, self.acked_delivered)
    }

    /// Numbers of lost records, the first `most` of them.
    pub fn lost_numbers(&self, most: usize) -> Vec<usize> {
        let lost = |entry: &Entry| entry.sent == Sent::Acked && entry.delivered == 0;
        let numbers = self
            .entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| lost(entry));
        numbers.map(|(number, _)| number).take(most).collect()
    }

    /// Adds everything up. `replayed`: whether the logs were read with [`Ledger::logged`].
    pub fn totals(&self, replayed: bool) -> Totals {
        let mut totals = Totals {
            sent: self.entries.len() as u64,
            wrong: self.wrong,
            early: self.early,
            foreign: self.foreign,
            repeated: self.carried.dedup.then_some(self.repeated),
            out_of_order: self.carried.ordered.then_some(self.order.out_of_order),
            ..Totals::default()
        };

        for entry in &self.entries {
            match entry.sent {
                Sent::Unknown => totals.unknown += 1,
                Sent::Refused => totals.refused += 1,
                Sent::Acked => {
                    totals.acked += 1;
                    totals.lost += u64::from(entry.delivered == 0);
                    totals.lost_in_log += u64::from(replayed && entry.logged == 0);
                }
            }
            totals.delayed += u64::from(entry.due.0 > 0);
            totals.delivered += u64::from(entry.delivered > 0);
            totals.duplicates += u64::from(entry.delivered.saturating_sub(1));
        }

        totals.stored_twice = self.stored_twice;
        if self.carried.dedup {
            let copies = self
                .entries
                .iter()
                .map(|entry| entry.logged.saturating_sub(1));
            totals.stored_twice = self.stored_twice.max(copies.map(u64::from).sum());
        }
        totals.redelivered = totals.duplicates.saturating_sub(self.stored_twice);
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acked_record_that_never_comes_is_lost() {
        let mut ledger = Ledger::new("r1".into());
        let (a, value) = ledger.next(None, b"first line");
        let (b, _) = ledger.next(None, b"second line");
        ledger.acked(a);
        ledger.acked(b);
        assert_eq!(ledger.delivered(None, &value), Delivery::First);
        assert_eq!(ledger.delivered(None, &value), Delivery::Again);
        assert!(!ledger.complete());
        let totals = ledger.totals(false);
        assert_eq!(
            (
                totals.acked,
                totals.delivered,
                totals.duplicates,
                totals.lost
            ),
            (2, 1, 1, 1)
        );
        assert_eq!(ledger.lost_numbers(10), vec![b]);
    }

    #[test]
    fn a_second_copy_is_told_from_a_second_delivery() {
        use narad_core::ids::{Nonce, Offset, PartitionIndex};
        let mut ledger = Ledger::new("r1".into());
        let (_, value) = ledger.next(None, b"x");
        for (partition, offset) in [(0, 1), (0, 1), (1, 1), (0, 65), (0, 2)] {
            let lease = Lease {
                partition: PartitionIndex(partition),
                offset: Offset(offset),
                nonce: Nonce(0),
            };
            ledger.leased(lease, None, &value);
        }
        let totals = ledger.totals(false);
        assert_eq!((totals.redelivered, totals.stored_twice), (1, 3));
    }

    #[test]
    fn content_is_compared_not_only_the_number() {
        let mut ledger = Ledger::new("r1".into());
        let (number, value) = ledger.next(Some(b"k"), b"text");
        ledger.acked(number);
        let mut changed = value.clone();
        *changed.last_mut().expect("not empty") ^= 1;
        assert_eq!(ledger.delivered(Some(b"k"), &changed), Delivery::Wrong);
        assert_eq!(
            ledger.delivered(None, &value),
            Delivery::Wrong,
            "the key counts"
        );
        assert_eq!(ledger.totals(false).lost, 1);
        assert_eq!(ledger.delivered(Some(b"k"), &value), Delivery::First);
        assert!(ledger.complete());
    }

    #[test]
    fn a_delivery_before_the_answer_counts() {
        let mut ledger = Ledger::new("r1".into());
        let (number, value) = ledger.next(None, b"x");
        assert_eq!(ledger.delivered(None, &value), Delivery::First);
        ledger.acked(number);
        assert!(ledger.complete());
    }

    #[test]
    fn unknown_and_refused_records_are_not_lost() {
        let mut ledger = Ledger::new("r1".into());
        let (_, _) = ledger.next(None, b"no answer");
        let (refused, _) = ledger.next(None, b"refused");
        ledger.refused(refused);
        let totals = ledger.totals(true);
        assert_eq!(
            (
                totals.unknown,
                totals.refused,
                totals.lost,
                totals.lost_in_log
            ),
            (1, 1, 0, 0)
        );
        assert!(ledger.complete());
    }

    #[test]
    fn records_of_another_run_are_foreign() {
        let mut ledger = Ledger::new("r1".into());
        let (_, _) = ledger.next(None, b"x");
        for foreign in [
            &b"r2 0 x"[..],
            b"r1 7 x",
            b"r1 0",
            b"",
            b"r10 0 x",
            b"r1 -1 x",
        ] {
            assert_eq!(ledger.delivered(None, foreign), Delivery::Foreign);
        }
    }

    #[test]
    fn a_replay_finds_what_is_missing_in_the_logs() {
        let mut ledger = Ledger::new("r1".into());
        let (a, value) = ledger.next(None, b"x");
        let (b, other) = ledger.next(None, b"y");
        for (number, value) in [(a, &value), (b, &other)] {
            ledger.acked(number);
            ledger.delivered(None, value);
        }
        assert!(ledger.logged(None, &value));
        let totals = ledger.totals(true);
        assert_eq!((totals.lost, totals.lost_in_log), (0, 1));
    }
}
