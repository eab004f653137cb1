//! An ordered topic, in every order: two keys in one partition over the real lease table, with J6 checked at every
//! delivery and J1 and J3 after every step.
//!
//! What this file keeps true: it follows `node/src/shard/produce/ordered.rs` and `deliver/leasing.rs`; the node knows
//! a key only from its log, and the checks know the order only from the producer.

mod check;
mod models;

pub use models::{Bound, MODELS, Setup, explore};

use crate::check::{Check, Violation, broken};
use crate::delivery::{self, Standby, Table, both_clocks};
use crate::disk::{Copy, Record};
use crate::mutation::Mutation;
use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::leases::{Clock, Handover, Policy, Settle};
use std::collections::BTreeSet;

/// Longer than a lease and its grace.
const TICK_MS: u64 = 30_000;
const VISIBILITY_MS: u64 = 1_000;
const START: MonoMs = MonoMs(1_000_000);
/// The key of each record.
const KEYS: [u64; 4] = [0, 0, 1, 1];
/// Added to a record that comes late, and is marked.
const SALVAGED: Record = 100;

const fn key(record: Record) -> u64 {
    KEYS[(record % SALVAGED) as usize]
}

/// One step. All but `Follow` happen at the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Bound` describes them")]
pub enum Step {
    Produce,
    /// Only a mutation puts a record into the WAL.
    Dispatch,
    /// The consumer answers at once, or keeps its leases.
    Consume(Option<Settle>),
    /// It acks the lease with this index, which may have expired.
    Ack(usize),
    DeadLetters,
    Tick,
    Save,
    Stop,
    Crash,
    LoseJournal,
    Follow,
    Freeze,
    Flip,
    Ask,
    GiveUp,
    Promote,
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
    off: Option<Mutation>,
    policy: Policy,
    /// Records that a consumer asks for, and that the owner indexes with one read.
    batch: usize,
    /// The record that is due after a tick.
    delayed: Option<Record>,
    now: MonoMs,
    copy: Copy,
    table: Table,
    /// Nothing has been indexed since the table was opened.
    is_restored: bool,
    is_frozen: bool,
    /// The table of the owner before, and the end of its capture, if its move was completed.
    source: Option<(Table, Offset)>,
    /// The other node's standby, and what it had copied when its session began.
    target: Option<(Standby, Copy)>,
    wal: Vec<Record>,
    unsalvaged: Vec<Record>,
    draws: u64,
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
    fn new(policy: Policy, batch: usize, delayed: Option<Record>, off: Option<Mutation>) -> Self {
        let (mut copy, none) = (Copy::default(), (&Handover::Nothing, None));
        let mut table = Table::open(&mut copy, none, 0, both_clocks(START), off);
        table.leases.set_policy(policy);
        Self {
            off,
            policy,
            batch,
            delayed,
            now: START,
            copy,
            table,
            is_restored: false,
            is_frozen: false,
            source: None,
            target: None,
            wal: Vec::new(),
            unsalvaged: Vec::new(),
            draws: 0,
            next_record: 0,
            answered: BTreeSet::new(),
            leases: Vec::new(),
            delivered: BTreeSet::new(),
            finished: BTreeSet::new(),
            acked_ahead: BTreeSet::new(),
            is_exact: true,
        }
    }

    fn is_off(&self, mutation: Mutation) -> bool {
        self.off == Some(mutation)
    }

    fn draw(&mut self) -> u64 {
        self.draws += 1 << 32;
        self.draws
    }

    fn clock(&self) -> Clock {
        let (mono, wall) = both_clocks(self.now);
        Clock {
            mono,
            wall,
            is_trusted: true,
        }
    }

    fn due(&self, record: Record) -> Option<WallMs> {
        (self.delayed == Some(record % SALVAGED)).then_some(WallMs(START.0 + TICK_MS))
    }

    fn record(&self, offset: Offset) -> Record {
        self.copy.segments.0[0].1[offset.0 as usize]
    }

