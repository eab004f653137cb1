//! Records with a due time, in every order: one partition on two nodes whose clocks differ, over the real lease table,
//! with J4 checked at every delivery and J1 and J3 after every step.
//!
//! What this file keeps true: it follows `node/src/shard/deliver/leasing.rs` and `scheduling.rs`; the node knows a due
//! time only from its log, and the checks only from the producer.

mod check;
mod models;

pub use models::{Bound, MODELS, Setup, explore};

use crate::check::Violation;
use crate::delivery::{self, Standby, Table};
use crate::disk::{Copy, Record};
use crate::mutation::Mutation;
use narad_core::ids::{MonoMs, Offset, WallMs};
use narad_core::leases::{Clock, Handover, Policy, Settle};
use std::collections::BTreeSet;

/// The time that a tick lets pass, and by which one trusted clock is ahead of the other.
pub const TICK_MS: u64 = 30_000;
/// How wrong a doubted clock may be: more than any delay of the model.
const LEAP_MS: i64 = 3_600_000;
const VISIBILITY_MS: u64 = 1_000;
const START: WallMs = WallMs(1_800_000_000_000);
/// The tick at which each record is due: the first is the latest, and the second is ready.
const DUE_TICKS: [Option<u64>; 3] = [Some(3), None, Some(2)];
/// Set in a record of a log that has lost its due time.
const STRIPPED: Record = 1 << 8;

/// The due time that a record carries.
fn due(record: Record) -> Option<WallMs> {
    let ticks = (*DUE_TICKS.get(record as usize)?)?;
    Some(WallMs(START.0 + ticks * TICK_MS))
}

/// One step. All but `Follow` happen at the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Bound` describes them")]
pub enum Step {
    Append,
    /// The consumer answers at once, or never.
    Consume(Option<Settle>),
    Tick,
    Save,
    Stop,
    Crash,
    LoseJournal,
    Follow,
    Flip,
    Ask,
    GiveUp,
    Promote,
    Salvage,
    FeedChild,
    Adjust,
    /// The clock reads so many ms wrong from now on.
    Doubt(i64),
    SetRight,
}

#[derive(Clone, Copy, Hash)]
struct Node {
    booted: WallMs,
    ahead_ms: u64,
    /// While it doubts its clock: how wrong the time is that it goes by.
    wrong_ms: Option<i64>,
}

#[derive(Clone, Hash)]
struct Model {
    off: Option<Mutation>,
    max_leases: u32,
    /// The true time.
    now: WallMs,
    /// The owner's node, and the other one.
    nodes: [Node; 2],
    copy: Copy,
    table: Table,
    /// The table of the owner before, and the end of its capture, if its move was completed.
    source: Option<(Table, Offset)>,
    /// The other node's standby, and what it had copied when its session began.
    target: Option<(Standby, Copy)>,
    /// What a promotion has left behind.
    unsalvaged: Vec<Record>,
    next_record: Record,
    draws: u64,
    delivered: BTreeSet<Record>,
    acked: BTreeSet<Record>,
}

impl Model {
    fn new(max_leases: u32, off: Option<Mutation>) -> Self {
        let node = |ahead_ms| Node {
            booted: START,
            ahead_ms,
            wrong_ms: None,
        };
        let (mut copy, none) = (Copy::default(), (&Handover::Nothing, None));
        let mut model = Self {
            off,
            max_leases,
            now: START,
            nodes: [node(TICK_MS), node(0)],
            table: Table::open(&mut copy, none, 0, Default::default(), off),
            copy,
            source: None,
            target: None,
            unsalvaged: Vec::new(),
            next_record: 2,
            draws: 0,
            delivered: BTreeSet::new(),
            acked: BTreeSet::new(),
        };
        model.open(&Handover::Nothing, None);
        (0..2).for_each(|record| model.append(record));
        model
    }

    fn is_off(&self, mutation: Mutation) -> bool {
        self.off == Some(mutation)
    }

    fn draw(&mut self) -> u64 {
        self.draws += 1 << 32;
        self.draws
    }

    fn mono(&self, node: usize) -> MonoMs {
        MonoMs(1_000 + self.now.0 - self.nodes[node].booted.0)
    }

    /// What the owner reads.
    fn clock(&self) -> Clock {
        let node = self.nodes[0];
        let wall = (self.now.0 + node.ahead_ms).saturating_add_signed(node.wrong_ms.unwrap_or(0));
        Clock {
            mono: self.mono(0),
            wall: WallMs(wall),
            is_trusted: node.wrong_ms.is_none() || self.is_off(Mutation::DoubtedClockReleases),
        }
    }

    fn take(&mut self, step: Step) -> Result<(), Violation> {
        match step {
            Step::Append => {
                self.append(self.next_record);
                self.next_record += 1;
            }
            Step::Consume(how) => return self.consume(how).map(drop),
            Step::Tick => self.now.0 += TICK_MS,
            Step::Save => self.save(1),
            Step::Stop | Step::Crash | Step::LoseJournal => self.restart(step),
            Step::Follow => self.follow(),
            Step::Flip | Step::Promote => self.flip(step == Step::Flip),
            Step::Ask => self.ask(),
            Step::GiveUp => self.table.give_up(self.mono(0)),
            Step::Salvage => {
                let records = std::mem::take(&mut self.unsalvaged);
                self.pass_on(records, Mutation::SalvageLosesDueTime);
            }
            Step::FeedChild => self.feed_child(),
            Step::Adjust => self.nodes[0].ahead_ms = TICK_MS - self.nodes[0].ahead_ms,
            Step::Doubt(wrong_ms) => self.nodes[0].wrong_ms = Some(wrong_ms),
            Step::SetRight => self.nodes[0].wrong_ms = None,
        }
        Ok(())
    }

