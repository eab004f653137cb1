//! A replacing topic gets ready, delayed and late records in every order, through a crash or a
//! move. It checks J16: a key's last record runs, an outdated one does not, and neither an earlier
//! record nor a late one replaces a job.
//!
//! Invariants: the checks know the records only from their producers, and which jobs are done only
//! from the lease table.

use crate::hash::Hash128;
use crate::keyed::{Event, KeyedPartition, SCENARIOS, TICK_MS};
use crate::search::explore_by;
use narad_core::budget::{IndexRoom, TableAllowance};
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::{Arrival, DeliveryPolicy, KeyHash, KeySummary, Settle};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutation {
    /// Two keys have the same hash.
    KeysCollide,
    /// A redriven record looks like any other.
    LateIsNotMarked,
    /// The same, but only in the summaries of a move.
    SummaryOmitsLateness,
    /// A move's summaries do not say when a record was stored.
    SummaryOmitsStoreTime,
    /// A move's target replaces jobs before the handover.
    StandbyReplaces,
    /// An append is indexed although the index has not reached it.
    IndexSkipsGap,
    /// A record is indexed before it is durable, and its write fails.
    HiddenRecordIsIndexed,
    /// Keys are read only as far as a consumer needs them.
    IndexStopsEarly,
}

const RECORDS: usize = 3;
const CONSUMES: u8 = 1;
const SETTLES: u8 = 1;

/// What a producer sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Ready,
    Delayed,
    Late,
    OtherKey,
}

#[derive(Clone, Copy, Debug, Hash)]
struct Record {
    kind: Kind,
    stored_ms: u64,
    was_delivered: bool,
    is_acked: bool,
}

impl Record {
    const fn due_ms(self) -> u64 {
        match self.kind {
            Kind::Delayed => self.stored_ms + TICK_MS,
            Kind::Ready | Kind::Late | Kind::OtherKey => 0,
        }
    }

    fn has_key_of(self, other: Self) -> bool {
        (self.kind == Kind::OtherKey) == (other.kind == Kind::OtherKey)
    }
}

#[derive(Clone, Debug, Hash)]
struct State {
    off: Option<Mutation>,
    partition: KeyedPartition,
    records: Vec<Record>,
    consumes: u8,
    settles: u8,
    broken: Option<&'static str>,
}

impl State {
    fn summary(&self, record: Record) -> KeySummary {
        let is_other = record.kind == Kind::OtherKey && self.off != Some(Mutation::KeysCollide);
        let is_late = record.kind == Kind::Late && self.off != Some(Mutation::LateIsNotMarked);

        KeySummary {
            offset: self.partition.hwm(),
            key: Some(KeyHash([is_other.into(), 0])),
            due: (record.kind == Kind::Delayed).then_some(WallMs(record.due_ms())),
            arrival: match is_late {
                true => Arrival::Late,
                false => Arrival::Stored(WallMs(record.stored_ms)),
            },
        }
    }

    fn produce(&mut self, kind: Kind) {
        let record = Record {
            kind,
            stored_ms: self.partition.now_ms,
            was_delivered: false,
            is_acked: false,
        };
        let summary = self.summary(record);
        let clock = self.partition.clock();

        if self.off == Some(Mutation::HiddenRecordIsIndexed) && !self.records.is_empty() {
            while self.partition.index() {}
            self.partition.table.index_record(summary, clock);
            self.partition.table.catch_up(clock.mono);
            self.partition.table.truncate_to(summary.offset);
            return;
        }

        self.records.push(record);
        self.partition.append(summary);
        if self.off == Some(Mutation::IndexSkipsGap) && summary.offset.0 % 2 == 1 {
            self.partition.table.index_record(summary, clock);
        }
    }

    /// Whether the record at `later` ends the waiting job at `job`.
    fn replaces(&self, later: usize, job: usize, was_delivered: bool) -> bool {
        let record = self.records[later];
        if record.kind == Kind::Late || !record.has_key_of(self.records[job]) {
            return false;
        }

        let was_due = |at: &usize| {
            let other = self.records[*at];
            other.has_key_of(record) && other.due_ms() <= record.stored_ms
        };
        let spared = (0..later)
            .rfind(was_due)
            .filter(|_| record.kind == Kind::Delayed);
        was_delivered || spared != Some(job)
    }

    fn successors(&self, job: usize) -> impl DoubleEndedIterator<Item = usize> {
        (job + 1..self.records.len()).filter(move |later| {
            let record = self.records[*later];
            record.kind != Kind::Late && record.has_key_of(self.records[job])
        })
    }

