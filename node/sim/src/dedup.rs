//! Records with dedup ids, in every order: one partition over the real table of ids, with J5 checked after every step.
//!
//! What this file keeps true: it follows `node/src/shard/produce/dedup.rs`; the checks know only what producers were
//! told and what the logs hold. A WAL has no marks here, so its ids alone have to catch a second dispatch.

mod models;

pub use models::{Bound, MODELS, Setup, explore};

use crate::check::{Check, Violation, broken};
use crate::disk::{Copy, Record, Segments};
use crate::mutation::Mutation;
use narad_core::dedup::{Id, IdTable, Obstacle, SLACK_MS, Ticket};
use narad_core::ids::{Offset, WallMs};
use std::collections::{BTreeSet, VecDeque};

const WINDOW_MS: u64 = 60_000;
/// After one tick an id is within its window, and after two the table may forget it.
const TICK_MS: u64 = 40_000;
const _: () = assert!(TICK_MS < WINDOW_MS && WINDOW_MS + SLACK_MS < 2 * TICK_MS);
/// A record is its id times this, plus the tick at which it was accepted.
const ID: Record = 100;

fn time(tick: u32) -> WallMs {
    WallMs(1_800_000_000_000 + u64::from(tick) * TICK_MS)
}

fn id_of(record: Record) -> Id {
    Id {
        fingerprint: [(record / ID).into(), 0],
        accepted: time(record % ID),
    }
}