    fn open(&mut self, handover: &Handover, standby: Option<Standby>) {
        let (drawn, clock) = (self.draw(), self.clock());
        let now = (clock.mono, clock.wall);
        self.table = Table::open(&mut self.copy, (handover, standby), drawn, now, self.off);
        self.table.leases.set_clock(clock);
        self.table.leases.set_policy(Policy {
            max_leases: self.max_leases,
            ..Policy::default()
        });
    }

    fn append(&mut self, record: Record) {
        self.copy.append(record, u64::MAX);
        self.schedule_from(self.copy.hwm - 1);
    }

    fn pass_on(&mut self, records: Vec<Record>, strips: Mutation) {
        let mark = if self.is_off(strips) { STRIPPED } else { 0 };
        records.iter().for_each(|record| self.append(record | mark));
    }

    fn schedule_from(&mut self, first: u64) {
        let clock = self.clock();
        for (offset, record) in self.copy.segments.iter() {
            if let Some(at) = due(record).filter(|_| offset >= first) {
                self.table.leases.schedule(Offset(offset), at, clock);
            }
        }
    }

    /// Leases the next ready record, and returns whether there was one.
    fn consume(&mut self, how: Option<Settle>) -> Result<bool, Violation> {
        let (clock, hwm) = (self.clock(), Offset(self.copy.hwm));
        if !self.is_off(Mutation::TableIgnoresClock) {
            self.table.leases.set_clock(clock);
        }
        // A record that is deferred is not taken again, so this many tries find a ready one.
        for _ in 0..hwm.0 {
            let Some(run) = self.table.leases.take(clock.mono, hwm, 1, true).pop() else {
                break;
            };
            let offset = run.from;
            let record = self.copy.segments.0[0].1[offset.0 as usize];
            if due(record).is_some_and(|at| self.defer(offset, at, clock)) {
                let first = self.table.leases.first_fresh(hwm);
                self.schedule_from(first.unwrap_or(hwm).0);
                continue;
            }
            let grant = self.table.leases.grant(offset, clock.mono, VISIBILITY_MS);
            let nonce = grant.expect("the record is reserved").nonce;
            self.check_delivery(record & !STRIPPED)?;
            self.delivered.insert(record & !STRIPPED);
            if let Some(how) = how {
                let is_valid = self.table.settle(offset, nonce, how, clock.mono);
                assert_eq!(is_valid, Some(true), "the lease is new");
                self.acked
                    .extend((how == Settle::Ack).then_some(record & !STRIPPED));
            }
            return Ok(true);
        }
        Ok(false)
    }

    fn defer(&mut self, offset: Offset, at: WallMs, clock: Clock) -> bool {
        if self.is_off(Mutation::NotDueWaitsAsRetry) && at > clock.wall {
            let due = clock.mono.plus_ms(at.0 - clock.wall.0);
            self.table.leases.give_back(offset, due);
            return true;
        }
        !self.is_off(Mutation::DueOnlyInTable) && self.table.leases.defer(offset, at, clock)
    }

    fn save(&mut self, updates: usize) {
        let clock @ Clock { mono, wall, .. } = self.clock();
        self.table.leases.set_clock(clock);
        self.table.save(&mut self.copy, updates, (mono, wall));
    }

    fn handover(&self) -> Handover {
        delivery::handover(self.source.as_ref().map(|(_, end)| *end))
    }

    /// Starts the owner's machine again, so its monotonic clock begins anew.
    fn restart(&mut self, step: Step) {
        match step {
            Step::Stop => self.save(usize::MAX),
            Step::LoseJournal => self.copy.journal.clear(),
            _ => {}
        }
        self.nodes[0].booted = self.now;
        self.open(&self.handover(), None);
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
        if let Some(update) = self.table.answer(call, self.mono(0)) {
            standby.answered(call, &update, self.mono(1));
        }
        self.target = Some((standby, copy));
    }

    fn flip(&mut self, is_completed: bool) {
        let (standby, copy) = match is_completed {
            true => (self.session().0, self.table.capture(&self.copy)),
            false => self.target.take().expect("there is a target"),
        };
        self.unsalvaged.extend(self.copy.shown_from(copy.hwm));
        self.source = is_completed.then(|| (self.table.clone(), Offset(copy.hwm)));
        self.copy = copy;
        self.nodes.swap(0, 1);
        self.open(&self.handover(), Some(standby));
    }

    fn ask(&mut self) {
        let [here, there] = [0, 1].map(|node| self.mono(node));
        if let (Some(asking), Some((source, _))) = (&mut self.table.asking, &mut self.source) {
            let call = asking.stream.call(true);
            if let Some(update) = source.answer(call, there) {
                self.table.take_over(call, &update, here);
            }
        }
    }

    /// Sends every record to a child on the other node, and goes on with the child's partition.
    fn feed_child(&mut self) {
        let records = std::mem::take(&mut self.copy).shown_from(0).collect();
        (self.source, self.target) = (None, None);
        self.delivered.clear();
        self.acked.clear();
        self.nodes.swap(0, 1);
        self.open(&Handover::Nothing, None);
        self.pass_on(records, Mutation::ChildLosesDueTime);
    }
}