    /// A consumer indexes until it gets a record. Returns whether it got one.
    fn consume(&mut self) -> bool {
        if self.off == Some(Mutation::IndexStopsEarly) {
            self.partition.table.set_allowance(TableAllowance {
                index_room: IndexRoom::Scarce,
                ..TableAllowance::default()
            });
        }

        let lease = loop {
            match self.partition.lease() {
                Some(lease) => break lease,
                None if self.partition.index() => {}
                None => return false,
            }
        };

        let job = lease.offset.0 as usize;
        let newest = self.successors(job).next_back();
        if newest.is_some_and(|later| self.replaces(later, job, lease.deliveries > 1)) {
            self.broken = Some("J16: an outdated job runs");
        }
        if self.records[job].due_ms() > self.partition.now_ms {
            self.broken = Some("J4: a job runs early");
        }
        self.records[job].was_delivered = true;
        true
    }

    fn settle(&mut self, lease: usize, how: Settle) {
        self.settles += 1;
        if let Some(offset) = self.partition.settle(lease, how) {
            self.records[offset.0 as usize].is_acked |= how == Settle::Ack;
        }
    }

    fn take(&mut self, event: Event) {
        let off = self.off;
        self.partition.take(event, |summary| {
            let arrival = match (off, summary.arrival) {
                (Some(Mutation::SummaryOmitsLateness), Arrival::Late) => Arrival::Stored(WallMs(0)),
                (Some(Mutation::SummaryOmitsStoreTime), Arrival::Stored(_)) => {
                    Arrival::Stored(WallMs(u64::MAX))
                }
                (_, arrival) => arrival,
            };
            KeySummary { arrival, ..summary }
        });

        let now = self.partition.now();
        if let Some(standby) = &mut self.partition.standby
            && off == Some(Mutation::StandbyReplaces)
        {
            standby.catch_up(now);
        }
    }

    fn next(&self) -> Vec<Self> {
        let mut all = Vec::new();
        let mut add = |action: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            action(&mut next);
            all.push(next);
        };

        if self.records.len() < RECORDS {
            for kind in [Kind::Ready, Kind::Delayed, Kind::Late] {
                add(&|state| state.produce(kind));
            }
        }
        if self.records.len() == 1 {
            add(&|state| state.produce(Kind::OtherKey));
        }
        if self.consumes < CONSUMES {
            add(&|state| state.consumes += u8::from(state.consume()));
        }

        for lease in (0..self.partition.leases.len()).filter(|_| self.settles < SETTLES) {
            for how in [Settle::Ack, Settle::Nack { delay_ms: 0 }, Settle::Undeliver] {
                add(&|state| state.settle(lease, how));
            }
        }
        for event in &self.partition.events {
            add(&|state| state.take(*event));
        }
        all
    }

    /// What is wrong with a job that is done without an ack.
    fn check_replaced(&self, job: usize) -> Option<&'static str> {
        let mut leases = self.partition.leases.iter();
        let was_delivered = self.records[job].was_delivered;

        if self.successors(job).next().is_none() {
            Some("J16: a job is replaced without a successor")
        } else if leases.any(|lease| lease.is_valid && lease.offset.0 == job as u64) {
            Some("J16: a leased job is replaced")
        } else if !self
            .successors(job)
            .any(|later| self.replaces(later, job, was_delivered))
        {
            Some("J16: a job that was due is not spared")
        } else {
            None
        }
    }

    fn check_jobs(&self) -> Option<&'static str> {
        let is_replaced = |job: &usize| {
            !self.records[*job].is_acked && self.partition.table.is_done(Offset(*job as u64))
        };
        let mut replaced = (0..self.records.len()).filter(is_replaced);

        self.broken
            .or_else(|| replaced.find_map(|job| self.check_replaced(job)))
    }

    /// With time and a consumer, every job ends, and leaves no memory behind.
    fn check_end(mut self) -> Option<&'static str> {
        self.partition.tick();
        while self.consume() {
            self.settle(self.partition.leases.len() - 1, Settle::Ack);
        }

        let table = &self.partition.table;
        if table.ack_frontier() < self.partition.hwm() {
            return Some("J16: a job never runs");
        }
        self.check_jobs()
            .or((table.memory_bytes() > 0).then_some("finished jobs keep memory"))
    }

    fn broken(&self) -> Option<&'static str> {
        let is_complete = self.records.len() == RECORDS && self.partition.events.is_empty();
        self.check_jobs()
            .or_else(|| is_complete.then(|| self.clone().check_end())?)
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let policy = DeliveryPolicy {
        ordered: true,
        replaces: true,
        ..DeliveryPolicy::default()
    };

    let explore = |events| {
        let first = State {
            off,
            partition: KeyedPartition::new(policy, events),
            records: Vec::new(),
            consumes: 0,
            settles: 0,
            broken: None,
        };
        explore_by(Hash128::of, first, State::next, State::broken)
    };
    SCENARIOS.into_iter().map(explore).sum()
}