fn is_repeat(one: Record, other: Record) -> bool {
    one / ID == other / ID && u64::from(one.abs_diff(other)) * TICK_MS < WINDOW_MS
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A producer sends a batch with these ids to the owner's node.
    Produce(&'static [u32]),
    /// The same while the log has no room.
    ProduceInVain(&'static [u32]),
    /// Another node takes a record with this id into its WAL.
    Accept(u32),
    /// The WAL sends what it has.
    Dispatch,
    /// The oldest write becomes durable, and is answered.
    Sync,
    /// The same, and the answer is lost.
    SyncUnheard,
    /// The log fails. So many of the writes in flight have reached the disk.
    Fail(usize),
    /// A failed log is opened again.
    Reopen,
    /// The owner starts again. So many of the writes in flight have reached the disk.
    Crash(usize),
    /// Time passes, and ids expire.
    Tick,
    /// Everything is deleted that the window does not keep.
    Trim,
    /// A move's freeze begins.
    Freeze,
    /// That move is completed.
    Flip,
    /// A copy is promoted that was told the first high-watermark, and has the records up to the second.
    Promote(u64, u64),
    /// The former owner puts what the promotion has left behind into its WAL.
    Salvage,
}

/// Each record's offset, and whether it is a repeat.
type Slots = Vec<(Offset, bool)>;

/// A batch at the owner.
#[derive(Clone, Hash)]
struct Call {
    records: Vec<Record>,
    is_dispatched: bool,
}

#[derive(Clone, Default, Hash)]
struct Model {
    off: Option<Mutation>,
    tick: u32,
    /// Deleted records stay below its start, for the checks.
    copy: Copy,
    table: Option<IdTable>,
    /// The appends in flight.
    writing: VecDeque<(Call, Slots, Ticket)>,
    /// The calls that wait for those.
    parked: Vec<Call>,
    is_frozen: bool,
    has_failed: bool,
    wal: Vec<Record>,
    sibling: Vec<Record>,
    unsalvaged: Vec<Record>,
    /// What producers were told is stored.
    answered: BTreeSet<Record>,
    /// What a promotion has hidden. Only that may be stored twice.
    hidden: BTreeSet<Record>,
}

impl Model {
    fn is_off(&self, mutation: Mutation) -> bool {
        self.off == Some(mutation)
    }

    fn take(&mut self, step: Step) -> Result<(), Violation> {
        match step {
            Step::Produce(ids) | Step::ProduceInVain(ids) => {
                let call = Call {
                    records: ids.iter().map(|id| id * ID + self.tick).collect(),
                    is_dispatched: false,
                };
                self.append(call, step == Step::Produce(ids))?;
            }
            Step::Accept(id) => self.accept(&[id * ID + self.tick]),
            Step::Dispatch => {
                let call = Call {
                    records: self.wal.clone(),
                    is_dispatched: true,
                };
                self.append(call, true)?;
            }
            Step::Sync | Step::SyncUnheard => {
                let (call, slots, ticket) = self.write();
                self.finish(ticket, true);
                if step == Step::Sync {
                    self.answer(&call, &slots)?;
                }
                self.wake()?;
            }
            Step::Fail(written) => {
                self.tear(written);
                self.has_failed = true;
                self.wake()?;
            }
            Step::Crash(written) => {
                self.tear(written);
                self.reopen();
            }
            Step::Reopen => self.reopen(),
            Step::Tick => {
                self.tick += 1;
                if let Some(table) = &mut self.table {
                    table.expire(time(self.tick), WINDOW_MS, false, usize::MAX);
                }
            }
            Step::Trim => self.trim(),
            Step::Freeze => self.is_frozen = true,
            Step::Flip => {
                self.is_frozen = false;
                self.reopen();
            }
            Step::Promote(told, staged) => self.promote(told, staged),
            Step::Salvage => self.wal.append(&mut self.unsalvaged),
        }
        Ok(())
    }

    fn accept(&mut self, records: &[Record]) {
        self.wal.extend(records);
        self.answered.extend(records);
    }

    fn window_start(&self) -> WallMs {
        IdTable::needed_since(time(self.tick), WINDOW_MS + SLACK_MS)
    }

    fn append(&mut self, call: Call, has_room: bool) -> Result<(), Violation> {
        if self.is_frozen || self.has_failed {
            match call.is_dispatched {
                true => {}
                false if self.is_off(Mutation::IdTakesSibling) => self.sibling.extend(call.records),
                false => self.accept(&call.records),
            }
            return Ok(());
        }
        match self.admit(&call) {
            Some(Ok((slots, ticket))) if slots.iter().all(|(_, is_repeat)| *is_repeat) => {
                self.finish(ticket, false);
                self.answer(&call, &slots)?;
            }
            Some(Ok((slots, ticket))) if has_room => self.writing.push_back((call, slots, ticket)),
            Some(Ok((_, ticket))) => self.finish(ticket, self.is_off(Mutation::FailedIdStays)),
            Some(Err(_)) if self.is_off(Mutation::RepeatAnsweredEarly) => {
                self.answered.extend(call.records.first());
            }
            Some(Err(_)) | None => self.parked.push(call),
        }
        Ok(())
    }

    /// `None`: the table has to be read anew, after the appends in flight.
    fn admit(&mut self, call: &Call) -> Option<Result<(Slots, Ticket), Obstacle>> {
        let now = time(self.tick);
        let mut ids: Vec<_> = call.records.iter().map(|one| Some(id_of(*one))).collect();
        if self.is_off(Mutation::WindowEndsAtArrival) {
            ids.iter_mut().flatten().for_each(|id| id.accepted = now);
        }
        let oldest = ids.iter().flatten().map(|id| id.accepted).min()?;
        let since = IdTable::needed_since(oldest, WINDOW_MS);
        match &self.table {
            Some(table) if table.reaches(since) || self.is_off(Mutation::IdsNotReadAgain) => {}
            Some(table) if !table.is_idle() => return None,
            _ => self.load(WallMs(since.0 - SLACK_MS).min(self.window_start())),
        }
        let queued = self.writing.iter().flat_map(|(_, slots, _)| slots);
        let base = self.copy.end() + queued.filter(|(_, is_repeat)| !is_repeat).count() as u64;
        let table = self.table.as_mut()?;
        let admitted = table.admit(&ids, Offset(base), WINDOW_MS, true);
        if call.is_dispatched {
            table.note_arrival(oldest, now);
        }
        table.expire(now, WINDOW_MS, false, 2 * ids.len());
        Some(admitted.map(|(slots, ticket)| {
            let slots = slots.iter().map(|slot| (slot.offset, slot.is_duplicate));
            (slots.collect(), ticket)
        }))
    }

    fn load(&mut self, since: WallMs) {
        let end = match self.is_off(Mutation::HiddenIdsCount) {
            true => self.copy.end(),
            false => self.copy.hwm,
        };
        let table = self.table.insert(IdTable::new(since));
        for (offset, record) in self.copy.segments.iter() {
            if (self.copy.start..end).contains(&offset) {
                table.recall(id_of(record), Offset(offset));
            }
        }
    }

    fn finish(&mut self, ticket: Ticket, is_durable: bool) {
        let table = self.table.as_mut().expect("a ticket has its table");
        table.finish(ticket, is_durable);
    }

    /// Puts the oldest append on the disk.
    fn write(&mut self) -> (Call, Slots, Ticket) {
        let (call, slots, ticket) = self.writing.pop_front().expect("there is an append");
        for (record, (_, is_repeat)) in call.records.iter().zip(&slots) {
            if !is_repeat {
                self.copy.append(*record, u64::MAX);
            }
        }
        (call, slots, ticket)
    }

    /// Fails every append in flight.
    fn tear(&mut self, written: usize) {
        let mut tickets: Vec<_> = (0..written).map(|_| self.write().2).collect();
        tickets.extend(self.writing.drain(..).map(|(.., ticket)| ticket));
        for ticket in tickets {
            self.finish(ticket, false);
        }
    }

    fn wake(&mut self) -> Result<(), Violation> {
        let mut parked = std::mem::take(&mut self.parked).into_iter();
        parked.try_for_each(|call| self.append(call, true))
    }

    fn answer(&mut self, call: &Call, slots: &Slots) -> Result<(), Violation> {
        for (record, (offset, _)) in call.records.iter().zip(slots) {
            let there = self.copy.shown_from(offset.0).next();
            if there.is_none_or(|there| there / ID != record / ID) {
                let what = format!("record {record} is answered with offset {offset}: {there:?}");
                return broken(Check::J5, what);
            }
        }
        self.answered.extend(&call.records);
        if call.is_dispatched {
            self.wal.drain(..call.records.len());
        }
        Ok(())
    }

    fn reopen(&mut self) {
        self.copy.recover();
        self.parked.clear();
        self.has_failed = false;
        self.table = None;
        self.load(self.window_start());
    }

    fn trim(&mut self) {
        let is_kept = |(_, record): &(u64, Record)| {
            id_of(*record).accepted >= self.window_start() && !self.is_off(Mutation::IdsNotKept)
        };
        let first = self.copy.segments.iter().find(is_kept);
        let end = first.map_or(u64::MAX, |(offset, _)| offset);
        self.copy.start = self.copy.start.max(end.min(self.copy.hwm));
    }

    fn promote(&mut self, told: u64, staged: u64) {
        self.tear(0);
        self.unsalvaged.extend(self.copy.shown_from(told));
        let records: Vec<_> = self.copy.shown_from(0).take(staged as usize).collect();
        self.hidden.extend(&records[told as usize..]);
        self.copy.segments = Segments(vec![(0, records)]);
        self.copy.fence = (told < staged).then_some((told, staged));
        self.is_frozen = false;
        self.reopen();
    }

    /// J5 in this state.
    fn audit(&self) -> Result<(), Violation> {
        let mut stored: Vec<_> = self.copy.shown_from(0).collect();
        stored.extend(&self.sibling);
        for (at, &first) in stored.iter().enumerate() {
            let again = stored[at + 1..].iter().find(|one| is_repeat(first, **one));
            if let Some(again) = again.filter(|_| !self.hidden.contains(&first)) {
                let what = format!("record {first} is stored twice, again as {again}");
                return broken(Check::J5, what);
            }
        }
        stored.extend(self.wal.iter().chain(&self.unsalvaged));
        let is_kept = |record: Record| stored.iter().any(|one| is_repeat(record, *one));
        match self.answered.iter().find(|record| !is_kept(**record)) {
            Some(lost) => broken(Check::J5, format!("record {lost} is stored zero times")),
            None => Ok(()),
        }
    }
}
