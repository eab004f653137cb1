//! Purge and pause, in every order: two nodes with a partition each, and one ingress WAL. The first
//! node's partition may go to the second.
//!
//! Invariants: it follows `node/api/src/api/queues.rs`, `node/shard/src/upkeep/commands.rs` and
//! `shard/produce/flush.rs`; no consumer acks, so only a purge ends a record.

use crate::bound::{Bound, Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::disk::Record;
use crate::mutation::Mutation;
use crate::partition::{End, Event, Owner, Partition, Side, Way};
use crate::search::{Feature, Found, Offers, Suite, search};
use crate::shared::Shared;
use narad_core::ids::Offset;
use narad_core::leases::LeaseTable;
use std::collections::BTreeSet;

/// The owners, which also stand for their epochs. The first two are numbered as their partitions
/// and nodes are.
const SOURCE: usize = 0;
const SIBLING: usize = 1;
/// It has the source's partition, on the sibling's node.
const HEIR: usize = 2;

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "orders",
    models: &[
        ("reroutes", &[(Purges, 1), (Produces, 3), (Reroutes, 2), (Restarts, 1)], explore),
        ("leases", &[(Purges, 1), (Produces, 1), (Consumes, 2), (GiveBacks, 1), (Restarts, 2)], explore),
        ("moves", &[(Purges, 1), (Produces, 2), (Reroutes, 1), (Freezes, 1)], explore),
        ("leases in moves", &[(Purges, 1), (Produces, 1), (Consumes, 1), (Freezes, 1)], explore),
        ("restarts in moves", &[(Purges, 1), (Produces, 1), (Restarts, 2), (Freezes, 1), (Failures, 1)], explore),
        ("promotions", &[(Purges, 1), (Produces, 3), (Reroutes, 1), (Follows, 1), (Failures, 1)], explore),
        ("pauses", &[(Pauses, 1), (Produces, 1), (Consumes, 2), (Restarts, 1), (Freezes, 1)], explore),
        ("salvages", &[(Purges, 1), (Produces, 2), (Follows, 1), (Failures, 1), (Salvages, 1)], explore),
        ("crashes of the WAL", &[(Purges, 1), (Produces, 2), (Reroutes, 1), (WalCrashes, 1)], explore),
    ],
    rules: &[
        (Mutation::PurgeSkipsWals, "reroutes", Check::Purge, "outlives"),
        (Mutation::PurgeMissesReroute, "reroutes", Check::Purge, "outlives"),
        (Mutation::PurgeToPresentEnd, "reroutes", Check::Purge, "came later"),
        (Mutation::PurgeNotSaved, "reroutes", Check::Purge, "outlives"),
        (Mutation::PurgeKeepsOwners, "moves", Check::Purge, "outlives"),
        (Mutation::PurgeBeforeHandover, "moves", Check::Purge, "outlives"),
        (Mutation::PurgeAfterHandover, "moves", Check::Purge, "outlives"),
        (Mutation::PurgeInAnyEpoch, "promotions", Check::Purge, "came later"),
        (Mutation::PurgeBeforeSalvage, "salvages", Check::Purge, "outlives"),
        (Mutation::PurgeWithoutCheckpoint, "crashes of the WAL", Check::Purge, "outlives"),
        (Mutation::PauseBeforeHandover, "pauses", Check::Pause, "is delivered"),
        (Mutation::PauseSkipsReads, "pauses", Check::Pause, "is delivered"),
    ],
};

/// Explores from one record at the source. No time passes, so no lease runs out.
fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let mut first = Model::default();
    for partition in &mut first.partitions {
        partition.settings.rules.off = off;
        partition.settings.former_serves = true;
    }
    first.act(Action::Produce).expect("nothing is delivered");
    search(&[first], bounds)
}

/// A number names an owner, but a node in `Obey` and `Learn`.
#[derive(Clone, Copy, Debug)]
enum Action {
    Produce,
    Accept,
    Dispatch,
    Reroute,
    CrashWal,
    Reserve(usize),
    Grant(usize),
    GiveBack(usize),
    Restart(usize, End),
    Salvage,
    /// A node applies the latest metadata.
    Learn(usize),
    Purge,
    /// The WAL has delivered what the purge has seen in it.
    Flushed,
    /// The purge reads the logs' ends, and sends them to the owners' nodes.
    ReadEnds,
    Obey(usize),
    /// The purge fails. Its orders may still arrive.
    TimeOut,
    Pause,
    /// The pause is answered.
    Paused,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    NotBegun,
    /// With the WAL's end and the count of reroutes at the last look.
    Flushing(usize, u8),
    /// With the partitions that are done.
    Ordering([bool; 2]),
    Succeeded,
    Failed,
}

