//! Records with dedup ids, in every order: one partition over the real table of ids, with J5
//! checked after every step.
//!
//! Invariants: it follows `node/shard/src/partition/dedup.rs`; the checks know only what producers
//! were told and what the logs hold. A WAL has no marks here, so its ids alone have to catch a
//! second dispatch.

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::disk::{Record, Segments};
use crate::mutation::Mutation;
use crate::partition::{End, Event, Partition, START};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::dedup::{
    AdmitError, AdmittedBatch, DedupTable, EXPIRY_GRACE_MS, TimestampedIdHash,
};
use narad_core::ids::{Offset, WallMs};
use std::collections::{BTreeSet, VecDeque};

const WINDOW_MS: u64 = 60_000;
/// After one tick an id is within its window, and after two the table may forget it.
const TICK_MS: u64 = 40_000;
const _: () = assert!(TICK_MS < WINDOW_MS && WINDOW_MS + EXPIRY_GRACE_MS < 2 * TICK_MS);
/// A record is its id times this, plus the tick at which it was accepted.
const ID: Record = 100;

/// The id of the one record that is relayed.
const RELAYED: u32 = 3;

fn time(tick: u32) -> WallMs {
    WallMs(START.0 + u64::from(tick) * TICK_MS)
}

fn id_of(record: Record) -> TimestampedIdHash {
    TimestampedIdHash {
        fingerprint: [(record / ID).into(), 0],
        accepted: time(record % ID),
    }
}

fn is_repeat(record: Record, other: Record) -> bool {
    record / ID == other / ID && u64::from(record.abs_diff(other)) * TICK_MS < WINDOW_MS
}

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "dedup ids",
    models: &[
        ("failed writes", &[(Produces, 3), (FailedWrites, 2), (Restarts, 1)], explore),
        ("late arrivals", &[(Produces, 3), (Ticks, 2), (FailedWrites, 1)], explore),
        ("moves", &[(Produces, 3), (Ticks, 2), (Freezes, 1)], explore),
        ("trims", &[(Produces, 2), (Ticks, 3), (Trims, 1), (Restarts, 1)], explore),
        ("promotions", &[(Produces, 3), (Promotions, 1), (Freezes, 1)], explore),
        ("late salvages", &[(Produces, 2), (Ticks, 2), (Promotions, 1)], explore),
        ("relays", &[(Produces, 1), (Mishaps, 1), (Ticks, 2), (Restarts, 1)], explore),
    ],
    rules: &[
        (Mutation::RepeatAnsweredEarly, "failed writes", Check::J5, "zero times"),
        (Mutation::FailedIdStays, "failed writes", Check::J5, "is answered with"),
        (Mutation::HiddenIdsCount, "promotions", Check::J5, "is answered with"),
        (Mutation::IdTakesSibling, "moves", Check::J5, "twice"),
        (Mutation::WindowEndsAtArrival, "late arrivals", Check::J5, "is stored"),
        (Mutation::IdsNotReadAgain, "late arrivals", Check::J5, "twice"),
        (Mutation::RelayAcceptedTwice, "relays", Check::J5, "more often"),
        (Mutation::IdsNotKept, "trims", Check::J5, "twice"),
    ],
};

fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let mut first = Model::default();
    first.partition.settings.rules.off = off;
    search(&[first], bounds)
}

