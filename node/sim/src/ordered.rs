//! An ordered topic with two keys, in every order. J6 is checked at every delivery, and J1 and J3
//! after every step.
//!
//! Invariants: it follows `node/shard/src/produce/ordered.rs`; the checks know the order only from
//! the producer, and look ahead only in a copy of the model.

use crate::bound::{Bound, Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::delivery::Rules;
use crate::disk::Record;
use crate::mutation::Mutation;
use crate::partition::{Delivered, End, Event, Partition, START, Settings, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::defaults::LEASES_MAX;
use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::leases::Settle;
use std::collections::BTreeSet;

/// Longer than a lease and its grace.
const TICK_MS: u64 = 30_000;
const VISIBILITY_MS: u64 = 1_000;
/// The key of each record.
const KEYS: [u64; 4] = [0, 0, 1, 1];
/// Added to a record that comes late, and is marked. The keys repeat, so the record keeps its key.
const SALVAGED: Record = 100;

const fn key(record: Record) -> u64 {
    KEYS[(record % SALVAGED) as usize]
}

const RESTARTS: Bounds = &[(Consumes, 3), (Ticks, 1), (Saves, 1), (Restarts, 1)];
const REOPENINGS: Bounds = &[(Consumes, 2), (Ticks, 1), (Reopenings, 1)];
const SHORTER_LOGS: Bounds = &[(Produces, 1), (Consumes, 2), (Ticks, 1), (Shortenings, 1)];
const SAVED_MOVES: Bounds = &[(Consumes, 2), (Ticks, 1), (Restarts, 1), (Moves, 1)];
const SAVED_FREEZES: Bounds = &[(Consumes, 2), (Ticks, 1), (Restarts, 1), (Freezes, 1)];
const FIRST_SAVES: Bounds = &[
    (Consumes, 2),
    (Follows, 2),
    (Promotions, 1),
    (Saves, 1),
    (Restarts, 1),
];
const PROMOTIONS: Bounds = &[(Produces, 2), (Consumes, 2), (Follows, 2), (Promotions, 1)];
const PREPARED: Bounds = &[(Consumes, 2), (Summaries, 1), (Follows, 1), (Moves, 1)];
const PREPARED_PROMOTIONS: Bounds = &[
    (Produces, 2),
    (Consumes, 1),
    (Summaries, 2),
    (Follows, 1),
    (Promotions, 1),
];

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "ordered keys",
    models: &[
        ("restarts", RESTARTS, |bounds, off| explore(bounds, off, 2, None)),
        ("dead letters", RESTARTS, |bounds, off| explore(bounds, off, 1, None)),
        ("a delayed head", RESTARTS, |bounds, off| explore(bounds, off, 2, Some(2))),
        ("a delay behind its key", SAVED_MOVES, |bounds, off| explore(bounds, off, 2, Some(3))),
        ("moved dead letters", SAVED_MOVES, |bounds, off| explore(bounds, off, 1, None)),
        ("freezes", &[(Produces, 2), (Consumes, 2), (Freezes, 1)], |bounds, off| explore(bounds, off, 2, None)),
        ("there and back", &[(Consumes, 2), (Follows, 1), (Moves, 2)], |bounds, off| explore(bounds, off, 2, None)),
        ("promotions", PROMOTIONS, |bounds, off| explore(bounds, off, 2, Some(1))),
        ("a new owner's first save", FIRST_SAVES, |bounds, off| explore(bounds, off, 2, Some(0))),
        ("prepared keys", PREPARED, |bounds, off| explore(bounds, off, 2, None)),
        ("prepared due times", PREPARED, |bounds, off| explore(bounds, off, 2, Some(3))),
        ("promoted keys", PREPARED_PROMOTIONS, |bounds, off| explore(bounds, off, 2, None)),
        ("reopenings", REOPENINGS, |bounds, off| explore(bounds, off, 1, None)),
        ("shorter logs", SHORTER_LOGS, |bounds, off| explore(bounds, off, 2, None)),
        ("shorter logs with a delay", SHORTER_LOGS, |bounds, off| explore(bounds, off, 2, Some(1))),
        ("damaged journals", &[(Consumes, 2), (Saves, 3), (Decays, 1)], |bounds, off| explore(bounds, off, 2, Some(0))),
    ],
    rules: &[
        (Mutation::OrderedTakesWal, "freezes", Check::J6, "comes before"),
        (Mutation::OrderedTakesSibling, "freezes", Check::J6, "comes before"),
        (Mutation::FreshBeforeHandover, "freezes", Check::J6, "comes before"),
        (Mutation::RestoredJobGoesFirst, "a delay behind its key", Check::J6, "comes before"),
        (Mutation::DeadLetterKeepsKey, "dead letters", Check::J6, "never comes"),
        (Mutation::IndexStopsAtWaitingKey, "restarts", Check::J3, "held back"),
        (Mutation::RunIsSplit, "restarts", Check::J6, "is done"),
        (Mutation::FollowersStartAnew, "restarts", Check::J2, "in flight"),
        (Mutation::ReopeningForgets, "reopenings", Check::J2, "in flight"),
        (Mutation::JournalSkipsAhead, "a new owner's first save", Check::J6, "behind it does not"),
        (Mutation::FramesAfterDamageCount, "damaged journals", Check::J6, "behind it does not"),
        (Mutation::SalvageSkipsAckedOfKey, "promotions", Check::J6, "is not salvaged"),
        (Mutation::IndexSkipsGap, "prepared keys", Check::J6, "the adopted index"),
        (Mutation::LeasedStaysDeliverable, "prepared keys", Check::J6, "the adopted index"),
    ],
};

/// The models of moves with steps between the freeze and the flip, so that the captured frontier
/// may be old.
#[rustfmt::skip]
pub const WIDE: Suite = Suite {
    models: &[
        ("a delay behind its key", SAVED_FREEZES, |bounds, off| explore(bounds, off, 2, Some(3))),
        ("moved dead letters", SAVED_FREEZES, |bounds, off| explore(bounds, off, 1, None)),
        ("there and back", &[(Consumes, 2), (Follows, 1), (Freezes, 2)], |bounds, off| explore(bounds, off, 2, None)),
    ],
    rules: &[],
    ..SUITE
};

/// Explores with single records, with batches, with runs of a key and with one lease. A record is a
/// dead letter after so many `tries`, and the `delayed` one is due after a tick. The records that
/// are not produced are there from the start.
fn explore(bounds: Bounds, off: Option<Mutation>, tries: u32, delayed: Option<Record>) -> Found {
    let produces = bounds.iter().find(|(bound, _)| *bound == Produces);
    let stored = KEYS.len() as Record - produces.map_or(0, |(_, times)| Record::from(*times));
    let first = |(max_leases, batch, runs)| {
        let mut rules = Rules::without(off);
        rules.policy.max_leases = max_leases;
        rules.policy.max_deliveries = Some(tries);
        rules.policy.ordered = true;
        rules.policy.runs = runs;

        let delayed = delayed
            .into_iter()
            .flat_map(|record| [record, record + SALVAGED]);
        let due = WallMs(START.0 + TICK_MS);
        let settings = Settings {
            rules,
            due_times: delayed.map(|record| (record, due)).collect(),
            keys: &KEYS,
            ..Settings::default()
        };

        let mut partition = Partition::new(settings, 0);
        (0..stored).for_each(|record| partition.append(record));
        Model {
            partition,
            batch,
            runs,
            wal: Vec::new(),
            next_record: stored,
            answered: (0..stored).collect(),
            leases: Vec::new(),
            delivered: BTreeSet::new(),
            finished: BTreeSet::new(),
            acked_ahead: BTreeSet::new(),
            is_exact: true,
        }
    };

    let all = LEASES_MAX as u32;
    let kinds = [
        (all, 1, false),
        (all, 3, false),
        (all, 2, true),
        (1, 1, false),
    ];
    search(&kinds.map(first), bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Produce,
    /// Only a mutation puts a record into the WAL.
    Dispatch,
    /// The consumer answers at once, or keeps its leases.
    Consume(Option<Settle>),
    /// It acks the lease with this index, which may have expired.
    Ack(usize),
    DeadLetters,
    Tick,
    Salvage,
}

/// A lease as its consumer knows it.
#[derive(Clone, Copy, Hash)]
struct Lease {
    record: Record,
    offset: Offset,
    nonce: Nonce,
    until: MonoMs,
}

#[derive(Clone, Hash)]
struct Model {
    partition: Partition,
    /// Records that a consumer asks for, and that the owner indexes with one read.
    batch: usize,
    /// A consumer may get several records of one key.
    runs: bool,
    wal: Vec<Record>,
    next_record: Record,
    /// What the producer was told is stored, but for what a promotion has left behind.
    answered: BTreeSet<Record>,
    leases: Vec<Lease>,
    delivered: BTreeSet<Record>,
    /// Acked, or in the dead-letter topic.
    finished: BTreeSet<Record>,
    /// Followers that have ended before an earlier record of their run.
    acked_ahead: BTreeSet<Record>,
    /// No delivery state has been lost.
    is_exact: bool,
}

impl Model {
    /// The producer sends a record once the one before is answered. A freeze is waited out.
    fn produce(&mut self) -> Result<(), Violation> {
        let record = self.next_record;
        if !self.partition.is_frozen {
            self.partition.append(record);
        } else if self.partition.is_off(Mutation::OrderedTakesWal) {
            self.wal.push(record);
        } else if self.partition.is_off(Mutation::OrderedTakesSibling) {
            // The sibling has no earlier record of the key, and delivers this one at once.
            self.check_order(record, &[])?;
            self.finished.insert(record);
        } else {
            return Ok(());
        }
        self.answered.insert(record);
        self.next_record += 1;
        Ok(())
    }

    /// Leases ready records, and returns whether there were any.
    fn consume(&mut self, how: Option<Settle>) -> Result<bool, Violation> {
        let delivered = self
            .partition
            .deliver(Side::Owner, self.batch, VISIBILITY_MS)?;
        let is_split = self.partition.is_off(Mutation::RunIsSplit) || !self.runs;
        let held = self.leases.len();
        for delivery @ (offset, record, grant) in delivered.iter().copied() {
            self.check_delivery(delivery, if is_split { self.leases.len() } else { held })?;
            self.delivered.insert(record);
            self.leases.push(Lease {
                record,
                offset,
                nonce: grant.nonce,
                until: grant.until,
            });
        }
        if let Some(how) = how {
            (held..self.leases.len()).for_each(|_| self.settle(held, how));
        }
        Ok(!delivered.is_empty())
    }

    fn settle(&mut self, index: usize, how: Settle) {
        let lease = self.leases.remove(index);
        if self.partition.settle(lease.offset, lease.nonce, how) && how == Settle::Ack {
            let is_ahead = self.runs && self.partition.ahead_of(lease.offset).count() > 0;
            self.acked_ahead.extend(is_ahead.then_some(lease.record));
            self.finished.insert(lease.record);
        }
    }

    fn move_spent(&mut self) {
        let keeps_key = self.partition.is_off(Mutation::DeadLetterKeepsKey);
        let now = self.partition.mono(Side::Owner);
        let owner = &mut self.partition.owner;
        for run in owner.table.leases.reserve_for_dead_letter(now, usize::MAX) {
            let records = (run.from.0..run.to.0).map(|at| owner.record(Offset(at)));
            self.finished.extend(records);
            if !keeps_key {
                owner.table.leases.mark_done(run);
            }
        }
    }

    fn is_due(&self, record: Record) -> bool {
        self.partition.due_time(record) <= Some(self.partition.now)
    }

    /// J6 by what the producer and the consumers were told.
    fn check_order(&self, record: Record, run: &[Lease]) -> Result<(), Violation> {
        let earlier = self.answered.range(..record);
        let mut earlier = earlier.filter(|other| run.iter().all(|lease| lease.record != **other));
        match earlier.find(|other| key(**other) == key(record) && !self.finished.contains(other)) {
            Some(first) if record < SALVAGED => {
                let message = format!("record {record} comes before {first} is done");
                broken(Check::J6, message)
            }
            _ => Ok(()),
        }
    }

    /// The leases from `run` on have just gone to the same consumer, in order.
    fn check_delivery(&self, (offset, record, _): Delivered, run: usize) -> Result<(), Violation> {
        let (others, run) = self.leases.split_at(run);
        self.check_order(record, run)?;

        let is_in_run = |first: &Record| run.iter().any(|lease| lease.record == *first);
        if let Some(first) = self
            .partition
            .ahead_of(offset)
            .find(|first| !is_in_run(first))
        {
            let message = format!("record {record} comes before {first} has come again");
            return broken(Check::J6, message);
        }

        // A head comes again while the rest of its run is held, as in SQS.
        let counts = |lease: &&Lease| !self.runs || lease.offset <= offset;
        let mut running = others
            .iter()
            .filter(|lease| lease.until > self.partition.mono(Side::Owner))
            .filter(counts);
        let is_held = running.any(|lease| key(lease.record) == key(record));
        if self.is_exact && (is_held || self.finished.contains(&record)) {
            let message = format!("record {record} is done, or its key is in flight");
            return broken(Check::J2, message);
        }

        match self.is_due(record) {
            true => Ok(()),
            false => broken(Check::J4, format!("record {record} comes early")),
        }
    }

    /// A finished record that a promotion has left behind comes again if an earlier one of its key
    /// does.
    fn check_left_behind(&self) -> Result<(), Violation> {
        let owner = &self.partition.owner;
        let unsalvaged = &self.partition.unsalvaged;
        let stored = || owner.copy.segments.iter();
        for record in self.finished.difference(&self.acked_ahead) {
            let is_kept = stored().any(|(_, other)| other % SALVAGED == record % SALVAGED);
            let comes_again = |(at, first): &(u64, Record)| {
                first < record && key(*first) == key(*record) && !owner.is_done(*at)
            };
            if !is_kept
                && !unsalvaged.contains(record)
                && let Some((_, first)) = stored().find(comes_again)
            {
                let message = format!("record {first} comes again, and {record} is not salvaged");
                return broken(Check::J6, message);
            }
        }
        Ok(())
    }

    /// A key that waits holds no other back, and with time every key comes to its end.
    fn check_progress(mut self) -> Result<(), Violation> {
        self.partition.finish_handover();
        self.partition.check_adopted_index()?;
        self.work_off()?;

        let partition = &self.partition;
        let held_back = partition.owner.copy.segments.iter().find(|(at, record)| {
            let is_ready = self.is_due(*record) && !self.delivered.contains(record);
            is_ready
                && !partition.owner.is_done(*at)
                && partition.ahead_of(Offset(*at)).count() == 0
        });
        // Under a low bound, leases and retries may take all the room.
        if let Some((_, record)) = held_back
            && partition.settings.rules.policy.max_leases as usize == LEASES_MAX
        {
            return broken(Check::J3, format!("the ready record {record} is held back"));
        }

        // Each round ends a wait of each key.
        for _ in 0..KEYS.len() {
            self.partition.now.0 += TICK_MS;
            self.work_off()?;
        }

        let mut all = self.partition.owner.copy.shown_from(0);
        match all.find(|record| !self.finished.contains(record)) {
            Some(record) => broken(Check::J6, format!("record {record} never comes")),
            None => Ok(()),
        }
    }

    fn work_off(&mut self) -> Result<(), Violation> {
        self.move_spent();
        while self.consume(Some(Settle::Ack))? {}
        Ok(())
    }
}

impl Feature for Model {
    type Action = Action;
    const UNCOUNTED: &[Bound] = &[Failures];

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    fn undergo(&mut self, event: Event) {
        let is_crash = matches!(event, Event::Restart(end) if end != End::Stop);
        self.is_exact &= !is_crash && !matches!(event, Event::GiveUp | Event::Promote);

        if event == (Event::Reopen { is_shorter: true }) {
            let owner = &self.partition.owner;
            let lost = owner.record(Offset(owner.copy.hwm - 1));
            self.answered.remove(&lost);
            self.finished.remove(&lost);
            self.leases.retain(|lease| lease.record != lost);
        }

        self.partition.undergo(event);
        for record in &self.partition.unsalvaged {
            self.answered.remove(record);
        }
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        use Action::*;
        let nack = Settle::Nack { delay_ms: TICK_MS };
        offers.add(Produces, [Produce]);
        offers.add(Ticks, [Tick]);
        offers.add(Consumes, [Some(Settle::Ack), Some(nack), None].map(Consume));
        let table = &self.partition.owner.table.leases;
        for (index, lease) in self.leases.iter().enumerate() {
            offers.free(Ack(index), table.is_authoritative_for_offset(lease.offset));
        }
        offers.free(DeadLetters, table.next_dead_letter_time().is_some());
        let is_open = !self.partition.is_frozen;
        offers.free(Dispatch, is_open && !self.wal.is_empty());
        offers.free(Salvage, is_open && !self.partition.unsalvaged.is_empty());
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce => self.produce()?,
            Action::Dispatch => self.partition.append(self.wal.remove(0)),
            Action::Consume(how) => return self.consume(how).map(drop),
            Action::Ack(index) => self.settle(index, Settle::Ack),
            Action::DeadLetters => self.move_spent(),
            Action::Tick => self.partition.now.0 += TICK_MS,
            Action::Salvage => {
                let record = self.partition.unsalvaged.remove(0);
                self.partition.append(record + SALVAGED);
            }
        }
        Ok(())
    }

    /// J1 in this state, and J3 and J6 from it on.
    fn audit(&self) -> Result<(), Violation> {
        let owner = &self.partition.owner;
        let stored = owner.copy.segments.iter();
        for (at, record) in stored.filter(|(at, _)| owner.is_done(*at)) {
            if !self.finished.contains(&record) {
                return broken(Check::J1, format!("record {record} is done without an ack"));
            }
            // Its consumers would be left with the older record's state.
            let counts =
                owner.table.pending_handover.is_none() && !self.acked_ahead.contains(&record);
            if counts && let Some(first) = self.partition.ahead_of(Offset(at)).next() {
                let message =
                    format!("record {first} comes again, and {record} behind it does not");
                return broken(Check::J6, message);
            }
        }
        self.check_left_behind()?;
        self.clone().check_progress()
    }
}