/// For each partition, the owner whose end was read, and that end.
type Ends = [Option<(usize, u64)>; 2];

#[derive(Clone, Default, Hash)]
struct Model {
    partitions: [Shared<Partition>; 2],
    /// The record that each owner is reading for a consumer.
    reserved: [Option<Offset>; 3],
    /// The source has learnt that its epoch is over.
    has_source_ended: bool,
    /// The source has lost the table that the heir would ask for.
    is_source_gone: bool,
    /// Records with their partitions. The first `dispatched` are done.
    wal: Vec<(Record, usize)>,
    dispatched: usize,
    /// So many are done on the disk too.
    checkpoint: usize,
    reroutes: u8,
    purge: Phase,
    /// The owner of the first partition, as the node that runs the purge knows it.
    known_owner: usize,
    /// The order that is on its way to each node.
    orders: [Option<Ends>; 2],
    /// Set by a pause: whether it has been answered.
    pause: Option<bool>,
    next_record: Record,
    /// What was acknowledged before the purge began, but for what a failed move may bring back.
    before: BTreeSet<Record>,
    /// What was produced after its answer.
    after: BTreeSet<Record>,
}

impl Model {
    fn is_off(&self, mutation: Mutation) -> bool {
        self.partitions[SOURCE].is_off(mutation)
    }

    fn owner_of(&self, partition: usize) -> usize {
        match partition {
            SOURCE if self.partitions[SOURCE].former.is_some() => HEIR,
            _ => partition,
        }
    }

    fn owners(&self) -> std::ops::RangeInclusive<usize> {
        SOURCE..=self.owner_of(SOURCE).max(SIBLING)
    }

    fn side(&self, at: usize) -> Side {
        match self.owner_of(at) == at {
            true => Side::Owner,
            false => Side::Other,
        }
    }

    fn owner(&self, at: usize) -> &Owner {
        let Partition { owner, former, .. } = &*self.partitions[at % HEIR];
        former.as_ref().filter(|_| at == SOURCE).unwrap_or(owner)
    }

    fn place(&mut self, at: usize) -> (Side, &mut Partition) {
        (self.side(at), &mut self.partitions[at % HEIR])
    }

    fn leases(&mut self, at: usize) -> &mut LeaseTable {
        let (side, partition) = self.place(at);
        &mut partition.at(side).table.leases
    }

    fn serves(&self, at: usize) -> bool {
        at != SOURCE || !self.has_source_ended
    }

    fn takes_orders(&self, at: usize) -> bool {
        self.serves(at) && self.owner(at).table.leases.accepts_operator_commands()
    }

    fn acknowledge(&mut self) -> Record {
        let record = self.next_record;
        self.next_record += 1;
        match self.purge {
            Phase::NotBegun => self.before.insert(record),
            Phase::Succeeded | Phase::Failed => self.after.insert(record),
            Phase::Flushing(..) | Phase::Ordering(_) => false,
        };
        record
    }

    /// A partition knows a record that the WAL sends again.
    fn append(&mut self, partition: usize, record: Record) {
        let copy = &self.partitions[partition].owner.copy;
        if copy.shown_from(0).all(|stored| stored != record) {
            self.partitions[partition].append(record);
        }
    }

    fn restart(&mut self, at: usize, end: End) {
        let (side, partition) = self.place(at);
        partition.restart(side, end);
        self.reserved[at] = None;
        if side == Side::Other {
            self.has_source_ended = true;
            self.is_source_gone = true;
        }
    }

    fn learn(&mut self, node: usize) {
        let policy = self.partitions[SOURCE].settings.rules.policy;
        for at in self.owners().filter(|at| *at.min(&SIBLING) == node) {
            if self.owner(at).table.leases.policy() != policy {
                self.leases(at).set_policy(policy);
            }
            self.has_source_ended |= self.side(at) == Side::Other;
        }
    }

    /// What a purge has done at the source is lost with it, as acks are.
    fn lose_source(&mut self) {
        self.has_source_ended = true;
        self.is_source_gone = true;
        self.reserved[SOURCE] = None;
        if self.purge != Phase::NotBegun {
            for record in self.owner(SOURCE).copy.clone().shown_from(0) {
                self.before.remove(&record);
            }
        }
    }

    fn look_at_wal(&mut self) {
        let waits = !self.is_off(Mutation::PurgeSkipsWals);
        self.purge = Phase::Flushing(if waits { self.wal.len() } else { 0 }, self.reroutes);
    }

