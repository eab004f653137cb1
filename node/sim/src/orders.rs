//! Purge and pause, in every order: two nodes with a partition each, and one ingress WAL. The first node's partition
//! may go to the second.
//!
//! What this file keeps true: it follows `node/src/api/queues.rs`, `shard/upkeep/orders.rs` and
//! `shard/produce/flush.rs`; no consumer acks, so only a purge ends a record.

mod models;

pub use models::{Bound, MODELS, Setup, explore};

use crate::check::{Check, Violation, broken};
use crate::delivery::{self, Standby, Table, both_clocks};
use crate::disk::{Copy, Record};
use crate::mutation::Mutation;
use narad_core::ids::{MonoMs, Offset};
use narad_core::leases::{Handover, Policy, Run};
use std::collections::BTreeSet;

/// No time passes, so no lease runs out.
const NOW: MonoMs = MonoMs(1_000_000);
/// The owners, which also stand for their epochs. The first two are numbered as their partitions and nodes are.
const SOURCE: usize = 0;
const SIBLING: usize = 1;
/// It has the source's partition, on the sibling's node.
const HEIR: usize = 2;

/// One step. A number names an owner, but a node in `Obey` and `Learn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Bound` describes the others")]
pub enum Step {
    Produce,
    Accept,
    Dispatch,
    Reroute,
    CrashWal,
    Reserve(usize),
    Grant(usize),
    GiveBack(usize),
    Stop(usize),
    Crash(usize),
    CatchUp,
    Freeze,
    Flip,
    Ask,
    GiveUp,
    Promote,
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

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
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

#[derive(Clone, Hash)]
struct Owner {
    copy: Copy,
    table: Table,
    /// It has not learnt that its epoch is over.
    serves: bool,
    /// The record that is being read for a consumer.
    reserved: Option<Offset>,
}

impl Owner {
    fn takes_orders(&self) -> bool {
        self.serves && self.table.leases.takes_orders()
    }

    fn is_done(&self, offset: u64) -> bool {
        let run = Run::of(Offset(offset));
        self.table.leases.unfinished(run, true, NOW).count() == 0
    }
}

#[derive(Clone, Hash)]
struct Model {
    off: Option<Mutation>,
    owners: Vec<Owner>,
    /// The second node's standby, and what it has copied.
    target: Option<(Standby, Copy)>,
    is_frozen: bool,
    /// The end of the capture, once the move is completed.
    captured_end: Option<Offset>,
    /// The source has lost the table that the heir would ask for.
    is_source_gone: bool,
    /// Records with their partitions. The first `dispatched` are done.
    wal: Vec<(Record, usize)>,
    dispatched: usize,
    /// So many are done on the disk too.
    checkpoint: usize,
    reroutes: u8,
    unsalvaged: Vec<Record>,
    purge: Phase,
    /// The owner of the first partition, as the node that runs the purge knows it.
    known_owner: usize,
    /// The order that is on its way to each node.
    orders: [Option<Ends>; 2],
    /// Set by a pause: whether it has been answered.
    pause: Option<bool>,
    draws: u64,
    next_record: Record,
    /// What was acknowledged before the purge began, but for what a failed move may bring back.
    before: BTreeSet<Record>,
    /// What was produced after its answer.
    after: BTreeSet<Record>,
}

impl Model {
    /// The source has one record.
    fn new(off: Option<Mutation>) -> Self {
        let mut model = Self {
            off,
            owners: Vec::new(),
            target: None,
            is_frozen: false,
            captured_end: None,
            is_source_gone: false,
            wal: Vec::new(),
            dispatched: 0,
            checkpoint: 0,
            reroutes: 0,
            unsalvaged: Vec::new(),
            purge: Phase::NotBegun,
            known_owner: SOURCE,
            orders: [None; 2],
            pause: None,
            draws: 0,
            next_record: 0,
            before: BTreeSet::new(),
            after: BTreeSet::new(),
        };
        model.owners = [SOURCE, SIBLING]
            .map(|at| model.open(at, Copy::default(), None))
            .into();
        let record = model.acknowledge();
        model.append(SOURCE, record);
        model
    }

    fn is_off(&self, mutation: Mutation) -> bool {
        self.off == Some(mutation)
    }

    fn draw(&mut self) -> u64 {
        self.draws += 1 << 32;
        self.draws
    }

    fn policy(&self) -> Policy {
        Policy {
            paused: self.pause.is_some(),
            ..Policy::default()
        }
    }

    fn owner_of(&self, partition: usize) -> usize {
        match partition {
            SOURCE if self.owners.len() > HEIR => HEIR,
            _ => partition,
        }
    }

    /// A barrier comes before every opening.
    fn open(&mut self, at: usize, mut copy: Copy, standby: Option<Standby>) -> Owner {
        let handover = match at {
            HEIR => delivery::handover(self.captured_end),
            _ => Handover::Nothing,
        };
        let (from, drawn) = ((&handover, standby), self.draw());
        let mut table = Table::open(&mut copy, from, drawn, both_clocks(NOW), self.off);
        table.leases.set_policy(self.policy());
        Owner {
            copy,
            table,
            serves: at != SOURCE || self.owner_of(SOURCE) == SOURCE,
            reserved: None,
        }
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
        let at = self.owner_of(partition);
        let copy = &mut self.owners[at].copy;
        if copy.shown_from(0).all(|stored| stored != record) {
            copy.append(record, u64::MAX);
        }
    }