    fn take(&mut self, step: Step) -> Result<(), Violation> {
        self.is_exact &= !matches!(
            step,
            Step::Crash | Step::LoseJournal | Step::GiveUp | Step::Promote
        );
        match step {
            Step::Produce => return self.produce(),
            Step::Dispatch => {
                let record = self.wal.remove(0);
                self.append(record);
            }
            Step::Consume(how) => return self.consume(how).map(drop),
            Step::Ack(index) => {
                let lease = self.leases.remove(index);
                self.settle(lease, Settle::Ack);
            }
            Step::DeadLetters => self.move_spent(),
            Step::Tick => self.now.0 += TICK_MS,
            Step::Save => self.save(1),
            Step::Stop | Step::Crash | Step::LoseJournal => self.restart(step),
            Step::Follow => self.follow(),
            Step::Freeze => self.is_frozen = true,
            Step::Flip | Step::Promote => self.flip(step == Step::Flip),
            Step::Ask => self.ask(),
            Step::GiveUp => self.table.give_up(self.now),
            Step::Salvage => {
                let record = self.unsalvaged.remove(0);
                self.append(record + SALVAGED);
            }
        }
        Ok(())
    }

    /// The producer sends a record once the one before is answered. A freeze is waited out.
    fn produce(&mut self) -> Result<(), Violation> {
        let record = self.next_record;
        if !self.is_frozen {
            self.append(record);
        } else if self.is_off(Mutation::OrderedTakesWal) {
            self.wal.push(record);
        } else if self.is_off(Mutation::OrderedTakesSibling) {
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

    fn append(&mut self, record: Record) {
        self.copy.append(record, u64::MAX);
        self.schedule_from(Offset(self.copy.hwm - 1));
    }

    fn schedule_from(&mut self, first: Offset) {
        for offset in (first.0..self.copy.hwm).map(Offset) {
            if let Some(at) = self.due(self.record(offset)) {
                let clock = self.clock();
                self.table.leases.schedule(offset, at, clock);
            }
        }
    }

    /// Leases ready records, and returns whether there were any.
    fn consume(&mut self, how: Option<Settle>) -> Result<bool, Violation> {
        // A round indexes or defers a record, and neither happens twice.
        for _ in 0..=2 * self.copy.hwm {
            let (has_indexed, mut has_deferred) = (self.index_keys(), false);
            let (clock, held) = (self.clock(), self.leases.len());
            for offset in self.reserve() {
                let due = self.due(self.record(offset));
                match due.is_some_and(|at| self.table.leases.defer(offset, at, clock)) {
                    true => has_deferred = true,
                    false => self.grant(offset, held)?,
                }
            }
            let has_delivered = self.leases.len() > held;
            if let Some(how) = how {
                for lease in self.leases.split_off(held) {
                    self.settle(lease, how);
                }
            }
            if has_delivered || !(has_deferred || has_indexed) {
                return Ok(has_delivered);
            }
            let first = self.table.leases.first_fresh(Offset(self.copy.hwm));
            if let Some(first) = first.filter(|_| !has_indexed) {
                self.schedule_from(first);
            }
        }
        broken(Check::J3, "the search for a record does not end".into()).map(|()| false)
    }

    fn index_keys(&mut self) -> bool {
        let hwm = Offset(self.copy.hwm);
        let Some(first) = self.table.leases.next_to_index(hwm, self.batch) else {
            return false;
        };
        if self.is_off(Mutation::IndexStopsAtWaitingKey) && self.ahead_of(first).is_some() {
            return false;
        }
        let runs = self.policy.runs && !self.is_off(Mutation::FollowersStartAnew);
        self.table.leases.set_policy(Policy {
            runs,
            ..self.policy
        });
        for offset in (first.0..hwm.0).take(self.batch).map(Offset) {
            let key = key(self.record(offset));
            self.table.leases.index(offset, Some(key));
        }
        self.table.leases.set_policy(self.policy);
        true
    }

    fn reserve(&mut self) -> Vec<Offset> {
        let (clock, hwm) = (self.clock(), Offset(self.copy.hwm));
        let is_restored = std::mem::take(&mut self.is_restored);
        // Below this, fresh records go out as in any other topic, and so do all jobs.
        let unordered = match self.off {
            Some(Mutation::FreshBeforeHandover) if self.table.asking.is_some() => Some(hwm),
            Some(Mutation::RestoredJobGoesFirst) if is_restored => Some(Offset(0)),
            _ => None,
        };
        let leases = &mut self.table.leases;
        leases.set_clock(clock);
        leases.set_policy(Policy {
            ordered: unordered.is_none(),
            runs: self.policy.runs && unordered.is_none(),
            ..self.policy
        });
        let runs = leases.take_runs(self.now, unordered.unwrap_or(hwm), self.batch, true);
        leases.set_policy(self.policy);
        let offsets = runs.iter().flat_map(|run| run.from.0..run.to.0);
        offsets.map(Offset).collect()
    }

    /// The leases from `answer` on are those of this answer.
    fn grant(&mut self, offset: Offset, answer: usize) -> Result<(), Violation> {
        let Some(grant) = self.table.leases.grant(offset, self.now, VISIBILITY_MS) else {
            assert!(self.policy.runs, "the record is reserved");
            return Ok(());
        };
        let record = self.record(offset);
        let is_split = self.is_off(Mutation::RunIsSplit) || !self.policy.runs;
        let answer = if is_split { self.leases.len() } else { answer };
        self.check_delivery(offset, answer)?;
        self.delivered.insert(record);
        self.leases.push(Lease {
            record,
            offset,
            nonce: grant.nonce,
            until: grant.until,
        });
        Ok(())
    }

    fn settle(&mut self, lease: Lease, how: Settle) {
        let is_valid = self.table.settle(lease.offset, lease.nonce, how, self.now);
        if is_valid == Some(true) && how == Settle::Ack {
            let is_ahead = self.policy.runs && self.ahead_of(lease.offset).is_some();
            self.acked_ahead.extend(is_ahead.then_some(lease.record));
            self.finished.insert(lease.record);
        }
    }

    fn move_spent(&mut self) {
        for run in self.table.leases.take_spent(self.now, usize::MAX) {
            for offset in (run.from.0..run.to.0).map(Offset) {
                self.finished.insert(self.record(offset));
            }
            if !self.is_off(Mutation::DeadLetterKeepsKey) {
                self.table.leases.skip(run);
            }
        }
    }

    fn save(&mut self, updates: usize) {
        let now = both_clocks(self.now);
        self.table.save(&mut self.copy, updates, now);
    }

    fn open(&mut self, standby: Option<Standby>) {
        let handover = delivery::handover(self.source.as_ref().map(|(_, end)| *end));
        let (drawn, now) = (self.draw(), both_clocks(self.now));
        self.table = Table::open(&mut self.copy, (&handover, standby), drawn, now, self.off);
        self.table.leases.set_policy(self.policy);
        self.is_restored = self.is_off(Mutation::RestoredJobGoesFirst);
    }

    fn restart(&mut self, step: Step) {
        match step {
            Step::Stop => self.save(usize::MAX),
            Step::LoseJournal => self.copy.journal.clear(),
            _ => {}
        }
        self.open(None);
    }

    /// Takes the other node's standby and copy, in a session with the owner as it runs now.
    fn session(&mut self) -> (Standby, Copy) {
        let opening = self.table.opening;
        let running = self.target.take().filter(|(old, _)| old.session == opening);
        running.unwrap_or_else(|| {
            let drawn = self.draw();
            (
                Standby::of(&self.table, None, drawn),
                self.table.capture(&self.copy),
            )
        })
    }

    fn follow(&mut self) {
        let (mut standby, copy) = self.session();
        let call = standby.stream.call(false);
        if let Some(update) = self.table.answer(call, self.now) {
            standby.answered(call, &update, self.now);
        }
        self.target = Some((standby, copy));
    }

    fn flip(&mut self, is_completed: bool) {
        let (standby, copy) = match is_completed {
            true => (self.session().0, self.table.capture(&self.copy)),
            false => self.target.take().expect("there is a target"),
        };
        for record in self.copy.shown_from(copy.hwm) {
            self.answered.remove(&record);
            self.unsalvaged.push(record);
        }
        self.source = is_completed.then(|| (self.table.clone(), Offset(copy.hwm)));
        (self.copy, self.is_frozen) = (copy, false);
        self.open(Some(standby));
    }

    fn ask(&mut self) {
        if let (Some(asking), Some((source, _))) = (&mut self.table.asking, &mut self.source) {
            let call = asking.stream.call(true);
            if let Some(update) = source.answer(call, self.now) {
                self.table.take_over(call, &update, self.now);
            }
        }
    }
}