    fn flushed(&mut self) {
        let has_rerouted = matches!(self.purge, Phase::Flushing(_, seen) if seen != self.reroutes);
        if has_rerouted && !self.is_off(Mutation::PurgeMissesReroute) {
            return self.look_at_wal();
        }
        if !self.is_off(Mutation::PurgeWithoutCheckpoint) {
            self.checkpoint = self.dispatched;
        }
        if !self.is_off(Mutation::PurgeKeepsOwners) {
            self.known_owner = self.owner_of(SOURCE);
        }
        self.purge = Phase::Ordering([false; 2]);
    }

    /// Each node that is given the order gets the ends of all partitions.
    fn read_ends(&mut self) {
        let mut ends = Ends::default();
        for (partition, at) in [self.known_owner, SIBLING].into_iter().enumerate() {
            let hwm = self.owner(at).copy.hwm;
            match self.purge {
                Phase::Ordering(done) if done[partition] => {}
                _ if !self.serves(at) => self.known_owner = HEIR,
                _ if hwm == 0 => self.report(partition),
                _ => ends[partition] = Some((at, hwm)),
            }
        }
        for (at, _) in ends.into_iter().flatten() {
            self.orders[at.min(SIBLING)] = Some(ends);
        }
    }

    fn obey(&mut self, node: usize) {
        let ends = self.orders[node].take().expect("an order is on its way");
        let off = self.partitions[SOURCE].settings.rules.off;
        let is_off = |mutation| off == Some(mutation);

        for at in self.owners().filter(|at| *at.min(&SIBLING) == node) {
            let partition = at % HEIR;
            let hwm = self.owner(at).copy.hwm;
            let is_meant = |(of, _): &_| *of == at || is_off(Mutation::PurgeInAnyEpoch);
            let Some((_, end)) = ends[partition].filter(is_meant).filter(|_| self.serves(at))
            else {
                continue;
            };

            let end = Offset(match is_off(Mutation::PurgeToPresentEnd) {
                true => hwm,
                false => hwm.min(end),
            });
            let leases = self.leases(at);
            if is_off(Mutation::PurgeBeforeHandover) && leases.awaits_handover()
                || is_off(Mutation::PurgeAfterHandover) && leases.is_closed()
            {
                leases.mark_done_below(end);
            } else if leases.purge(end).is_none() {
                self.known_owner = HEIR;
                continue;
            }

            if !is_off(Mutation::PurgeNotSaved) {
                let (side, partition) = self.place(at);
                partition.save(side, usize::MAX);
            }
            self.report(partition);
        }
    }

    fn report(&mut self, partition: usize) {
        if let Phase::Ordering(done) = &mut self.purge {
            done[partition] = true;
            if *done == [true; 2] {
                self.purge = Phase::Succeeded;
            }
        }
    }

    fn grant(&mut self, at: usize) -> Result<(), Violation> {
        let offset = self.reserved[at].take().expect("a record is being read");
        let (side, partition) = self.place(at);
        let Some((_, record, _)) = partition.grant(side, offset, 1_000) else {
            return Ok(());
        };
        if self.pause == Some(true) {
            return broken(Check::Pause, format!("{record} is delivered in a pause"));
        }
        if self.purge == Phase::Succeeded && self.before.contains(&record) {
            return broken(Check::Purge, format!("{record} outlives the purge"));
        }
        Ok(())
    }

    /// The answer waits until the owners have applied the pause, and for the reads of those that
    /// take orders.
    fn may_answer_pause(&self) -> bool {
        [self.owner_of(SOURCE), SIBLING].into_iter().all(|at| {
            let table = &self.owner(at).table;
            let is_reading = self.takes_orders(at) && self.reserved[at].is_some();
            table.leases.policy().paused
                && (!is_reading || self.is_off(Mutation::PauseSkipsReads))
                && (table.pending_handover.is_none() || self.is_off(Mutation::PauseBeforeHandover))
        })
    }
}