    fn restart(&mut self, at: usize, is_orderly: bool) {
        let Owner { copy, table, .. } = &mut self.owners[at];
        if is_orderly {
            table.save(copy, usize::MAX, both_clocks(NOW));
        }
        let copy = copy.clone();
        self.owners[at] = self.open(at, copy, None);
        self.is_source_gone |= !self.owners[at].serves;
    }

    fn learn(&mut self, node: usize) {
        let (policy, has_moved) = (self.policy(), self.owner_of(SOURCE) == HEIR);
        for (at, owner) in self.owners.iter_mut().enumerate() {
            if at.min(SIBLING) == node {
                owner.table.leases.set_policy(policy);
                owner.serves &= !(at == SOURCE && has_moved);
            }
        }
    }

    fn catch_up(&mut self) {
        let (old, drawn) = (self.target.take().map(|(old, _)| old), self.draw());
        let Owner { copy, table, .. } = &mut self.owners[SOURCE];
        let mut standby = Standby::of(table, old, drawn);
        let call = standby.stream.call(false);
        if let Some(update) = table.answer(call, NOW) {
            standby.answered(call, &update, NOW);
        }
        self.target = Some((standby, table.capture(copy)));
    }

    fn flip(&mut self, is_completed: bool) {
        let (standby, copy) = self.target.take().expect("there is a target");
        self.captured_end = is_completed.then_some(Offset(copy.hwm));
        let left_behind = self.owners[SOURCE].copy.shown_from(copy.hwm);
        self.unsalvaged = left_behind.collect();
        let heir = self.open(HEIR, copy, Some(standby));
        self.owners.push(heir);
        self.is_frozen = false;
    }

    fn ask(&mut self) {
        let asking = self.owners[HEIR].table.asking.as_mut();
        let call = asking.expect("the heir asks").stream.call(true);
        if let Some(update) = self.owners[SOURCE].table.answer(call, NOW) {
            self.owners[HEIR].table.take_over(call, &update, NOW);
        }
    }

    /// What a purge has done at the source is lost with it, as acks are.
    fn lose_source(&mut self) {
        (self.owners[SOURCE].serves, self.is_source_gone) = (false, true);
        self.owners[SOURCE].reserved = None;
        if self.purge != Phase::NotBegun {
            for record in self.owners[SOURCE].copy.shown_from(0) {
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
            let Owner { copy, serves, .. } = &self.owners[at];
            match self.purge {
                Phase::Ordering(done) if done[partition] => {}
                _ if !serves => self.known_owner = HEIR,
                _ if copy.hwm == 0 => self.report(partition),
                _ => ends[partition] = Some((at, copy.hwm)),
            }
        }
        for (at, _) in ends.into_iter().flatten() {
            self.orders[at.min(SIBLING)] = Some(ends);
        }
    }

    fn obey(&mut self, node: usize) {
        let ends = self.orders[node].take().expect("an order is on its way");
        let off = self.off;
        let is_off = |mutation| off == Some(mutation);
        for at in (0..self.owners.len()).filter(|at| *at.min(&SIBLING) == node) {
            let (partition, owner) = (at % HEIR, &mut self.owners[at]);
            let is_meant = |(of, _): &_| *of == at || is_off(Mutation::PurgeInAnyEpoch);
            let Some((_, end)) = ends[partition].filter(is_meant).filter(|_| owner.serves) else {
                continue;
            };
            let end = Offset(match is_off(Mutation::PurgeToPresentEnd) {
                true => owner.copy.hwm,
                false => owner.copy.hwm.min(end),
            });
            let leases = &mut owner.table.leases;
            if is_off(Mutation::PurgeBeforeHandover) && leases.awaits_handover()
                || is_off(Mutation::PurgeAfterHandover) && leases.is_closed()
            {
                leases.retained_from(end);
            } else if leases.purge(end).is_none() {
                self.known_owner = HEIR;
                continue;
            }
            if !is_off(Mutation::PurgeNotSaved) {
                let Owner { copy, table, .. } = owner;
                table.save(copy, usize::MAX, both_clocks(NOW));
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

    fn reserve(&mut self, at: usize) {
        let owner = &mut self.owners[at];
        let runs = (owner.table.leases).take(NOW, Offset(owner.copy.hwm), 1, true);
        owner.reserved = runs.first().map(|run| run.from);
    }

    fn grant(&mut self, at: usize) -> Result<(), Violation> {
        let owner = &mut self.owners[at];
        let offset = owner.reserved.take().expect("a record is being read");
        if owner.table.leases.grant(offset, NOW, 1_000).is_none() {
            return Ok(());
        }
        let record = owner.copy.shown_from(offset.0).next();
        let record = record.expect("a reserved record is stored");
        if self.pause == Some(true) {
            return broken(Check::Pause, format!("{record} is delivered in a pause"));
        }
        if self.purge == Phase::Succeeded && self.before.contains(&record) {
            return broken(Check::Purge, format!("{record} outlives the purge"));
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        for owner in &self.owners {
            let leases = &owner.table.leases;
            for (offset, record) in owner.copy.segments.iter() {
                let is_done = owner.is_done(offset);
                if is_done && self.after.contains(&record) {
                    return broken(Check::Purge, format!("{record} came later, and is ended"));
                }
                let is_alive = !is_done && owner.serves && leases.may_settle(Offset(offset));
                if is_alive && self.purge == Phase::Succeeded && self.before.contains(&record) {
                    return broken(Check::Purge, format!("{record} outlives the purge"));
                }
            }
        }
        Ok(())
    }
}