/// A repeat alone, behind a new record, and within its batch.
const BATCHES: [&[u32]; 3] = [&[1], &[2, 1], &[2, 2]];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// A producer sends a batch with these ids to the owner's node.
    Produce(&'static [u32]),
    /// The same while the log has no room.
    ProduceInVain(&'static [u32]),
    /// Another node takes a record with this id into its WAL.
    Accept(u32),
    /// Another node relays a record with [`RELAYED`], hears nothing, and takes it into its WAL.
    RelayUnheard,
    /// That relay reaches the owner.
    RelayArrives,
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
    /// A copy is promoted that was told the first high-watermark, and has the records up to the
    /// second.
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
    tick: u32,
    /// Deleted records stay below the log's start, for the checks.
    partition: Partition,
    table: Option<DedupTable>,
    /// The appends in flight.
    writing: VecDeque<(Call, Slots, AdmittedBatch)>,
    /// The calls that wait for those.
    parked: Vec<Call>,
    has_failed: bool,
    wal: Vec<Record>,
    late_relay: Option<Record>,
    sibling: Vec<Record>,
    /// What producers were told is stored.
    answered: BTreeSet<Record>,
    /// What a promotion has hidden. Only that may be stored twice.
    hidden: BTreeSet<Record>,
}

impl Model {
    fn accept(&mut self, records: &[Record]) {
        self.wal.extend(records);
        self.answered.extend(records);
    }

    fn window_start(&self) -> WallMs {
        DedupTable::window_start(time(self.tick), WINDOW_MS + EXPIRY_GRACE_MS)
    }

    fn append(&mut self, call: Call, has_room: bool) -> Result<(), Violation> {
        if self.partition.is_frozen || self.has_failed {
            match call.is_dispatched {
                true => {}
                false if self.partition.is_off(Mutation::IdTakesSibling) => {
                    self.sibling.extend(call.records)
                }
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
            Some(Ok((_, ticket))) => {
                self.finish(ticket, self.partition.is_off(Mutation::FailedIdStays))
            }
            Some(Err(_)) if self.partition.is_off(Mutation::RepeatAnsweredEarly) => {
                self.answered.extend(call.records.first());
            }
            Some(Err(_)) | None => self.parked.push(call),
        }
        Ok(())
    }

    /// `None`: the table has to be read anew, after the appends in flight.
    fn admit(&mut self, call: &Call) -> Option<Result<(Slots, AdmittedBatch), AdmitError>> {
        let now = time(self.tick);
        let mut ids: Vec<_> = call
            .records
            .iter()
            .map(|record| Some(id_of(*record)))
            .collect();
        if self.partition.is_off(Mutation::WindowEndsAtArrival) {
            ids.iter_mut().flatten().for_each(|id| id.accepted = now);
        }

        let oldest = ids.iter().flatten().map(|id| id.accepted).min()?;
        let since = DedupTable::window_start(oldest, WINDOW_MS);
        match &self.table {
            Some(table)
                if table.has_all_ids_since(since)
                    || self.partition.is_off(Mutation::IdsNotReadAgain) => {}
            Some(table) if !table.has_no_pending_append() => return None,
            _ => self.load(WallMs(since.0 - EXPIRY_GRACE_MS).min(self.window_start())),
        }

        let queued = self.writing.iter().flat_map(|(_, slots, _)| slots);
        let base = self.partition.owner.copy.end()
            + queued.filter(|(_, is_repeat)| !is_repeat).count() as u64;
        let table = self.table.as_mut()?;
        let admitted = table.deduplicate_batch(&ids, Offset(base), WINDOW_MS, true);

        if call.is_dispatched {
            table.pause_expiry_if_late(oldest, now);
        }
        table.expire_old_ids(now, WINDOW_MS, false, 2 * ids.len());

        Some(admitted.map(|(slots, ticket)| {
            let slots = slots.iter().map(|slot| (slot.offset, slot.is_duplicate));
            (slots.collect(), ticket)
        }))
    }

    fn load(&mut self, since: WallMs) {
        let copy = &self.partition.owner.copy;
        let end = match self.partition.is_off(Mutation::HiddenIdsCount) {
            true => copy.end(),
            false => copy.hwm,
        };
        let table = self.table.insert(DedupTable::new(since));
        for (offset, record) in copy.segments.iter() {
            if (copy.start..end).contains(&offset) {
                table.insert_from_log(id_of(record), Offset(offset));
            }
        }
    }

    fn finish(&mut self, ticket: AdmittedBatch, is_durable: bool) {
        let table = self.table.as_mut().expect("a ticket has its table");
        table.finish_append(ticket, is_durable);
    }

    /// Puts the oldest append on the disk.
    fn write(&mut self) -> (Call, Slots, AdmittedBatch) {
        let (call, slots, ticket) = self.writing.pop_front().expect("there is an append");
        for (record, (_, is_repeat)) in call.records.iter().zip(&slots) {
            if !is_repeat {
                self.partition.append(*record);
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
            let there = self.partition.owner.copy.shown_from(offset.0).next();
            if there.is_none_or(|there| there / ID != record / ID) {
                let message =
                    format!("record {record} is answered with offset {offset}: {there:?}");
                return broken(Check::J5, message);
            }
        }
        self.answered.extend(&call.records);
        if call.is_dispatched {
            self.wal.drain(..call.records.len());
        }
        Ok(())
    }

    fn trim(&mut self) {
        let is_kept = |(_, record): &(u64, Record)| {
            id_of(*record).accepted >= self.window_start()
                && !self.partition.is_off(Mutation::IdsNotKept)
        };
        let first = self.partition.owner.copy.segments.iter().find(is_kept);
        let end = first.map_or(u64::MAX, |(offset, _)| offset);
        let copy = &mut *self.partition.owner.copy;
        copy.start = copy.start.max(end.min(copy.hwm));
    }

    fn promote(&mut self, told: u64, staged: u64) {
        self.tear(0);
        let (_, copy) = self.partition.session();
        let records: Vec<_> = copy.shown_from(0).take(staged as usize).collect();
        self.hidden.extend(&records[told as usize..]);
        copy.segments = Segments(vec![(0, records)]);
        copy.hwm = told;
        copy.fence = (told < staged).then_some((told, staged));
        self.undergo(Event::Promote);
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    /// The actions bring the events about, since each has to say what becomes of the writes in
    /// flight.
    fn allows(&self, _: Event) -> bool {
        false
    }

    /// Each of those events opens the log. There are no consumers, so a handover is no step of its
    /// own.
    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        self.partition.finish_handover();
        self.partition.reclaim();
        self.parked.clear();
        self.has_failed = false;
        self.load(self.window_start());
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        use Action::*;
        let writes = self.writing.len();
        let is_frozen = self.partition.is_frozen;

        offers.add(Produces, [Accept(1)]);
        offers.add(Mishaps, [RelayUnheard]);
        offers.free(RelayArrives, self.late_relay.is_some());
        offers.add(Ticks, [Tick]);
        offers.add(FailedWrites, [ProduceInVain(BATCHES[1])]);
        offers.add(Produces, BATCHES.map(Produce));
        offers.add(Restarts, (0..=writes).map(Crash));
        offers.free(Sync, writes > 0);
        if writes > 0 {
            offers.add(FailedWrites, (0..=writes).map(Fail).chain([SyncUnheard]));
        }

        let writing = self.writing.iter().map(|(call, ..)| call);
        let is_sending = writing.chain(&self.parked).any(|call| call.is_dispatched);
        // Segments stay for the window and no longer, so J5 does not hold for a repeat that waits
        // through a trim.
        let is_waiting = !self.wal.is_empty() || !self.parked.is_empty();
        offers.free(Dispatch, !self.wal.is_empty() && !is_sending);
        offers.add(Trims, (!is_waiting).then_some(Trim));

        offers.free(Reopen, self.has_failed);
        offers.add(Freezes, (!is_frozen).then_some(Freeze));
        offers.free(Flip, is_frozen && writes == 0);
        offers.free(Salvage, !self.partition.unsalvaged.is_empty());
        for staged in 0..=self.partition.owner.copy.hwm {
            offers.add(Promotions, (0..=staged).map(|told| Promote(told, staged)));
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce(ids) | Action::ProduceInVain(ids) => {
                let call = Call {
                    records: ids.iter().map(|id| id * ID + self.tick).collect(),
                    is_dispatched: false,
                };
                self.append(call, action == Action::Produce(ids))?;
            }
            Action::Accept(id) => self.accept(&[id * ID + self.tick]),
            Action::RelayUnheard => {
                self.late_relay = Some(RELAYED * ID + self.tick);
                self.accept(&[RELAYED * ID + self.tick]);
            }
            Action::RelayArrives => {
                let mut records = Vec::from_iter(self.late_relay.take());
                if self.partition.is_off(Mutation::RelayAcceptedTwice) {
                    records = vec![RELAYED * ID + self.tick];
                }
                let is_dispatched = false;
                self.append(
                    Call {
                        records,
                        is_dispatched,
                    },
                    true,
                )?;
            }
            Action::Dispatch => {
                let call = Call {
                    records: self.wal.clone(),
                    is_dispatched: true,
                };
                self.append(call, true)?;
            }
            Action::Sync | Action::SyncUnheard => {
                let (call, slots, ticket) = self.write();
                self.finish(ticket, true);
                if action == Action::Sync {
                    self.answer(&call, &slots)?;
                }
                self.wake()?;
            }
            Action::Fail(written) => {
                self.tear(written);
                self.has_failed = true;
                self.wake()?;
            }
            Action::Crash(written) => {
                self.tear(written);
                self.undergo(Event::Restart(End::Crash));
            }
            Action::Reopen => self.undergo(Event::Restart(End::Crash)),
            Action::Tick => {
                self.tick += 1;
                if let Some(table) = &mut self.table {
                    table.expire_old_ids(time(self.tick), WINDOW_MS, false, usize::MAX);
                }
            }
            Action::Trim => self.trim(),
            Action::Freeze => self.partition.is_frozen = true,
            Action::Flip => self.undergo(Event::Move),
            Action::Promote(told, staged) => self.promote(told, staged),
            Action::Salvage => self.wal.append(&mut self.partition.unsalvaged),
        }
        Ok(())
    }

    /// J5 in this state.
    fn audit(&self) -> Result<(), Violation> {
        let mut stored: Vec<_> = self.partition.owner.copy.shown_from(0).collect();
        stored.extend(&self.sibling);
        if stored
            .iter()
            .filter(|record| *record / ID == RELAYED)
            .count()
            > 1
        {
            return broken(
                Check::J5,
                "a relayed record is stored more often than it was produced".into(),
            );
        }

        for (at, &first) in stored.iter().enumerate() {
            let again = stored[at + 1..]
                .iter()
                .find(|later| is_repeat(first, **later));
            if let Some(again) = again.filter(|_| !self.hidden.contains(&first)) {
                let message = format!("record {first} is stored twice, again as {again}");
                return broken(Check::J5, message);
            }
        }

        stored.extend(self.wal.iter().chain(&self.partition.unsalvaged));
        let is_kept = |record: Record| stored.iter().any(|other| is_repeat(record, *other));
        match self.answered.iter().find(|record| !is_kept(**record)) {
            Some(lost) => broken(Check::J5, format!("record {lost} is stored zero times")),
            None => Ok(()),
        }
    }
}