impl Feature for Model {
    type Action = Action;
    const UNCOUNTED: &[Bound] = &[Promotions];

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partitions[SOURCE])
    }

    fn allows(&self, event: Event) -> bool {
        match event {
            // The action restarts any of the three owners.
            Event::Restart(_) => false,
            Event::Ask(_) => !self.is_source_gone,
            Event::GiveUp => true,
            _ => self.owner_of(SOURCE) == SOURCE,
        }
    }

    fn undergo(&mut self, event: Event) {
        if event == Event::Freeze {
            self.undergo(Event::Follow(Way::Ok));
        }
        self.partitions[SOURCE].undergo(event);
        if matches!(event, Event::GiveUp | Event::Promote) {
            self.lose_source();
        }
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        use Action::*;
        let next = self.wal.get(self.dispatched).map(|(_, to)| *to);
        let is_open = |partition: usize| !self.partitions[partition].is_frozen;

        offers.add(Produces, [Accept]);
        offers.add(Produces, is_open(SOURCE).then_some(Produce));
        offers.free(Dispatch, next.is_some_and(is_open));
        offers.add(Reroutes, (next == Some(SOURCE)).then_some(Reroute));
        if self.dispatched > self.checkpoint && !matches!(self.purge, Phase::Flushing(..)) {
            offers.add(WalCrashes, [CrashWal]);
        }

        for at in self.owners() {
            let has_work = self.serves(at) && self.partitions[at % HEIR].has_work(self.side(at));
            match self.reserved[at] {
                Some(_) => offers.free(Grant(at), true),
                None => offers.add(Consumes, has_work.then_some(Reserve(at))),
            }
            if self.owner(at).copy.hwm > 0 {
                offers.add(Restarts, [Restart(at, End::Stop), Restart(at, End::Crash)]);
                offers.add(GiveBacks, self.takes_orders(at).then_some(GiveBack(at)));
            }
        }

        let has_rest = !self.partitions[SOURCE].unsalvaged.is_empty();
        offers.add(Salvages, has_rest.then_some(Salvage));
        for node in [SOURCE, SIBLING] {
            offers.free(Learn(node), true);
            offers.free(Obey(node), self.orders[node].is_some());
        }

        match self.purge {
            Phase::NotBegun => offers.add(Purges, [Purge]),
            Phase::Flushing(end, _) => offers.free(Flushed, self.dispatched >= end),
            Phase::Ordering(_) if self.orders == [None; 2] => offers.free(ReadEnds, true),
            Phase::Ordering(_) => offers.free(TimeOut, true),
            Phase::Succeeded | Phase::Failed => {}
        }
        offers.add(Pauses, [Pause]);
        offers.free(Paused, self.pause == Some(false) && self.may_answer_pause());
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce => {
                let record = self.acknowledge();
                self.append(SOURCE, record);
            }
            Action::Accept => {
                let record = self.acknowledge();
                self.wal.push((record, SOURCE));
            }
            Action::Dispatch => {
                let (record, partition) = self.wal[self.dispatched];
                self.append(partition, record);
                self.dispatched += 1;
            }
            Action::Reroute => {
                self.wal.push((self.wal[self.dispatched].0, SIBLING));
                self.reroutes += 1;
                self.dispatched += 1;
            }
            Action::CrashWal => self.dispatched = self.checkpoint,
            Action::Reserve(at) => {
                let (side, partition) = self.place(at);
                self.reserved[at] = partition.reserve(side, 1).pop();
            }
            Action::Grant(at) => return self.grant(at),
            Action::GiveBack(at) => {
                let now = self.partitions[SOURCE].mono(Side::Owner);
                // A refusal changes nothing.
                let _ = self.leases(at).give_back_by_operator(Offset(0), now);
            }
            Action::Restart(at, end) => self.restart(at, end),
            Action::Salvage => {
                let salvaged = self.partitions[SOURCE].unsalvaged.drain(..);
                self.wal.extend(salvaged.map(|record| (record, SOURCE)));
            }
            Action::Learn(node) => self.learn(node),
            Action::Purge
                if !self.partitions[SOURCE].unsalvaged.is_empty()
                    && !self.is_off(Mutation::PurgeBeforeSalvage) =>
            {
                self.purge = Phase::Failed
            }
            Action::Purge => {
                self.known_owner = self.owner_of(SOURCE);
                self.look_at_wal();
            }
            Action::Flushed => self.flushed(),
            Action::ReadEnds => self.read_ends(),
            Action::Obey(node) => self.obey(node),
            Action::TimeOut => self.purge = Phase::Failed,
            Action::Pause => {
                self.pause = Some(false);
                // A barrier comes before every opening, so only open tables learn of the pause
                // late.
                for partition in &mut self.partitions {
                    partition.settings.rules.policy.paused = true;
                }
            }
            Action::Paused => self.pause = Some(true),
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        for (at, owner) in self.owners().map(|at| (at, self.owner(at))) {
            let leases = &owner.table.leases;
            for (offset, record) in owner.copy.segments.iter() {
                let is_done = owner.is_done(offset);
                if is_done && self.after.contains(&record) {
                    return broken(Check::Purge, format!("{record} came later, and is ended"));
                }
                let is_alive = !is_done
                    && self.serves(at)
                    && leases.is_authoritative_for_offset(Offset(offset));
                if is_alive && self.purge == Phase::Succeeded && self.before.contains(&record) {
                    return broken(Check::Purge, format!("{record} outlives the purge"));
                }
            }
        }
        Ok(())
    }
}
