//! One ingress WAL sends to one partition, while its node crashes and its disk goes back in time
//! unannounced. It checks K1, and that crashes neither double records nor pile up marks.
//!
//! Invariants: senders and duplicates are decided by the code that a node runs.

use crate::hash::Hash128;
use crate::search::{Successors, explore_by};
use narad_core::dispatch::is_new_wal_sequence;
use narad_core::ids::{WalId, WalSeq};
use narad_core::senders::{RECENT_RUNS_KEPT, WalRun, WalSenders};
use std::collections::BTreeMap;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A start continues its WAL's sequences under the same id.
    StartContinuesSequences,
    /// Pending records are sent under the id of the new run.
    PendingRecordsChangeSender,
    /// A run takes a slot whose records may be sent again.
    SlotIsTakenEarly,
    /// A partition keeps the mark of every run.
    MarksPileUp,
}

const IDENTITY: WalId = WalId(7 << 32);

#[derive(Clone, Debug, Default, Hash)]
struct Disk {
    /// The records, by sequence from 1.
    records: Vec<u8>,
    runs: Vec<WalRun>,
    /// How many records the checkpoint calls done.
    done_count: usize,
}

#[derive(Clone, Debug, Hash)]
struct State {
    disk: Disk,
    snapshot: Option<Disk>,
    senders: WalSenders,
    sent_count: usize,
    marks: BTreeMap<WalId, WalSeq>,
    partition: Vec<u8>,
    /// Records and starts are numbered downwards.
    records_left: u8,
    starts_left: u32,
    may_go_back: bool,
    /// The most records that were pending at a start.
    pending_max: usize,
}

fn seq_of(index: usize) -> WalSeq {
    WalSeq(index as u64 + 1)
}

impl State {
    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = Successors::of(self);

        all.offer(self.records_left > 0, Self::accept);
        all.offer(self.sent_count < self.disk.records.len(), |next| {
            next.send(off)
        });
        all.offer(true, |next| next.disk.done_count = next.sent_count);
        all.offer(self.may_go_back && self.snapshot.is_none(), |next| {
            next.snapshot = Some(next.disk.clone())
        });
        for disk in self.snapshot.iter().chain([&self.disk]) {
            all.offer(self.starts_left > 0, |next| {
                next.start_on(disk.clone(), off)
            });
        }
        all.into_vec()
    }

    fn accept(&mut self) {
        self.disk.records.push(self.records_left);
        self.records_left -= 1;

        let mut run = self.senders.current().clone();
        run.seqs.end = seq_of(self.disk.records.len());
        self.disk
            .runs
            .retain(|old| old.sender != run.sender && !run.sender.succeeds(old.sender));
        self.disk.runs.push(run);
    }

    fn send(&mut self, off: Option<Mutation>) {
        let seq = seq_of(self.sent_count);
        let sender = match off {
            Some(Mutation::StartContinuesSequences) => IDENTITY,
            Some(Mutation::PendingRecordsChangeSender) => self.senders.current().sender,
            _ => self.senders.of(seq),
        };

        if is_new_wal_sequence(seq, self.marks.get(&sender).copied().unwrap_or_default()) {
            self.partition.push(self.disk.records[self.sent_count]);
            self.marks
                .retain(|old, _| off == Some(Mutation::MarksPileUp) || !sender.succeeds(*old));
            self.marks.insert(sender, seq);
        }
        self.sent_count += 1;
    }

    fn start_on(&mut self, disk: Disk, off: Option<Mutation>) {
        let end = seq_of(disk.records.len());
        let first_pending = match off {
            Some(Mutation::SlotIsTakenEarly) => end,
            _ => seq_of(disk.done_count),
        };
        self.senders = WalSenders::begin_run(
            IDENTITY,
            disk.runs.clone(),
            first_pending..end,
            self.starts_left,
        );

        self.starts_left -= 1;
        self.sent_count = disk.done_count;
        self.pending_max = self.pending_max.max(disk.records.len() - disk.done_count);
        self.disk = disk;
    }

    fn broken(&self) -> Option<&'static str> {
        let sent = &self.disk.records[..self.sent_count];
        if !sent.iter().all(|record| self.partition.contains(record)) {
            return Some("K1: a confirmed record is dropped as a repeat");
        }
        if !self.may_go_back
            && !self
                .partition
                .is_sorted_by(|earlier, later| earlier > later)
        {
            return Some("a crash doubles a record");
        }

        let marks_max = self.pending_max.max(RECENT_RUNS_KEPT) + 1;
        (self.marks.len() > marks_max).then_some("a crash loop leaves ever more marks")
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let mut states = 0;

    // Without a snapshot, there can be enough runs for a slot to be used again.
    for (may_go_back, count) in [(false, RECENT_RUNS_KEPT as u8 + 2), (true, 3)] {
        let first = State {
            disk: Disk::default(),
            snapshot: None,
            senders: WalSenders::begin_run(IDENTITY, Vec::new(), seq_of(0)..seq_of(0), 0),
            sent_count: 0,
            marks: BTreeMap::new(),
            partition: Vec::new(),
            records_left: count,
            starts_left: count.into(),
            may_go_back,
            pending_max: 0,
        };
        states += explore_by(Hash128::of, first, |state| state.next(off), State::broken)?;
    }
    Ok(states)
}
